"""The recorder never ends a job, and never loses an earlier recording. `tests/peers` has its hooks for PyTorch."""

import pickle
import time
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from wording import says

from elastic_jax.recorder import Recorder
from proofs_check.implementations import rank_files

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.usefixtures("as_users_run")]

CALLS = {
    "grads": lambda recorder, before, after: recorder.record(before, after),
    "step": lambda recorder, before, after: recorder.record_step(before, after),
    "round": lambda recorder, before, after: recorder.record_round(before, [after], [1], after),
}


def record(folder, values, kind="step", *, rank=0, num_workers=1):
    recorder = Recorder(folder, rank=rank, num_workers=num_workers)
    for value in values:
        CALLS[kind](recorder, {"w": np.full(3, value, "f4")}, {"w": np.full(3, value + 1, "f4")})
    return recorder


def starts(source):
    return [record.read()[0, 0] for record in rank_files.load(source).ranks[0]]


@pytest.mark.parametrize("kind", CALLS)
def test_a_job_that_runs_again_keeps_the_earlier_files(tmp_path, kind):
    record(tmp_path, range(3), kind)
    first = (tmp_path / "rank0.rec").read_bytes()
    for number in (1, 2):
        record(tmp_path, range(3 + number), kind)
    assert (tmp_path / "rank0.rec.1").read_bytes() == first
    assert [len(starts(tmp_path / name)) for name in ("rank0.rec.1", "rank0.rec.2", "rank0.rec", "")] == [3, 4, 5, 5]


@pytest.mark.parametrize("kind", CALLS)
def test_restarts_are_joined_where_their_parameters_meet(tmp_path, kind):
    with warnings.catch_warnings(action="ignore"):
        for values in (range(6), range(4, 7), range(4, 9), range(8, 11)):
            record(tmp_path, values, kind)
        assert (starts(tmp_path), rank_files.load(tmp_path).restarts) == ([*range(11)], [4, 8])
        record(tmp_path, range(20, 22), kind)
    assert starts(tmp_path) == [20, 21]


def test_an_earlier_recorder_follows_its_file(tmp_path):
    earlier = record(tmp_path, [0])
    record(tmp_path, [10])
    CALLS["step"](earlier, {"w": np.ones(3, "f4")}, {"w": np.ones(3, "f4")})
    assert (starts(tmp_path), starts(tmp_path / "rank0.rec.1")) == ([10], [0, 1])


def test_a_file_of_an_earlier_job_is_refused_but_a_larger_job_is_not(tmp_path):
    for n, ranks in ((2, range(2)), (3, range(3))):
        for rank in ranks:
            record(tmp_path, range(n), rank=rank, num_workers=n)
    assert len(rank_files.load(tmp_path).ranks) == 3
    time.sleep(0.05)
    for rank in range(2):
        record(tmp_path, range(3), rank=rank, num_workers=3)
    with pytest.raises(ValueError, match=r"rank2\.rec is of an earlier job"):
        rank_files.load(tmp_path)


@pytest.mark.parametrize("kind", ["step", "grads"])
def test_two_jobs_at_once_keep_their_own_files_and_are_refused(tmp_path, kind):
    order = [(0, 0), (1, 1), (1, 0), (0, 1)]
    recorders = {(job, rank): Recorder(tmp_path, rank=rank, num_workers=2) for job, rank in order}
    for job, rank in 3 * order:
        CALLS[kind](recorders[job, rank], *[{"w": np.full(3, job, "f4")}] * 2)
    for path in tmp_path.iterdir():
        assert len({each.read()[0, 0] for each in rank_files._read_file(path).records[kind]}) == 1
    with pytest.raises(ValueError, match="at the same time"):
        rank_files.load(tmp_path)


@pytest.mark.parametrize("kind", CALLS)
def test_zeros_that_a_crash_leaves_are_not_read(tmp_path, kind):
    record(tmp_path, range(3), kind)
    path = tmp_path / "rank0.rec"
    path.write_bytes(path.read_bytes()[:-8] + bytes(4096))
    assert starts(tmp_path) == [0, 1]
    assert "cut off" in rank_files.load(tmp_path).warnings[0]


def test_a_smaller_job_in_the_same_folder(tmp_path):
    with warnings.catch_warnings(action="ignore"):
        for n in (3, 2):
            for rank in range(n):
                record(tmp_path, range(n), rank=rank, num_workers=n)
    recording = rank_files.load(tmp_path)
    assert [len(records) for records in recording.ranks] == [2, 2]
    assert says(recording.warnings[0], "rank2.rec … left out")


