"""Links: how many simulated seconds it takes to send a message, or to average many.

    seconds = latency + bits/bandwidth

Every worker has its own link, which sends and receives at the same time. All links are
equal. Let ℓ be the latency, b the bandwidth and S the bits of one worker's message.
Then m workers need these times:

    an all-reduce       ring                2 (m - 1) ℓ + 2 (m - 1)/m S/b
                        halving_doubling    2 ⌈log₂ m⌉ ℓ + 2 (m - 1)/m S/b
                        tree                2 ⌈log₂ m⌉ ℓ + 2 S/b
    an all-gather                           (m - 1) (ℓ + S/b)
    a server whose link they share          2 (ℓ + m S/b)

Source: the α-β model; Thakur, Rabenseifner, Gropp, Optimization of Collective
Communication Operations in MPICH, 2005 (recalled).

Sending to d neighbours takes ℓ + d S/b. With `is_half_duplex`, the second term doubles.
Compressed messages cannot be summed in transit, so they need an all-gather.

`links.groups(inner, outer, g)` puts g consecutive workers into each machine:

- An all-reduce runs inside each machine, and then between the machines that take part.
- An all-gather uses the outer link, unless all its workers are in one machine.
- A message to a neighbour in the same machine uses the inner link. All messages that
  leave a machine share its outer link.
- Messages of servers, and of variants with their own clock, use the outer link.
"""

from __future__ import annotations

import math
import os
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import stacked
from elastic_jax._core import arguments, descriptions
from elastic_jax._io import csv_tables, files, nccl_tests, text_blocks, units

Numbers = float | Array | np.ndarray

ALL_REDUCES = ("ring", "halving_doubling", "tree")


class Link(NamedTuple):
    """A network link, made by a call like `links.link(1e-4, 1e9)`."""

    latency: float
    """The latency L: seconds until the first bit arrives."""
    bandwidth: float
    """The bandwidth B in bits per second; inf if message size does not matter."""
    all_reduce: str = "ring"
    """The algorithm with which workers compute a mean, one of `ALL_REDUCES`."""
    is_half_duplex: bool = False
    """True if a worker cannot send and receive at the same time."""
    group_size: int = 1
    """Number g of workers in a group, such as a machine's accelerators; see `groups`."""
    inner: Link | None = None
    """The `Link` between the workers of a group; None without groups."""

    @property
    def takes_time(self) -> bool:
        """Return whether messages take any time."""
        return self.latency > 0 or math.isfinite(self.bandwidth) or (self.inner is not None and self.inner.takes_time)

    def seconds(self, bits: Numbers, num_messages: Numbers = 1) -> Any:
        """Return the seconds that `num_messages` messages take one after the other.

        Args:
            bits: the total size of the messages, >= 0, as a number or an array.
            num_messages: the number of messages, >= 0, as a number or an array.
        """
        return self.latency * num_messages + bits / self.bandwidth

    def exchange_seconds(self, bits: Numbers) -> Any:
        """Return the seconds in which each worker sends `bits` and receives as many."""
        return self.seconds((2 if self.is_half_duplex else 1) * bits)

    def all_reduce_seconds(self, bits: Numbers, num_workers: Numbers, num_rounds: int = 1) -> Any:
        """Return the seconds in which m workers average their messages; 0 for m = 1.

        Args:
            bits: the size S >= 0 of each worker's message, summed over the rounds, as a
                number or an array.
            num_workers: the number of workers m >= 1, as a number or an array.
            num_rounds: the number of consecutive all-reduces, >= 1.
        """
        xp = _array_namespace(num_workers)
        if self.inner is not None:
            members = xp.minimum(num_workers, self.group_size)
            groups = xp.ceil(num_workers / self.group_size)
            within_groups = self.inner.all_reduce_seconds(bits, members, num_rounds)
            return within_groups + self._replace(inner=None).all_reduce_seconds(bits, groups, num_rounds)

        share = (num_workers - 1) / num_workers
        num_hops = num_workers - 1 if self.all_reduce == "ring" else _ceil_log2(num_workers)
        sent = xp.where(num_workers > 1, 1.0, 0.0) if self.all_reduce == "tree" else share
        return self.seconds(2 * sent * bits, 2 * num_hops * num_rounds)

    def all_gather_seconds(self, bits: Numbers, num_workers: Numbers) -> Any:
        """Return the seconds in which each of m workers receives all others' messages.

        Each message has the size `bits`.
        """
        if self.inner is not None and not isinstance(num_workers, jax.Array) and np.all(num_workers <= self.group_size):
            return self.inner.all_gather_seconds(bits, num_workers)
        return self.seconds((num_workers - 1) * bits, num_workers - 1)

    def server_seconds(self, bits: Numbers) -> Any:
        """Return the seconds in which a server receives `bits` and sends as many back.

        `bits` is the total over all workers, which share the server's one link.
        """
        return self.seconds(2 * bits, 2)


