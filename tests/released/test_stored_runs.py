"""Runs that earlier versions stored can be resumed, with the result of an uninterrupted run."""

import functools
import json
import lzma
import os
import re
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import archives
import jax
import jax.numpy as jnp
import numpy as np
import pytest
import stored_runs
from archives import AS_DATA, STORED
from stored_runs import HALF
from trees import assert_close

import elastic_jax
from elastic_jax import algorithms, clocks, compressors, delays, mixings, oracles, run, topologies  # noqa: F401
from elastic_jax._core import descriptions
from elastic_jax._migrations import resuming, spellings
from elastic_jax.run._storage import comparison

HOME = Path(elastic_jax.__file__).parent
ARCHIVES = [STORED / "format_2.tar.xz", *sorted(STORED.glob("runs_*.tar.xz"))]
FOLDERS = [("format_1", name) for name in stored_runs.PARTS]
FOLDERS += [(path.name.removesuffix(".tar.xz"), name) for path, name in archives.distinct(ARCHIVES)]
FOLDERS.sort(key=lambda folder: folder[1])  # runs of one name share their program
END = 20

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ci,
    pytest.mark.usefixtures("as_users_run"),
    pytest.mark.filterwarnings("ignore:.*continues with other versions or devices than before"),
]


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory):
    """Return {archive: folder with its runs}."""
    kinds = [path.name.removesuffix(".tar.xz") for path in ARCHIVES]
    folders = {kind: tmp_path_factory.mktemp(kind) for kind in kinds}
    for kind, folder in folders.items():
        with tarfile.open(STORED / f"{kind}.tar.xz") as archive:
            archive.extractall(folder, **AS_DATA)
    return {"format_1": STORED / "format_1", **folders}


def copied(name, folder, stored=STORED / "format_1"):
    return Path(shutil.copytree(stored / name, folder / name))


@functools.cache
def uninterrupted(name):
    return stored_runs.start(name, END)


@pytest.mark.parametrize("kind", ["format_1", *(path.name.removesuffix(".tar.xz") for path in ARCHIVES)])
def test_every_stored_run_opens_and_stays_as_it_is(kind, unpacked):
    files = {path: path.read_bytes() for path in unpacked[kind].rglob("*") if path.is_file()}
    for folder in unpacked[kind].iterdir():
        steps, distances = run.read(folder).history["distance"]
        assert steps.tolist() == list(range(stored_runs.STORED_STEPS)), folder.name
        assert np.isfinite(distances).all(), folder.name
        if (folder / "params.npz").exists():
            assert run.load_params(folder).keys() == stored_runs.PARAMS.keys(), folder.name
    assert {path: path.read_bytes() for path in unpacked[kind].rglob("*") if path.is_file()} == files


OLD_RULES = {
    ("runs_10e4aca", "demo_sgd"): {"mean_over": "workers"},
    ("format_2", "layerwise_straggler_sgd"): {"leaf_order": "names"},
}
"""{(archive, name): the arguments of the old rule} of the runs whose program has been corrected since."""


@pytest.mark.parametrize(("kind", "name"), FOLDERS)
def test_a_stored_run_can_be_resumed(kind, name, tmp_path, unpacked):
    folder = copied(name, tmp_path, unpacked[kind])
    if rules := OLD_RULES.get((kind, name)):
        with pytest.raises(run.ConfigMismatch, match=f"give {next(iter(rules))}="):
            stored_runs.start(name, END, folder)
        algorithm = stored_runs.build(name, stored_runs.CASES[name][0] | rules)
        found, whole = (stored_runs.start(name, END, each, algorithm=algorithm) for each in (folder, None))
    else:
        found, whole = stored_runs.start(name, END, folder), uninterrupted(name)
    if HALF in name:  # earlier versions rounded more often, so their results differ
        leaves, others = (jax.tree.leaves((result.state, result.params)) for result in (found, whole))
        for one, other in zip(leaves, others, strict=True):
            assert (one.shape, one.dtype) == (other.shape, other.dtype)
            assert np.isfinite(np.asarray(one, np.float64)).all()
    else:
        compared = ((each.state, each.params, dict(each.history)) for each in (found, whole))
        assert_close(*compared, rtol=1e-4, atol=1e-5)  # machines round differently
    assert json.loads((folder / "config.json").read_text())["format"] == 2


def test_another_configuration_than_that_of_an_old_run_is_noticed(tmp_path):
    """Arguments, parts and keys are compared. Format 1 does not record the numbers of an optimiser."""
    folder = copied("delayed_sgd", tmp_path)
    others = [
        {"delays": stored_runs.delays.geometric(1.5, max_delay=3)},
        {"delays": stored_runs.delays.uniform(3)},
        {"step_size": 0.2},
    ]
    for parts in others:
        with pytest.raises(run.ConfigMismatch):
            stored_runs.start("delayed_sgd", END, folder, algorithm=stored_runs.build("delayed_sgd", parts))
    with pytest.raises(run.ConfigMismatch, match="key: "):
        stored_runs.start("delayed_sgd", END, folder, key=jax.random.key(6))


@pytest.mark.parametrize(
    ("name", "changed"),
    [
        ("k_async_sgd", {"num_awaited": 3}),
        ("k_async_sgd", {"clock": clocks.gamma(3.0)}),
        ("k_async_sgd", {"staleness_compensation": 0.1}),
        ("swarm_sgd", {"topology": topologies.ring}),
        ("ringmaster_sgd", {"threshold": 2}),
        ("local_sgd", {"num_sampled": 2}),
        ("outer_optimizer_sgd", {"error_feedback": True}),
        ("outer_optimizer_sgd", {"optimizer": stored_runs.optax.adamw(0.02)}),
    ],
)
def test_another_argument_than_that_of_a_run_of_format_2_is_noticed(name, changed, tmp_path, unpacked):
    """These records do not have all arguments under their public names."""
    folder, algorithm = (
        copied(name, tmp_path, unpacked["format_2"]),
        stored_runs.build(name, stored_runs.CASES[name][0] | changed),
    )
    with pytest.raises(run.ConfigMismatch):
        stored_runs.start(name, END, folder, algorithm=algorithm)


