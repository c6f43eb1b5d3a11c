"""The number of steps that a simulation needs for its means to match a long run."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from functools import reduce
from typing import Any, NamedTuple

from elastic_jax import base
from elastic_jax._core import limits
from elastic_jax._metrics import timing
from elastic_jax.base import Algorithm

MOST_WORKERS = limits.MOST_PLANNED_WORKERS
"""Largest number of workers in a plan."""
MOST_IN_GRAPH = 4096
"""Largest number of workers if they wait for single messages, as in gossip.

A step of such a method may look at all n² pairs of workers.
"""
MOST_PERIOD = limits.MOST_PLANNED_STEPS
"""Largest number of steps of a period, a cycle of several periods, or a warm-up."""
MOST_WORK = 10**10
"""Largest product of such a number of steps and the workers, or pairs of workers."""
MOST_IN_FLIGHT = 2**22
"""Largest product of the workers and the steps for which a message is in flight."""
_STARTS = ("first_exchange", "warmup_steps", "at")
"""Arguments of variants and parts that name a step before which a run is different."""
_CHANCES = ("leaving", "returning", "rate")
"""Names under which parts bind the probability of an event in a step."""


class Horizon(NamedTuple):
    """The time scales of a method, in steps."""

    start: int
    """Number of steps after which all steps are of the same kind."""
    cycle: int
    """Number of steps after which the messages repeat."""
    rare: int
    """Mean interval of the rarest random event, such as a worker leaving; 0 if none."""
    work: int
    """Rough cost of simulating one step. Its unit is not steps: each worker adds 1."""


def compute_horizon(name: str, algorithm: Algorithm, num_active: int) -> Horizon:
    """Return the horizon of a method with `num_active` gradients in a step.

    Raises:
        ValueError: the method exceeds a limit of this module.
    """
    n = algorithm.num_workers
    communication = algorithm.communication
    numbers = list(_numeric_arguments({**base.hyper_parameters(algorithm), **algorithm.asked}))
    check_workers(name, algorithm, n)

    periods = {
        label: value for label, keyword, value in numbers if keyword.endswith("period") and isinstance(value, int)
    }
    traces = {label: len(value) for label, keyword, value in numbers if keyword == "recorded"}
    starts = {label: value + 1 for label, keyword, value in numbers if keyword in _STARTS}
    event_intervals = [1 / value for _, keyword, value in numbers if keyword in _CHANCES and value > 0]
    event_intervals += [
        value for _, keyword, value in numbers if keyword.endswith("period") and isinstance(value, float)
    ]
    cycle_label = " and ".join(periods) + " together" if periods else "its mixing"
    cycles = {**periods, **traces, cycle_label: communication.cycle}
    has_own_times = timing.find_clock_argument(algorithm) in ("clock", "schedule")
    if has_own_times:  # workers arrive in turn
        cycles["num_workers"] = n // math.gcd(n, num_active)

    width = n * n if communication.waits is not None else n
    max_steps = min(MOST_PERIOD, MOST_WORK // width)
    for label, steps in (cycles | starts).items():
        if steps > max_steps:
            raise ValueError(
                f"{label} of {name}: {steps} steps are out of range; a plan with {n} workers takes at most {max_steps}"
            )
    if (communication.max_wait + 1) * n > MOST_IN_FLIGHT:
        raise ValueError(
            f"the period, overlap or delay of {name} keeps messages on their way for "
            f"{communication.max_wait} steps; a plan with {n} workers takes at most {MOST_IN_FLIGHT // n - 1}"
        )

    cycle = reduce(common_cycle, sorted(cycles.values(), reverse=True))
    work = 4 + n // 32 if has_own_times else 24 + n + (width - n) // 8
    return Horizon(
        max([0, *starts.values(), *traces.values()]), cycle, math.ceil(max(event_intervals, default=0)), work
    )


def check_workers(name: str, algorithm: Algorithm, num_workers: int) -> None:
    """Raise a `ValueError` if these are too many workers for a method of this kind."""
    if timing.find_clock_argument(algorithm) in ("clock", "schedule"):  # each of n arrivals looks at n workers
        limit = math.isqrt(MOST_WORK)
    else:
        limit = MOST_IN_GRAPH if algorithm.communication.waits else MOST_WORKERS
    if num_workers > limit:
        raise ValueError(f"num_workers = {num_workers} is out of range for {name}; a plan takes at most {limit}")


def constructor_arguments(part: Any) -> Mapping[str, Any]:
    """Return the arguments that made a library part; empty for any other value."""
    return (getattr(part, "made_by", None) or ("", {}))[1]


def common_cycle(first: int, second: int) -> int:
    """Return the number of steps after which two cycles both repeat.

    If that number is too large, the result is a multiple of `first` only.
    """
    common = math.lcm(first, second)
    return common if common <= max(2**16, first, second) else first * -(-second // first)


def _numeric_arguments(bound: Mapping[str, Any]) -> Iterator[tuple[str, str, Any]]:
    """Yield (argument, name, value) for numbers among arguments and inside parts."""
    for label, value in bound.items():
        if hasattr(value, "_fields"):
            entries = getattr(value[0], "keywords", {}).items() if value else ()
        elif label == "period" and isinstance(value, tuple):
            entries = [(label, period) for period in set(value)]
        else:
            entries = [(label, value)]
        for index, (name, number) in enumerate(entries):
            if isinstance(number, int | float) or hasattr(number, "shape"):
                yield (f"{label} {number}" if name == "period" and index else label), name, number
