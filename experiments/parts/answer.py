"""The answer of an experiment: its question, its judged claims, and what is needed to repeat it."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from rich.console import Console

import experiments
from elastic_jax._io import texts
from elastic_jax._reports import provenance
from experiments.parts import catalogue, papers, settings
from experiments.parts.judging import FAILS, HOLDS, NOT_REACHED, OURS, UNDECIDED, Claim as Claim

SMOKE = "smoke"
"""The name of the size that is too small to judge any claim."""


@dataclass(frozen=True)
class Answer:
    """An experiment's answer, with what is needed to repeat it."""

    question: str
    size: str
    claims: tuple[Claim, ...]
    seconds: float
    machine: str = field(default_factory=provenance.machine)
    commit: str = field(default_factory=provenance.commit)
    versions: dict[str, str] = field(default_factory=provenance.versions)
    table: str = ""
    """The table of results, in Markdown."""
    changes: dict[str, Any] = field(default_factory=dict)
    """{field: value} for the fields that differ from the configuration of the size."""
    known_to_fail: tuple[int, ...] = ()
    """Indices of the failing claims that also fail in the stored run."""
    words: str = ""
    """The answer to the question."""

    @classmethod
    def of_run(
        cls,
        question: str,
        size: str,
        config: Any,
        claims: Sequence[Claim],
        seconds: float,
        table: str,
        *,
        is_earlier: bool = False,
    ) -> Answer:
        """Build the answer of a run that was requested with `config`, and compare it with the stored answer.

        `is_earlier` means that the folder resumed with an earlier set-up, so the stored
        answer does not apply to it.
        """
        name, script = script_of(question)
        changes = changes_of(question, size, config)
        if not counts_for_paper(question, changes):  # a paper has claimed nothing about this set-up
            claims = [replace(claim, source=OURS) for claim in claims]

        stored_verdicts = catalogue.read().get(name, {}).get("verdicts", "").split()
        is_repeated = size == "small" and not (changes or is_earlier) and len(stored_verdicts) == len(claims)
        pairs = list(zip(stored_verdicts, claims, strict=True)) if is_repeated else []
        known_to_fail = tuple(index for index, (old, claim) in enumerate(pairs) if old == claim.verdict == FAILS)

        if size == SMOKE:
            words = "Size smoke shows that the experiment runs, and judges nothing. For an answer, use --size small."
        elif is_repeated and all((old != FAILS) == claim.holds for old, claim in pairs):
            words = f"{summarize_verdicts(claims, len(known_to_fail))} {script.ANSWER}"
        else:
            comparison = (
                f" For comparison, the stored run of size small gave: {script.ANSWER}" if stored_verdicts else ""
            )
            words = summarize_verdicts(claims, len(known_to_fail)) + comparison
        return cls(
            question,
            size,
            tuple(claims),
            seconds,
            table=table,
            changes=changes,
            known_to_fail=known_to_fail,
            words=words,
        )

    @property
    def status(self) -> int:
        """Return the exit status: 1 if a claim is judged and fails, else 0."""
        return int(self.size != SMOKE and not all(claim.holds for claim in self.claims))

    def as_json(self) -> dict[str, Any]:
        """Return {question, size, claims: [{claim, expected, ...}], seconds, machine, commit, versions, table}."""
        return asdict(self)

    def save(self, run_dir: Path) -> None:
        """Write answer.json to the run folder."""
        run_dir.mkdir(parents=True, exist_ok=True)
        (run_dir / "answer.json").write_text(texts.as_json(self.as_json()), encoding="utf-8")

    def tell(self, console: Console, run_dir: Path, *, data: str = "points") -> None:
        """Print the claims, the location of the files, and the answer. `data` is the word for the figure's points."""
        for index, claim in enumerate(self.claims):
            note = "; known to fail at size small" if index in self.known_to_fail else ""
            console.print(f"not judged  {claim.figures}" if self.size == SMOKE else claim.line + note)
        console.print(f"\nTable, {data}, figure and answer are in {texts.visible(run_dir)} ({self.seconds:.0f} s)")
        if self.changes:
            meaning = (
                "By its name this is the paper's corpus, so the result counts for or against the paper."
                if counts_for_paper(self.question, self.changes)
                else "The result does not count for or against a paper."
            )
            console.print(f"{as_changed(self.changes, self.size)} {meaning}")
        for paper in papers.of_experiment(script_of(self.question)[0]):
            if paper.caveat:
                console.print(paper.caveat, highlight=False)
        console.print(f"\n{self.question}", style="bold", highlight=False)
        console.print(self.words, highlight=False)


def changes_of(question: str, size: str, config: Any) -> dict[str, Any]:
    """Return {field: value} where `config` differs from the given size of the experiment with this question."""
    original = getattr(script_of(question)[1], "SIZES", {}).get(size)
    return {} if original is None else settings.differences(config, original)


def counts_for_paper(question: str, changes: dict[str, Any]) -> bool:
    """Return whether the run still tests the paper: its only changes are paths named in the script's `PAPER_CORPUS`."""
    corpus = getattr(script_of(question)[1], "PAPER_CORPUS", {})
    return all(corpus.get(name) == Path(str(value)).name for name, value in changes.items())


def as_changed(changes: dict[str, Any], size: str) -> str:
    """Return a sentence that names the changes."""
    return f"Changed from size {size}: {' '.join(f'{name}={settings.as_text(new)}' for name, new in changes.items())}."


def script_of(question: str) -> tuple[str, Any]:
    """Return the name and the module of a running experiment; "" and None if it is not registered."""
    for name in experiments.names():
        script = sys.modules.get(f"experiments.{name}")
        if getattr(script, "QUESTION", None) == question:
            return name, script
    return "", None


def summarize_verdicts(claims: Sequence[Claim], num_known: int = 0) -> str:
    """Return a sentence that counts the verdicts; `num_known` claims also fail in the stored run."""
    if not claims:
        return "No claim applies."

    counts = Counter(NOT_REACHED if claim.expected == NOT_REACHED else claim.verdict for claim in claims)
    note = ""
    if num_known:
        note = " (as known at this size)" if num_known == counts[FAILS] else f" ({num_known} known)"
    phrases = {  # singular and plural
        HOLDS: ("holds", "hold"),
        UNDECIDED: (
            "is undecided, since its interval is too wide",
            "are undecided, since their intervals are too wide",
        ),
        NOT_REACHED: ("is not judged, since a run ended too early", "are not judged, since runs ended too early"),
        FAILS: (f"fails{note}", f"fail{note}"),
    }
    summary = "; ".join(
        f"{counts[verdict]} {forms[counts[verdict] > 1]}" for verdict, forms in phrases.items() if counts[verdict]
    )
    return f"Of {len(claims)} claim{'' if len(claims) == 1 else 's'}, {summary}."
