"""Run statements and report the results as a table, as plain data and as an exit status."""

import ctypes
import functools
import gc
import math
import re
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Executor, Future, ProcessPoolExecutor, wait
from contextlib import suppress
from itertools import pairwise
from multiprocessing import get_context
from types import ModuleType
from typing import Any, NamedTuple

import jax
from rich.table import Table
from rich.text import Text

import proofs_check
from elastic_jax import algorithms, devices
from elastic_jax._core import arguments
from elastic_jax._io import texts
from elastic_jax._reports import provenance
from proofs_check import cases, claims, listing, record, settings
from proofs_check.function_families import Family, Member
from proofs_check.record import Judgement

_RATIOS = (
    '"4e-06 of rounding": both sides of an equality differ by this fraction of what rounding explains. '
    '"0.48 of bound": measured / claimed at that step; at 1 both are equal. "attained": they are, for a '
    'proved bound that is stated as tight. "would notice": the smallest violation that would have shown there, as a '
    "fraction of the larger side. "
)
CAPTION = (
    f"closest call: how near the worst step of all settings came to a violation. {_RATIOS}"
    '"0.4 of its interval": two means differ by this fraction of what statistical error explains. A setting is skipped '
    "where a hypothesis of the statement fails, and vacuous where the comparison could not fail. --json has every "
    "hypothesis, both sides and the reasons. The library's statements compare means over seeds by Gaussian intervals, "
    "which are approximate: an event too rare for the seeds can make a verdict wrong."
)
RECORDED_CAPTION = f"closest call: how near the worst step came to a violation. {_RATIOS}--html has every statement."

NO_ACCUSATION = "That can happen to a true claim."
NO_PROOF = "This is not a proof: the problems that were tried do not refute the claim, but others may."

KINDS = {"equality": "equality", "upper": "upper bound", "lower": "lower bound", "tight": "tight upper bound"}
"""{kind of a record: display name}."""

ORDER = ("violated", "undecided", "holds", "vacuous", "skipped")
"""The verdicts, in display order."""

KEPT_PROGRAMS = 2
"""Number of statements between calls of `clear_jit_caches`.

Consecutive statements share compiled programs, which can take 300 MB each.
"""


class TriedProblem(NamedTuple):
    """The problem on which one record of a user's statement was measured."""

    setting: str
    """The setting of the record."""
    family: Family
    batch: Member
    """A batch of m problems, with leaves [m, ...]."""
    place: int
    """The index of the problem in `batch`."""
    seed: int
    """The seed of its schedule."""
    sides: tuple[Any, Any]
    """The left and the right side in all runs, [S, ...]."""


class Outcome(NamedTuple):
    """The result of one statement."""

    id: str
    checks: list[Judgement]
    """One record per setting. Each record also says whether all planted bugs were detected."""
    controls: list[Judgement]
    """The records of the planted bugs."""
    seconds: float
    problems: tuple[TriedProblem, ...] = ()
    """For a user's statement, the random problems on which it is violated."""


def prove(ids: Iterable[str] | None = None, *, is_quick: bool = False, algorithm: str | None = None) -> list[Judgement]:
    """Run statements with their planted bugs and return their records.

    Args:
        ids: such as ["EC:I2", "EC:T2.1"]; all statements for None. An unknown id raises a `ValueError` that suggests
            the closest one.
        is_quick: test fewer settings, see `cases.sizes`, and plant no bugs.
        algorithm: the only variant to test, in any form that `algorithms.variant`
            accepts, such as "./my_sgd.py". No bugs are planted in that case. None tests
            all registered variants.
    """
    selected_ids = list(proofs_check.statements()) if ids is None else [proofs_check.statement(id).ID for id in ids]
    results = outcomes(selected_ids, is_quick=is_quick, algorithm=algorithm)
    return [check for result in results for check in result.checks]


