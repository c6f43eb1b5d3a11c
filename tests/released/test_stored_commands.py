"""Folders that the commands of released versions wrote are resumed, with the result of an uninterrupted command."""

import contextlib
import functools
import json
import sys
import tarfile
import tempfile
from pathlib import Path
from unittest import mock

import archives
import documented
import pytest
import stored_commands
from archives import AS_DATA, STORED
from commands import exit_status
from stored_checks import ADDED_SINCE
from stored_commands import COMMANDS
from trees import assert_close

from elastic_jax import comparisons, run
from elastic_jax.run._storage.checkpointing import Checkpoints

END = 60
WITHOUT_EFFECT = {
    "json",
    "root",
    "run-dir",
    "dry-run",
    "accelerator",
    "no-engine",
    "details",
    "on-change",
    "tensorboard",
    "mean-of-last",
    "num-rounds",  # a folder records the steps that it stands for
    "log",
    "style",
    "font",
    "x",
}
"""Flags that do not change what a folder holds."""
NO_INTERCEPT = ("--problem-set", "intercept=False")
OLD_RULES = {
    ("commands_2028980.tar.xz", "demo"): ("--set", "mean_over=workers"),
    **{
        (f"commands_{commit}.tar.xz", name): NO_INTERCEPT
        for commit in ("381392c", "a71a716")
        for name in ("prepared table", "sweep of a prepared table")
    },
}
"""{(archive, name): flags that name the stored run's old rule}."""
REWRITTEN = {("commands_52aafff.tar.xz", "local epochs")}
"""Folders whose step now computes the same numbers with other operations, of which resuming warns."""
SAME_CHECKS = {"1ab8a01": "381392c"}
"""{commit of an archive: an earlier commit with the same checks}."""
OF_ROUTES = {"route", "optimizers", "EC:P11"}
"""Checks that the stored runs before 9eb5528 were not begun with."""
IN_CI = ("prove", "seeds", "devices", "own problem", "demo", "preset with a server", "sweep", "many workers of swarm")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("as_users_run"),
    pytest.mark.filterwarnings("ignore:.*continues with other versions or devices than before"),
    pytest.mark.filterwarnings("ignore:(?s).*was started on another machine or with other versions"),
    pytest.mark.filterwarnings("ignore:.*was started with is_halved = False"),
]


ARCHIVES = sorted(STORED.glob("commands_*.tar.xz"))
FOLDERS = archives.with_each_difference(ARCHIVES, always=OLD_RULES)


def flags_without_a_folder(names):
    used = {
        (words[0], word) for words in ([*COMMANDS[name].split(), "--num-steps"] for name in names) for word in words
    }
    flags = [each for each in documented.flags() if each[0] in ("train", "sweep") and each[1] not in WITHOUT_EFFECT]
    return [f"{command} --{flag}" for command, flag in flags if (command, f"--{flag}") not in used]


@pytest.mark.ci
def test_every_flag_that_changes_a_folder_is_in_a_stored_one():
    """If this fails, add a command to `stored_commands`, and store its folder with the version that has the flag."""
    names = {name for _, name in FOLDERS}
    assert flags_without_a_folder(names) == []
    assert names == COMMANDS.keys()
    assert "train --prepare" in flags_without_a_folder(names - {"prepared table"})


@pytest.mark.ci
@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: path.name)
def test_every_stored_run_of_a_command_opens_and_stays_as_it_is(archive, tmp_path):
    with tarfile.open(archive) as packed:
        packed.extractall(tmp_path, **AS_DATA)
    files = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    folders = [path.parent for path in files if path.name == "metrics.csv"]
    for folder in folders:
        stored = run.read(folder)
        assert stored.history[stored.name_of("loss")][0][-1] >= stored_commands.STORED_STEPS - 1, folder
        if "points" not in stored.config["config"]:  # a sweep's programs are compared by the sweep
            assert len(comparisons.compare({"run": stored})) == 1
    assert folders or any(tmp_path.glob("*/pieces/*.npz"))
    assert {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()} == files


