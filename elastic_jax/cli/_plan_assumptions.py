"""List the assumptions of `elastic-jax plan`, and warn about its inputs.

The warnings are about decisive assumptions, and about implausible or unused inputs.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

from elastic_jax import links, planning
from elastic_jax._io import units
from elastic_jax.cli._plan_inputs import NOT_SET, Inputs
from elastic_jax.cli._plan_methods import Methods, takes_period
from elastic_jax.cli._plan_output import num_parameters
from elastic_jax.links import Link
from elastic_jax.planning._horizon import constructor_arguments
from elastic_jax.planning._rows import broadcasts_buffers

DECIDING = 0.25
"""Fraction of a method's time from which an assumed constant counts as decisive."""
PLAUSIBLE_BANDWIDTHS = (1e6, 1e14)
"""The plausible range of bandwidths, in bits per second.

A smaller number more likely means megabits or gigabits. No known link is faster.
"""
PLAUSIBLE_LATENCIES = (1e-8, 0.5)
"""The plausible range of latencies other than 0, in seconds.

Light travels three metres in the lower limit, and to a satellite and back within the
upper limit.
"""
PLAUSIBLE_STEPS = (1e-5, 100.0)
"""The plausible range of seconds for a gradient.

For a model with fewer than 10⁹ parameters, the upper limit is a tenth as large.
"""
FEWEST_PARAMETERS = 1000
"""A smaller number is more likely millions or billions."""
_ONE_VECTOR_REMARK = "taken for one vector"
"""Words that identify a remark which is shown as a warning.

The remark says that a method's messages would be far smaller or larger with layers.
"""


class Assumption(NamedTuple):
    """Something that the prediction rests on, and that no flag or file gave."""

    name: str
    value: Any
    text: str
    """For people: the value, where it comes from, and how to replace it."""


def list_assumptions(inputs: Inputs, methods: Methods) -> Iterator[Assumption]:
    """Yield all that was assumed."""
    yield from _link_assumptions(inputs)
    if inputs.typed.step_times is None:
        yield Assumption(
            "step_time_spread",
            0.0,
            "all gradients take equally long, without stragglers; --step-times reads measured times",
        )
    if inputs.bits_per_number == 32:
        yield Assumption("bits_per_number", 32, "32 bits per number; --bits-per-number 16 sends half precision")
    if inputs.params is None:
        yield Assumption("num_layers", 1, "the parameters are one vector; --model gives the layers of a model")
    if not (inputs.periods or inputs.runs or inputs.curves or "period" in inputs.bound):
        for row in methods.rows:
            if takes_period(row.algorithm):
                yield Assumption(
                    "period", row.period, f"period {row.period} for {row.algorithm}, its default; --period gives others"
                )
    if methods.to_loss is None and inputs.num_steps is None:
        yield Assumption(
            "num_steps",
            planning.STEPS_OF_WORK,
            f"{planning.STEPS_OF_WORK:,} gradients of each worker; --num-steps gives the length of your training",
        )
    for remark, names, text in _group_remarks(methods):
        if _ONE_VECTOR_REMARK not in remark:
            yield Assumption("remark", names, text)


def _group_remarks(methods: Methods) -> Iterator[tuple[str, list[str], str]]:
    """Yield each remark once, with the methods that it is about and a line with both."""
    remarks: dict[str, list[str]] = {}
    for name, row in zip(methods.names, methods.rows, strict=True):
        for remark in row.remarks:
            remarks.setdefault(remark, []).append(name)
    for remark, names in remarks.items():
        subject = "each method" if len(names) == len(methods.names) > 1 else "; ".join(names)
        yield remark, names, f"{subject}: {remark}"


def _link_assumptions(inputs: Inputs) -> Iterator[Assumption]:
    link = inputs.link
    fit = inputs.calibration
    if not any(math.isfinite(level.bandwidth) for level in _levels(link)):
        yield Assumption("bandwidth", None, "unlimited bandwidth; --bandwidth or --calibrate gives that of your link")
    if _assumes_tcp_latency(inputs):
        yield Assumption(
            "latency",
            links.EFFECTIVE_LATENCY,
            f"a latency of {units.as_seconds(links.EFFECTIVE_LATENCY)} a hop, fitted to PyTorch over TCP on four "
            f"machines; {_how_to_give_latency(inputs)}",
        )
    elif inputs.typed.latency is None and not (fit and fit.is_latency_fitted) and not link.latency:
        yield Assumption("latency", 0.0, f"no latency; {_how_to_give_latency(inputs)}")
    for nominal, reached in _throughputs(link):
        lost = f"{1 - reached / nominal:.0%}" if reached < nominal else "none"
        yield Assumption(
            "lost_throughput",
            1 - reached / nominal,
            f"{lost} of the throughput of {units.as_bandwidth(nominal)} is lost, as fitted to PyTorch over TCP; "
            "--calibrate measures it",
        )

    if link.takes_time:
        if _is_ring_assumed(inputs):
            hops = f", of {2 * (inputs.num_workers - 1)} hops among all workers" if link.inner is None else ""
            yield Assumption(
                "all_reduce",
                "ring",
                f"an all-reduce is a ring{hops}; --link \"link(..., all_reduce='tree')\" gives another",
            )
        if fit is not None and fit.num_workers != inputs.num_workers:
            yield Assumption(
                "measured_workers",
                fit.num_workers,
                f"the link of the {fit.num_workers} measured workers is also that of {inputs.num_workers}",
            )
        yield Assumption(
            "other_seconds",
            0.0,
            "compression takes no time, no other job shares the link, and nothing is sent during a backward pass",
        )