def test_two_processes_with_one_rank_are_named(tmp_path):
    other = pickle.loads(pickle.dumps(first := record(tmp_path, [0])))
    for recorder in (first, other):
        CALLS["step"](recorder, {"w": np.ones(3, "f4")}, {"w": np.ones(3, "f4")})
    with pytest.raises(ValueError, match="`rank`"):
        rank_files.load(tmp_path)


@pytest.mark.parametrize("kind", CALLS)
@pytest.mark.parametrize("fault", ["donated", "traced", "no folder", "no file"])
def test_a_fault_ends_the_recording_with_one_warning(tmp_path, kind, fault):
    recorder = record(tmp_path / "run", range(2), kind)
    params = {"w": jnp.ones(3)}

    def call(params):
        CALLS[kind](recorder, params, params)

    if fault == "donated":
        params["w"].delete()
    if fault == "no folder":
        (tmp_path / "run").rename(tmp_path / "moved")
    if fault == "no file":
        (tmp_path / "run/rank0.rec").rename(tmp_path / "rank0.rec")
        (tmp_path / "run/rank0.rec").mkdir()
    with pytest.warns(UserWarning, match="job continues"):
        (jax.jit(call) if fault == "traced" else call)(params)
    call({"w": np.ones(3)})
    assert starts(tmp_path / {"no folder": "moved", "no file": ""}.get(fault, "run")) == [0, 1]


def test_a_file_that_is_cut_anywhere_keeps_its_whole_steps(tmp_path):
    record(tmp_path, range(3))
    whole = (path := tmp_path / "rank0.rec").read_bytes()
    lengths = []
    for size in range(len(whole) + 1):
        path.write_bytes(whole[:size])
        try:
            found = starts(tmp_path)
        except ValueError as error:
            found = [] if "cut off" in str(error) else None
        assert found == [*range(len(found))]
        lengths.append(len(found))
    assert (lengths == sorted(lengths), lengths[-2:]) == (True, [2, 3])


@pytest.mark.parametrize("spec", [jax.P(), jax.P("a"), jax.P(None, ("a", "b")), jax.P("b", "a")])
@pytest.mark.parametrize("num_entries", [32, None])
@pytest.mark.parametrize("kind", CALLS)
def test_an_array_that_is_split_over_a_mesh(tmp_path, spec, num_entries, kind):
    whole = {"kernel": np.arange(96, dtype="f4").reshape(8, 12), "scale": np.float32(2)}
    mesh = jax.make_mesh((2, 2), ("a", "b"))
    split = jax.device_put(whole, {"kernel": jax.NamedSharding(mesh, spec), "scale": jax.NamedSharding(mesh, jax.P())})
    with jax.set_mesh(mesh):
        for name, tree in (("whole", whole), ("split", split)):
            CALLS[kind](Recorder(tmp_path / name, rank=0, num_workers=1, num_entries=num_entries), tree, tree)
    (first,), (second,) = (rank_files.load(tmp_path / name).ranks[0] for name in ("whole", "split"))
    assert (first.layout.tensors, first.read().tobytes()) == (second.layout.tensors, second.read().tobytes())


def test_only_floats_are_taken_from_a_tree(tmp_path):
    tree = {
        "model": nnx.state(nnx.BatchNorm(2, rngs=nnx.Rngs(0))),
        "half": jnp.ones(2, jnp.bfloat16),
        "others": [jax.random.key(0), np.arange(3), np.zeros((0, 2)), None, 3, 0.5, "text", ()],
    }
    Recorder(tmp_path, rank=0, num_workers=1).record_step(tree, tree)
    tensors = rank_files.load(tmp_path).ranks[0][0].layout.tensors
    assert [name for name, each in tensors.items() if each.num_entries] == [
        *(f"model/{name}" for name in ("bias", "mean", "scale", "var")),
        "half",
    ]
    assert tensors["half"].dtype == "bfloat16"


def test_a_job_that_changes_its_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    recorder = record("run", [0])
    monkeypatch.chdir(tmp_path / "run")
    CALLS["step"](recorder, {"w": np.ones(3, "f4")}, {"w": np.ones(3, "f4")})
    assert starts(tmp_path / "run") == [0, 1]
