"""A run folder belongs to one run and one process at a time, and damaged content is never accepted."""

import errno
import functools
import inspect
import json
import os
import pickle
import platform
import re
import shutil
import subprocess
import sys
import warnings
from types import SimpleNamespace

import jax
import numpy as np
import optax
import pytest
import stored_runs
from laws.cases import DEFAULTS, SINGLE

from elastic_jax import clocks, compressors, delays, devices, run
from elastic_jax._core import by_name, checksums, descriptions
from elastic_jax._migrations import spellings
from elastic_jax.algorithms import k_async_sgd
from elastic_jax.problems import logistic
from elastic_jax.run._storage import comparison, optimizer_trials, run_folder, run_records
from elastic_jax.run._storage.checkpointing import Checkpoints
from proofs_check import live

pytestmark = pytest.mark.usefixtures("as_users_run")


@pytest.fixture(scope="module")
def kept(tmp_path_factory):
    """Return a folder that all tests of this file copy from."""
    return tmp_path_factory.mktemp("runs") / "kept"


@pytest.fixture
def folder(kept, tmp_path):
    """Return a run folder with twelve steps and two checkpoints."""
    if not kept.exists():
        start(kept, 12, checkpoint_every=6)
    return shutil.copytree(kept, tmp_path / "run")


@functools.cache
def whole():
    """Return the result of an uninterrupted run of 15 steps."""
    return stored_runs.start("delayed_sgd", 15)


def start(folder, num_steps=15, name="delayed_sgd", parts=None, **settings):
    algorithm = None if parts is None else stored_runs.build(name, parts)
    return stored_runs.start(name, num_steps, folder, algorithm=algorithm, **settings)


ADAM = {"optimizer": optax.adam(0.001)}


def dropping(step):
    return {"optimizer": optax.sgd(optax.piecewise_constant_schedule(0.1, {step: 0.1}))}


def clipped(norm):
    return optax.chain(optax.clip_by_global_norm(norm), optax.sgd(0.1))


@pytest.mark.parametrize(
    ("first", "second", "shown"),
    [
        (dropping(200)["optimizer"], dropping(600)["optimizer"], "trial_of_steps"),
        (clipped(50.0), clipped(5.0), "trial_of_sizes"),
        (optax.piecewise_constant_schedule(0.1, {200: 0.1}), optax.constant_schedule(0.1), "trial"),
    ],
)
def test_an_optimiser_is_identified_by_its_program_or_its_behaviour(first, second, shown):
    """Its program is compared if versions are equal, else its behaviour. Older records have less of both."""
    one, same, other = (described(each) for each in (first, first, second))
    assert list(comparison.differences(one, same)) == []
    assert any(text.startswith("program: ") for text in comparison.differences(one, other))
    elsewhere = {**other, "program": "crc32 00000000 with jax 0.1, optax 0.1, elastic-jax 0.1"}
    found = list(comparison.differences({"optimizer": one}, {"optimizer": elsewhere}))
    assert len(found) < 3
    assert found[0].startswith(f"optimizer.{shown}")
    assert list(comparison.differences(*spellings.aligned({"trial": one["trial"]}, same))) == []


def described(optimizer):
    params = {"w": np.zeros((3, 2), np.float32), "b": np.zeros(3, np.float32)}
    return json.loads(json.dumps(optimizer_trials.probe_optimizer(optimizer, params=params)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second", "difference"),
    [
        (ADAM, {"optimizer": optax.adam(1.0)}, "arguments.optimizer.trial"),
        (ADAM, {"optimizer": optax.adam(optax.linear_schedule(0.001, 0.0, 5000))}, "arguments.optimizer.trial"),
        (ADAM, {"optimizer": optax.adamw(0.001, weight_decay=0.1)}, "arguments.optimizer.trial"),
        (dropping(200), dropping(201), "arguments.optimizer.program"),
        (
            {"delays": delays.uniform(3)},
            {"delays": delays.uniform(3, min_delay=1)},
            "arguments.delays.min_delay: 0 -> 1",
        ),
        ({"delays": delays.uniform(3)}, {"delays": delays.constant(3)}, 'part: "delays.uniform" -> "delays.constant"'),
        (
            {"delays": delays.trace(np.zeros((100, 4), int))},
            {"delays": delays.trace(np.eye(100, 4, dtype=int))},
            "arguments.delays.recorded",
        ),
    ],
)
def test_another_part_or_optimiser_is_noticed(first, second, difference, tmp_path):
    first, second = ({**parts, "own_optimizers": True} for parts in (first, second))
    start(tmp_path, 5, parts=first)
    start(tmp_path, 6, parts=first)
    with pytest.raises(run.ConfigMismatch, match=re.escape(difference)):
        start(tmp_path, 7, parts=second)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "value", "difference"),
    [
        (jax.enable_x64, True, "x64: false -> true"),
        (jax.default_matmul_precision, "bfloat16", 'matmul_precision: null -> "bfloat16"'),
        (jax.threefry_partitionable, False, "threefry_partitionable: true -> false"),
    ],
)
def test_jax_settings_that_affect_results_are_compared(setting, value, difference, folder):
    with setting(value), pytest.raises(run.ConfigMismatch, match=difference):
        start(folder)


