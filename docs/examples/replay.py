"""Replay the run of job.py, then try other methods under the same delays."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from sklearn.datasets import load_digits

from elastic_jax import metrics, oracles, run, schedules
from elastic_jax.algorithms import delay_adaptive_sgd, scheduled_sgd

jax.config.update("jax_enable_x64", True)
job, (images, labels) = np.load("job.npz"), load_digits(return_X_y=True)


def loss(params, batch):
    w1, b1, w2, b2 = jnp.split(params, np.cumsum([32 * 64, 32, 10 * 32]))
    logits = jnp.tanh(batch[0] / 16 @ w1.reshape(32, 64).T + b1) @ w2.reshape(10, 32).T + b2
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch[1]).mean()


def replay(algorithm):
    """Return x_1, ..., x_T. The data of a step have a row for each worker; only that of the sender is used."""
    rows = np.repeat(job["batches"][:, None], 3, axis=1)
    result = run.run(
        algorithm,
        job["params"][0],
        ((images[row], labels[row]) for row in rows),
        num_steps=len(rows),
        key=jax.random.key(0),
        metrics={"params": metrics.metric(lambda moment: moment.new_params, 1)},
    )
    return result.history["params"][1]


oracle = oracles.from_loss(loss)
schedule = schedules.from_csv("arrivals.csv", num_workers=3)
optimizer = optax.sgd(0.1, momentum=0.5)
replayed = replay(scheduled_sgd.build(oracle, num_workers=3, optimizer=optimizer, schedule=schedule))
difference = np.abs(replayed - job["params"][1:]).max()
print(difference)  # below 1e-12

# Change the method.
same = {"num_workers": 3, "schedule": schedule}
methods = {
    "as recorded": scheduled_sgd.build(oracle, optimizer=optimizer, **same),
    "Adam": scheduled_sgd.build(oracle, optimizer=optax.adam(0.003), **same),
    "shorter steps if late": delay_adaptive_sgd.build(oracle, optimizer=optimizer, **same),
}
losses = {name: float(loss(replay(method)[-1], (images, labels))) for name, method in methods.items()}
print(losses)