def results(name, *flags):
    """Run a command in the current folder; return the numbers and verdicts that it writes."""
    stored_commands.write_own_files()
    sys.modules.pop("own_line", None)  # that of the folder before
    words = stored_commands.words(name, END)
    if "--num-devices" in words and name != "processes":  # tests have started JAX with four
        words[words.index("--num-devices") + 1] = "4"
    with mock.patch.object(sys, "path", [*sys.path]):  # or this own_line.py would hide that of the next folder
        assert exit_status(*words, *flags, "--json", "result.json") == 0
    record = json.loads(Path("result.json").read_text(encoding="utf-8"))
    proofs = [
        {key: check[key] for key in ("id", "statement", "verdict", "num_steps")} for check in record.get("proofs", [])
    ]
    return {key: record.get(key) for key in ("metrics", "points", "claims")} | {"proofs": proofs}


NEWER_METRICS = {"total_gradients", "consistency_distance_sq_between", "curvature_distance"}


@functools.cache
def uninterrupted(name, set_up, *flags):
    """`set_up` is the archive of an experiment, or None."""
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        if set_up:  # without any of its results
            with tarfile.open(set_up) as archive:
                archive.extract(f"{name}/config.json", **AS_DATA)
            Path(name, "pieces").mkdir()
        return results(name, *flags)


@pytest.mark.parametrize(
    ("archive", "name"),
    [pytest.param(*each, marks=pytest.mark.ci if each[1] in IN_CI else ()) for each in FOLDERS],
    ids=lambda value: str(getattr(value, "name", value)),
)
def test_a_stored_folder_is_resumed(archive, name, tmp_path, monkeypatch, capsys):
    """Every stored checkpoint and piece is used, not computed again."""
    old_rule = OLD_RULES.get((archive.name, name), ())
    set_up = archive if COMMANDS[name].startswith("reproduce") else None
    expected, restored, restore = uninterrupted(name, set_up, *old_rule), set(), Checkpoints.restore
    monkeypatch.chdir(tmp_path)
    with tarfile.open(archive) as packed:
        packed.extractall(members=[each for each in packed if each.name.split("/")[0] == name], **AS_DATA)
    checkpoints = {path.resolve() for path in Path(name).rglob("checkpoints")}
    pieces = {path: path.read_bytes() for path in Path(name).glob("pieces/*.npz")}

    def watched(self, template):
        found = restore(self, template)
        restored.update([self.folder] if found else [])
        return found

    monkeypatch.setattr(Checkpoints, "restore", watched)
    if old_rule:
        stored_commands.write_own_files()
        assert exit_status(*stored_commands.words(name, END)) == 2
        assert old_rule[-1].partition("=")[0] + "=" in capsys.readouterr().err
    is_rewritten = (archive.name, name) in REWRITTEN
    with pytest.warns(UserWarning, match="the step with its oracle") if is_rewritten else contextlib.nullcontext():
        found = results(name, *old_rule)
    assert checkpoints or pieces
    assert restored == checkpoints
    assert {path: path.read_bytes() for path in pieces} == pieces
    for newer in NEWER_METRICS.intersection(expected["metrics"] or ()):
        found["metrics"].setdefault(newer, expected["metrics"][newer])  # a run keeps the metrics that it began with
    skipped = {"verdict": "skipped", "num_steps": 0}  # and its checks
    commit = archive.name.removeprefix("commands_").removesuffix(".tar.xz")
    newer_checks = ADDED_SINCE.get(SAME_CHECKS.get(commit, commit), ADDED_SINCE["9eb5528"] | OF_ROUTES)
    if commit in ADDED_SINCE:  # the variants of these commands have long declared their optimiser states
        newer_checks = newer_checks - {"optimizers"}
    proofs = [check | skipped if check["statement"] in newer_checks else check for check in expected["proofs"]]
    assert_close(found, expected | {"proofs": proofs}, rtol=1e-3, atol=1e-5)  # machines round differently