GO_ON = """
import sys
from pathlib import Path
import numpy as np
import stored_runs
for name in ("local_sgd", "delayed_sgd"):
    found, whole = (stored_runs.start(name, 20, folder) for folder in (Path(sys.argv[1]) / name, None))
    np.testing.assert_allclose(found.params["w"], whole.params["w"], rtol=1e-4)
from elastic_jax.cli import main
sys.exit(main(["train", *sys.argv[2:]]))
"""
COMMAND_LINE = "from elastic_jax.cli import main; main()"
TRAIN = ["--algorithm", "local_sgd", "--problem", "quadratic", "--num-workers", "2"]


PARTS = json.loads(lzma.decompress((STORED / "format_1_parts.json.xz").read_bytes()))
"""{expression: record of this part or algorithm in the first release, including private functions}."""
oracle = oracles.from_loss(lambda x, batch: jnp.sum((x - batch) ** 2))


def test_functions_in_records_of_format_1_are_known():
    """A private function can be renamed if `RENAMED` contains its former name."""

    def recorded(part):
        return resuming.format_1_record(part) if hasattr(part, "global_params") else descriptions.as_data(part)

    now = {text: json.loads(json.dumps(recorded(eval(text)), default=repr)) for text in PARTS}
    pairs = {text: spellings.aligned(PARTS[text], now[text]) for text in PARTS}
    assert [found for text in PARTS for found in comparison.differences(*pairs[text], text, now[text])] == []


def test_the_result_of_a_search_may_differ_between_processors():
    """These are MATCHA's steps on a ring of four with AVX2 and with AVX-512. A user's own number must not differ."""

    def is_noticed(path, old, new):
        return bool(list(comparison.differences(old, new, path)))

    assert not is_noticed("mixing.mix.step", 0.4999999999903383, 0.4999999999762613)
    assert is_noticed("mixing.mix.step", 0.5, 0.500001)
    assert is_noticed("algorithm.step_size", 0.4999999999903383, 0.4999999999762613)


def edited(path, *pairs):
    text = path.read_text(encoding="utf-8")
    for old, new in pairs:
        text, number = re.subn(old, new, text, flags=re.MULTILINE)
        assert number, f"{old} is not in {path}"
    path.write_text(text, encoding="utf-8")


@pytest.fixture
def later_version(tmp_path):
    """Copy the library, add a flag and a field, and rename a private function."""
    package = Path(shutil.copytree(HOME, tmp_path / "later/elastic_jax", ignore=shutil.ignore_patterns("__pycache__")))
    edited(package / "cli/train.py", ("^    prove: bool = False$", "    more: int = 3\n    prove: bool = False"))
    edited(package / "delays.py", (r"\b_inverse\b", "_from_thresholds"))
    edited(package / "_migrations/spellings.py", ("^RENAMED = {$", r'\g<0>\n    "_inverse": ("_from_thresholds",),'))
    edited(
        package / "algorithms/local/local_sgd.py",
        ("^class State.*$", r'ADDED = {"num_more": lambda state: state.num_steps + 7}\n\n\n\g<0>'),
        ("^    num_steps: Array$", "    num_steps: Array\n    num_more: Array"),
        (r"State\(\s*num_steps=(jnp.zeros\(\(\), jnp.int32\)),", r"\g<0> num_more=\1 + 7,"),
        (r"State\((state.num_steps \+ 1),", r"\g<0> \1 + 7,"),
    )
    return package


def go_on(package, *arguments, script=GO_ON):
    """Return the exit status and output of a process that runs another copy of the library."""
    command = [sys.executable, "-P", "-W", "ignore", "-c", script, *map(str, arguments)]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(package.parent), str(STORED.parent)])}
    ran = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    return ran.returncode, ran.stdout + ran.stderr


def test_a_later_version_resumes_earlier_runs(later_version, tmp_path):
    """It resumes runs of the first and the current format, and reports what is missing."""
    for name in ("local_sgd", "delayed_sgd"):
        copied(name, tmp_path)
    trained = [*TRAIN, "--run-dir", tmp_path / "trained"]
    status, output = go_on(HOME, tmp_path, *trained, "--num-steps", 20)
    assert status == 0, output
    for name in ("local_sgd", "delayed_sgd"):
        shutil.rmtree(tmp_path / name)
        copied(name, tmp_path)
    status, output = go_on(later_version, "train", *trained, "--num-steps", 40, "--more", 4, script=COMMAND_LINE)
    assert status == 2, output
    assert "config.more: (absent) -> 4" in output
    status, output = go_on(later_version, tmp_path, *trained, "--num-steps", 40)
    assert status == 0, output
    edited(later_version / "algorithms/local/local_sgd.py", ("^ADDED = .*$", ""))
    copied("local_sgd", tmp_path / "again")
    status, output = go_on(later_version, tmp_path / "again", *trained)
    assert status == 1  # a script ends with a traceback
    assert "were saved without" in output
    assert "num_more" in output


def test_a_run_of_a_newer_format_is_refused(tmp_path):
    folder = copied("local_sgd", tmp_path)
    record = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps({**record, "format": 99}))
    with pytest.raises(run.NewerFormat, match=r"config.json has format 99; this version .* reads formats up to 2"):
        stored_runs.start("local_sgd", END, folder)
