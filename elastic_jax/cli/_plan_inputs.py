"""Convert the flags of `elastic-jax plan` to numbers and parts."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, NamedTuple

from elastic_jax import clocks, links, planning
from elastic_jax._core import arguments, by_name
from elastic_jax._io import files, units
from elastic_jax.base import Params
from elastic_jax.clocks import Clock
from elastic_jax.links import Link
from elastic_jax.run import StoredRun

if TYPE_CHECKING:
    from elastic_jax.cli.plan import Plan

EXCLUSIVE = (("bandwidth", "link"), ("bandwidth", "calibrate"), ("link", "calibrate"), ("latency", "link"))
"""Pairs of flags that answer the same question."""
NOT_SET = {
    "clock": "give --step-times or --step-seconds",
    "link": "give --link",
    "num_workers": "give --num-workers",
    "oracle": "a plan computes no gradients",
}
"""{argument of variants that --set cannot change: why, or what to do instead}."""
_MAX_MAGNITUDE = 1e12
"""Upper limit for times and their inverses.

Within it, a simulation in float32 neither overflows nor gives 0.
"""


class Inputs(NamedTuple):
    """The values of the flags, checked and without units."""

    num_workers: int
    num_parameters: int | None
    params: Params | None
    clock: Clock
    link: Link
    bound: dict[str, Any]
    bits_per_number: int
    buffer_bytes: int
    calibration: links.Calibration | None
    variants: list[str]
    periods: list[int]
    runs: dict[str, StoredRun]
    compute_share: float | None
    num_steps: int | None

    def settings(self) -> dict[str, Any]:
        """Return the arguments that `planning.plan` and its relatives share."""
        names = ("num_workers", "num_parameters", "params", "clock", "link", "bound", "bits_per_number", "buffer_bytes")
        return {name: getattr(self, name) for name in names}


def read(flags: Plan) -> Inputs:
    """Check the flags against each other, and read the files that they name.

    Raises:
        TypeError, ValueError: naming the flag that is missing or wrong.
    """
    variants = list(dict.fromkeys(name.strip() for name in flags.algorithm.split(",") if name.strip()))
    _check_flag_combination(flags, variants)
    _parse_count("--num-workers", flags.num_workers, high=planning.MOST_WORKERS)

    runs = _read_runs(flags)
    clock = _read_clock(flags)
    run_workers = [stored.config.get("algorithm", {}).get("num_workers") for stored in runs.values()]
    num_workers = next((n for n in (flags.num_workers, clock.num_workers, *run_workers) if n is not None), None)
    link, calibration = _read_link(flags, num_workers)
    if num_workers is None:
        if calibration is None:
            raise ValueError("--num-workers is missing; give it, or --step-times FILE, whose workers are counted")
        num_workers = calibration.num_workers

    buffer_bytes = arguments.integer(
        "--buffer-bytes", units.num_bytes("--buffer-bytes", flags.buffer_bytes), low=0, high=math.inf
    )
    share = units.share("--compute-share", flags.compute_share)
    return Inputs(
        num_workers=num_workers,
        num_parameters=_parse_count("--num-parameters", flags.num_parameters, high=planning.MOST_PARAMETERS),
        params=None if flags.model is None else planning.shapes_of(flags.model),
        clock=clock,
        link=link,
        bound=_parse_variant_arguments(flags),
        bits_per_number=flags.bits_per_number,
        buffer_bytes=buffer_bytes,
        calibration=calibration,
        variants=variants,
        periods=_parse_periods(flags.period),
        runs=runs,
        compute_share=None if share is None else arguments.real("--compute-share", share, above=0.0, below=1.0),
        num_steps=_parse_count("--num-steps", flags.num_steps, high=planning.MOST_STEPS_OF_WORK),
    )


def _check_flag_combination(flags: Plan, variants: list[str]) -> None:
    if (flags.num_parameters is None) == (flags.model is None):
        raise ValueError("give the size of the model: either --num-parameters or --model")
    if (flags.step_times is None) == (flags.step_seconds is None):
        raise ValueError("give the time of a gradient: either --step-times FILE or --step-seconds SECONDS")
    if bool(variants or flags.curves) == bool(flags.runs):
        raise ValueError("give the methods to compare: either --algorithm, --curves or --runs")
    for pair in EXCLUSIVE:
        if all(getattr(flags, name) not in (None, ()) for name in pair):
            raise ValueError(f"--{pair[0]} and --{pair[1]} are both given; give one of them")


def _read_runs(flags: Plan) -> dict[str, StoredRun]:
    if not flags.runs:
        return {}
    from elastic_jax import comparisons  # which imports Matplotlib, and a refusal must be quick

    return comparisons.read(flags.runs)


def _read_clock(flags: Plan) -> Clock:
    if flags.step_times is not None:
        return clocks.from_csv(flags.step_times, num_workers=flags.num_workers)
    seconds = units.seconds("--step-seconds", flags.step_seconds)
    return clocks.constant(arguments.real("--step-seconds", seconds, low=1 / _MAX_MAGNITUDE, high=_MAX_MAGNITUDE))


def _read_link(flags: Plan, num_workers: int | None) -> tuple[Link, links.Calibration | None]:
    latency = units.seconds("--latency", flags.latency)
    if latency is not None:
        latency = arguments.real("--latency", latency, low=0.0, high=_MAX_MAGNITUDE)
    if flags.calibrate is not None:
        calibration = links.calibrate(flags.calibrate, num_workers=num_workers, latency=latency)
        return calibration.link, calibration
    if flags.bandwidth is not None:
        bandwidth = arguments.real(
            "--bandwidth", units.bandwidth("--bandwidth", flags.bandwidth), low=1 / _MAX_MAGNITUDE
        )
        return links.over_tcp(bandwidth, latency), None
    if flags.link is None:
        return links.link(latency or 0.0), None
    link = by_name.assignments([f"link={flags.link}"], flag="--link")["link"]
    return arguments.instance("--link", link, Link, "e.g. 'link(5us, 10Gbit)'"), None


def _parse_variant_arguments(flags: Plan) -> dict[str, Any]:
    """Return the arguments of --set, without those that other flags decide."""
    bound: dict[str, Any] = {}
    for text in flags.set:  # one at a time, since a plan has its own warning about repeated names
        bound |= by_name.assignments([text], flag="--set")
    if flags.curves or (flags.period and not flags.runs):
        bound.pop("period", None)
    return {name: value for name, value in bound.items() if name not in NOT_SET}


def _parse_count(flag: str, value: int | str | None, *, high: int) -> int | None:
    return None if value is None else arguments.integer(flag, units.count(flag, value), low=1, high=high)


def _parse_periods(text: str) -> list[int]:
    parts = [part.strip() for part in text.split(",") if part.strip()]
    try:
        periods = [units.count("--period", part) for part in parts]
    except ValueError:
        periods = []
    if text and (not periods or any(len(part) == 3 and part[0] == "0" for part in parts)):  # as in 1,000 or 1,024
        raise ValueError(f"--period {files.brief(text)} cannot be read; it must be whole numbers, e.g. 1,8,32")
    return list(dict.fromkeys(periods))
