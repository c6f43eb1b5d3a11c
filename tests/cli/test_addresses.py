"""An address such as gs://bucket/run is refused wherever a path is expected, before anything is created."""

import dataclasses
import os
from functools import partial
from pathlib import Path

import jax
import pytest
from commands import exit_status
from matplotlib.figure import Figure
from test_bad_commands import COMMANDS
from wording import says

from elastic_jax import (
    algorithms,
    clocks,
    comparisons,
    data,
    delays,
    figures,
    links,
    members,
    planning,
    problems,
    run,
    schedules,
    tables,
)
from elastic_jax._io import files
from elastic_jax.algorithms import local_sgd
from elastic_jax.data import archives, cifar, idx, pairs, pickles, wmt
from elastic_jax.run._storage.checkpointing import Checkpoints
from proofs_check import page, recorded

pytestmark = [pytest.mark.slow, pytest.mark.ci]


REFUSAL = r"an address.*gcsfuse"


@pytest.fixture(autouse=True)
def nothing_is_created(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize(
    "address", ["gs://b/run", "S3://b", "gs://", "hdfs:///x", "https://a.invalid/x", "zip::s3://b"]
)
@pytest.mark.parametrize("form", [str, Path, os.path.abspath, Path("runs").joinpath])
def test_an_address_is_recognised_in_all_forms(address, form):
    with pytest.raises(ValueError, match=f"^run_dir = .* {REFUSAL}"):
        files.expand_path(form(address), "run_dir")


@pytest.mark.parametrize(
    "path", ["C:/runs", "C://runs", "lr:0.1/run", "lr:/run", "runs/12:30", "gs/run", "gs:1", "a//b"]
)
def test_a_colon_does_not_make_an_address(path):
    assert files.expand_path(path) == Path(path)


def test_a_folder_that_an_address_became_is_reached_by_its_absolute_path(tmp_path):
    stored = tmp_path / "gs:" / "bucket"
    stored.mkdir(parents=True)
    with pytest.raises(ValueError, match=rf"local.* {stored}$"):
        files.expand_path("gs://bucket")
    assert files.expand_path(stored) == stored
    stored.rmdir()
    stored.parent.rmdir()


def train(run_dir, *, is_sweep=False):
    problem, key = problems.problem("quadratic").build(num_workers=2), jax.random.key(0)
    build = partial(local_sgd.build, problem.oracle, num_workers=2)
    start = partial(run.sweep, build, over={"step_size": [0.1]}) if is_sweep else partial(run.run, build())
    start(problem.init(key), problem.data, num_steps=1, key=key, run_dir=run_dir)


CALLS = {
    "run": train,
    "sweep": partial(train, is_sweep=True),
    "read": run.read,
    "checkpoints": Checkpoints,
    "compare": lambda path: comparisons.read([path]),
    "table": partial(tables.save, []),
    "csv": partial(tables.save_csv, []),
    "figure": lambda path: figures.save(Figure(), path),
    "two figures": lambda path: figures.save_twice(Figure(), path),
    "clock": clocks.from_csv,
    "link": partial(links.from_csv, num_workers=2),
    "schedule": partial(schedules.from_csv, num_workers=2),
    "sessions": partial(members.from_csv, num_workers=2),
    "members": members.trace,
    "delays": delays.trace,
    "curves": lambda path: planning.curves_from_csv(path, []),
    "model": lambda path: planning.shapes_of(f"{path}.py"),
    "variant": lambda path: algorithms.variant(f"{path}.py"),
    "data": data.load,
    "root": partial(data.load, "mnist"),
    "fetched": partial(data.fetched, "mnist"),
    "libsvm": data.load_libsvm,
    "text": data.load_text,
    "translation": data.load_translation,
    "idx": idx.read,
    "cifar": partial(cifar.load, "cifar10"),
    "archive": archives.load_path,
    "pairs": pairs.load,
    "pickle": pickles.load,
    "wmt": lambda path: wmt.load(path, ("en", "de")),
    "recording": recorded.load,
    "page": lambda path: page.write([], path, seconds=0),
}


@pytest.mark.parametrize("form", [str, Path])
@pytest.mark.parametrize("name", CALLS)
def test_functions_refuse_addresses(name, form):
    with pytest.raises(ValueError, match=REFUSAL):
        CALLS[name](form("gs://bucket/x.csv"))


def test_the_variable_for_data_is_named(monkeypatch):
    monkeypatch.setenv("ELASTIC_JAX_DATA", "s3://bucket")
    with pytest.raises(ValueError, match=rf"ELASTIC_JAX_DATA = 's3://bucket' .* {REFUSAL}"):
        data.load("mnist")


@pytest.mark.parametrize("command", [name for name in COMMANDS if name != "new" and ".py" not in name])
def test_commands_refuse_addresses(command, capsys):
    """Every flag that is a path, or may be the name of a file; the folder for --json is not created either."""
    kind, required = COMMANDS[command]
    may_be_files = ("algorithm", "clock", "data", "model", "statement", "what", "ids", "settings")
    tried = [
        field
        for field in dataclasses.fields(kind)
        if "Path" in field.type or field.type == "OptionalFile" or field.name in may_be_files
    ]
    assert tried
    for field in tried:
        flag = f"--{field.name.replace('_', '-')}"
        given = ["new://bucket/x"] if "Positional" in field.type else [*required, flag, "new://bucket/x"]
        what = ["local_sgd"] if command == "check" and field.name != "what" else []
        json = ["--json", "made/out.json"] if field.name != "json" else []
        assert exit_status(*command.split(), *what, *given, *json) == 2
        assert says(capsys.readouterr().err, "= 'new://bucket/x' … address"), flag
