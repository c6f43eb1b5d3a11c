"""The cost of each experiment and the verdicts of its stored run: `catalogue.json`, which is part of the wheel.

    python -m experiments.parts.catalogue NAME ...      plans size paper again, after its configuration has changed

`experiments.parts.pages` writes the other entries, from the stored answers.
"""

import json
import sys
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import experiments
from experiments.parts import judging, settings

FILE = Path(__file__).parents[1] / "catalogue.json"
ACCELERATOR = "h100"


def read() -> dict[str, dict[str, Any]]:
    """Return {name: {question, data, minutes, verdicts, paper: {hours, memory_bytes, is_complete, config}}}.

    `minutes` and `verdicts` are those of the stored run of size small, if any. `paper` is a dry run for `ACCELERATOR`.
    """
    return json.loads(FILE.read_text(encoding="utf-8"))


def of_answers(answers: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the catalogue for these stored answers, keeping the existing dry-run estimates."""
    previous = read()
    return {
        name: {
            "question": experiments.experiment(name).QUESTION,
            "data": downloads(name),
            "minutes": max(1, round(answers[name]["seconds"] / 60)) if name in answers else None,
            "verdicts": " ".join(map(judging.verdict, answers[name]["claims"])) if name in answers else "",
            "paper": previous.get(name, {}).get("paper"),
        }
        for name in experiments.names()
    }


def downloads(name: str) -> list[str]:
    """Return the data sets that size small needs from `elastic-jax data fetch`."""
    from elastic_jax import data

    values = ascii([field.value for field in settings.of(experiments.experiment(name).SIZES["small"]).values()])
    return [dataset for dataset in data.names() if repr(dataset) in values and dataset != "digits"]


def write(entries: Mapping[str, Mapping[str, Any]]) -> None:
    """Write the catalogue file, with one line for each experiment."""
    lines = (f"{json.dumps(name)}: {json.dumps(entry, ensure_ascii=False)}" for name, entry in entries.items())
    FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")


def checksum(name: str) -> str:
    """Return a checksum of the configuration of size paper."""
    fields = settings.of(experiments.experiment(name).SIZES["paper"])
    return f"{zlib.crc32(ascii({key: field.value for key, field in fields.items()}).encode()):08x}"


def plan(name: str) -> dict[str, Any]:
    """Return an experiment's `paper` entry, estimated by a dry run."""
    from elastic_jax import dry_run

    script = experiments.experiment(name)
    estimate, _ = dry_run.plan(script.main, script.SIZES["paper"], size="paper", name=name, accelerator=ACCELERATOR)
    rounded = {key: float(f"{estimate[key]:.2g}") for key in ("hours", "memory_bytes")}
    return {**rounded, "is_complete": estimate["is_complete"], "config": checksum(name)}


def cost_of_paper(entry: Mapping[str, Any]) -> tuple[str, str]:
    """Return the hours and the GB that size paper needs, formatted as text."""
    planned = entry["paper"]
    if not planned:
        return "–", "–"
    hours = planned["hours"]
    gigabytes = planned["memory_bytes"] / 1e9
    prefix = "" if planned["is_complete"] else "≥ "
    return (
        f"{prefix}{hours:,g}" if hours >= 0.1 or prefix else "< 0.1",
        f"{gigabytes:g}" if gigabytes >= 0.1 else "< 0.1",
    )


if __name__ == "__main__":
    for name in sys.argv[1:]:
        paper = plan(name)
        entries = read()
        entries[name]["paper"] = paper
        write(entries)
