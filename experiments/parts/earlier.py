"""Open run folders from version 0.1.0 whose set-up has since been replaced.

Their pieces answer a different question than the current set-up, so they cannot be
resumed. They are displayed and left unchanged.
"""

import json
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

from elastic_jax._io import texts
from elastic_jax._migrations.experiments import is_replaced
from elastic_jax._reports.console import page
from experiments.parts import record
from experiments.parts.answer import Answer, changes_of, script_of
from experiments.parts.judging import Claim


def opened(question: str, size: str, config: Any, run_dir: Path) -> Answer | None:
    """Show a folder in which 0.1.0 ran this size with a set-up that has been replaced; return None for any other.

    Returns:
        The stored answer, which has no claims if the run was not finished.

    Raises:
        ValueError: the answer or a piece is damaged.
    """
    if not is_replaced(script_of(question)[0], size, run_dir / record.CONFIG) or changes_of(question, size, config):
        return None

    console = page()
    is_finished = (run_dir / "answer.json").exists()
    answer = _read_answer(run_dir / "answer.json") if is_finished else Answer(question, size, (), 0.0)
    table = (run_dir / "table.md").read_text(encoding="utf-8") if (run_dir / "table.md").exists() else ""
    pieces = sorted(path.stem for path in (run_dir / record.PIECES).glob("*.npz"))
    resume_hint = "" if is_finished else "To finish it, run the same command with 0.1.0 (commit efac0cb). "
    words = (
        f"{texts.visible(run_dir)} holds {'a finished' if is_finished else 'an unfinished'} run of 0.1.0, whose set-up "
        f"of size {size} has been replaced; see its {record.CONFIG}. Nothing was run or changed. {resume_hint}For the "
        "current set-up, give another --run-dir."
    )

    for line in (*table.splitlines(), *(claim.line for claim in answer.claims)):
        console.print(line, soft_wrap=True)
    console.print(f"\nFinished pieces, in {texts.visible(run_dir / record.PIECES)}: {', '.join(pieces) or 'none'}")
    console.print(f"\n{answer.question}", style="bold", highlight=False)
    console.print(words, highlight=False, soft_wrap=True)
    return replace(answer, table=table, words=words, seconds=answer.seconds or record.seconds(run_dir))


def _read_answer(path: Path) -> Answer:
    try:
        stored = json.loads(path.read_text(encoding="utf-8"))
        values = {field.name: stored[field.name] for field in fields(Answer) if field.name in stored}
        return Answer(**values | {"claims": tuple(Claim(**claim) for claim in stored["claims"])})
    except (ValueError, TypeError, LookupError) as error:
        raise ValueError(f"{path} is damaged ({error}); remove it to see the rest of the folder") from error
