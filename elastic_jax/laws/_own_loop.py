"""The law that a variant takes the same steps in a user's own training loop."""

from __future__ import annotations

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import Array, lax

from elastic_jax import base, own_loop
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._methods.given import RefusedError
from elastic_jax._methods.start import first_state, init_key
from elastic_jax.laws import dependence, runs, settings
from elastic_jax.laws.cases import Case

TOLERANCE = 1e-9


def law_own_loop(case: Case) -> None:
    """As an optax transformation, it has the views, workers and x of its own `step`, with AdamW and a schedule.

    The law does not apply if `as_optax` rejects the variant. A variant that does not
    take an optimiser keeps its step size.
    """
    optimizer = optax.adamw(optax.cosine_decay_schedule(0.1, 100))
    with_adamw = Case(case.name, case.module, {**case.arguments, "optimizer": optimizer})
    case = case if with_adamw.refusal() else with_adamw
    key, data = runs.first_samples(case)
    try:
        tx = own_loop.as_optax(case.build, key=key, check_params=False)
        views = tx.replicate(settings.params())
    except RefusedError as error:
        raise runs.DoesNotApply(str(error)) from None
    algorithm = case.build(partial(_noiseless, data=data))

    def advance(carry: tuple[Any, Any, Any], t: Array) -> tuple[Any, Any]:
        state, views, opt_state = carry
        state, info = algorithm.step(base.step_key(key, t), state, data)
        workers = tx.workers(opt_state)
        losses, grads = _noiseless(None, views, None, workers, data=data)
        updates, opt_state = tx.update(grads, opt_state, views, value=losses)
        pairs = {
            "workers": (workers, info.workers),
            "views": (settings.flatten_rows(views), settings.flatten_rows(info.views)),
            "x": (settings.flatten(tx.global_params(opt_state)), settings.flatten(algorithm.global_params(state))),
        }
        return (state, optax.apply_updates(views, updates), opt_state), pairs

    def simulate(views: Any) -> Any:
        num_steps = max([runs.NUM_STEPS, *dependence.possible_periods(case)]) + 2
        start = first_state(algorithm, key, init_key(key), settings.params()), views, tx.init(views)
        return lax.scan(advance, start, jnp.arange(num_steps, dtype=jnp.int32))[1]

    for name, (actual, expected) in jax.device_get(jit_fast_compile(simulate)(views)).items():
        hint = "`Info.views` must be where the oracle is asked"
        runs.agree(actual, expected, f"{name} through `as_optax`", TOLERANCE, axes="step", hint=hint)


def _noiseless(_keys: Any, views: Any, _data: Any, workers: Array, *, data: Any) -> tuple[Array, Any]:
    """Return gradients that depend only on the views and workers.

    They cannot depend on the keys, because a user's loop has its own keys.
    """
    return settings.oracle(jax.vmap(jax.random.key)(workers), views, data, workers)