def _levels(link: Link) -> list[Link]:
    """Return the links between and inside groups, as they were made."""
    arguments = constructor_arguments(link)
    return [*_levels(arguments["outer"]), *_levels(arguments["inner"])] if "outer" in arguments else [link]


def _tcp_levels(link: Link) -> list[Link]:
    """Return the levels of `link` that `links.over_tcp` has made."""
    return [
        level for level in _levels(link) if (call := getattr(level, "made_by", None)) and call[0] == "links.over_tcp"
    ]


def _throughputs(link: Link) -> list[tuple[float, float]]:
    """Return the nominal and the assumed effective bandwidth of each level over TCP."""
    return [(constructor_arguments(level)["bandwidth"], level.bandwidth) for level in _tcp_levels(link)]


def _assumes_tcp_latency(inputs: Inputs) -> bool:
    if inputs.calibration is not None:
        return inputs.typed.latency is None and not inputs.calibration.is_latency_fitted and inputs.link.latency > 0
    return any(constructor_arguments(level)["latency"] is None for level in _tcp_levels(inputs.link))


def _how_to_give_latency(inputs: Inputs) -> str:
    return "--latency or --calibrate gives yours" if inputs.typed.link is None else "give yours in --link"


def _is_ring_assumed(inputs: Inputs) -> bool:
    return inputs.link.all_reduce == "ring" and "all_reduce" not in (inputs.typed.link or "")


def warnings(inputs: Inputs, methods: Methods) -> Iterator[str]:
    """Yield warnings about unused inputs, likely wrong units and decisive assumptions."""
    yield from unused_input_warnings(inputs, methods)
    yield from _implausible_value_warnings(inputs)
    if inputs.num_workers > 1:
        yield from _decisive_assumption_warnings(inputs, methods)
        yield from (text for remark, _, text in _group_remarks(methods) if _ONE_VECTOR_REMARK in remark)


def unused_input_warnings(inputs: Inputs, methods: Methods) -> Iterator[str]:
    """Yield a warning for each input that has no effect.

    Such inputs are not errors, since a script may give all methods the same flags.
    """
    variants = list(dict.fromkeys(row.algorithm for row in methods.rows))
    none_of = f"none of {', '.join(variants)}"
    has_period = any(map(takes_period, variants))
    if inputs.loss is not None and methods.to_loss is None:
        yield "--loss has no effect without the losses of the methods; give --runs or --curves, too"
    if inputs.num_steps is not None and methods.to_loss is not None:
        yield "--num-steps has no effect, since --runs or --curves give the steps to a loss"
    if inputs.buffer_bytes and not any(map(broadcasts_buffers, variants)):
        yield f"--buffer-bytes has no effect, since {none_of} is a synchronous variant"
    elif inputs.buffer_bytes and math.isinf(inputs.link.bandwidth) and inputs.link.inner is None:
        yield "--buffer-bytes has no effect on a link with unlimited bandwidth; give --bandwidth, too"
    if inputs.compute_share is not None and not has_period:
        yield f"--compute-share has no effect, since {none_of} takes a period"

    planned_periods = {row.period for row in methods.rows}
    if missing := ",".join(str(period) for period in inputs.periods if period not in planned_periods):
        reason = "no run has such a period; train one that does" if has_period else f"{none_of} takes a period"
        yield f"--period {missing} has no effect, since {reason}"
    elif inputs.periods and not inputs.runs:
        for row in methods.rows:
            if takes_period(row.algorithm) and row.period not in inputs.periods:
                yield f"--period has no effect on {row.algorithm}, which does not have a curve with such a period"

    names = [text.partition("=")[0].replace("-", "_") for text in inputs.typed.settings]
    for name in dict.fromkeys(names):
        if name not in inputs.bound:
            yield f"--set {name}=... has no effect; {NOT_SET.get(name, '--period or --curves give the periods')}"
        elif names.count(name) > 1:
            yield f"--set has {name} twice, and only the last one counts"


