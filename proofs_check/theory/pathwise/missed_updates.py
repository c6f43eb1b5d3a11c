"""EC:P11. With any optimiser, a view is at most as far from x as the updates that it misses are long.

Setting
    A variant with a route, see `elastic_jax.routes`. The updates that its views are missing are tracked in accounts
    z_t^r, which start at 0: x_t - v_t^i = Σ_r c_t^{ir} z_t^r. Step t adds b_t^r to an account, and then keeps at most
    the fraction ρ_t^r of the account's norm. The updates are arbitrary. If a variant takes an optimiser, the check uses
    AdamW with a cosine schedule.

Statement (EC:P11, tight)
    ‖x_t - v_t^i‖ <= Σ_r |c_t^{ir}| D_t^r         for all t and i, in every run,
    with D_0 = 0 and D_{t+1} = ρ_t (D_t + ‖b_t‖).
    Attained if a view misses a single update.

Why
    If ‖z_t‖ <= D_t, then ‖z_{t+1}‖ <= ρ_t (‖z_t‖ + ‖b_t‖) <= D_{t+1}. Apply the triangle inequality to the sum over r.
    A view that misses only some coordinates of an account satisfies the same bound.

Source
    Ours, proved above. For plain SGD with late messages or stale reads, see EC:P4.
"""

import inspect
from collections.abc import Iterator
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax

from elastic_jax import base, metrics
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._methods import declarations
from elastic_jax.laws import settings as problem
from elastic_jax.laws.cases import Case
from elastic_jax.routes import _following, _route
from proofs_check import cases, planted, settings, watched
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording

ID = "EC:P11"
NAME = "lengths of missed updates"
NUM_STEPS = 24
ADAMW = optax.adamw(optax.cosine_decay_schedule(0.1, NUM_STEPS))

CLAIMS = (
    Claim(
        "every view", "tight", lambda run: run.distances, lambda run: run.bounds, in_every_run=True, scale=lambda _: 1.0
    ),
)


def tried(*, plant: Plant = watched.unchanged, having: str = "num_workers") -> Iterator[Recording]:
    """Yield one run on noisy quadratics for every variant that has a route and whose `build` takes `having`."""
    modules = settings.variants()
    names = [
        name for name, _ in settings.builds(having) if isinstance(declarations.read(modules[name]).route, _route.Route)
    ]
    for name in cases.subset(names, number=2):
        arguments = {"optimizer": ADAMW} if "optimizer" in inspect.signature(modules[name].build).parameters else {}
        with float64_on_cpu():
            algorithm = Case(name, modules[name], arguments).build()
            route = declarations.route_of(algorithm)
            if isinstance(route, str):
                continue
            distances, bounds = jax.device_get(
                jit_fast_compile(partial(_scan_distances_and_bounds, plant(algorithm), route))()
            )
        yield Recording(name, watched.Watched(distances=distances[None], bounds=bounds[None]), 1, NUM_STEPS)


def _scan_distances_and_bounds(algorithm: base.Algorithm, route: _route.Route) -> Any:
    """Return the distances of the views from x_t and their bounds, each float64[T, k]."""
    data = problem.quadratics(algorithm.num_workers)
    key = jax.random.key(0)

    def advance(carry: Any, t: Any) -> Any:
        state, accounts = carry
        new_state, info = algorithm.step(base.step_key(key, t), state, data)
        moment = metrics.Moment(t, algorithm.global_params(state), None, info, state, None, data, base.step_key(key, t))
        bounds, accounts = _following.settle(
            _following.follow(route, _following.arguments_of(algorithm), moment), accounts
        )
        return (new_state, accounts), jnp.broadcast_arrays(_route.distances(info.views, moment.params), bounds)

    start = algorithm.init(key, problem.params()), _following.open_accounts(route, algorithm, problem.params())
    return jax.lax.scan(advance, start, jnp.arange(NUM_STEPS, dtype=jnp.int32))[1]


def bugs() -> Bugs:
    """Plant a bound that is a tenth too small, and messages or reads one step later than declared."""
    for case in tried(having="delays"):
        yield Bug(f"nine tenths of the bound, {case.setting}", case, [CLAIMS[0].times(0.9)])
    yield from watched.in_all(partial(tried, having="delays"), {"one step later, {setting}": planted.later_delays})
