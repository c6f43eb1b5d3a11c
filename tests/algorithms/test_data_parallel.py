"""Data-parallel SGD beyond the laws: one optimiser, its hooks, and the warning of variants that have n optimisers."""

import inspect
import warnings

import jax
import jax.numpy as jnp
import ml_dtypes
import numpy as np
import optax
import pytest
import trajectories
from commands import exit_status
from trajectories import QUADRATIC

from elastic_jax import algorithms, compressors, devices, oracles
from elastic_jax._engine import linearity
from elastic_jax._methods import worker_optimizers
from elastic_jax.algorithms import data_parallel_sgd, synchronous_sgd

pytestmark = pytest.mark.slow


PUSH = oracles.from_loss(lambda x, grads: sum(map(jnp.vdot, jax.tree.leaves(x), jax.tree.leaves(grads))))
"""The data are the gradients."""
TARGETS = np.array([[0.0], [0.0], [0.0], [8.0]])
CLIPPED = optax.chain(optax.clip_by_global_norm(1.0), optax.sgd(0.1))
MOMENTUM = optax.sgd(0.1, momentum=0.9)


@pytest.mark.parametrize("optimizer", [optax.adamw(0.01), CLIPPED], ids=["adamw", "clipped"])
def test_it_is_one_optimizer_on_the_mean_gradient(optimizer):
    x = jnp.zeros(1)
    state = optimizer.init(x)
    for _ in range(20):
        with jax.numpy_dtype_promotion("standard"):
            update, state = optimizer.update(x - TARGETS.mean(0), state, x)
        x = x + update
    states, _, params = trajectories.states(
        data_parallel_sgd.build(QUADRATIC, num_workers=4, optimizer=optimizer), TARGETS, 20
    )
    np.testing.assert_allclose(params[-1], x, rtol=1e-12)
    assert [leaf.shape[1:] for leaf in jax.tree.leaves(states.opt_state)] == list(map(np.shape, jax.tree.leaves(state)))
    own = synchronous_sgd.build(QUADRATIC, num_workers=4, optimizer=optimizer, own_optimizers=True)
    assert abs(trajectories.states(own, TARGETS, 20)[2][-1] - x) > 0.1


def test_memories_hold_gradients_and_the_optimizer_acts_after_decompression():
    """Step 0 is uncompressed. Then (3, 2) sends 3 and keeps 2, and (3, 4) sends 4, with the step size of that time."""
    algorithm = data_parallel_sgd.build(
        PUSH,
        num_workers=1,
        step_size=lambda t: 10.0 ** t.astype(float),
        compressor=compressors.top_k(0.5),
        error_feedback=True,
        warmup_steps=1,
    )
    states, infos, params = trajectories.states(algorithm, [[3, 2]], 3)
    np.testing.assert_allclose(params, [[-3, -2], [-33, -2], [-33, -402]])
    np.testing.assert_allclose(states.grad_memories[1:, 0], [[0, 0], [0, 2], [3, 0]])
    np.testing.assert_array_equal(infos.bits_sent[:, 0], [128, 65, 65])


def test_power_sgd_is_the_hook_as_pytorch_writes_it():
    """There, each memory loses the mean, Q is normalised, and a 3 × 3 matrix is too small for rank 1."""
    draw = np.random.default_rng(0).standard_normal
    grads = {"large": draw((3, 6, 5)), "small": draw((3, 3, 3))}
    hook = compressors.power_sgd(1)
    algorithm = data_parallel_sgd.build(PUSH, num_workers=3, optimizer=MOMENTUM, compressor=hook, error_feedback=True)
    states, infos = trajectories.follow(algorithm, grads, 4, jax.tree.map(lambda leaf: 0 * leaf[0], grads))
    (q,), memories, velocity, x = map(np.asarray, states[0].factors), 0, 0, 0
    for _ in range(4):
        m = grads["large"] + memories
        p = m.mean(0) @ (q / np.linalg.norm(q))
        p /= np.linalg.norm(p)
        q = m.mean(0).T @ p
        memories, velocity = m - p @ q.T, 0.9 * velocity + p @ q.T
        x = x - 0.1 * velocity
    np.testing.assert_allclose(states[-1].params["large"], x, atol=1e-12)
    np.testing.assert_allclose(states[1].params["small"], -0.1 * grads["small"].mean(0), atol=1e-15)
    assert infos[0].bits_sent[0] == 64 * (6 + 5 + 9)
    assert algorithm.communication[::3] == ("all_reduce", 2, False)


