"""A user's own jitted, donated step with AdamW on the CNN.

The step either uses `as_optax`, or is local SGD written by hand.
"""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax

from elastic_jax import algorithms, as_optax, stacked
from elastic_jax._core import pytrees
from elastic_jax.benchmarks.workloads import WORKLOADS

PERIOD = 4


def compile_step(variant: str | None, num_workers: int) -> tuple[Any, Any]:
    """Return the compiled `step(carry) -> carry` of a variant, and the first carry.

    The variant None gives the hand-written step.
    """
    problem, value_and_grad, batch_size, _ = WORKLOADS["cnn 16-32-64"](num_workers, None)
    start = problem.init(jax.random.key(0))
    optimizer = optax.adamw(1e-3)
    if variant is None:
        params = stacked.broadcast(start, num_workers)
        carry = params, (jnp.int32(0), jax.vmap(optimizer.init)(params))
        apply = partial(_by_hand, optimizer)
    else:
        tx = as_optax(algorithms.variant(variant).build, num_workers=num_workers, optimizer=optimizer)
        params = tx.replicate(start)
        carry = params, tx.init(params)
        apply = partial(_through, tx)
    batches = pytrees.take(problem.data.examples, (slice(stacked.num_rows(params)), slice(batch_size)))

    def step(carry: Any, batches: Any) -> Any:
        return apply(jax.vmap(value_and_grad)(carry[0], batches)[1], *carry)

    return jax.jit(step, donate_argnums=0).lower(carry, batches).compile(), (carry, batches)


def _through(tx: optax.GradientTransformation, grads: Any, params: Any, opt_state: Any) -> Any:
    updates, opt_state = tx.update(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state


def _by_hand(optimizer: optax.GradientTransformation, grads: Any, params: Any, state: Any) -> Any:
    count, opt_states = state
    with jax.numpy_dtype_promotion("standard"):  # Adam mixes integers and floats
        params, opt_states = jax.vmap(partial(_through, optimizer))(grads, params, opt_states)

    def average(rows: Any) -> Any:
        return stacked.broadcast(stacked.worker_mean(rows), stacked.num_rows(rows))

    return jax.lax.cond((count + 1) % PERIOD == 0, average, lambda rows: rows, params), (count + 1, opt_states)
