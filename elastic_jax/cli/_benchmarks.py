"""Implementation of `elastic-jax bench`.

It times steps, performance cliffs, other libraries, and the wait for a first result.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from itertools import zip_longest
from pathlib import Path
from typing import Any, NamedTuple

import jax
from rich.progress import track
from rich.table import Table

from elastic_jax import algorithms, devices
from elastic_jax._core import arguments, platforms
from elastic_jax._reports import provenance
from elastic_jax._reports.console import page
from elastic_jax.benchmarks import _cliffs, _first_results, grid, peers, rates, relaxed, rows as main_job, workloads
from elastic_jax.benchmarks.peers import _commands
from elastic_jax.cli.flags import check_layout

PART = re.compile(r"\n<!-- ([^:\n]+): begin .*?<!-- \1: end -->\n", re.DOTALL)
"""A section of a page that one command replaces and all others keep."""
FOLDER = Path(".peers")
COLUMNS = ("work", "compared with", "elastic_jax (ms)", "the other (ms)", "times as fast")
_SECTIONS = {
    "cliffs": ("Performance cliffs", "elastic-jax bench --cliffs"),
    "rows": ("The main job", "elastic-jax bench --rows"),
    "peers": ("Beside other libraries", "make bench-peers"),
    "commands": ("Whole commands against PyTorch", "make bench-peers"),
    "first result": ("The first result", "elastic-jax bench --first-result"),
}
_COMMAND_COLUMNS = ("work", "steps", "`train` (s)", "PyTorch (s)", "times as long")
_ROW_COLUMNS = ("row", "step (ms)", "floor (ms)", "ratio", "compile (s)")
_WAIT_COLUMNS = ("what", "seconds", "relative to the import")
_CLIFF_COLUMNS = ("what is run", "against", "measured", "ratio", "limit", "met")


INTERRUPTED = "interrupted"
GRID_COLUMNS = (
    "algorithm",
    "problem",
    "n",
    "devices",
    "step (ms)",
    "ideal (ms)",
    "ratio",
    "limit",
    "compile (s)",
    "state (bytes)",
    "formula (bytes)",
)
RATE_COLUMNS = ("mechanism", "measured", "limit", "met")


@dataclass(frozen=True)
class Failure:
    """A case that could not be measured, and why."""

    case: str
    error: str


class Timing(NamedTuple):
    """The settings and failures of all measurements of one command."""

    rounds: int
    markdown: Path | None
    """The page that gets the tables."""
    failures: list[Failure]


def finish(timing: Timing, record: dict[str, Any], is_missed: bool) -> tuple[dict[str, Any], int]:
    """Print the failures; return the whole record, and status 1 if a limit is missed or a measurement failed."""
    for failure in timing.failures:
        page().print(f"not measured: {failure.case}: {failure.error}", style="red")
    about = {"machine": provenance.machine(), "commit": provenance.commit(), "versions": provenance.versions()}
    return record | {"failures": list(map(asdict, timing.failures)), **about}, int(is_missed or bool(timing.failures))


def time_steps(
    timing: Timing,
    variants: Sequence[str],
    worker_counts: Sequence[int],
    prefixes: tuple[str, ...],
    device_counts: Sequence[int],
    devices_per_worker: int,
    *,
    has_relaxed: bool,
    has_rates: bool,
) -> tuple[dict[str, Any], bool]:
    """Time the steps of variants, relaxations and single mechanisms, and the cliffs."""
    rounds, markdown, failures = timing
    for name in variants:
        algorithms.variant(name)
    for n in worker_counts:
        arguments.positive_integer("--num-workers", n)
    workload_names = [name for name in workloads.WORKLOADS if not prefixes or name.startswith(prefixes)]
    if not workload_names:
        arguments.one_of("--workloads", prefixes[0], workloads.WORKLOADS)
    per_worker = arguments.positive_integer("--devices-per-worker", devices_per_worker)
    counts = _device_counts(device_counts, per_worker)
    for count in counts:
        check_layout(f"--num-devices = {count}", count, per_worker, None)

    cases = [
        (algorithm, workload, n, count)
        for workload in workload_names
        for algorithm in variants
        for n in worker_counts
        for count in counts
        if n % (count // per_worker) == 0
    ]
    relaxations = [(label, count) for label in relaxed.CASES for count in counts] if has_relaxed else []
    other_sections = "" if markdown is None else "".join(read_parts(markdown).values())
    mechanism_rates = list[rates.Rate]()
    measures: dict[tuple[Any, ...], Callable[..., grid.Row]] = dict.fromkeys(cases, grid.measure)
    measures.update(dict.fromkeys(relaxations, relaxed.measure))
    measured: dict[tuple[Any, ...], grid.Row] = {}

    def write_markdown() -> None:
        if markdown is not None:  # write after each measurement, in case the compiler aborts the process
            tables = _markdown_page(list(measured.values()), mechanism_rates)
            markdown.write_text(tables + other_sections, encoding="utf-8")

    def measure_row(*case: Any) -> None:
        measured[case] = measures[case](*case, num_rounds=rounds, devices_per_worker=per_worker)
        write_markdown()

    def measure_rates() -> None:
        mechanism_rates.extend(rates.all_rates(rounds))
        write_markdown()

    _measure_each("mechanisms", [()] if has_rates else [], measure_rates, failures)
    _measure_each("timing", cases, measure_row, failures)
    _measure_each("relaxations", relaxations, measure_row, failures)
    # at the end, since only a later row may show that the machine was busy
    disturbed = [case for case, row in measured.items() if grid.is_disturbed(row, measured.values())]
    _measure_each("disturbed rows", disturbed, measure_row, failures)

    rows = list(measured.values())
    missed = [row.limit is not None and row.ratio > row.limit for row in rows]
    title = "one step of all workers, compared with the best hand-written loop"
    page().print(_table(title, GRID_COLUMNS, [_grid_cells(row, rows) for row in rows], missed), *_footnotes(rows))
    if mechanism_rates:
        missed_rates = [not rate.is_met for rate in mechanism_rates]
        missed += missed_rates
        page().print(_table("single mechanisms", RATE_COLUMNS, map(_rate_cells, mechanism_rates), missed_rates))

    record = {"rows": list(map(asdict, rows)), "rates": list(map(asdict, mechanism_rates))}
    cliffs, is_missed = time_cliffs(timing, ()) if has_rates else ({"cliffs": []}, False)
    return record | cliffs, any(missed) or is_missed


def time_cliffs(timing: Timing, words: Sequence[str]) -> tuple[dict[str, Any], bool]:
    """Time common jobs, each against a baseline job that needs as much work."""
    rounds, markdown, failures = timing
    cases = {case.name: case for case in _cliffs.choose("--cliffs", words, _cliffs.CASES)}
    rows = list[_cliffs.Row]()

    def measure(name: str) -> None:
        rows.append(_cliffs.measure(cases[name], rounds))

    _measure_each("cliffs", [(name,) for name in cases], measure, failures)
    cells = list(map(_cliff_cells, rows))
    missed = [not row.is_met for row in rows]
    if rows:
        page().print(_table("what people run, against a job that needs as much", _CLIFF_COLUMNS, cells, missed))
        command = shlex.join(["elastic-jax", "bench", "--cliffs", *words])
        about = (
            f"Made by `{command} --markdown FILE`: both sides are measured in turn; medians of {rounds}, "
            f"or of {min(rounds, _cliffs.MOST_PROCESSES)} for compiling and `plan`."
        )
        _write_section(markdown, "cliffs", about, markdown_table(_CLIFF_COLUMNS, cells))
    return {"cliffs": [row._asdict() for row in rows]}, any(missed)


def time_rows(timing: Timing, words: Sequence[str]) -> tuple[dict[str, Any], bool]:
    """Time the rows for accelerators against their floors."""
    rounds, markdown, failures = timing
    size = "small" if platforms.is_default_cpu() else "full"
    chosen = {row.name: row.at(size) for row in _cliffs.choose("--rows", words, main_job.ROWS)}
    timed = list[main_job.Timed]()
    _measure_each(
        "rows",
        [(name,) for name in chosen],
        lambda name: timed.append(main_job.measure(chosen[name], rounds)),
        failures,
    )
    cells = [
        (row.name, f"{row.step_ms:.3g}", f"{row.floor_ms:.3g}", f"{row.ratio:.2f}", f"{row.compile_s:.0f}")
        for row in timed
    ]
    if timed:
        page().print(_table(f"a step of `run.run`, at {size} size", _ROW_COLUMNS, cells))
        about = f"Made by `elastic-jax bench --rows --markdown FILE`, at {size} size; medians of {rounds}."
        _write_section(markdown, "rows", about, markdown_table(_ROW_COLUMNS, cells))
    return {"accelerator": [row._asdict() for row in timed]}, False


def time_peers(timing: Timing) -> tuple[dict[str, Any], bool]:
    """Time the same work in other libraries, each side in its own environment."""
    rounds, markdown, failures = timing
    rows = list[peers.Row]()
    for comparison in track(peers.COMPARISONS, "timing", console=page()):
        try:
            rows.append(peers.compare(comparison, FOLDER, num_rounds=rounds))
        except RuntimeError as error:
            failures.append(Failure(f"{comparison.work}, compared with {comparison.peer.name}", str(error)))
    cells = list(map(_peer_cells, rows))
    page().print(_table("rounds or steps of the same work", COLUMNS, cells))
    about = (
        "Made by `make bench-peers`: each side is a program in its own environment, and they compute in turn; medians."
    )
    _write_section(markdown, "peers", about, markdown_table(COLUMNS, cells))
    commands = _time_commands(timing._replace(rounds=min(rounds, _commands.MOST_ROUNDS)))
    return {"peers": [row._asdict() for row in rows], "commands": [row._asdict() for row in commands]}, False


def _time_commands(timing: Timing) -> list[_commands.Row]:
    """Time whole commands against PyTorch, on the data sets that have been fetched."""
    rounds, markdown, failures = timing
    rows = []
    for command in track(_commands.COMMANDS, "whole commands", console=page()):
        what = f"{command.work}, {command.num_steps} steps"
        try:
            dataset = command.load()
        except (FileNotFoundError, ImportError) as error:
            page().print(f"left out: {what}: {error}", markup=False)
            continue
        try:
            python = peers.environment(peers.PYTORCH, FOLDER)
            rows.append(_commands.compare(command, dataset, python, num_rounds=rounds))
        except RuntimeError as error:
            failures.append(Failure(what, str(error)))
    cells = [
        (row.work, f"{row.num_steps:,}", f"{row.ours_seconds:.1f}", f"{row.theirs_seconds:.1f}", f"{row.ratio:.2f}")
        for row in rows
    ]
    if rows:
        page().print(_table("from start to exit", _COMMAND_COLUMNS, cells))
        about = f"Made by `make bench-peers`: from start to exit, with empty caches; medians of {rounds}, in turn."
        _write_section(markdown, "commands", about, markdown_table(_COMMAND_COLUMNS, cells))
    return rows


def time_first_result(timing: Timing) -> tuple[dict[str, Any], bool]:
    """Time whole commands, to see how long users wait for a first result."""
    rounds, markdown, failures = timing
    waits = list[_first_results.Wait]()
    try:
        waits = _first_results.measure(rounds, track=partial(track, description="waiting", console=page()))
    except RuntimeError as error:
        failures.append(Failure("first result", str(error)))
    cells = [(wait.what, f"{wait.seconds:.1f}", f"{wait.ratio:.1f}") for wait in waits]
    if waits:
        page().print(_table("from the start of a command to its end", _WAIT_COLUMNS, cells))
        about = "Made by `elastic-jax bench --first-result --markdown FILE`: whole commands, from start to end"
        _write_section(markdown, "first result", f"{about}; medians of {rounds}.", markdown_table(_WAIT_COLUMNS, cells))
    return {"first_result": [wait._asdict() for wait in waits]}, False


def _write_section(markdown: Path | None, name: str, about: str, table: Sequence[str]) -> None:
    """Write a table with its method, machine and commit to the `--markdown` page."""
    if markdown is not None:
        title, command = _SECTIONS[name]
        about += f" Machine: {provenance.machine()}, {provenance.cores()}. Commit {provenance.commit()}."
        write_part(markdown, name, command, [f"## {title}", "", about, "", *table])


def _device_counts(requested: Sequence[int], devices_per_worker: int) -> Sequence[int]:
    if requested:
        wanted = [arguments.positive_integer("--num-devices", count) for count in requested]
        if max(wanted) > 1:
            devices.request_cpu_devices(max(wanted))
        return wanted
    devices.request_cpu_devices(max(2, devices_per_worker))
    return sorted({1, jax.device_count()}) if devices_per_worker == 1 else [jax.device_count()]


def _measure_each(
    description: str,
    cases: Sequence[tuple[Any, ...]],
    measure: Callable[..., None],
    failures: list[Failure],
) -> None:
    """Measure each case.

    Failed cases, and cases that are left after an interruption, are added to
    `failures`.
    """
    for number, case in enumerate(track(cases, description, console=page())):
        if failures and failures[-1].error == INTERRUPTED:
            break
        what = ", ".join(map(str, case)) or description
        try:
            measure(*case)
        except KeyboardInterrupt:
            failures.append(Failure(f"{what}, and {len(cases) - number - 1} more", INTERRUPTED))
            break
        except Exception as error:  # one failure must not lose an hour of measurements
            failures.append(Failure(what, f"{type(error).__name__}: {error}"))


def _footnotes(rows: Sequence[grid.Row]) -> list[str]:
    note = "† This loop was much faster in another row: the machine was busy, so the ratio may be too high."
    return [note] if any(grid.is_disturbed(row, rows) for row in rows) else []


def _grid_cells(row: grid.Row, rows: Sequence[grid.Row]) -> tuple[str, ...]:
    """Return the cells under `GRID_COLUMNS`."""
    per_worker = f", {row.devices_per_worker} a worker" if row.devices_per_worker > 1 else ""
    footnote = "†" if grid.is_disturbed(row, rows) else ""
    return (
        # programs know the case by its name in JSON
        row.algorithm.replace(", memory)", ", error feedback)").replace(", stand-ins)", ", substituted gradients)"),
        row.problem,
        str(row.num_workers),
        f"{row.num_devices}{per_worker}",
        f"{row.step_ms:.3g}",
        f"{row.ideal_ms:.3g}{footnote}",
        f"{row.ratio:.2f}",
        "" if row.limit is None else f"{row.limit:.3g}",
        f"{row.compile_s:.1f}",
        str(row.state_bytes),
        str(row.formula_bytes),
    )


def _rate_cells(rate: rates.Rate) -> tuple[str, ...]:
    return rate.name, f"{rate.value:.3g} {rate.unit}", rate.limit, "yes" if rate.is_met else "NO"


def _cliff_cells(row: _cliffs.Row) -> tuple[str, ...]:
    value, baseline = (f"{float(f'{number:.3g}'):,g}" for number in (row.value, row.baseline))  # without an exponent
    measured = f"{value} / {baseline} {row.unit}"
    return row.name, row.against, measured, f"{row.ratio:.2f}", f"{row.limit:g}", "yes" if row.is_met else "NO"


def _peer_cells(row: peers.Row) -> tuple[str, ...]:
    ratio = float(f"{row.ratio:.2g}")  # two digits, without an exponent
    return row.work, row.peer, f"{row.ours_ms:.3g}", f"{row.theirs_ms:.3g}", f"{ratio:,g}"


def _table(title: str, columns: Sequence[str], rows: Iterable[Sequence[str]], is_missed: Sequence[bool] = ()) -> Table:
    """Return a table for the terminal, with missed limits in red."""
    table = Table(*columns, title=title)
    for cells, is_red in zip_longest(rows, is_missed):
        table.add_row(*cells, style="red" if is_red else None)
    return table


def _markdown_page(rows: Sequence[grid.Row], measured: Sequence[rates.Rate]) -> str:
    versions = ", ".join(f"{name} {version}" for name, version in provenance.versions().items())
    paragraphs = [
        "# Benchmark tables",
        "Made by `elastic-jax bench --markdown FILE`. Ratios are of medians, taken in turn.",
        f"Machine: {provenance.machine()}. Commit {provenance.commit()}. {versions}.",
        "\n".join(markdown_table(GRID_COLUMNS, [_grid_cells(row, rows) for row in rows])),
        *_footnotes(rows),
        "\n".join(markdown_table(RATE_COLUMNS, map(_rate_cells, measured))),
    ]
    return "\n\n".join(paragraphs) + "\n"


def markdown_table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    """Return the lines of a table in Markdown."""
    return [f"| {' | '.join(cells)} |" for cells in (columns, ["---"] * len(columns), *rows)]


def read_parts(file: Path) -> dict[str, str]:
    """Return {name: text with its marks} for the parts of a page, in order.

    The result is {} if the file does not exist.
    """
    text = file.read_text(encoding="utf-8") if file.is_file() else ""  # a device such as /dev/zero never ends
    return {part[1]: part[0] for part in PART.finditer(text)}


def write_part(file: Path, name: str, command: str, lines: Iterable[str]) -> None:
    """Write a section of a page: replace it if it exists, otherwise append it.

    Args:
        file: the page, which is created if it does not exist.
        name: the name of the section.
        command: the command that updates the section, for readers of the page's source.
        lines: the lines of the section.
    """
    part = "\n".join(["", f"<!-- {name}: begin (made by `{command}`) -->", *lines, f"<!-- {name}: end -->", ""])
    text = file.read_text(encoding="utf-8") if file.is_file() else "# Benchmark tables\n"
    old = read_parts(file).get(name)
    file.write_text(text + part if old is None else text.replace(old, part), encoding="utf-8")
