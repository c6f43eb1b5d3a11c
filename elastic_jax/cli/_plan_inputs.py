"""The inputs of `elastic-jax plan` as numbers and parts, and how each is read from its text."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from elastic_jax import clocks, links
from elastic_jax._core import arguments, by_name
from elastic_jax._io import files, units
from elastic_jax.base import Params
from elastic_jax.clocks import Clock
from elastic_jax.links import Link
from elastic_jax.run import StoredRun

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


class Typed(NamedTuple):
    """The description of the cluster as it was typed, for messages that name what to change; None if not given."""

    step_times: Path | None
    step_seconds: float | str | None
    bandwidth: float | str | None
    latency: float | str | None
    link: str | None
    calibrate: Path | None
    settings: tuple[str, ...]
    """The texts of `--set`."""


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
    curves: Path | None
    loss: float | None
    typed: Typed

    def settings(self) -> dict[str, Any]:
        """Return the arguments that `planning.plan` and its relatives share."""
        names = ("num_workers", "num_parameters", "params", "clock", "link", "bound", "bits_per_number", "buffer_bytes")
        return {name: getattr(self, name) for name in names}


def read_runs(folders: Sequence[Path]) -> dict[str, StoredRun]:
    """Return the stored runs by name."""
    if not folders:
        return {}
    from elastic_jax import comparisons  # which imports Matplotlib, and a refusal must be quick

    return comparisons.read(folders)


def read_clock(typed: Typed, num_workers: int | None) -> Clock:
    """Return the times of gradients."""
    if typed.step_times is not None:
        return clocks.from_csv(typed.step_times, num_workers=num_workers)
    seconds = units.seconds("--step-seconds", typed.step_seconds)
    return clocks.constant(arguments.real("--step-seconds", seconds, low=1 / _MAX_MAGNITUDE, high=_MAX_MAGNITUDE))


def read_link(typed: Typed, num_workers: int | None) -> tuple[Link, links.Calibration | None]:
    """Return the link, and the fit that gave it."""
    latency = units.seconds("--latency", typed.latency)
    if latency is not None:
        latency = arguments.real("--latency", latency, low=0.0, high=_MAX_MAGNITUDE)
    if typed.calibrate is not None:
        calibration = links.calibrate(typed.calibrate, num_workers=num_workers, latency=latency)
        return calibration.link, calibration
    if typed.bandwidth is not None:
        bandwidth = arguments.real(
            "--bandwidth", units.bandwidth("--bandwidth", typed.bandwidth), low=1 / _MAX_MAGNITUDE
        )
        return links.over_tcp(bandwidth, latency), None
    if typed.link is None:
        return links.link(latency or 0.0), None
    link = by_name.assignments([f"link={typed.link}"], flag="--link")["link"]
    return arguments.instance("--link", link, Link, "e.g. 'link(5us, 10Gbit)'"), None


def parse_variant_arguments(settings: Sequence[str], *, has_periods: bool) -> dict[str, Any]:
    """Return the arguments of --set, without those that other flags decide."""
    bound: dict[str, Any] = {}
    for text in settings:  # one at a time, since a plan has its own warning about repeated names
        bound |= by_name.assignments([text], flag="--set")
    if has_periods:
        bound.pop("period", None)
    return {name: value for name, value in bound.items() if name not in NOT_SET}


def parse_count(flag: str, value: int | str | None, *, high: int) -> int | None:
    """Return a number such as 124M, in [1, high]."""
    return None if value is None else arguments.integer(flag, units.count(flag, value), low=1, high=high)


def parse_periods(text: str) -> list[int]:
    """Return the distinct numbers of a text such as 1,8,32."""
    parts = [part.strip() for part in text.split(",") if part.strip()]
    try:
        periods = [units.count("--period", part) for part in parts]
    except ValueError:
        periods = []
    if text and (not periods or any(len(part) == 3 and part[0] == "0" for part in parts)):  # as in 1,000 or 1,024
        raise ValueError(f"--period {files.brief(text)} cannot be read; it must be whole numbers, e.g. 1,8,32")
    return list(dict.fromkeys(periods))