def outcome(id: str, *, is_quick: bool = False, algorithm: str | None = None) -> Outcome:
    """Run one statement in all its settings and with all its planted bugs.

    Args:
        id: such as "EC:I2".
        is_quick: as in `prove`.
        algorithm: as in `prove`. The outcome is empty if the statement does not apply to it.
    """
    module = proofs_check.statement(id)
    started_at = time.perf_counter()
    has_bugs = not is_quick and algorithm is None
    controls = claims.controls(module) if has_bugs else []
    noticed = bool(controls) and all(control.control_tripped for control in controls) if has_bugs else None
    with cases.sizes(is_quick=is_quick):
        records = claims.checks(module) if algorithm is None else _check_variant(module, algorithm)
    checks = [check._replace(control_tripped=noticed) for check in records]
    return Outcome(id, checks, controls, time.perf_counter() - started_at)


def _check_variant(module: ModuleType, algorithm: str) -> list[Judgement]:
    """Return the records of a statement that are about a single variant."""
    with settings.only(algorithm) as name, suppress(settings.NoVariant):
        is_registered = algorithms.variants().get(name) is algorithms.variant(algorithms.underlying(algorithm))
        specific_prefixes = tuple(f"{family.__name__}." for family in proofs_check.ABOUT_METHODS)
        if is_registered or not f"{module.__name__}.".startswith(specific_prefixes):
            return [check for check in claims.checks(module) if re.match(rf"{name}\b", check.setting)]
    return []


def clear_jit_caches() -> None:
    """Free compiled programs; results measured with them are kept.

    Each program has its own memory mappings, and Linux limits a process to 65,530 (`vm.max_map_count`). With all
    statements in one process the compiler would crash at that limit.
    """
    jax.clear_caches()
    gc.collect()
    with suppress(AttributeError, OSError, TypeError):  # only glibc has it
        ctypes.CDLL(None).malloc_trim(0)  # otherwise glibc keeps hundreds of megabytes that XLA's threads have freed


def outcomes(
    ids: Sequence[str], *, is_quick: bool = False, num_processes: int = 1, algorithm: str | None = None
) -> Iterator[Outcome]:
    """Run statements and yield their outcomes in the order of `ids`, each as soon as possible.

    Args:
        ids: such as ["EC:I2", "EC:T2.1"].
        is_quick: as in `prove`.
        num_processes: >= 1. Each process caches its own runs. It gets consecutive
            entries of `ids`, because neighbouring statements share runs.
        algorithm: as in `prove`.
    """
    with settings.only(algorithm):  # raise errors about `algorithm` here, and not in another process
        pass
    num_processes = min(arguments.integer("num_processes", num_processes, low=1, high=math.inf), len(ids))
    prove_one = functools.partial(_prove_at_index, ids, is_quick=is_quick, algorithm=algorithm)
    if num_processes <= 1 and algorithm is None:  # a new process also sees changes to the variant's file
        yield from map(prove_one, range(len(ids)))
        return

    processes = [
        ProcessPoolExecutor(1, mp_context=get_context("spawn"), initializer=_start_process)
        for _ in range(num_processes)
    ]
    try:
        yield from _map_with_work_stealing(prove_one, len(ids), processes)
    finally:
        for process in processes:
            process.shutdown(wait=False, cancel_futures=True)


def _prove_at_index(ids: Sequence[str], index: int, *, is_quick: bool, algorithm: str | None) -> Outcome:
    """Run the statement at `index`."""
    result = outcome(ids[index], is_quick=is_quick, algorithm=algorithm)
    if index % KEPT_PROGRAMS == 0:
        clear_jit_caches()
    return result


