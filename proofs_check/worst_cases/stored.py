"""Stored worst cases for the library's own rates, which can be rerun.

`python -m proofs_check.worst_cases.stored` repeats the search for all rates, or for the
statements given as arguments, and keeps whichever case is closer to the bound.
`make docs` writes their table.
"""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from proofs_check import evidence
from proofs_check.own import checks
from proofs_check.record import Judgement
from proofs_check.worst_cases import attack, judging, rates, saved
from proofs_check.worst_cases.rates import AttackedRate

FOUND = Path(__file__).with_name("found")
"""Folder with one file for each rate."""


class Closest(NamedTuple):
    """The worst case found for a rate."""

    rate: AttackedRate
    form: str
    method: str
    check: Judgement
    """The check from a fresh run on this worst case."""
    path: Path
    limit: float | None = None
    """The upper bound that the search verified, if any."""

    @property
    def is_exact(self) -> bool:
        """True if no problem has a larger ratio, to three digits."""
        return evidence.is_exact(self.check.ratio, self.limit)


def closest(rate: AttackedRate) -> Closest | None:
    """Run the stored worst case of a rate again; None if there is none."""
    statement = rates.statement(rate)
    [method] = statement.methods.values()
    path = _ascii_path(saved.path_of(statement.name, method.name, FOUND))
    if not path.exists():
        return None
    instance = saved.load(path)
    check = judging.judged(statement, instance, checks.described(saved.paths_of(statement, instance)))
    return Closest(rate, rates.form(rate), method.name, check, path, instance.notes.get("limit"))


def search(rate: AttackedRate, *, seed: int = 0) -> str:
    """Search for the worst case of a rate, store it if it beats the stored one, and return a summary line."""
    stored = closest(rate)
    statement = rates.statement(rate)
    [method] = statement.methods.values()
    worst = attack.worst(statement, method, seed=seed)
    if worst.instance is None or worst.check is None or worst.check.ratio is None:
        return f"{statement.name}: {worst.verdict}: {worst.reason}"

    stored_ratio = 0.0
    instance = worst.instance
    if stored is not None and stored.check.verdict != "skipped":
        stored_ratio = stored.check.ratio or 0.0
        if worst.check.ratio <= stored_ratio:
            instance = saved.load(stored.path)
    path = saved.save(instance._replace(notes={"limit": worst.limit}), FOUND)
    path.replace(_ascii_path(path))

    way = "" if worst.found is None else worst.found.way
    summary = (
        f"{worst.verdict}, {worst.check.ratio:.4f}{', exact' if worst.is_exact else ''} (stored: {stored_ratio:.4f})"
    )
    return f"{statement.name}: {summary} by {way}, {worst.seconds:.0f} s"


def _ascii_path(path: Path) -> Path:
    """Spell out Γ in a file name, since tools such as `git ls-files | xargs` fail on it."""
    return path.with_name(path.name.replace("Γ", "Gamma"))


def main(ids: Sequence[str]) -> None:
    """Search for the worst cases of the rates with these statement ids, or of all rates."""
    for rate in rates.RATES:
        if not ids or rate.id in ids:
            print(search(rate), flush=True)


if __name__ == "__main__":
    from elastic_jax import devices

    devices.use_float64_on_cpu()
    main(sys.argv[1:])
