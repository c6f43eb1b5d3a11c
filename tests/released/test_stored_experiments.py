"""The folder of every experiment and size of a released version opens: it is continued, or else shown."""

import json
import lzma
import tarfile
from dataclasses import replace
from pathlib import Path

import documented
import pytest
from archives import AS_DATA
from commands import exit_status

import experiments
from elastic_jax._migrations.experiments import REPLACED
from experiments.parts import record

STORED = Path(__file__).parents[1] / "stored"
SIZES = json.loads(lzma.decompress((STORED / "experiment_sizes.json.xz").read_bytes()))
"""{commit: {"name size": the content of config.json}}."""

pytestmark = [pytest.mark.slow, pytest.mark.ci]


def content(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def begun(folder, config):
    (folder / "pieces").mkdir(parents=True)
    (folder / "config.json").write_text(json.dumps(config))
    return folder


@pytest.mark.filterwarnings("ignore:.* and continues with it", "ignore:size paper is meant for an accelerator")
@pytest.mark.parametrize("commit", SIZES)
def test_every_size_of_a_released_version_is_continued_or_shown(commit, tmp_path, capsys):
    shown = set()
    for label, config in SIZES[commit].items():
        (name, size), folder = label.split(), begun(tmp_path / label, config)
        try:
            record.open_folder(folder, experiments.experiment(name).SIZES[size], size=size)
        except ValueError:
            assert exit_status("reproduce", name, "--size", size, "--run-dir", folder) == 0, label
            assert "an unfinished run of 0.1.0" in capsys.readouterr().out
            shown.add((name, size))
    replaced = {(name, size) for name, sizes in REPLACED.items() for size in sizes}
    assert shown == (replaced if commit == "efac0cb" else set())


@pytest.fixture(params=["error_against_time", "variable_step_size"])
def folder(request, tmp_path):
    """Return a folder that efac0cb wrote with --smoke, without its figure."""
    with tarfile.open(STORED / "experiments_efac0cb.tar.xz") as archive:
        archive.extractall(tmp_path, **AS_DATA)
    return tmp_path / request.param


def shown(folder, capsys):
    """Return the output and the JSON of the command, after checking that it has changed nothing."""
    before, written = content(folder), folder.with_name("out.json")
    assert exit_status("reproduce", folder.name, "--smoke", "--run-dir", folder, "--json", written) == 0
    assert content(folder) == before
    text, found = " ".join(capsys.readouterr().out.split()), json.loads(written.read_text())
    assert documented.lacking("reproduce", found) == []
    assert ", ".join(sorted(path.stem for path in folder.glob("pieces/*"))) in text
    assert "give another --run-dir" in text
    return text, found


def test_a_finished_folder_shows_its_table_answer_and_pieces(folder, capsys):
    stored, (text, found) = json.loads((folder / "answer.json").read_text()), shown(folder, capsys)
    assert " ".join((folder / "table.md").read_text(encoding="utf-8").split()) in text
    for old, new in zip(stored.pop("claims"), found["claims"], strict=True):
        assert old["claim"] in text
        assert (old["claim"], old["holds"]) == (new["claim"], new["holds"])
    assert stored.items() <= found.items()


def test_an_unfinished_folder_says_how_to_finish_it(folder, capsys):
    for path in (folder / "answer.json", folder / "table.md", min(folder.glob("pieces/*"))):
        path.unlink()
    text, found = shown(folder, capsys)
    assert "To finish it, run the same command with 0.1.0" in text
    assert (found["claims"], found["seconds"] > 0) == ([], True)


def test_another_request_or_a_damaged_answer_is_refused(folder, capsys):
    command = ("reproduce", folder.name, "--run-dir", folder)
    for flags in (["--size", "small"], ["--smoke", "--set", "seed=1"]):
        assert exit_status(*command, *flags) == 2
        assert "another configuration" in capsys.readouterr().err
    (folder / "answer.json").write_text("[]")
    assert exit_status(*command, "--smoke") == 2
    assert "answer.json is damaged" in capsys.readouterr().err


def test_a_stored_translation_keeps_its_samples_and_its_exit_status(tmp_path):
    folder = begun(tmp_path / "run", SIZES["efac0cb"]["translation small"])
    claim = {"claim": "BLEU", "expected": "> 1", "measured": 0.5, "low": 0.4, "high": 0.6, "holds": False}
    own = {"samples": [{"source": "a", "reference": "b", "outputs": {"SwarmSGD": "c"}}], "score": "nrefs:1"}
    stored = {"question": "Why?", "size": "small", "claims": [claim], "seconds": 1.0, **own}
    (folder / "answer.json").write_text(json.dumps(stored))
    assert exit_status("reproduce", "translation", "--run-dir", folder, "--json", tmp_path / "out.json") == 1
    assert own.items() <= json.loads((tmp_path / "out.json").read_text()).items()


@pytest.mark.parametrize("changes", [{}, {"seed": 3}, {"num_seeds": 8}])
@pytest.mark.parametrize(
    "name",
    [
        "adasync_against_fixed",
        "elastic_scheduler",
        "error_feedback_in_shared_memory",
        "swarm_against_others",
        "translation",
    ],
)
def test_a_folder_of_a_reworked_experiment_keeps_its_set_up(name, changes, tmp_path):
    script, stored = experiments.experiment(name), SIZES["10e4aca"][f"{name} small"] | changes
    with pytest.warns(UserWarning, match="earlier set-up"):
        config = record.open_folder(begun(tmp_path, stored), replace(script.SIZES["small"], **changes), size="small")
    assert replace(script.SIZES["small"], **changes) != config == record.restored(config, stored)


@pytest.mark.parametrize(
    "name", ["elastic_scheduler", "error_against_time", "swarm_spread", "translation", "variable_step_size"]
)
def test_a_folder_of_size_smoke_keeps_its_set_up(name, tmp_path):
    current, stored = experiments.experiment(name).SIZES["smoke"], SIZES["1b35f98"][f"{name} smoke"]
    with pytest.warns(UserWarning, match="continues with it"):
        config = record.open_folder(begun(tmp_path, stored), current, size="smoke")
    assert current != config == record.restored(current, stored)


@pytest.mark.parametrize(
    "name", ["adasync_against_fixed", "error_feedback_in_shared_memory", "outer_momentum", "pipeline_delay"]
)
def test_pieces_that_are_now_divided_are_read_without_training(name, tmp_path, as_users_run):
    with tarfile.open(STORED / "experiments_d6c59cb.tar.xz") as archive:
        archive.extractall(tmp_path, **AS_DATA)
    script, folder = experiments.experiment(name), tmp_path / name
    with record.only_reading():
        script.measure(record.open_folder(folder, script.SIZES["smoke"], size="smoke"), folder).save(tmp_path / "new")
    assert (tmp_path / "new").read_bytes() == (folder / "points.csv").read_bytes()


@pytest.mark.filterwarnings("ignore:.* and continues with it")
@pytest.mark.parametrize("changes", [{}, {"seed": 3}])
@pytest.mark.parametrize("commit", sorted(SIZES.keys() - {"efac0cb"}))
def test_a_continued_folder_keeps_each_value_at_every_start(commit, changes, tmp_path):
    for label, stored in SIZES[commit].items():
        name, size = label.split()
        if changes.keys() <= stored.keys():
            asked = replace(experiments.experiment(name).SIZES[size], **changes)
            folder = begun(tmp_path / label, stored | changes)
            for _ in range(2):
                assert record.open_folder(folder, asked, size=size) == record.restored(asked, stored | changes), label


def test_an_earlier_set_up_takes_more_seeds_but_no_other_change(tmp_path):
    folder, paper = (
        begun(tmp_path, SIZES["1b35f98"]["quantised_swarm paper"]),
        experiments.quantised_swarm.SIZES["paper"],
    )
    with pytest.raises(ValueError, match="another configuration: epochs"):
        record.open_folder(folder, replace(paper, epochs=10.0), size="paper")
    with pytest.warns(UserWarning, match="earlier set-up"):
        config = record.open_folder(folder, replace(paper, num_seeds=9), size="paper")
    assert (config.num_seeds, config.network.norm, record.current_name(folder, "a")) == (9, "group", "a+")