@pytest.mark.slow
def test_every_argument_is_in_the_record():
    """Records of two cases of the laws are only equal if the algorithms print the same, up to explicit defaults."""
    params = {"w": np.zeros(2, np.float32)}
    seen = {}
    for case in SINGLE:
        algorithm = case.build()
        record = json.dumps(run_records.of_algorithm(algorithm, params), sort_keys=True)
        seen.setdefault(record, {})[case.name] = re.sub(r"is_plain=\w+", "", repr(algorithm))  # only for bounds
    assert [texts for texts in seen.values() if len(set(texts.values())) > 1] == []
    assert len(seen) > 0.9 * len(SINGLE)


@pytest.mark.slow
@pytest.mark.parametrize("case", DEFAULTS, ids=lambda case: case.name)
def test_a_variant_is_recorded_by_the_arguments_of_its_build(case):
    """If this fails, give `base.bind` the arguments that no function takes as `asked`."""
    # the step size stands for the optimiser, and a run resumes whether it is warned or not
    names = inspect.signature(case.module.build).parameters.keys() - {"optimizer", "own_optimizers"}
    assert run_records._record_build_call(case.build(), lambda _: None).keys() == {"variant", *names}


@pytest.mark.slow
def test_a_run_without_a_folder_does_not_look_for_the_module_of_its_step():
    """A step from a file that was executed, not imported, does not have one."""
    problem = logistic.build(num_workers=4, dim=2, num_examples=8)
    algorithm = k_async_sgd.build(problem.oracle, num_workers=4)

    def step(key, state, data):
        return algorithm.step(key, state, data)

    step.__module__ = "never_imported"
    result = run.run(algorithm._replace(step=step), np.zeros(2), problem.data, num_steps=2, key=jax.random.key(0))
    assert result.num_steps == 2


def untidy(record):
    """Rename all that is bound, as another version might."""
    if isinstance(record, dict):
        return {f"{name}_before": untidy(value) for name, value in record.items()}
    return "_before" if isinstance(record, str) else record


@pytest.mark.slow
@pytest.mark.ci
def test_a_run_is_identified_by_what_was_asked_for(tmp_path):
    """Not by the library's closures. Arguments of the variant, the problem and the metrics count, and the checks."""

    def begin(num_steps, *, reg=0.01, every=2, checks=slice(None), **given):
        problem = logistic.build(num_workers=4, dim=2, num_examples=8, reg=reg)
        algorithm, params = k_async_sgd.build(problem.oracle, num_workers=4, **given), np.zeros(2, np.float32)
        measured = {live.NAME: live.metric(live.checks(algorithm, params)[checks], every)}
        key = jax.random.key(0)
        return run.run(
            algorithm, params, problem.data, num_steps=num_steps, key=key, metrics=measured, run_dir=tmp_path
        )

    begin(4)
    record = json.loads((tmp_path / "config.json").read_text())
    record["run"] |= {name: untidy(record["run"][name]) for name in run_records.SHOWN if name in record["run"]}
    (tmp_path / "config.json").write_text(json.dumps(record))
    for changed, difference in [
        ({"num_awaited": 3}, r"arguments.num_awaited: \d -> 3"),
        ({"clock": clocks.constant()}, "arguments.clock.part"),
        ({"reg": 0.1}, "arguments.oracle.reg: 0.01 -> 0.1"),
        ({"every": 3}, "measures.proofs.every: 2 -> 3"),
        ({"checks": slice(2)}, "measures.proofs.checks"),
    ]:
        with pytest.raises(run.ConfigMismatch, match=difference):
            begin(6, **changed)
    assert begin(6, clock=clocks.exponential()).num_steps == 6


@pytest.mark.slow
def test_every_constructor_of_a_part_records_its_call():
    """This keeps private names out of the record."""
    forgotten = []
    for module in {module for module in by_name.PARTS.values() if module != "optax"}:
        for name, function in by_name.constructors_in(module).items():
            if name not in ("from_networkx", "from_csv") and not hasattr(function, "__wrapped__"):
                forgotten.append(f"{module}.{name}")
    assert forgotten == []