@descriptions.part(name="links.link")
def link(
    latency: float | str = 0.0,
    bandwidth: float | str | None = None,
    *,
    all_reduce: str = "ring",
    is_half_duplex: bool = False,
) -> Link:
    """Make a link from a latency and a bandwidth. By default, messages take no time.

    Args:
        latency: the latency in seconds, >= 0, or a string with a unit, such as "5us".
        bandwidth: the bandwidth in bits per second, > 0, or a string such as "10Gbit"
            or "1.5GB/s". None means unlimited. To predict real runs, use the measured
            throughput of an all-reduce, which is lower than the nominal bandwidth.
        all_reduce: the all-reduce algorithm: "ring", "halving_doubling" or "tree". The
            module's docstring gives their times.
        is_half_duplex: whether a worker cannot send and receive at the same time.
    """
    if units.has_unit(latency) or units.has_unit(bandwidth):  # so that a run records the numbers
        numbers = (
            _parse_quantity(units.seconds, "latency", latency),
            _parse_quantity(units.bandwidth, "bandwidth", bandwidth),
        )
        return link(*numbers, all_reduce=all_reduce, is_half_duplex=is_half_duplex)
    latency = arguments.non_negative_real("latency", latency)
    bandwidth = math.inf if bandwidth is None else arguments.positive_real("bandwidth", bandwidth)
    arguments.one_of("all_reduce", all_reduce, ALL_REDUCES)
    arguments.flag("is_half_duplex", is_half_duplex)
    return Link(latency, bandwidth, all_reduce, is_half_duplex)


EFFECTIVE_LATENCY = 0.0038
"""Seconds for one hop of an all-reduce in PyTorch.

This is about 45 messages of 85 µs, since PyTorch averages tensor by tensor.
"""
LOST_BANDWIDTH = 0.086
"""Coefficient of the throughput that is lost on slow links.

An all-reduce reaches B/(1 + 0.086 ln(1 Gbit/s / B)).
"""


@descriptions.part(name="links.over_tcp")
def over_tcp(bandwidth: float | str, latency: float | str | None = None) -> Link:
    """Make the link that real training over TCP sees at a nominal bandwidth.

    `EFFECTIVE_LATENCY` and `LOST_BANDWIDTH` were fitted to ten runs of data-parallel
    training and DiLoCo on four machines. See `docs/time.md` for the errors of the fit.

    Args:
        bandwidth: the nominal bandwidth in bits per second, > 0, or a string with a
            unit, such as "10Gbit" or "1.5GB/s".
        latency: the seconds for one hop, >= 0, or a string such as "5us". The default
            is `EFFECTIVE_LATENCY`.
    """
    if units.has_unit(latency) or units.has_unit(bandwidth):  # so that a run records the numbers
        return over_tcp(
            _parse_quantity(units.bandwidth, "bandwidth", bandwidth), _parse_quantity(units.seconds, "latency", latency)
        )
    bandwidth = arguments.positive_real("bandwidth", bandwidth)
    loss = 1 + LOST_BANDWIDTH * max(0.0, math.log(1e9 / bandwidth))
    return link(EFFECTIVE_LATENCY if latency is None else latency, bandwidth / loss)


