"""The contract of experiments at any size: each writes its files, resumes, and refuses a foreign folder."""

import dataclasses
import json

import documented
import pytest

from experiments.parts import record


def checked(script, config, folder, *, size="tiny", least_figure_bytes=30_000):
    """Run an experiment, check the contract, and return the answer."""
    answer = script.main(config, size=size, run_dir=folder)
    check_files(script, answer, folder, least_figure_bytes)
    if any((folder / record.PIECES).glob("*.npz")):
        check_files(script, resumed(script, config, answer, folder), folder, least_figure_bytes)
    if not hasattr(script, "draw_folder"):  # the demo takes any folder
        check_refusals(script, config, answer, folder)
    return answer


def check_files(script, answer, folder, least_figure_bytes):
    written = json.loads((folder / "answer.json").read_text(encoding="utf-8"))
    assert documented.lacking("reproduce", written) == []
    assert (written["question"], written["size"]) == (script.QUESTION, answer.size)
    assert [each["claim"] for each in written["claims"]] == list(dict.fromkeys(each.claim for each in answer.claims))
    assert json.loads((folder / record.CONFIG).read_text(encoding="utf-8"))["size"] == answer.size
    assert (folder / "table.md").read_text(encoding="utf-8") == answer.table
    assert answer.table.count("|\n") >= 3
    assert (folder / "figure.png").stat().st_size > least_figure_bytes
    assert (folder / "figure.pdf").exists()
    assert [path for path in folder.glob("*.csv") if len(path.read_bytes().splitlines()) > 1]


def resumed(script, config, answer, folder):
    """After an interruption before the last piece, only that one is computed, and all results are the same."""
    *pieces, last = sorted((folder / record.PIECES).glob("*.npz"), key=lambda path: path.stat().st_mtime_ns)
    kept = {path: path.read_bytes() for path in (*pieces, folder / "table.md", *folder.glob("*.csv"))}
    for path in (last, *kept.keys() - {*pieces}, folder / "answer.json", folder / "figure.png"):
        path.unlink()
    again = script.main(config, size=answer.size, run_dir=folder)
    assert list(map(str, again.claims)) == list(map(str, answer.claims))  # a NaN is not equal to itself
    assert [path.name for path, old in kept.items() if path.read_bytes() != old] == []  # a piece has its seconds
    assert last.exists()
    return again


def check_refusals(script, config, answer, folder):
    before = _content(folder)
    # With the former value of a corrected field, a folder is continued with a warning instead.
    names = [field.name for field in dataclasses.fields(config) if record.FORMERLY not in field.metadata]
    *_, name = (name for kind in (float, int) for name in names if type(getattr(config, name)) is kind)
    number = getattr(config, name)
    for other, size in ((dataclasses.replace(config, **{name: number + 1}), answer.size), (config, "another")):
        with pytest.raises(ValueError, match="another configuration"):
            script.main(other, size=size, run_dir=folder)
    assert _content(folder) == before


def _content(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