@pytest.mark.parametrize("num_workers", [1, 3, 4])
@pytest.mark.parametrize(
    ("hook", "dtype"), [(compressors.float16(), np.float16), (compressors.bfloat16(), ml_dtypes.bfloat16)]
)
def test_casts_are_added_up_in_half_precision_around_a_ring(hook, dtype, num_workers):
    n = num_workers
    grads = np.random.default_rng(0).standard_normal((n, 6 * n))
    shares = grads.astype(np.float32).astype(dtype) / dtype(n)
    expected = [sum((shares[(j // 6 - hop) % n, j] for hop in range(1, n + 1)), dtype(0)) for j in range(6 * n)]
    algorithm = data_parallel_sgd.build(PUSH, num_workers=n, step_size=1.0, compressor=hook)
    _, infos, params = trajectories.states(algorithm, grads, 1)
    np.testing.assert_array_equal(-params[0], np.array(expected, float))
    assert infos.bits_sent[0, 0] == 16 * 6 * n
    assert algorithm.communication.collective == "all_reduce"


@pytest.mark.parametrize("hook", [compressors.float16(), compressors.power_sgd(1, min_compression_rate=1)])
def test_hooks_give_the_same_on_a_mesh(hook):
    parts = {"compressor": hook, "error_feedback": True, "warmup_steps": 2}
    alone, spread = (
        trajectories.run("data_parallel_sgd", "float64", mesh=mesh, parts=parts)
        for mesh in (None, devices.make_mesh(4))
    )
    trajectories.assert_agree(spread, alone, "float64")


@pytest.mark.parametrize("error_feedback", [False, True])
@pytest.mark.parametrize("hook", [compressors.float16(), compressors.bfloat16(), compressors.power_sgd(1)])
def test_hooks_keep_the_types_of_mixed_and_odd_leaves(hook, error_feedback, key):
    params = {"half": jnp.ones((6, 5), jnp.bfloat16), "none": jnp.ones((0, 3)), "one": jnp.float32(1)}
    algorithm = data_parallel_sgd.build(
        oracles.from_loss(lambda x, _: sum(jnp.sum(leaf).astype(float) for leaf in jax.tree.leaves(x))),
        num_workers=2,
        optimizer=optax.adam(0.1),
        compressor=hook,
        error_feedback=error_feedback,
        warmup_steps=1,
    )
    state = jax.eval_shape(algorithm.init, key, params)
    assert jax.eval_shape(algorithm.step, key, state, jnp.zeros(2))[0] == state


# The warning.

LINEAR = {
    "nesterov, decay": optax.chain(optax.add_decayed_weights(0.1), optax.sgd(0.1, 0.9, nesterov=True)),
    "warm-up": optax.sgd(optax.warmup_cosine_decay_schedule(0.0, 0.1, 5, 50), 0.9),
    "injected": optax.inject_hyperparams(optax.sgd)(0.1, 0.9),
    "accumulated": optax.MultiSteps(MOMENTUM, 4).gradient_transformation(),
    "if finite": optax.apply_if_finite(optax.chain(optax.zero_nans(), MOMENTUM), 3),
    "ema": optax.chain(optax.ema(0.9), optax.sgd(0.1)),
    "schedule-free": optax.contrib.schedule_free_sgd(0.1),
}
NOT_LINEAR = {
    "adam": optax.adam(0.1),
    "clipped": CLIPPED,
    "clipped at a huge norm": optax.chain(optax.clip(1e30), MOMENTUM),
    "muon": optax.contrib.muon(0.1),
    "signs": optax.sign_sgd(0.1),
    "lars": optax.lars(0.1),
    "adam after 1000 steps": optax.MultiSteps(optax.adam(0.1), 1000).gradient_transformation(),
    "by the loss": optax.chain(optax.sgd(0.1), optax.contrib.reduce_on_plateau()),
}


@pytest.mark.parametrize("name", [*LINEAR, *NOT_LINEAR])
def test_linear_optimizers_are_told_from_the_others(name):
    assert linearity.is_linear((LINEAR | NOT_LINEAR)[name], jnp.zeros((2, 2), jnp.float32)) == (name in LINEAR)


def warned(build, key, params=None, **arguments):
    """Return the warnings of `build`, and those of two calls of `init`."""
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        algorithm = build(QUADRATIC, **{"num_workers": 4} | arguments)
        num_of_build = len(said)
        for _ in range(2):
            jax.eval_shape(algorithm.init, key, jnp.zeros(1) if params is None else params)
    return said[:num_of_build], said[num_of_build:]


REFUSING = {
    name: module
    for name, module in algorithms.variants().items()
    if "own_optimizers" in inspect.signature(module.build).parameters
}


@pytest.mark.parametrize("name", REFUSING)
def test_a_variant_with_own_optimizers_refuses_adam_unless_that_is_meant(name, key):
    build, adam = REFUSING[name].build, NOT_LINEAR["adam"]
    with pytest.raises(ValueError, match=f"^{name} .*data_parallel_sgd.*own_optimizers=True"):
        build(QUADRATIC, num_workers=4, optimizer=adam)
    for quiet in ({"optimizer": MOMENTUM}, {"optimizer": adam, "own_optimizers": True}, {}):
        assert warned(build, key, **quiet) == ([], [])


def test_every_synchronous_variant_with_own_optimizers_has_the_argument():
    """A variant that is synchronous SGD at some arguments, without local parameters, invites the mistake."""
    for name, module in algorithms.families()["synchronous"].items():
        assert (name in REFUSING) == ("opt_states" in module.State._fields and module.SGD_LIMIT is not None), name


def test_one_worker_is_not_refused(key):
    assert warned(synchronous_sgd.build, key, num_workers=1, optimizer=CLIPPED) == ([], [])


def test_an_optimizer_for_named_leaves_is_judged_on_the_real_parameters(key):
    by_name = optax.partition({"a": optax.adam(0.1), "b": MOMENTUM}, {"bias": "a", "kernel": "b"})
    algorithm = synchronous_sgd.build(QUADRATIC, num_workers=4, optimizer=by_name)
    with pytest.raises(ValueError, match="own_optimizers"):
        algorithm.init(key, {"bias": jnp.zeros(1), "kernel": jnp.zeros(2)})


@pytest.mark.slow
def test_a_command_that_began_without_the_argument_resumes_with_it(tmp_path, monkeypatch):
    words = f"train --algorithm synchronous_sgd --problem quadratic --run-dir {tmp_path} --set optimizer=adam(0.1)"
    with monkeypatch.context() as earlier:
        earlier.setattr(worker_optimizers, "checked", lambda algorithm, *_: algorithm)
        assert exit_status(*words.split(), "--num-steps", 2) == 0
    assert exit_status(*words.split(), "--num-steps", 4) == 2
    assert exit_status(*words.split(), "own_optimizers=True", "--num-steps", 4) == 0
