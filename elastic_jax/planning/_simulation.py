"""Simulate a method's steps without gradients, until their mean duration is known.

The steps are cut into batches of whole cycles. The number of batches is doubled until
the standard error of their mean is below `TOLERANCE`, or until a fixed amount of work
is used up.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from itertools import compress
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import _engine, base, keys, metrics
from elastic_jax._core import platforms
from elastic_jax._core.tracing import or_usual_keys
from elastic_jax._engine import jax_internals, xla
from elastic_jax._metrics import timing
from elastic_jax.base import Algorithm, Params, PyTree
from elastic_jax.clocks import Clock
from elastic_jax.links import Link
from elastic_jax.planning import _horizon
from elastic_jax.planning._horizon import Horizon

NUM_STEPS = 4096
"""Smallest number of steps to average over, unless there are very many workers."""
MIN_ROUNDS = 16
"""Smallest number of rounds to average over, unless they are all alike or very long."""
TOLERANCE = 0.002
"""Relative standard error of the seconds per step at which a simulation ends."""
_WORK = 15 * 10**6
"""`Horizon.work` after which a simulation ends: a few seconds."""
_WORK_OF_LOG = 2
"""Multiple of that work which one pass through recorded times may take."""


class Case(NamedTuple):
    """A cluster."""

    clock: Clock
    link: Link


class Means(NamedTuple):
    """Means over the steps of a simulated run."""

    seconds: float
    computing: float
    """Total seconds spent on the gradients of a step."""
    gradients: float
    bits: float
    error: float
    """Standard error of `seconds`."""
    num_steps: int
    remarks: tuple[str, ...]


class _Sums(NamedTuple):
    """Sums over steps, float64; the first two have an entry for each case."""

    seconds: Any
    computing: Any
    expected: Any
    """`computing` of the first case, if every gradient took its worker's mean time."""
    gradients: Any
    bits: Any
    exchanges: Any
    """Steps in which something is sent."""


def oracle(keys: Array, views: PyTree, data: Any, workers: Array) -> tuple[Array, PyTree]:
    """Return the two numbers in `data` as losses and gradients.

    Tracing then shows which values depend on losses or gradients.
    """
    del keys
    loss, gradient = data
    return jnp.full(workers.shape, loss), jax.tree.map(lambda leaf: jnp.full_like(leaf, gradient), views)


_DATA = np.float32(1), np.float32(0)


def num_active(algorithm: Algorithm, shapes: Params) -> int:
    """Return the number of slots for gradients in a step."""
    key = jax.random.key(0)
    with platforms.float64_on_cpu():
        info = jax.eval_shape(lambda params: algorithm.step(key, algorithm.init(key, params), _DATA)[1], shapes)
    return len(info.workers)