def _decisive_assumption_warnings(inputs: Inputs, methods: Methods) -> Iterator[str]:
    link = inputs.link
    fit = inputs.calibration
    n = inputs.num_workers
    if not link.takes_time and inputs.typed.link is None and inputs.typed.latency is None:
        yield "without --bandwidth, --link or --calibrate, messages take no time, whatever a method sends"

    named_rows = list(zip(methods.names, methods.rows, strict=True))
    name, row = max(named_rows, key=lambda pair: pair[1].latency_share)
    if row.latency_share >= DECIDING:
        cost = f"{row.latency_share:.0%} of the time of {name}"
        is_measured = fit is not None and fit.num_workers == n  # then any algorithm gives the measured times
        # only a ring has as many hops in a round
        has_ring = row.latency_share * row.seconds_per_step * row.period > 1.5 * (n - 1) * link.latency
        if _assumes_tcp_latency(inputs):
            yield (
                f"the assumed latency of {units.as_seconds(links.EFFECTIVE_LATENCY)} a hop decides the result: latency "
                f"is {cost}. It was fitted to TCP, and fast networks need microseconds; {_how_to_give_latency(inputs)}"
            )
        elif _is_ring_assumed(inputs) and has_ring and not is_measured and n >= 16 and link.inner is None:
            yield (
                f"the assumed ring decides the result: the latency of its {2 * (n - 1)} hops is {cost}, and a tree "
                f"has only {2 * math.ceil(math.log2(n))}"
            )

    name, row = max(named_rows, key=lambda pair: pair[1].bandwidth_share)
    for nominal, reached in _throughputs(link):
        if (share := row.bandwidth_share * (1 - reached / nominal)) >= DECIDING:
            yield (
                f"the assumed loss of throughput decides the result: it is {share:.0%} of the time of {name}, and "
                "was fitted to links of 50 Mbit/s and more"
            )

    if fit is not None and fit.num_hosts == 1 and n > fit.num_workers:
        yield (
            f"{inputs.typed.calibrate} was measured inside one machine with {fit.num_workers} ranks; if the {n} "
            "workers are on several, measure between machines, whose link is usually much slower"
        )


def _implausible_value_warnings(inputs: Inputs) -> Iterator[str]:
    """Yield warnings about values that are unrealistic for a cluster.

    Values that were typed with a unit are trusted.
    """
    source = "--link" if inputs.typed.link is not None else inputs.typed.calibrate
    nominal = {reached: bandwidth for bandwidth, reached in _throughputs(inputs.link)}
    for level in _levels(inputs.link):
        rate = nominal.get(level.bandwidth, level.bandwidth)
        if math.isfinite(rate) and not _is_plausible(rate, PLAUSIBLE_BANDWIDTHS, inputs.typed.bandwidth):
            yield (
                f"{source or '--bandwidth'} gives a bandwidth of {units.as_bandwidth(rate)}, which is implausible; a "
                "bare number is bits per second, so write the unit, as in 10Gbit"
            )
        is_fitted = inputs.calibration is not None and inputs.typed.latency is None
        if (
            level.latency
            and not is_fitted
            and not _is_plausible(level.latency, PLAUSIBLE_LATENCIES, inputs.typed.latency)
        ):
            yield (
                f"{'--latency' if inputs.typed.link is None else '--link'} gives a latency of "
                f"{units.as_seconds(level.latency)} a hop, which is implausible; a bare number is seconds, so write "
                "the unit, as in 5ms or 5us"
            )
    if inputs.link.inner is not None and inputs.link.inner.bandwidth < inputs.link.bandwidth < math.inf:
        yield "--link is slower inside a group than between groups; the order is groups(inner, outer, group_size)"

    size = num_parameters(inputs)
    seconds = float(inputs.clock.means(inputs.num_workers).mean())
    file = inputs.typed.step_times
    shortest, longest = PLAUSIBLE_STEPS
    if size < 1e9:
        longest /= 10
    if not _is_plausible(seconds, (shortest, longest), inputs.typed.step_seconds):
        remedy = (
            "check the unit in its heading"
            if inputs.typed.step_times
            else "a bare number is seconds, so write the unit"
        )
        yield (
            f"{file or '--step-seconds'} gives {units.as_seconds(seconds)} for a gradient of {size:,} "
            f"parameters, which is implausible; {remedy}, as in {'step_time_ms' if file else '250ms'}"
        )
    if inputs.num_parameters is not None and size < FEWEST_PARAMETERS:
        yield f"--num-parameters {size} is implausibly few; millions and billions are written as in 124M and 7B"


def _is_plausible(number: float, ends: tuple[float, float], typed: float | str | None) -> bool:
    return units.has_unit(typed) or ends[0] <= number < ends[1]
