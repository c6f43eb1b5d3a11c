"""The prediction for each method."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import algorithms, base, clocks, keys, links, metrics
from elastic_jax import periods as changing
from elastic_jax._core import (
    arguments,
    by_name,
    descriptions,
    jax_internals,
)
from elastic_jax._methods import timing
from elastic_jax.base import Algorithm, Params, PyTree
from elastic_jax.clocks import Clock
from elastic_jax.links import Link

if TYPE_CHECKING:
    pass


NUM_STEPS = 4096
"""Smallest number of steps that means are taken over."""
MIN_ROUNDS = 16
"""Smallest number of averagings that means are taken over; two more before them are left out."""
BANDWIDTHS = np.logspace(6, 12, 49)
"""Bits per second: the horizontal axis of `Row.shares`."""
_DTYPES = {16: jnp.bfloat16, 32: jnp.float32}


class Row(NamedTuple):
    """The prediction for one method."""

    algorithm: str
    period: int
    """H: steps between two averagings; 1 for variants without such an argument."""
    seconds_per_step: float
    """Simulated seconds, in a long run."""
    seconds_per_round: float
    """Simulated seconds in which the n workers compute n gradients together. It equals `seconds_per_step` if all
    workers are active in every step."""
    compute_share: float
    """Fraction of the time in which a worker computes gradients, mean over workers."""
    bits_per_step: float
    """Bits that a worker sends in a step, mean over workers and steps; see `Info.bits_sent`."""
    straggler_share: float
    """Fraction of the time that would be saved if every gradient took the mean time."""
    shares: np.ndarray | None
    """float64[49]: the compute share at each bandwidth of `BANDWIDTHS`; None if it was not asked for."""
    label: str = ""
    """The name of the method, with its period if it takes one."""
    latency_share: float = 0.0
    """Fraction of the time that would be saved without latency."""
    bandwidth_share: float = 0.0
    """Fraction of the time that would be saved with unlimited bandwidth."""
    slowest_worker: int | None = None
    """The worker whose times cause most of `straggler_share`; None if no single one does."""
    num_steps: int = 0
    """Number of simulated steps that the means are taken over."""
    standard_error: float = 0.0
    """Of `seconds_per_step`, from the random numbers of the simulation; 0 if none matter."""
    remarks: tuple[str, ...] = ()
    """Sentences on what was assumed for this method."""


def plan(
    variants: str | Sequence[str],
    *,
    num_workers: int,
    num_parameters: int | None = None,
    params: Params | None = None,
    clock: Clock,
    link: Link | None = None,
    periods: Sequence[int] | Mapping[str, Sequence[int]] = (),
    bound: Mapping[str, Any] | None = None,
    bits_per_number: int = 32,
    buffer_bytes: int = 0,
    has_shares: bool = False,
) -> list[Row]:
    """Predict the seconds of each variant, with each period if it has one.

    Args:
        variants: names as in `algorithms.variant`, e.g. ["local_sgd", "./my_sgd.py"], or a single one.
        num_workers: n >= 1.
        num_parameters: number of parameters of the model, >= 1, which are then one vector.
        params: [...], instead; only the shapes matter, on which some messages depend. `shapes_of` returns those of a
            model.
        clock: time of one gradient, from `clocks`; its mean must be finite.
        link: between the workers, from `links`; by default messages take no time.
        periods: values of H for the variants that take `period`, or {variant: values}; default: that of each variant.
        bound: further arguments, such as {"compressor": ...}; each is passed to the variants that take it.
        bits_per_number: 16 or 32, the precision in which parameters are sent.
        buffer_bytes: what data-parallel training broadcasts before each step in addition, as PyTorch does with the
            buffers of a module. It counts for the synchronous variants.
        has_shares: whether to compute the shares at other bandwidths, too.

    Raises:
        TypeError, ValueError: naming the argument, its value and its range, or a variant whose time depends on its
            gradients.
    """
    num_workers = arguments.integer("num_workers", num_workers, low=1)
    if (num_parameters is None) == (params is None):
        raise TypeError("give the size of the model: either num_parameters or params")
    if num_parameters is not None:
        params = jax.ShapeDtypeStruct((arguments.integer("num_parameters", num_parameters, low=1),), jnp.float32)
    mean = float(clocks.finite_means(clock, num_workers=num_workers).mean())
    link = links.check(link)
    if arguments.integer("bits_per_number", bits_per_number, low=16, high=32) not in _DTYPES:
        raise ValueError(f"bits_per_number = {bits_per_number}; it must be 16 or 32")
    buffer_bits = 8 * arguments.integer("buffer_bytes", buffer_bytes, low=0)
    dtype = _DTYPES[bits_per_number]
    shapes = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, dtype), params)
    builds = {name: algorithms.variant(name).build for name in ([variants] if isinstance(variants, str) else variants)}
    known = {argument for build in builds.values() for argument in inspect.signature(build).parameters}
    for argument in arguments.mapping("bound", bound, "{argument: value}") if bound else ():
        arguments.one_of("argument of these variants", argument, sorted(known))
    rows = []
    for name, build in builds.items():
        takes = inspect.signature(build).parameters
        given = {argument: value for argument, value in (bound or {}).items() if argument in takes}
        extra = buffer_bits if algorithms.underlying(name) in algorithms.families()["synchronous"] else 0
        tried = periods.get(name, ()) if isinstance(periods, Mapping) else periods
        for period in tried if tried and "period" in takes else [None]:
            own = given if period is None else {**given, "period": period}
            make = partial(_build, name, build, num_workers, own)
            rows.append(_row(name, make, clock, link, mean, shapes, extra, has_shares=has_shares))
    return rows


def _build(
    name: str, build: Callable[..., Algorithm], num_workers: int, bound: Mapping[str, Any], clock: Clock, link: Link
) -> Algorithm:
    """Build a variant whose gradients are all the same number; it gets clock and link if it has its own times."""
    takes = inspect.signature(build).parameters
    times = {argument: value for argument, value in (("clock", clock), ("link", link)) if argument in takes}
    return by_name.call(build, bound, what=name, oracle=_oracle, num_workers=num_workers, **times)


def _oracle(keys: Array, views: PyTree, data: Array, workers: Array) -> tuple[Array, PyTree]:
    """Return gradients whose entries are all `data`, which shows whether something depends on them."""
    del keys
    return jnp.zeros(workers.shape), jax.tree.map(lambda leaf: jnp.full_like(leaf, data.astype(leaf.dtype)), views)


class _Means(NamedTuple):
    """Means over the steps of a simulated run."""

    seconds: np.ndarray
    """float64[b], one for each bandwidth."""
    steady_seconds: np.ndarray
    """The same if every gradient takes the mean time."""
    gradients: float
    bits: float


def _row(
    name: str,
    make: Callable[[Clock, Link], Algorithm],
    clock: Clock,
    link: Link,
    mean: float,
    shapes: Params,
    extra_bits: int,
    *,
    has_shares: bool,
) -> Row:
    algorithm = make(clock, link)
    period = base.hyper_parameters(algorithm).get("period", 1)
    if isinstance(period, changing.Period):
        raise ValueError(f"period = {descriptions.as_text(period)} changes during the run; plan each period by itself")
    period = period if isinstance(period, int) else max(period)
    own_times = timing.own_times(algorithm)
    if own_times is not None and "clock" not in inspect.signature(algorithms.variant(name).build).parameters:
        raise ValueError(
            f"{name} has its clock in {own_times}=, which a plan cannot replace; measure its time in a run, with "
            "metrics.total_seconds"
        )
    n, has_own_times = algorithm.num_workers, own_times is not None
    tried = BANDWIDTHS[:: 8 if has_own_times else 1] if has_shares else np.empty(0)
    bandwidths = np.array([link.bandwidth, *tried])
    if not has_own_times:
        means = _simulate(name, algorithm, clock, mean, link, bandwidths, shapes, period)
    else:  # its times decide the order of its gradients, so that each bandwidth is a run of its own
        own = [link._replace(bandwidth=float(bandwidth)) for bandwidth in bandwidths]
        each = [_simulate(name, make(clock, one), None, mean, one, np.zeros(1), shapes, period) for one in own]
        steady = _simulate(name, make(clocks.constant(mean), link), None, mean, link, np.zeros(1), shapes, period)
        means = each[0]._replace(seconds=np.concatenate([one.seconds for one in each]), steady_seconds=steady.seconds)
    extra = extra_bits / bandwidths
    seconds, steady_seconds = means.seconds + extra, means.steady_seconds[0] + extra[0]
    shares = means.gradients * mean / (n * seconds)
    return Row(
        algorithm=name,
        label=name if period == 1 else f"{name}, period {period}",
        period=period,
        seconds_per_step=float(seconds[0]),
        seconds_per_round=float(seconds[0] * n / means.gradients),
        compute_share=float(shares[0]),
        bits_per_step=means.bits / n,
        straggler_share=max(0.0, 1.0 - float(steady_seconds / seconds[0])),
        shares=np.interp(np.log(BANDWIDTHS), np.log(tried), shares[1:]) if has_shares else None,
    )


def _simulate(
    name: str,
    algorithm: Algorithm,
    clock: Clock | None,
    mean: float,
    link: Link,
    bandwidths: np.ndarray,
    shapes: Params,
    period: int,
) -> _Means:
    """Take steps without gradients; `clock` is None if the algorithm has its own times."""
    bound = base.hyper_parameters(algorithm)
    skipped = 2 * period + max(bound.get("first_exchange") or 0, bound.get("warmup_steps", 0))  # until rounds are alike
    num_steps = skipped + period * max(MIN_ROUNDS, math.ceil(NUM_STEPS / period))
    steady = clocks.constant(mean)
    is_steady = descriptions.as_record(clock) == descriptions.as_record(steady)
    compute_times = () if clock is None else (clock,) if is_steady else (clock, steady)
    run = partial(_steps, algorithm, compute_times, link, shapes, num_steps)
    steps = jax.jit(run, compiler_options=jax_internals.known_options(jax_internals.QUICK))
    given = keys.unrolled(jax.random.key(0)), np.asarray(bandwidths, np.float32), np.int8(0)
    program = steps.lower(*given)
    if "tensor<i8>" in program.as_text().partition("@main(")[2].partition("\n")[0]:  # unused arguments are left out
        raise ValueError(
            f"the time of {name} depends on its gradients; measure it in a run, with metrics.total_seconds"
        )
    durations, gradients, bits = (np.asarray(each, np.float64)[skipped:] for each in program.compile()(*given))
    seconds = np.mean(durations, 0)
    return _Means(seconds[0], seconds[1], float(gradients.mean()), float(bits.mean()))


def _steps(
    algorithm: Algorithm,
    compute_times: tuple[Clock, ...],
    link: Link,
    shapes: Params,
    num_steps: int,
    key: Array,
    bandwidths: Array,
    gradient: Array,
) -> tuple[Array, Array, Array]:
    """Return the duration of each step float32[T, 2, b], and the numbers of its gradients and bits, [T].

    The durations are those of the first and of the last of `compute_times`, or the algorithm's own if there are none.
    """
    state, start = algorithm.init(key, jax.tree.map(jnp.zeros_like, shapes)), timing.start(algorithm)
    starts = jax.tree.map(lambda leaf: jnp.broadcast_to(leaf, (len(bandwidths), *leaf.shape)), start)

    def take_step(carry: tuple[PyTree, list[timing.Times]], t: Array) -> tuple[Any, tuple[Array, Array, Array]]:
        state, all_times = carry
        step_key = base.step_key(key, t)
        new_state, info = algorithm.step(step_key, state, gradient)
        moment = metrics.Moment(t, None, None, info, state, new_state, gradient, step_key, algorithm)
        durations = [jnp.broadcast_to(info.elapsed, bandwidths.shape)]
        if compute_times:
            advance = [jax.vmap(partial(_advance, moment, clock, link)) for clock in compute_times]
            advanced = [each(times, bandwidths) for each, times in zip(advance, all_times, strict=True)]
            all_times, durations = [times for times, _ in advanced], [duration for _, duration in advanced]
        first_and_last = jnp.stack([durations[0], durations[-1]])
        return (new_state, all_times), (first_and_last, jnp.sum(info.workers >= 0), jnp.sum(info.bits_sent))

    return lax.scan(take_step, (state, [starts] * len(compute_times)), jnp.arange(num_steps, dtype=jnp.int32))[1]


def _advance(
    moment: metrics.Moment, clock: Clock, link: Any, times: timing.Times, bandwidth: Array
) -> tuple[timing.Times, Array]:
    """Return the times after one step, and its duration, at another bandwidth."""
    return timing.advance(times, moment, clock=clock, link=link._replace(bandwidth=bandwidth))
