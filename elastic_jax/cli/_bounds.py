"""`elastic-jax tighten VARIANT`: find the worst case of a variant's declared bound."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from rich.table import Table
from rich.text import Text

from elastic_jax._reports.console import Console, counting_jobs, page
from elastic_jax.cli import _statements
from proofs_check import settings
from proofs_check.evidence import TIGHT
from proofs_check.worst_cases.bounds import instances, kinds, search, verdicts
from proofs_check.worst_cases.bounds.verdicts import Judged


def tighten(words: Sequence[str], *, folder: Path, seed: int, algorithm: str | None) -> tuple[dict[str, Any], int]:
    """Print the ratios for the settings that have all `words` in their name.

    Return {"instances": [...]} and the exit status.
    """
    console = page()
    with settings.only(algorithm):
        results, left_out = _find(words, console, folder=folder, seed=seed, algorithm=algorithm)
    results.sort(key=lambda result: (result.instance.setting, result.instance.kind))
    if results:
        console.print(_table(results))
        for line in (*_notes(results), f"Instances are in {folder}"):
            console.print(line)
    for what, reason in left_out.items():
        console.print(f"Left out: {what}: {reason}.")
    return {"instances": list(map(_as_record, results))}, int(any(result.verdict == "exceeded" for result in results))


def _as_record(result: Judged) -> dict[str, Any]:
    fields = result.instance._asdict() | result._asdict()
    del fields["instance"], fields["variables"]
    return fields | {"is_exact": result.is_exact, "is_tight": result.verdict == "attained"}


def _table(results: Sequence[Judged]) -> Table:
    table = Table(
        "setting",
        "instance",
        "ratio to the bound",
        "where",
        "verdict",
        "covers",
        "tree distance",
        title="How near the bounds can be approached",
    )
    for result in results:
        instance = result.instance
        largest = instance.largest_tree_distance
        table.add_row(
            instance.setting,
            instance.kind,
            f"{instance.ratio:.4g}" + (", exact" if result.is_exact else ""),
            f"t = {instance.step}, i = {instance.worker}",
            Text(result.verdict, style="bold red" if result.verdict == "exceeded" else ""),
            "T = {num_steps}, n = {num_workers}, d = {dimensions[0]}, {schedules}".format(**result.covers),
            "" if largest is None else f"{largest}, mean {instance.mean_tree_distance:.3g}",
        )
    return table


def _notes(results: Sequence[Judged]) -> Iterator[str]:
    """Say what keeps a row from a stronger verdict."""
    for result in results:
        what = f"{result.instance.setting}, {result.instance.kind}"
        if result.reason:
            yield f"{what} is {result.verdict}: {result.reason}."
        elif result.verdict == "not refuted" and result.instance.ratio >= TIGHT and result.not_exact:
            yield f"{what} reaches the bound, but an upper limit is missing: {'; '.join(result.not_exact)}."
    yield "Gradients have norms of at most M = 1; noise has σ = 1 and L = 1."


def _find(
    words: Sequence[str], console: Console, *, folder: Path, seed: int, algorithm: str | None
) -> tuple[list[Judged], dict[str, str]]:
    """Rerun or search for one instance for each setting and kind.

    Return the instances, and the reasons why other settings are left out.
    """
    stored = {
        (instance.kind, instance.setting): instance for instance in map(instances.load, sorted(folder.glob("*.npz")))
    }
    wanted = [
        (kind, setting)
        for kind in kinds.KINDS
        for setting in search.settings(kind)
        if all(word in setting for word in words)
    ]
    if not wanted and algorithm is not None and not words:
        raise ValueError(f"algorithm = {algorithm!r} has no bound above 0 to approach")
    if not wanted:
        asked = " ".join(words)
        hint = _statements.suggest_file(asked) or "; try shared_memory_sgd"
        raise ValueError(f"settings = {asked!r} matches no setting{hint}")

    tightest = []
    left_out = {}
    with counting_jobs(console, len(wanted)) as begin:
        for kind, setting in wanted:
            begin(f"{setting}, {kind}")
            if (kind, setting) in stored:
                tightest.append(verdicts.judged(stored[kind, setting]))
            elif isinstance(best := search.best(kind, setting, seed=seed), str):
                left_out[f"{setting}, {kind}"] = best
            else:
                best.save(folder)
                tightest.append(verdicts.judged(best))
    return tightest, left_out
