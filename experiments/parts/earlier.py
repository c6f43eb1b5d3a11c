"""Open run folders from version 0.1.0 whose set-up has since been replaced.

Their pieces answer a different question than the current set-up, so they cannot be
resumed. They are displayed and left unchanged.
"""

import json
import zlib
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

from elastic_jax._io import texts
from elastic_jax._reports.console import page
from experiments.parts import record
from experiments.parts.answer import Answer, changes_of, script_of
from experiments.parts.judging import Claim

SET_UPS: dict[str, dict[str, int]] = {
    "adasync_against_fixed": {"small": 0x9A85480F, "paper": 0x06A57CE7},
    "elastic_constants_in_training": {"small": 0x2F88140A},
    "elastic_scheduler": {"small": 0x0DF848EA, "paper": 0x5EDBD940},
    "error_against_time": {"smoke": 0xCC3877C4, "small": 0xC7696D41, "paper": 0xB9CBED63},
    "error_feedback_in_shared_memory": {"small": 0x8529B66C, "paper": 0x21145832},
    "heterogeneous_shards": {"small": 0xF985FEEE},
    "outer_momentum": {"small": 0x78F5B967, "paper": 0xAE7CD55C},
    "quantised_swarm": {"paper": 0x84E9E5DB},
    "swarm_against_others": {"small": 0x51A829E0, "paper": 0x20A93929},
    "translation": {"small": 0x0AF3BE91, "paper": 0x446ADA8F},
    "variable_step_size": {"smoke": 0xA2FA5E5B, "small": 0x37ECC857, "paper": 0x6F412DBF},
}
"""{experiment: {size: the CRC-32 of its configuration in 0.1.0, as JSON with sorted keys}}."""


def opened(question: str, size: str, config: Any, run_dir: Path) -> Answer | None:
    """Show a folder in which 0.1.0 ran this size with a set-up that has been replaced; return None for any other.

    Returns:
        The stored answer, which has no claims if the run was not finished.

    Raises:
        ValueError: the answer or a piece is damaged.
    """
    checksum = SET_UPS.get(script_of(question)[0], {}).get(size)
    if checksum is None or changes_of(question, size, config) or checksum != _config_checksum(run_dir / record.CONFIG):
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


def _config_checksum(path: Path) -> int | None:
    try:
        return zlib.crc32(json.dumps(json.loads(path.read_text(encoding="utf-8")), sort_keys=True).encode())
    except (OSError, ValueError):  # a new folder, or a damaged one, which `record.open_folder` reports
        return None


def _read_answer(path: Path) -> Answer:
    try:
        stored = json.loads(path.read_text(encoding="utf-8"))
        values = {field.name: stored[field.name] for field in fields(Answer) if field.name in stored}
        return Answer(**values | {"claims": tuple(Claim(**claim) for claim in stored["claims"])})
    except (ValueError, TypeError, LookupError) as error:
        raise ValueError(f"{path} is damaged ({error}); remove it to see the rest of the folder") from error