def _parse_quantity(read: Callable[[str, Any], Any], name: str, value: Any) -> Any:
    """Return the number in a text with a unit, and anything else unchanged."""
    return read(name, value) if units.has_unit(value) else value


POOR_FIT = 0.25
"""Relative error of a fitted link at which `calibrate` starts to warn.

The threshold applies to the error at the largest message, and to the median error.
"""


class Calibration(NamedTuple):
    """A link that was fitted to measured all-reduces, and how well it fits."""

    link: Link
    num_workers: int
    """The number of workers n between which the times were measured."""
    num_hosts: int | None
    """Number of machines that the workers were on; None if the file does not say."""
    num_bytes: np.ndarray
    """float64[m]. The size of each measured message in bytes."""
    errors: np.ndarray
    """float64[m]. The relative errors, fitted seconds/measured seconds - 1."""
    is_latency_fitted: bool
    """False if the latency was given or assumed."""


def calibrate(
    path: str | os.PathLike[str], *, num_workers: int | None = None, latency: float | str | None = None
) -> Calibration:
    """Fit a link to measured all-reduces, assuming the ring algorithm.

    The fit is by least squares of the relative errors. The file is either a table with
    the columns `bits` (or `bytes`) of a message and `seconds`, or the output of
    nccl-tests' `all_reduce_perf`.

    NCCL changes its protocol with the size of a message, and messages in training are
    large. For NCCL, the bandwidth is therefore taken from the messages with at least a
    quarter of the largest size.

    A `UserWarning` is issued if the link fits poorly, or if all messages are too small
    to determine the bandwidth.

    Args:
        path: the file with the measurements.
        num_workers: the number of workers n >= 2 with which a table's times were
            measured. The output of nccl-tests states its own number of ranks, which is
            used instead.
        latency: the seconds for one hop, >= 0, or a string such as "5us". By default,
            the latency is fitted if the file has messages of several sizes. Otherwise
            the default is `EFFECTIVE_LATENCY` for a table, and 0 for nccl-tests.

    Raises:
        FileNotFoundError: if the file does not exist.
        ValueError: if a line is wrong (its number is given), another collective
            operation was measured, or the messages take no longer than the latency.
    """
    n = None if num_workers is None else arguments.integer("num_workers", num_workers, low=2)
    known_latency = (
        None
        if latency is None
        else arguments.non_negative_real("latency", _parse_quantity(units.seconds, "latency", latency))
    )

    file = files.expand_path(path)
    text = "".join(text_blocks.Blocks(file)) if file.is_file() else ""
    is_nccl_output = nccl_tests.is_output(text)
    if is_nccl_output:
        num_bytes, seconds, n, num_hosts = nccl_tests.read(file, text, n)
    else:
        num_bytes, seconds = _read_timings(file)
        num_hosts = None
    if n is None:
        raise ValueError(f"num_workers is missing; {path} does not say between how many workers it was measured")

    hops = 2 * (n - 1)
    bits_sent = hops / n * 8 * num_bytes
    is_latency_fitted = known_latency is None and len(set(num_bytes.tolist())) > 1
    if is_latency_fitted:
        from scipy import optimize  # slow to import and rarely needed

        terms = np.stack([np.full(len(bits_sent), hops), bits_sent], axis=1)
        (per_hop, per_bit), _ = optimize.nnls(terms / seconds[:, None], np.ones(len(bits_sent)))
    elif known_latency is not None:
        per_hop = known_latency
    else:
        per_hop = 0.0 if is_nccl_output else EFFECTIVE_LATENCY

    if is_nccl_output or not is_latency_fitted:
        min_bytes = num_bytes.max() / 4 if is_nccl_output else 0
        per_bit = np.median(((seconds - hops * per_hop) / bits_sent)[num_bytes >= min_bytes])
    if per_bit <= 0:
        raise ValueError(
            f"{path}: an all-reduce of {seconds.min():.3g} s takes no longer than its {hops} hops of {per_hop:.3g} s; "
            "measure a larger message, or give a smaller latency"
        )

    errors = (hops * per_hop + bits_sent * per_bit) / seconds - 1
    if warning := _diagnose_fit(num_bytes, errors, hops * per_hop / (bits_sent.max() * per_bit)):
        warnings.warn(f"{path}: {warning}", UserWarning, stacklevel=2)
    return Calibration(link(float(per_hop), 1 / float(per_bit)), n, num_hosts, num_bytes, errors, is_latency_fitted)


