"""Read the output of `all_reduce_perf` from nccl-tests, or from ports like rccl-tests.

    #  Rank  0 Group  0 Pid   1887 on   worker-1 device  0 [0x8d] NVIDIA H100
    #       size         count      type   redop    root     time   algbw   busbw #wrong     time   algbw   busbw #wrong
    #        (B)    (elements)                               (us)  (GB/s)  (GB/s)            (us)  (GB/s)  (GB/s)
         1048576        262144     float     sum      -1   1558.3    0.67    1.01      0   1560.1    0.67    1.01      0

Versions differ in their columns, so columns are found by their headings. Launchers put
labels before the lines, and NCCL's log appears between and inside the lines. Each line
has two times. The reader takes the first, which is the out-of-place time.
"""

import math
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple

import numpy as np

from elastic_jax._io import files, texts

_HEADINGS = re.compile(r"\b(?:size|bytes) +(?:count|N) +type\b.*\balgbw +busbw\b.*")
_UNITS = re.compile(r"\(B\).*?\((us|ms|s)\)")
_PROGRAM = re.compile(r"Collective test starting: (\S+)")
_RANK = re.compile(r"# +(?:Rank|Device) +(\d+) (?:Group +(\d+) )?(?:.*?\bon +(\S+))?")
_ROW = re.compile(r"(?<![\w.])\d+ +\d+ +(?:u?int\d*|char|half|b?float\d*|double|b?fp?\d\w*) .*")
_REST_OF_ROW = re.compile(r"(?<!\S)(?:[\d.e+]+ +){3}(?:[\d.e+-]+|N/A)(?!\S).*")
_LOG = re.compile(r"\S*:\d+:\d+ \[\d+\] .*NCCL (INFO|WARN|TRACE).*")
_SECONDS = {"us": 1e-6, "ms": 1e-3, "s": 1.0}
_MOST_RANKS = 2**17
_SLACK = 0.03
"""Relative tolerance within which a ratio of busbw to algbw indicates an all-reduce."""


class Timings(NamedTuple):
    """Measured all-reduces."""

    num_bytes: np.ndarray
    """float64[m]. The size of one worker's message."""
    seconds: np.ndarray
    """float64[m]. The duration of each all-reduce."""
    num_ranks: int
    num_hosts: int | None
    """Number of machines; None if the file does not list the ranks."""


class _Row(NamedTuple):
    num_bytes: float
    time: float
    bus_bandwidth: str
    """The bandwidth in GB/s as printed, which shows how it was rounded."""


@dataclass
class _Table:
    """The output of one run of one program."""

    program: str | None = None
    ranks: dict[tuple[int, str | None], str | None] = field(default_factory=dict)
    """{(rank, group): host}."""
    headings: list[str] = field(default_factory=list)
    unit: float = 1e-6
    rows: list[_Row] = field(default_factory=list)
    is_reduction: bool = True
    """False if a row lacks an operation (all-gather) or has a root (broadcast)."""

    def ratio(self) -> tuple[float, float]:
        """Return the range of busbw/algbw that rounding allows.

        The ratio is 2 (n - 1)/n for an all-reduce of n ranks.
        """
        row = max(self.rows, key=lambda row: row.num_bytes / row.time)
        algorithm_bandwidth = row.num_bytes / (row.time * self.unit) / 1e9
        printed = Decimal(row.bus_bandwidth)
        error = 0.5 * 10.0 ** int(printed.as_tuple().exponent) + 1e-4 * float(printed)
        return (float(printed) - error) / algorithm_bandwidth, (float(printed) + error) / algorithm_bandwidth

    def num_listed(self) -> int | None:
        """Return the number of ranks that reduce together, from the list of devices.

        The middle of that list may have been cut out.
        """
        groups = Counter(group for _, group in self.ranks)
        return max(groups.values()) if len(groups) > 1 else max((rank + 1 for rank, _ in self.ranks), default=None)

    def is_all_reduce(self) -> bool:
        if self.program is not None:
            return "all_reduce" in self.program
        min_ratio = 0.999 if (self.num_listed() or 2) == 2 else 4 / 3 - _SLACK  # a reduce-scatter has (n - 1)/n
        return self.is_reduction and self.ratio()[1] >= min_ratio


def is_output(text: str) -> bool:
    """Return whether a text was written by nccl-tests."""
    return "busbw" in text and _HEADINGS.search(text.replace("\t", " ")) is not None