def simulate(
    name: str,
    make: Callable[[Case], Algorithm],
    cases: Sequence[Case],
    shapes: Params,
    horizon: Horizon,
    *,
    steps_per_gradient: float,
    effort: float = 1.0,
) -> list[Means]:
    """Simulate the same steps for each case, and return the means of each.

    The first case decides when the means are precise enough.

    Args:
        name: the name of the method, for error messages.
        make: a function that builds the method. If the method has its own times, there
            is only one case.
        cases: the clusters, whose links must have the same structure.
        shapes: the shapes of the parameters.
        horizon: the time scales of the method.
        steps_per_gradient: the number of steps in which the slowest worker computes one
            gradient.
        effort: a factor in (0, 1] that multiplies the work and divides `TOLERANCE`.

    Raises:
        ValueError: the time depends on the gradients.
    """
    clock = cases[0].clock
    remarks = []
    affordable_steps = int(effort * _WORK) // horizon.work
    log_steps = math.ceil(clock.num_recorded * steps_per_gradient)
    if log_steps > effort * _WORK_OF_LOG * affordable_steps:
        sampled = partial(_draw_in_stretches, length=max(64, horizon.cycle), num_recorded=clock.num_recorded)
        clocks = {id(case.clock): case.clock._replace(draw=partial(sampled, case.clock)) for case in cases}
        cases = [case._replace(clock=clocks[id(case.clock)]) for case in cases]
        log_steps = 0
        remarks.append("Stretches from all over the recorded times were simulated, not every step.")

    # A batch consists of whole cycles of the method and whole passes through a log.
    wanted_steps = max(NUM_STEPS // MIN_ROUNDS, horizon.rare, math.ceil(4 * steps_per_gradient))
    cycle = _horizon.common_cycle(horizon.cycle, max(1, log_steps))
    batch = cycle * max(1, -(-min(wanted_steps, affordable_steps // MIN_ROUNDS) // cycle))
    burn_in = min(max(wanted_steps, 16 * horizon.rare), affordable_steps // 4)
    if MIN_ROUNDS * horizon.rare > affordable_steps:
        remarks.append(f"An event that happens once in {horizon.rare} steps is too rare for this simulation.")

    with platforms.float64_on_cpu():  # sums of many steps need float64
        algorithm = make(cases[0])
        advance, has_losses = _compile_simulation(name, algorithm, cases, shapes)
        advance(horizon.start + max(2 * horizon.cycle, burn_in))
        batches = [advance(batch), advance(batch)]
        max_batches = max(2, affordable_steps // batch)
        is_exact = partial(
            _has_converged, length=batch, tolerance=TOLERANCE / effort, is_alone=algorithm.num_workers == 1
        )
        while len(batches) < max_batches and not is_exact(batches):
            batches += [advance(batch) for _ in range(min(len(batches), max_batches - len(batches)))]
    if has_losses:
        remarks.append("Its time depends on its losses, which were held constant; a run in which they fall differs.")

    means = _Sums(*(np.mean(values, axis=0) / batch for values in zip(*batches, strict=True)))
    return [
        Means(
            seconds,
            computing,
            float(means.gradients),
            float(means.bits),
            _relative_error(batches) * seconds,
            len(batches) * batch,
            tuple(remarks),
        )
        for seconds, computing in zip(means.seconds.tolist(), means.computing.tolist(), strict=True)
    ]


def _has_converged(batches: list[_Sums], length: int, tolerance: float, *, is_alone: bool) -> bool:
    exchanges = MIN_ROUNDS if is_alone else sum(batch.exchanges for batch in batches)
    error = _relative_error(batches)
    if error == 0 and exchanges and length * len(batches) >= NUM_STEPS:  # the batches repeat, as passes of a log do
        return True
    return min(len(batches), exchanges) >= MIN_ROUNDS and error <= tolerance


def _relative_error(batches: list[_Sums]) -> float:
    """Return the standard error of the first case's seconds, relative to their mean.

    Batches agree with each other as long as none has drawn one of a clock's rare long
    times. The error then shows in their mean gradient time, which differs from the
    clock's mean.
    """
    seconds = np.array([batch.seconds[0] for batch in batches])
    spread = seconds.std(ddof=1) / math.sqrt(len(seconds)) / seconds.mean()
    drawn = sum(batch.computing[0] for batch in batches) / sum(batch.expected for batch in batches)
    error = float(max(spread, abs(drawn - 1) / 2))
    return error if error > 1e-6 else 0.0  # clocks round to float32


def _draw_in_stretches(
    clock: Clock, key: Array, workers: Array, numbers: Array, *, length: int, num_recorded: int
) -> Array:
    """Draw recorded times in stretches that are spread evenly over the record.

    The stretches begin at multiples of the golden ratio.
    """
    fractions = ((numbers // length).astype(jnp.float64) * (math.sqrt(5) - 1) / 2) % 1
    return clock.draw(key, workers, (fractions * num_recorded).astype(jnp.int32) + numbers % length)


@or_usual_keys
def _compile_simulation(
    name: str, algorithm: Algorithm, cases: Sequence[Case], shapes: Params
) -> tuple[Callable[[int], _Sums], bool]:
    """Return a function that advances the simulation, and whether losses matter.

    The function takes a number of further steps, and returns their sums.
    """
    key = keys.unrolled(jax.random.key(0))

    def start() -> Any:
        times = jax.tree.map(lambda leaf: jnp.stack([leaf] * len(cases)), timing.start(algorithm, jnp.float64))
        sums = _Sums(*[jnp.zeros(len(cases))] * 2, *[jnp.zeros(())] * 4)
        return (sums, jnp.int32(0), times), algorithm.init(key, jax.tree.map(jnp.zeros_like, shapes))

    carry_shapes = jax.eval_shape(start)
    num_timing_leaves = len(jax.tree.leaves(carry_shapes[0]))
    step, is_needed, (has_losses, has_gradients) = _engine.jaxprs.prune_loop_body(
        jax.make_jaxpr(partial(_step, algorithm, cases, key))(carry_shapes, _DATA), num_timing_leaves
    )
    if has_gradients:
        raise ValueError(
            f"the time of {name} depends on its gradients; measure it in a run, with metrics.total_seconds"
        )

    def run_steps(constants: Any, leaves: list[Array], num_steps: Array) -> list[Array]:
        def body(_: Array, leaves: list[Array]) -> list[Array]:
            return list(jax_internals.eval_jaxpr(step.jaxpr, constants, *leaves, *_DATA[:has_losses]))

        return list(lax.fori_loop(0, num_steps, body, leaves))

    leaves = xla.jit_fast_compile(lambda: list(compress(jax.tree.leaves(start()), is_needed)))()
    program = jax.jit(run_steps)
    constants = jax.device_put(step.consts)
    totals = [0.0] * len(_Sums._fields)

    def advance(num_steps: int) -> _Sums:
        nonlocal leaves, totals
        leaves = program(constants, leaves, np.int32(num_steps))
        previous = totals
        totals = jax.device_get(leaves[: len(totals)])
        return _Sums(*map(np.subtract, totals, previous))

    return advance, has_losses


def _step(algorithm: Algorithm, cases: Sequence[Case], key: Array, carry: Any, data: Any) -> Any:
    """Take one step, and add it to the sums."""
    (sums, t, times), state = carry
    step_key = base.step_key(key, t)
    new_state, info = algorithm.step(step_key, state, data)
    moment = metrics.Moment(t, None, None, info, state, new_state, data, step_key, algorithm)

    is_active = info.workers >= 0
    time_source = timing.find_clock_argument(algorithm)
    means = jnp.asarray(cases[0].clock.means(algorithm.num_workers), jnp.float64)
    expected = jnp.sum(means[info.workers], where=is_active)
    if time_source in ("clock", "schedule"):
        now = sums.seconds + info.elapsed.astype(jnp.float64)
        computing = expected
    else:
        clocks = {id(case.clock): None if time_source else case.clock for case in cases}
        drawn = {
            clock_id: timing.compute_seconds(times.numbers[0], moment, clock) for clock_id, clock in clocks.items()
        }
        seconds = jnp.stack([drawn[id(case.clock)] for case in cases]).astype(jnp.float64)

        def advance_time(times: timing.Times, now: Array, seconds: Array, numbers: Array) -> tuple[timing.Times, Array]:
            return timing.step(times, now, moment, seconds, _unflatten_link(cases[0].link, numbers))

        times, now = jax.vmap(advance_time)(
            times, sums.seconds, seconds, jnp.array([_flatten_link(case.link) for case in cases])
        )
        computing = expected if time_source else jnp.sum(seconds, axis=1, where=is_active[None])

    bits = jnp.sum(info.bits_sent, dtype=jnp.float64)
    increments = computing, expected, jnp.sum(is_active, dtype=jnp.float64), bits, (bits > 0).astype(jnp.float64)
    return (_Sums(now, *map(jnp.add, sums[1:], increments)), t + 1, times), new_state


def _flatten_link(link: Link | None) -> list[float]:
    """Return the latency and the bandwidth of a link and of its inner links."""
    return [] if link is None else [link.latency, link.bandwidth, *_flatten_link(link.inner)]


def _unflatten_link(link: Link, numbers: Any) -> Link:
    inner = link.inner and _unflatten_link(link.inner, numbers[2:])
    return link._replace(latency=numbers[0], bandwidth=numbers[1], inner=inner)
