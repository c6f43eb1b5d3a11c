"""The prediction for each method."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import algorithms, base, clocks, links
from elastic_jax._core import arguments
from elastic_jax._metrics import timing
from elastic_jax.base import Algorithm, Params
from elastic_jax.clocks import Clock
from elastic_jax.links import Link
from elastic_jax.planning import _horizon, _methods, _simulation
from elastic_jax.planning._methods import Method
from elastic_jax.planning._simulation import Case, Means

BANDWIDTHS = np.logspace(6, 12, 49)
"""Bits per second: the horizontal axis of `Row.shares`."""
MOST_PARAMETERS = 10**14
"""Largest size of a model in a plan."""
_DTYPES = {16: jnp.bfloat16, 32: jnp.float32}


class Row(NamedTuple):
    """The prediction for one method."""

    algorithm: str
    period: int
    """Number H of steps between two averagings; 1 for variants without a period."""
    seconds_per_step: float
    """Mean simulated seconds per step in a long run."""
    seconds_per_round: float
    """Simulated seconds in which the n workers together compute n gradients.

    This equals `seconds_per_step` if all workers are active in every step.
    """
    compute_share: float
    """Fraction of the time in which a worker computes gradients, in [0, 1].

    The value is a mean over workers, and absent workers do not compute. For methods
    with their own clock, each gradient that is used counts with its worker's mean time.
    """
    bits_per_step: float
    """Mean number of bits that a worker sends in a step, see `Info.bits_sent`."""
    straggler_share: float
    """Fraction of the time that would be saved if every gradient took the mean time."""
    shares: np.ndarray | None
    """float64[49]. The compute share at each of `BANDWIDTHS`; None unless requested."""
    label: str = ""
    """The name of the method, with its period if it takes one."""
    latency_share: float = 0.0
    """Fraction of the time that would be saved without latency."""
    bandwidth_share: float = 0.0
    """Fraction of the time that would be saved with unlimited bandwidth."""
    slowest_worker: int | None = None
    """The worker that causes most of `straggler_share`; None if no single one does."""
    num_steps: int = 0
    """Number of simulated steps that the means are taken over."""
    standard_error: float = 0.0
    """Standard error of the simulated `seconds_per_step`; 0 if nothing is random."""
    remarks: tuple[str, ...] = ()
    """Sentences on what was assumed for this method."""


def plan(
    variants: str | Sequence[str],
    *,
    num_workers: int,
    num_parameters: float | None = None,
    params: Params | None = None,
    clock: Clock,
    link: Link | None = None,
    periods: Sequence[int] | Mapping[str, Sequence[int]] = (),
    bound: Mapping[str, Any] | None = None,
    bits_per_number: int = 32,
    buffer_bytes: int = 0,
    has_shares: bool = False,
) -> list[Row]:
    """Predict the seconds per step of each variant, at each period if it has one.

    Args:
        variants: one name or several, as in `algorithms.variant`, for example
            ["local_sgd", "./my_sgd.py"].
        num_workers: the number of workers n, in [1, `MOST_WORKERS`].
        num_parameters: the size of the model, a whole number in [1, `MOST_PARAMETERS`].
            The model is then treated as one vector, or as one vector per fragment.
        params: [...], the model's parameters, instead of `num_parameters`. Only their
            shapes matter, on which some messages depend. `shapes_of` returns the shapes
            of a model.
        clock: a clock from `clocks`, which gives the time of one gradient. Its mean
            must be finite.
        link: a link from `links`, which connects the workers. By default, messages take
            no time.
        periods: the values of H <= `MOST_PERIOD` to try for the variants that take
            `period`, or {variant: values}. By default, each variant uses its own
            default period.
        bound: further arguments, such as {"compressor": ...}. Each is passed to the
            variants that take it.
        bits_per_number: the precision in which parameters are sent, 16 or 32.
        buffer_bytes: the additional bytes that data-parallel training broadcasts before
            each step, as PyTorch does with the buffers of a module. They count only for
            the synchronous variants.
        has_shares: whether to compute the compute share at other bandwidths too.

    Raises:
        TypeError, ValueError: an argument is invalid, or the time of a variant depends
            on its gradients. The message names the argument with its value and range,
            or the variant.
    """
    num_workers = arguments.integer("num_workers", num_workers, low=1, high=_horizon.MOST_WORKERS)
    if (num_parameters is None) == (params is None):
        raise TypeError("give the size of the model: either num_parameters or params")
    if arguments.integer("bits_per_number", bits_per_number, low=16, high=32) not in _DTYPES:
        raise ValueError(f"bits_per_number = {bits_per_number}; it must be 16 or 32")
    if num_parameters is not None:
        is_whole = isinstance(num_parameters, float) and num_parameters.is_integer()  # as in 7e9
        size = int(num_parameters) if is_whole else num_parameters
        params = jax.ShapeDtypeStruct((arguments.integer("num_parameters", size, low=1, high=MOST_PARAMETERS),), "f4")
    shapes = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, _DTYPES[bits_per_number]), params)
    clocks.finite_means(clock, num_workers=num_workers)
    cluster = Case(clock, links.check(link))
    buffer_bits = 8 * arguments.integer("buffer_bytes", buffer_bytes, low=0, high=MOST_PARAMETERS)

    methods = _methods.configure_methods(
        [variants] if isinstance(variants, str) else variants,
        num_workers=num_workers,
        periods=periods,
        bound=arguments.mapping("bound", bound, "{argument: value}") if bound else {},
    )
    prepared = [_prepare_method(method, cluster, shapes, is_vector=num_parameters is not None) for method in methods]
    return [_predict_row(method, cluster, buffer_bits, has_shares=has_shares) for method in prepared]


def broadcasts_buffers(name: str) -> bool:
    """Return whether `buffer_bytes` counts for a variant."""
    return algorithms.underlying(name) in algorithms.families()["synchronous"]


class _PreparedMethod(NamedTuple):
    """A method that is within the limits."""

    method: Method
    algorithm: Algorithm
    period: int
    simulate: Callable[..., list[Means]]
    remarks: tuple[str, ...]


def _prepare_method(method: Method, cluster: Case, shapes: Params, *, is_vector: bool) -> _PreparedMethod:
    if method.num_workers > _horizon.MOST_IN_GRAPH:  # a large graph takes long to build, so ask a small one first
        small = None
        with contextlib.suppress(ValueError):  # its arguments may be for this number of workers only
            small = method._replace(num_workers=8).make(cluster._replace(clock=clocks.constant()))
        if small is not None:
            _horizon.check_workers(method.name, small, method.num_workers)

    algorithm = method.make(cluster)
    resends = all(map(base.hyper_parameters(algorithm).get, ("resend", "has_distances")))
    if resends:  # which messages are sent again depends on gradients, and a plan computes none
        method = method._replace(bound={**method.bound, "resend": False})
    period = _methods.period_of(algorithm)
    n = algorithm.num_workers
    shapes, remarks = _methods.as_vectors(algorithm, shapes) if is_vector else (shapes, ())
    num_active = _simulation.num_active(algorithm, shapes)
    means = cluster.clock.means(n)
    time_source = timing.find_clock_argument(algorithm)
    gradients = float(np.sum(means.max() / means)) if time_source in ("clock", "schedule") else n
    simulate = partial(
        _simulation.simulate,
        method.name,
        method.make,
        shapes=shapes,
        horizon=_horizon.compute_horizon(method.name, algorithm, num_active),
        steps_per_gradient=gradients / num_active,
    )

    communication = algorithm.communication
    if resends:
        remarks += ("Checksums, and messages that are sent again after a decoding error, are not counted.",)
    if method.takes("leaf_order") and method.takes("deadline") and len(jax.tree.leaves(shapes)) > 1:
        remarks += ("Its layers were taken in the order of their names, which decides what a late worker sends.",)
    if cluster.link.takes_time and communication.collective == "none" and communication.waits is None:
        remarks += ("Its workers share their memory, so that the link has no effect.",)
    if cluster.link.inner is not None and (
        time_source in ("clock", "schedule") or communication.collective == "server"
    ):
        remarks += ("All its messages take the link between groups.",)
    return _PreparedMethod(method, algorithm, period, simulate, remarks)


def _predict_row(prepared: _PreparedMethod, cluster: Case, buffer_bits: int, *, has_shares: bool) -> Row:
    """Compare the cluster with idealised ones, each without one cause of waiting."""
    method, algorithm, period, simulate, remarks = prepared
    n = algorithm.num_workers
    clock, link = cluster
    has_own_times = timing.find_clock_argument(algorithm) is not None
    means = clock.means(n)
    slowest = int(np.argmax(means))
    bandwidths = BANDWIDTHS[:: 8 if has_own_times else 4].tolist() if has_shares else []

    cases: dict[Any, Case] = {"given": cluster}
    if link.takes_time:
        cases |= {name: Case(clock, _idealize_link(link, name)) for name in ("latency", "bandwidth")}
    if clock.order != "in turn" or np.ptp(means) > 0:
        cases["steady"] = Case(clocks.constant(float(means.mean())), link)
        if has_own_times:
            cases["unlinked"] = Case(clock, links.link())
    if n > 1 and means[slowest] > 1.01 * np.partition(means, -2)[-2]:
        mean_of_others = float(np.delete(means, slowest).mean())
        cases["slowest"] = Case(
            clock._replace(draw=partial(_draw_with_fixed_worker, clock, slowest, mean_of_others), unit=None), link
        )
    cases |= {bandwidth: Case(clock, link._replace(bandwidth=bandwidth)) for bandwidth in bandwidths}

    if has_own_times:  # they decide the order of its gradients, so that each case is a run of its own
        results = [simulate([case], effort=1.0 if case is cluster else 0.1)[0] for case in cases.values()]
    else:
        results = simulate(list(cases.values()))

    bits = buffer_bits if broadcasts_buffers(method.name) and n > 1 else 0
    if buffer_bits > bits and n > 1:
        remarks += ("It does not broadcast buffers, so that their bytes do not count.",)
    by_case = {
        name: result._replace(seconds=result.seconds + bits / _slowest_link(case.link, n).bandwidth)
        for (name, case), result in zip(cases.items(), results, strict=True)
    }
    actual = by_case["given"]

    def saved_share(name: str) -> float:
        other = by_case.get(name, actual)
        return max(0.0, 1 - (other.seconds / other.gradients) / (actual.seconds / actual.gradients))

    # a method that cancels late gradients uses those that are shorter than the mean
    max_share = max(1.0, _compute_share(by_case["unlinked"], n)) if "unlinked" in by_case else 1.0
    by_bandwidth = {link.bandwidth: actual} | {bandwidth: by_case[bandwidth] for bandwidth in bandwidths}
    return Row(
        algorithm=method.name,
        period=period,
        seconds_per_step=actual.seconds,
        seconds_per_round=actual.seconds * (n / actual.gradients),
        compute_share=min(1.0, _compute_share(actual, n) / max_share),
        bits_per_step=actual.bits / n,
        straggler_share=saved_share("steady"),
        shares=np.minimum(1.0, _interpolate_shares(by_bandwidth, n) / max_share) if has_shares else None,
        label=f"{method.name}, period {period}" if method.takes("period") else method.name,
        latency_share=saved_share("latency"),
        bandwidth_share=saved_share("bandwidth"),
        slowest_worker=slowest
        if saved_share("slowest") > max(0.01, saved_share("steady") / 2) and saved_share("steady")
        else None,
        num_steps=actual.num_steps,
        standard_error=actual.error,
        remarks=remarks + actual.remarks,
    )


def _compute_share(means: Means, num_workers: int) -> float:
    """Return the compute share.

    It can exceed 1 through rounding, or through gradients begun before the first step.
    """
    return means.computing / (num_workers * means.seconds)


def _interpolate_shares(nodes: Mapping[float, Means], num_workers: int) -> np.ndarray:
    """Interpolate the compute share at `BANDWIDTHS`.

    Seconds are piecewise linear in the inverse of the bandwidth.
    """
    known = sorted((1 / bandwidth, 1 / _compute_share(means, num_workers)) for bandwidth, means in nodes.items())
    return 1 / np.interp(1 / BANDWIDTHS, *np.transpose(known))


def _idealize_link(link: Link, cause: str) -> Link:
    """Return a link without "latency", or without a limit of "bandwidth"; in groups, too."""
    changed = link._replace(latency=0.0) if cause == "latency" else link._replace(bandwidth=math.inf)
    return changed._replace(inner=link.inner and _idealize_link(link.inner, cause))


def _slowest_link(link: Link, num_workers: int) -> Link:
    """Return the slowest link between the first workers."""
    return _slowest_link(link.inner, num_workers) if link.inner and num_workers <= link.group_size else link


def _draw_with_fixed_worker(
    clock: Clock, worker: int, seconds: float, key: Array, workers: Array, numbers: Array
) -> Array:
    return jnp.where(workers == worker, seconds, clock.draw(key, workers, numbers))