def read(path: Path, text: str, num_workers: int | None) -> Timings:
    """Return the all-reduces in the output of nccl-tests, skipping size 0.

    Args:
        path: the path of the file, for error messages.
        text: the content of the file, which may cover several runs.
        num_workers: the number of workers, or None if it is unknown. It chooses between
            runs with different numbers of ranks.

    Raises:
        ValueError: if a line is damaged, or the file does not have an all-reduce
            between several ranks.
    """
    tables = [table for table in _parse_tables(path, text) if table.rows]
    if not tables:
        raise ValueError(f"{path} has the headings of nccl-tests, but no line with a time and a size above 0")
    if all(table.num_listed() == 1 for table in tables):
        raise ValueError(
            f"{path} was measured with 1 rank, which sends nothing; it must have several. For several machines, build "
            "nccl-tests with MPI=1"
        )

    by_ranks: dict[int, list[_Table]] = {}
    for table in tables:
        if table.num_listed() != 1 and table.is_all_reduce():
            by_ranks.setdefault(_num_ranks(path, table, num_workers), []).append(table)
    if not by_ranks:
        measured = tables[0].program or "another collective operation, judged by its columns redop, root and busbw"
        raise ValueError(f"{path} is of {measured}; it must be the output of all_reduce_perf")
    if len(by_ranks) > 1 and num_workers not in by_ranks:
        raise ValueError(
            f"{path} has runs with {' and '.join(map(str, sorted(by_ranks)))} ranks; keep one of them, or plan for one "
            "of these numbers of workers"
        )

    num_ranks = num_workers if num_workers in by_ranks else next(iter(by_ranks))
    chosen = by_ranks[num_ranks]
    num_bytes, seconds = np.array([(row.num_bytes, row.time * table.unit) for table in chosen for row in table.rows]).T
    return Timings(num_bytes, seconds, num_ranks, len(set(chosen[0].ranks.values()) - {None}) or None)


def _num_ranks(path: Path, table: _Table, num_workers: int | None) -> int:
    """Return the number of listed ranks.

    Without a list, return the number of ranks with which busbw was computed.
    """
    low, high = table.ratio()
    if (listed := table.num_listed()) is not None:
        if not low - _SLACK <= 2 - 2 / listed <= high + _SLACK:
            raise ValueError(
                f"{path} lists {listed} ranks, but its busbw is {(low + high) / 2:.3g} times its algbw, not "
                f"{2 - 2 / listed:.3g}; if the list is incomplete, delete it"
            )
        return listed

    numbers = np.arange(2, _MOST_RANKS + 1)
    distances = np.maximum(np.maximum(low - (2 - 2 / numbers), 2 - 2 / numbers - high), 0.0)
    fitting = numbers[distances == distances.min()].tolist()
    # of several that rounding allows, that of the plan is the most likely, and then a power of two
    return int(num_workers) if num_workers and num_workers in fitting else min(fitting, key=int.bit_count)


def _parse_tables(path: Path, text: str) -> Iterator[_Table]:
    table = _Table()
    partial_row = None
    for number, raw_line in enumerate(text.replace("\t", " ").splitlines(), start=1):
        line = _LOG.sub("", raw_line) if "NCCL " in raw_line else raw_line
        program = _PROGRAM.search(line)
        rank = _RANK.search(line)
        headings = _HEADINGS.search(line)
        if table.rows and (program or rank or headings):
            yield table
            table = _Table()

        if program:
            table.program = program[1]
        elif rank:
            table.ranks[int(rank[1]), rank[2]] = rank[3]
        elif headings:
            # the first versions do not have the line of units, and print milliseconds
            table.headings = headings[0].split()
            table.unit = 1e-3 if headings[0].startswith("bytes") else 1e-6
            if "time" not in table.headings:
                raise ValueError(f"{path}, line {number}: the column time is missing; measure without --report_cputime")
        elif units := _UNITS.search(line):
            table.unit = _SECONDS[units[1]]
        elif table.headings and (row := _ROW.search(line)):
            cells = row[0].split()
            partial_row = None
            if len(cells) > table.headings.index("busbw"):
                _add_row(path, number, table, cells)
            else:  # the log has interrupted the line, or the run has ended here
                partial_row = cells[: table.headings.index("time")]
        elif partial_row and (rest := _REST_OF_ROW.search(line)):
            _add_row(
                path,
                number,
                table,
                [*partial_row, *[""] * (table.headings.index("time") - len(partial_row)), *rest[0].split()],
            )
            partial_row = None
    yield table


def _add_row(path: Path, number: int, table: _Table, cells: list[str]) -> None:
    """Add a line to its table, unless nothing was sent or timed."""
    by_heading = dict(reversed(list(zip(table.headings, cells, strict=False))))  # the first of equal headings counts
    operation = by_heading.get("redop", by_heading.get("op", "none"))
    table.is_reduction &= operation != "none" and by_heading.get("root", "") in ("-1", "")
    if float(cells[0]) == 0 or by_heading["time"] == "N/A":
        return
    for column in ("time", "busbw"):
        value = texts.number(by_heading[column])
        if not (math.isfinite(value) and (value > 0 or (column == "busbw" and value == 0))):
            raise ValueError(
                f"{path}, line {number}: {column} = {files.brief(by_heading[column])}; it must be a number > 0"
            )
    table.rows.append(_Row(float(cells[0]), float(by_heading["time"]), by_heading["busbw"]))