@pytest.mark.slow
def test_a_part_keeps_its_record_when_pickled_and_loses_it_when_modified():
    part = compressors.top_k(0.2)
    record = {"part": "compressors.top_k", "fraction": 0.2}
    assert descriptions.as_record(part) | record == descriptions.as_record(part)
    assert descriptions.as_record(pickle.loads(pickle.dumps(part))) == descriptions.as_record(part)
    assert "part" not in descriptions.as_record(part._replace(is_pathwise=False))


HOLD = """
import sys, time
from pathlib import Path
from elastic_jax.run._storage import run_folder
with run_folder.held(Path(sys.argv[1])):
    print("held", flush=True)
    time.sleep(600)
"""


@pytest.mark.slow
def test_a_second_process_is_refused_and_a_killed_one_leaves_no_lock(folder):
    before = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    with subprocess.Popen([sys.executable, "-c", HOLD, str(folder)], stdout=subprocess.PIPE, text=True) as other:
        try:
            assert other.stdout.readline() == "held\n"
            with pytest.raises(run.InUse, match=f"process {other.pid} on .* is writing to"):
                start(folder)
            assert {path: path.read_bytes() for path in before} == before
        finally:
            other.kill()
    assert start(folder).num_steps == 15


@pytest.mark.slow
@pytest.mark.parametrize("code", [errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP])
def test_without_file_locks_the_error_says_which_file_to_delete(code, tmp_path, monkeypatch):
    """A process that was killed on another machine leaves this file behind."""

    def flock(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr("fcntl.flock", flock)
    with run_folder.held(tmp_path):
        left = {name: (tmp_path / name).read_text() for name in ("lock.held", "process.json")}
    assert list(tmp_path.iterdir()) == []
    for name, text in left.items():
        (tmp_path / name).write_text(text.replace(platform.node(), "another"))
    with (
        pytest.raises(run.InUse, match=r"process \d+ on another .*delete .*lock.held"),
        run_folder.held(tmp_path),
    ):
        pass
    (tmp_path / "lock.held").unlink()
    with run_folder.held(tmp_path):
        pass


def as_spreadsheets_do(text):
    return text.replace(",", ";")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (as_spreadsheets_do, "begins with 'step;seed;metric;entry;value'"),
        (lambda text: text.replace("\n3,0,loss", "\nthree,0,loss"), "not a measurement"),
        (lambda text: text.replace("3,0,loss", "2,0,loss"), "loss of step"),
        (lambda text: text.replace("\r\n6,0,loss", "\r\n6,1,loss"), r"not a measurement.*this run"),
        (lambda text: text + text.partition("\n")[2], "has twice"),
        (lambda text: "\n".join(line for line in text.split("\n") if not line.startswith("6,")), "has no"),
    ],
)
def test_a_modified_table_is_refused_and_not_changed(change, cause, folder):
    path = folder / "metrics.csv"
    changed = change(path.read_bytes().decode())
    path.write_bytes(changed.encode())
    with pytest.raises(ValueError, match=cause):
        start(folder)
    assert path.read_bytes() == changed.encode()


def test_a_truncated_row_is_ignored(folder):
    with (folder / "metrics.csv").open("a") as file:
        file.write("12,0,lo")
    found = start(folder)
    np.testing.assert_array_equal(found.history["distance"][1], whole().history["distance"][1])


def test_a_flipped_bit_is_detected_and_the_previous_checkpoint_is_used(folder, monkeypatch):
    """Storage may change data without an error, which is simulated on reading."""
    checksum_copies = checksums.checksum_copies
    seen = []

    def changed(leaf):
        seen.append(leaf)
        return ["other"] if len(seen) == 1 else checksum_copies(leaf)

    monkeypatch.setattr("elastic_jax.run._storage.checkpointing.checksums", SimpleNamespace(checksum_copies=changed))
    with pytest.warns(RuntimeWarning, match=r"checkpoint 12 .*what was saved"):
        found = start(folder)
    np.testing.assert_array_equal(found.params["w"], whole().params["w"])


@pytest.mark.slow
def test_a_bit_flipped_on_disk_never_changes_a_number(tmp_path):
    """For every file of a checkpoint, either the bit is irrelevant or the previous checkpoint is used."""
    trees = {step: {"w": np.random.default_rng(step).normal(size=500).astype(np.float32)} for step in (6, 12)}
    with Checkpoints(tmp_path / "good") as checkpoints:
        for step, tree in trees.items():
            checkpoints.save(step, tree)
    files = [path for path in sorted((tmp_path / "good" / "12").rglob("*")) if path.is_file() and path.stat().st_size]
    draw = np.random.default_rng(0)
    found = []
    for number, path in enumerate(files * 3):
        copy = shutil.copytree(tmp_path / "good", tmp_path / str(number))
        damaged = copy / path.relative_to(tmp_path / "good")
        content = bytearray(damaged.read_bytes())
        content[draw.integers(len(content))] ^= 1 << draw.integers(8)
        damaged.write_bytes(content)
        with warnings.catch_warnings(record=True) as caught, Checkpoints(copy) as checkpoints:
            warnings.simplefilter("always")
            step, tree = checkpoints.restore(trees[12])
        np.testing.assert_array_equal(tree["w"], trees[step]["w"])
        assert step == 12 or "checkpoint 12 cannot be read" in str(caught[0].message)
        found.append(step)
    assert {*found} == {6, 12}