def _map_with_work_stealing(
    prove_one: Callable[[int], Outcome], num_tasks: int, processes: Sequence[Executor]
) -> Iterator[Outcome]:
    """Give each process a range of indices; an idle process takes from the end of the longest remaining range."""
    boundaries = [num_tasks * process // len(processes) for process in range(len(processes) + 1)]
    queues = [deque(range(*ends)) for ends in pairwise(boundaries)]
    running: dict[Future[Outcome], tuple[int, int]] = {}
    finished: dict[int, Outcome] = {}

    def submit_next(process: int) -> None:
        queue = queues[process]
        longest = max(queues, key=len)
        if longest:
            index = queue.popleft() if queue else longest.pop()
            running[processes[process].submit(prove_one, index)] = process, index

    for process in range(len(processes)):
        submit_next(process)
    for index in range(num_tasks):
        while index not in finished:
            for future in wait(running, return_when=FIRST_COMPLETED).done:
                process, finished_index = running.pop(future)
                finished[finished_index] = future.result()
                submit_next(process)
        yield finished.pop(index)


def _start_process() -> None:
    devices.use_float64_on_cpu()
    gc.set_threshold(100_000, 50, 100)  # tracing makes many small objects, and few of them are cycles


def is_violated(checks: Iterable[Judgement]) -> bool:
    """Return whether any of the records is violated."""
    return any(check.verdict == "violated" for check in checks)


def exit_status(checks: Sequence[Judgement], *, is_one_variant: bool = False) -> int:
    """Return 1 if a statement is violated, no setting could test it, or a planted bug was missed; else 0.

    An undecided record is not a failure. For a single variant, return 1 only if a statement is violated.
    """
    if is_violated(checks) or is_one_variant:
        return int(is_violated(checks))
    tested = {check.id for check in checks if check.verdict in ("holds", "undecided")}
    return int(not checks or any(check.id not in tested or check.control_tripped is False for check in checks))


def as_data(outcomes: Sequence[Outcome], *, seconds: float) -> dict[str, Any]:
    """Return the data that `elastic-jax prove --json FILE` writes.

    Args:
        outcomes: one for each statement.
        seconds: total time.
    """
    return {
        "statements": [record.as_json(check) for outcome in outcomes for check in outcome.checks],
        "controls": [
            {"id": outcome.id, "bug": control.setting.removeprefix("planted: "), "is_noticed": control.control_tripped}
            for outcome in outcomes
            for control in outcome.controls
        ],
        "seconds": seconds,
        "machine": provenance.machine(),
        "commit": provenance.commit(),
        "versions": provenance.versions(),
    }


def table(checks: Sequence[Judgement], *, is_recorded: bool = False) -> Table:
    """Return a table with one row per form of a statement, or per record. Its caption explains how to read it.

    Args:
        checks: the result of `prove`.
        is_recorded: True if the checks are about one recorded run. Skipped checks are
            then listed with the reason.
    """
    new_table = functools.partial(Table, title="Statements of the theory, measured", caption_justify="left")
    if is_recorded:
        output = new_table("statement", "form", "kind", "verdict", "closest call", "where", caption=RECORDED_CAPTION)
        for check in sorted(checks, key=lambda check: check.verdict != "violated"):
            closest_call = "" if check.ratio is None else closest_call_of(check)
            where = "; ".join(filter(None, (check.where, check.reason)))
            cells = listing.form(check.id, check.name), KINDS[check.kind], check.verdict, closest_call
            output.add_row(listing.named(check.id), *cells, Text(texts.visible(where)))
        return output

    headings = "statement", "form", "kind", "settings", "verdict", "closest call", "where", "planted bugs"
    output = new_table(*headings, caption=CAPTION)
    groups: dict[tuple[str, ...], list[Judgement]] = {}
    for check in checks:
        groups.setdefault((check.id, check.name, check.kind), []).append(check)
    for (id, name, kind), members in sorted(groups.items(), key=lambda group: not is_violated(group[1])):
        output.add_row(listing.named(id), listing.form(id, name), KINDS[kind], *_summary_cells(members))
    return output


def _summary_cells(members: Sequence[Judgement]) -> tuple[str, ...]:
    """Return a row's cells: settings, verdicts, the tightest ratio, where it occurs, and whether bugs were detected."""
    tightest = closest(members)
    noticed = {check.control_tripped for check in members}
    bugs = "noticed" if noticed == {True} else "MISSED"
    return (
        listing.setting(members[0].setting) if len(members) == 1 else str(len(members)),
        counts(members),
        "" if tightest is None else closest_call_of(tightest),
        "" if tightest is None else "; ".join(filter(None, (listing.setting(tightest.setting), tightest.where))),
        "not tried" if noticed == {None} else bugs,
    )


def summary(checks: Sequence[Judgement]) -> str:
    """Return the most frequent reasons for skipping a setting, and then the verdicts of all comparisons."""
    failed = Counter(hypothesis.name for check in checks for hypothesis in check.hypotheses if not hypothesis.holds)
    reasons = "; ".join(f"{name} ({count})" for name, count in failed.most_common(3))
    skipped = f"Skipped where a hypothesis fails, most often: {reasons}.\n" if failed else ""
    return f"{skipped}Verdict: {counts(checks)}."


def counts(checks: Sequence[Judgement]) -> str:
    """Count the settings per verdict, as in "violated in 1, holds in 33". For a single setting, return its verdict."""
    verdicts = Counter(check.verdict for check in checks)
    if len(checks) == 1:
        return checks[0].verdict
    return ", ".join(f"{verdict} in {verdicts[verdict]}" for verdict in ORDER if verdicts[verdict])


def closest(checks: Sequence[Judgement]) -> Judgement | None:
    """Return the worst violation, or else the record that comes closest to one; None if nothing was measured."""
    measured = (check for check in checks if check.ratio is not None)
    return max(measured, key=lambda check: (check.verdict == "violated", ratio_of(check)), default=None)


def apart(one: float | None, other: float | None) -> tuple[str, str]:
    """Format two numbers with four significant digits, or with as many more as it takes to tell them apart."""
    pairs = [(f"{one:.{digits}g}", f"{other:.{digits}g}") for digits in range(4, 18)]
    return next((pair for pair in pairs if pair[0] != pair[1]), pairs[0])


def ratio_text(check: Judgement) -> str:
    """Format a bound's ratio measured / claimed, marked as an estimate if it is sampled; "" if there is no ratio."""
    if check.ratio is None:
        return ""
    text = apart(check.ratio, 1.0)[0] if check.verdict == "violated" else f"{check.ratio:.4g}"
    return text.replace("inf", "∞") + ("" if check.is_exact else " (estimate)")


def comparison(check: Judgement) -> str:
    """Describe how a record violates its bound: "at t = 4 the measured value 2.3 is above the claimed bound 2.1"."""
    measured, claimed = apart(check.measured, check.claimed)
    relation = "is below" if check.kind == "lower" else "is above"
    estimates = "" if check.is_exact else f" (estimates from {check.seeds:,} runs)"
    at = f"at {check.where} " if check.where else ""
    return f"{at}the measured value {measured} {relation} the claimed bound {claimed}{estimates}"


def violation(check: Judgement) -> str:
    """Return a sentence with the setting and the place at which a record is violated, and both numbers."""
    if check.measured is None or check.claimed is None:
        return f"{check.id} is false for {check.setting}."
    if check.kind != "equality":
        return f"{check.id} is false for {check.setting}: {comparison(check)}."
    at = f"at {check.where} " if check.where else ""
    return (
        f"{check.id} is false for {check.setting}: {at}the sides differ by {check.measured:.4g}, "
        f"of which errors explain {check.claimed:.4g}."
    )


def doubt(check: Judgement) -> str:
    """Return a sentence that says why a record is undecided."""
    return f"{check.id} is undecided for {check.setting}: {check.reason}. {NO_ACCUSATION}"


def covered(checks: Iterable[Judgement]) -> str:
    """Return the sizes that the records of a user's statement cover, such as "T = 8, n = 1, d = 4"; "" for others."""
    return "; ".join(dict.fromkeys(filter(None, (check.covers for check in checks))))


def closest_call_of(check: Judgement) -> str:
    """Return the `closeness` of a record, followed by the smallest violation that it would have detected."""
    is_shown = check.resolution is not None and math.isfinite(check.resolution) and check.verdict != "violated"
    return closeness(check) + (f"; would notice {check.resolution:.1g}" if is_shown else "")


def closeness(check: Judgement) -> str:
    """Return the ratio of a record as text, with the quantity that it is a fraction of."""
    if check.kind == "equality" and check.slack is not None:
        return f"{ratio_of(check):.2g} of its interval"
    if check.kind == "equality":
        return f"{ratio_of(check):.0e} of rounding"
    if check.verdict != "violated" and check.is_exact and math.isclose(ratio_of(check), 1, rel_tol=1e-9):
        return "attained" if check.kind == "tight" else "equals the bound"
    ratio = apart(check.ratio, 1.0)[0] if check.verdict == "violated" else f"{check.ratio:.3g}"
    return f"{ratio.replace('inf', '∞')} of bound{'' if check.is_exact else ' (estimate)'}"


def ratio_of(check: Judgement) -> float:
    """Return the ratio of a record that has one."""
    assert check.ratio is not None
    return check.ratio