def _read_timings(file: Path) -> tuple[np.ndarray, np.ndarray]:
    """Return the bytes and the seconds in each line of a table."""
    table = csv_tables.Table(file, "the columns ('bytes', 'seconds')")
    size = csv_tables.positive_column(
        "bits", "bytes", aliases="size", units={"bytes": 1.0, "bits": 1 / 8}, is_count=True
    )
    time = csv_tables.positive_column("seconds", aliases="time|duration", units=csv_tables.SECONDS)
    num_bytes, seconds = table.read(table.find(size, time))
    return num_bytes, seconds


def _diagnose_fit(num_bytes: np.ndarray, errors: np.ndarray, latency_over_sending: float) -> str | None:
    """Return the reason why a fit is unreliable, or None.

    `latency_over_sending` is the ratio of the two terms of the largest message's time.
    """
    largest = units.as_bytes(num_bytes.max())
    if latency_over_sending > 1:
        return (
            f"even the largest message, of {largest}, takes less time than the latency, so the bandwidth is uncertain; "
            "measure messages as large as the model"
        )
    at_largest = abs(np.median(errors[num_bytes == num_bytes.max()]))
    typical = np.median(abs(errors))
    if max(at_largest, typical) >= POOR_FIT:
        return (
            f"a latency and a bandwidth fit these times poorly, with errors of {typical:.0%} in the median and "
            f"{at_largest:.0%} at {largest}; keep only the sizes near those of your messages"
        )
    return None


def from_csv(
    path: str | os.PathLike[str], *, num_workers: int | None = None, latency: float | str | None = None
) -> Link:
    """Return the link that `calibrate` fits to the all-reduces in a file.

    The arguments and errors are the same as for `calibrate`.
    """
    return calibrate(path, num_workers=num_workers, latency=latency).link


@descriptions.part(name="links.groups")
def groups(inner: Link, outer: Link, group_size: int) -> Link:
    """Make a network of groups that have fast links inside, and one uplink each.

    An example is machines with several accelerators each. A mean is computed within
    each group first, and then between the groups.

    Messages to neighbours use the inner link if they stay in a group. Otherwise they
    share the group's uplink. Messages of servers always use the uplink.

    Args:
        inner: the link between the workers of a group.
        outer: the uplink of each group. It must not have groups of its own.
        group_size: the number of workers in a group, g >= 1.
    """
    arguments.instance("inner", inner, Link, "e.g. links.link(1e-4, 1e9)")
    arguments.instance("outer", outer, Link, "e.g. links.link(1e-4, 1e9)")
    if outer.inner is not None:
        raise ValueError("outer has groups of its own; for three levels, nest the smaller groups in inner")
    return outer._replace(inner=inner, group_size=arguments.positive_integer("group_size", group_size))


def check(given: Link | None) -> Link:
    """Return the link `given`, or an instantaneous link for None.

    Anything else raises a `TypeError`.
    """
    return link() if given is None else arguments.instance("link", given, Link, "e.g. links.link(1e-4, 1e9)")


def round_trip_seconds(given: Link, params: Any) -> float:
    """Return the seconds in which a worker receives the parameters and sends a gradient.

    The gradient has the same size as the parameters.

    Args:
        given: a link from `link`.
        params: the parameters [...]. Only their shapes matter.
    """
    return float(given.seconds(2 * 8 * stacked.num_bytes(params), 2))


def _array_namespace(value: Numbers) -> Any:
    """Return `jnp` or `np` for `value`, so that plain numbers use float64."""
    return jnp if isinstance(value, jax.Array) else np


def _ceil_log2(number: Numbers) -> Any:
    """Return ⌈log₂ number⌉; rounding must not add a step to a power of two."""
    return _array_namespace(number).ceil(_array_namespace(number).log2(number) - 1e-5)