def test_a_checkpoint_of_a_newer_version_is_refused(folder, monkeypatch):
    monkeypatch.setattr("elastic_jax.run._storage.checkpointing.FORMAT", 1)
    with pytest.raises(run.NewerFormat, match=r"checkpoint 12 .* has format 2"):
        start(folder)


@pytest.mark.slow
def test_a_run_can_resume_on_other_devices(folder):
    with pytest.warns(UserWarning, match="1 -> 2 devices"):
        found = start(folder, mesh=devices.make_mesh(2))
    np.testing.assert_allclose(found.params["w"], whole().params["w"], rtol=1e-5)


def test_names_of_leaves_do_not_collide(tmp_path):
    """Users may choose any names for their parameters."""
    tree = {"a.b": np.ones(1), "a": {"b": np.zeros(2)}, "a/b": np.ones(3), "é %": np.ones(4)}
    with Checkpoints(tmp_path) as checkpoints:
        checkpoints.save(1, tree)
        checkpoints.wait()
        _, found = checkpoints.restore(tree)
    assert {name: np.shape(leaf) for name, leaf in found.items() if name != "a"} == {
        "a.b": (1,),
        "a/b": (3,),
        "é %": (4,),
    }
    assert found["a"]["b"].shape == (2,)


@pytest.mark.slow
def test_another_machine_may_round_differently(folder):
    """Only there may checksums of floats differ.

    Another number of steps or another integer always means another run.
    """
    path = folder / "config.json"
    here = path.read_text()
    there = here.replace('"machine": "', '"machine": "another ')
    rounded = [re.sub(r"(float32\[2\] crc32) \w+", r"\1 00000000", text) for text in (here, there)]
    assert rounded[0] != here
    path.write_text(rounded[0])
    with pytest.raises(run.ConfigMismatch, match="crc32 00000000"):
        start(folder)
    path.write_text(rounded[1].replace('"max_delay": 3', '"max_delay": 4'))
    with pytest.raises(run.ConfigMismatch, match="max_delay: 4 -> 3"):
        start(folder)
    path.write_text(rounded[1])
    with pytest.warns(UserWarning, match=r"another machine(?s:.*)crc32 00000000"):
        start(folder)


@pytest.mark.slow
def test_an_unreadable_configuration_is_named(folder):
    (folder / "config.json").write_text("")
    with pytest.raises(ValueError, match=r"config.json .*restore"):
        start(folder)


@pytest.mark.slow
def test_different_versions_give_a_warning(folder):
    path = folder / "config.json"
    record = json.loads(path.read_text())
    record["environment"]["versions"]["jax"] = "0.9.0"
    path.write_text(json.dumps(record))
    with pytest.warns(UserWarning, match=r"other versions.*jax 0.9.0 -> "):
        start(folder)
    assert json.loads(path.read_text())["earlier_environments"] == [record["environment"]]
    assert not (folder / run_folder.OWNER).exists()


def test_older_records_may_lack_a_field_that_has_its_default_value():
    """Parts get new fields, and format 1 records all fields of parts."""
    assert list(comparison.differences({"a": 1}, {"a": 1, "unit": None})) == []
    assert list(comparison.differences({"a": 1}, {"a": 1, "unit": 2}, defaults={"unit": 2})) == []
    assert list(comparison.differences({"a": 1}, {"a": 1, "unit": 2})) == ["unit: (absent) -> 2"]
    assert list(comparison.differences({"a": 1}, {"a": 1, "unit": None}, defaults={"unit": 2}))
    assert list(comparison.differences({"a": 1, "unit": 2}, {"a": 1}))


def test_a_changed_argument_is_named_once(tmp_path):
    """Metrics that depend on the variant record its arguments, too."""
    old, new = ({"arguments": {"period": period}, "measures": [{"period": period}] * 3} for period in (8, 4))
    run_folder.open_folder(tmp_path, old)
    with pytest.raises(run.ConfigMismatch, match=r":\n  arguments.period: 8 -> 4$"):
        run_folder.open_folder(tmp_path, new)
