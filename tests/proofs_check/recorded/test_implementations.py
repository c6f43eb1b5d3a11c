"""`check --algorithm`: correct jobs agree, and a bug is found in its first step and named."""

import functools
import json
import re
import subprocess
import sys
import tracemalloc
from pathlib import Path

import documented
import flax
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from commands import exit_status
from wording import says

import elastic_jax as ej
from elastic_jax import recorder
from proofs_check import check_job
from proofs_check.implementations import jobs

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_users_run")]

ADAMW = optax.adamw(3e-3, weight_decay=0.1)
FLAGS = "--algorithm", "DiLoCo", "--set", "period=10", "optimizer=adamw(0.003,weight_decay=0.1)"
DILOCO = functools.partial(ej.presets.diloco, period=10, optimizer=ADAMW)


def diloco(bug="", num_steps=45, *, at=30, grads_as=np.float32):
    """Return a recording of DiLoCo in NumPy, in float32, which shares no code with the library."""
    random = np.random.default_rng(0)
    centres = random.normal(size=(4, 24)).astype("float32")
    anchor = (random.normal(size=24) * np.resize([0, 0.02, 1], 24)).astype("float32")
    rows = np.tile(anchor, (4, 1)) + np.float32(bug == "unequal") * centres
    mean, square, momentum, count = 0 * rows, 0 * rows, 0 * anchor, 0
    decay = {"decay": 0.01, "no_decay": 0.0}.get(bug, 0.1)
    rate = 0.002 if bug == "step_size" else 0.003
    views, grads = [], []
    for t in range(1, num_steps + 1):
        grad = np.tanh(rows - centres) + random.normal(size=rows.shape).astype("float32")
        views.append(rows)
        grads.append(grad.astype(grads_as))
        mean, square, count = 0.9 * mean + 0.1 * grad, 0.999 * square + 0.001 * grad**2, count + 1
        direction = mean / (1 - 0.9**count) / (np.sqrt(square / (1 - 0.999**count)) + 1e-8)
        rows = rows * (1 - rate * decay) - rate * direction
        shift = {"late": 1, "early": -1}.get(bug, 0)
        if (t - shift) % 10 or t == 1 or bug == "never" or (bug == "skipped" and t == at):
            continue
        changes = anchor - rows
        changes = changes.astype(jnp.bfloat16).astype("float32") if bug == "bfloat16" else changes
        change = changes.mean(0) * {"sign": -1, "sum": 4}.get(bug, 1)
        momentum = 0.9 * momentum * (bug != "outer_reset") + change
        anchor = anchor - (0.5 if bug == "outer_size" else 0.7) * (
            momentum if bug == "plain" else change + 0.9 * momentum
        )
        rows = np.tile(anchor, (4, 1))
        if bug == "reset" or (bug == "reset_once" and t == at):
            mean, square, count = 0 * mean, 0 * square, 0
        if bug == "averaged":
            mean, square = (np.tile(each.mean(0), (4, 1)) for each in (mean, square))
    assert rows.dtype == np.float32
    return {"views": np.array(views), "grads": np.array(grads)}


@pytest.mark.parametrize(
    ("bug", "first", "instead"),
    [
        pytest.param("late", 10, "one step later", marks=pytest.mark.ci),
        ("early", 9, "one step earlier"),
        ("never", 10, "never exchange"),
        ("skipped", 30, "skips the exchange … step 29"),
        ("sign", 10, "opposite sign"),
        ("sum", 10, "sum over workers"),
        ("plain", 10, "no Nesterov"),
        ("outer_reset", 20, "`outer_optimizer` is reset"),
        ("outer_size", 10, "`outer_optimizer` has 0.714"),
        ("reset", 11, "states are reset"),
        ("averaged", 11, "states are averaged"),
        ("decay", 1, "0.1 times the weight decay"),
        ("no_decay", 1, " 0 times the weight decay"),
        ("step_size", 1, "`optimizer` has 0.666"),
        ("bfloat16", 10, None),
        ("reset_once", 31, None),
        ("unequal", 0, None),
    ],
)
def test_a_bug_is_found_in_its_first_step(bug, first, instead):
    finding = check_job(diloco(bug), DILOCO)
    assert (finding.verdict, finding.first_differing_step) == ("differs", first)
    assert says(finding.instead, instead) if instead else finding.instead is None, finding
    assert ("start unequal" in str(finding)) == (bug == "unequal")


@pytest.mark.parametrize("grads_as", [np.float32, jnp.bfloat16])
def test_a_long_correct_job_agrees(grads_as, tmp_path):
    np.savez(tmp_path / "run.npz", **diloco(num_steps=10_000, grads_as=grads_as))
    finding = check_job(tmp_path / "run.npz", DILOCO)
    assert finding.verdict == "agrees"
    assert finding.resolution < (1e-3 if grads_as is np.float32 else 2e-2)


def test_a_late_bug_is_found_in_its_step():
    assert check_job(diloco("reset_once", 3100, at=3000), DILOCO).first_differing_step == 3001


def by_library(build, num_steps=300, *, grads_as=np.float32, size=48):
    """Return a recording of a method in float32."""
    random = np.random.default_rng(1)
    centres = random.normal(size=(4, size)).astype("float32")
    noise = random.normal(size=(num_steps, 4, size)).astype("float32")

    def oracle(keys, views, noise, workers):
        return jnp.zeros(len(workers)), (jnp.tanh(views - jnp.asarray(centres)[workers]) + noise[workers])

    algorithm = build(oracle, num_workers=4)

    def step(state, inputs):
        state, info = algorithm.step(jax.random.key(inputs[0] + 7), state, inputs[1])
        return state, (info.views, info.grads)

    start = algorithm.init(jax.random.key(5), centres[0] * np.resize(np.float32([0, 0.02, 1]), size))
    views, grads = jax.lax.scan(step, start, (jnp.arange(num_steps), noise))[1]
    return {"views": np.asarray(views), "grads": np.asarray(grads).astype(grads_as)}


def with_arguments(name, **arguments):
    return pytest.param(functools.partial(ej.algorithms.variant(name).build, **arguments), id=name)


COSINE = optax.adamw(optax.warmup_cosine_decay_schedule(0, 0.01, 10, 300), weight_decay=0.1)
TOP_K = {"compressor": ej.compressors.top_k(0.25), "error_feedback": True}


@pytest.mark.parametrize("grads_as", [np.float32, jnp.bfloat16])
@pytest.mark.parametrize(
    "build",
    [
        *(with_arguments(name, optimizer=COSINE) for name in ("ddp", "local_sgd", "gossip_sgd", "fedadam", "slowmo")),
        *(with_arguments(name, step_size=0.05) for name in ("scaffold_sgd", "easgd", "sgp", "gradient_tracking_sgd")),
        with_arguments("diloco", period=50, optimizer=COSINE),
        with_arguments("delayed_sgd", delays=ej.delays.constant(3), optimizer=optax.sgd(0.01, 0.9)),
        with_arguments("parameter_server_sgd", clock=ej.clocks.constant(), optimizer=COSINE),
    ],
)
def test_other_families_agree(build, grads_as):
    assert check_job(by_library(build, grads_as=grads_as), build, num_workers=4).verdict == "agrees"


@pytest.mark.parametrize(
    "build",
    [
        with_arguments("ddp", optimizer=COSINE, **TOP_K),
        with_arguments("diloco", period=5, optimizer=COSINE, **TOP_K),
        with_arguments("outer_optimizer_sgd", period=5, optimizer=COSINE, compressor=ej.compressors.bfloat16()),
        with_arguments("choco_sgd", compressor=ej.compressors.top_k(0.25)),
        with_arguments("one_bit_sgd", step_size=0.01),
    ],
)
def test_rounding_in_a_compressor_is_no_difference(build):
    assert check_job(by_library(build, 2000, size=512), build).verdict != "differs"


def test_a_tie_in_top_k_is_undecided_and_a_wrong_choice_differs():
    build = functools.partial(ej.presets.ddp, step_size=0.1, compressor=ej.compressors.top_k(0.25))

    def verdict(second):
        grads = np.float32([[[1, second, 0.1, 0.2], [0, 0, 0, 0.5]]] * 2)
        return check_job({"views": np.float32([[[0] * 4] * 2, [[0, -0.05, 0, -0.025]] * 2]), "grads": grads}, build)

    assert "near tie" in str(verdict(1 - 1e-7))
    assert verdict(0.99).verdict == "differs"


def test_a_recording_that_ends_before_the_first_exchange_is_undecided():
    findings = [check_job(diloco("never" * (length == 10), length), DILOCO) for length in (10, 11)]
    assert [(each.verdict, each.steps_needed) for each in findings] == [("undecided", 11), ("agrees", None)]


def test_views_in_half_precision_or_gradients_that_overflow_are_undecided():
    run = diloco()
    assert check_job(run | {"views": run["views"].astype(jnp.bfloat16)}, DILOCO).verdict == "undecided"
    run["views"][21:] = run["grads"][20, 1] = np.nan
    assert "before step 21" in str(check_job(run, DILOCO))


@pytest.mark.parametrize(
    ("name", "reason"),
    [("qsgd", "at random"), ("scaffnew_sgd", "at random"), ("asgd", "it takes 1"), ("fedbuff_sgd", "same step")],
)
def test_a_method_that_does_not_follow_from_gradients_is_refused(name, reason):
    with pytest.raises(ValueError, match=rf"{reason}.*arrivals.*without --algorithm"):
        check_job(diloco(), ej.algorithms.variant(name).build)


def test_averaged_gradients_are_replayed_where_the_method_allows_it():
    build = functools.partial(ej.presets.ddp, optimizer=ADAMW)
    run = by_library(build, 20)
    run["grads"] = np.repeat(run["grads"].mean(1, keepdims=True), 4, axis=1)
    finding = check_job(run, build)
    assert finding.verdict == "agrees"
    assert "p.register_hook" in finding.warnings[0]
    with pytest.raises(ValueError, match="already averaged"):
        check_job(run, build, **TOP_K)


def record(folder, run, **options):
    for rank in range(4):
        own = recorder.Recorder(folder, rank=rank, num_workers=4, **options)
        for rows in zip(run["views"][:, rank], run["grads"][:, rank], strict=True):
            own.record(*({"dense": {"bias": row[:4], "kernel": jnp.reshape(row[4:], (-1, 4))}} for row in rows))
    return folder


@pytest.mark.ci
def test_the_command_names_the_step_the_worker_and_the_parameter(tmp_path, capsys):
    run = diloco()
    assert exit_status("check", record(tmp_path / "good", run, num_entries=5), *FLAGS) == 0
    assert "Passed: all 45 steps agree" in capsys.readouterr().out

    run["views"][7:, 2, 10] = 0.5
    np.savez_compressed(tmp_path / "run.npz", views=np.asfortranarray(run["views"]), grads=run["grads"])
    for source, name in (
        (record(tmp_path / "bad", run), "dense/kernel[1, 2]"),
        (tmp_path / "run.npz", "parameter[10]"),
    ):
        assert exit_status("check", source, "--json", tmp_path / "j", "--html", tmp_path / "run.html", *FLAGS) == 1
        found = json.loads((tmp_path / "j").read_text())
        assert found["first_differing_step"] == 7
        assert found["difference"] | {"expected": 0} == {"worker": 2, "parameter": name, "recorded": 0.5, "expected": 0}
        assert documented.lacking("check run.npz --algorithm", found) == []
    assert "<svg" in (tmp_path / "run.html").read_text(encoding="utf-8")
    assert exit_status("check", tmp_path / "good") == exit_status("check", tmp_path / "run.npz", *FLAGS[2:]) == 2


def test_a_users_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert exit_status("new", "my_local", "--like", "local") == 0
    np.savez("run.npz", **by_library(functools.partial(ej.algorithms.local_sgd.build, period=3), 20))
    statuses = [exit_status("check", "run.npz", "--algorithm", "./my_local.py", "--set", f"period={h}") for h in (3, 4)]
    assert statuses == [0, 1]


def test_a_sample_that_meets_a_method_that_couples_entries_is_refused(tmp_path):
    build = functools.partial(ej.presets.ddp, optimizer=optax.chain(optax.clip_by_global_norm(0.1), optax.sgd(0.1)))
    run = by_library(build, 12)
    assert check_job(record(tmp_path / "whole", run, num_entries=None), build).verdict == "agrees"
    with pytest.raises(ValueError, match=r"couples entries.*num_entries=None"):
        check_job(record(tmp_path / "sample", run, num_entries=8), build)
    assert "has a sample" in str(check_job({name: rows[..., :8] for name, rows in run.items()}, build))


def test_damaged_recordings_get_their_cause(tmp_path):
    folder = record(tmp_path / "run", diloco())
    last = folder / "rank3.rec"
    whole = last.read_bytes()
    last.write_bytes(whole[:-300])
    finding = check_job(folder, DILOCO)
    assert "all 43 steps agree" in str(finding)
    assert re.search(r"rank3.rec .*cut off.*step 43.*\n.*rank3.rec .* 43 steps.*rank0.rec 45", str(finding))

    other_job = whole.replace(b"dense/bias", b"other/bias")
    for content, cause in ((whole[:20], "first line"), (other_job, "differ in `shapes`")):
        last.write_bytes(content)
        with pytest.raises(ValueError, match=cause):
            jobs.load(folder)
    last.unlink()
    with pytest.raises(ValueError, match=r"no file.*rank 3"):
        jobs.load(folder)

    np.savez(path := tmp_path / "run.npz", **diloco())
    path.write_bytes(path.read_bytes()[:-500])
    with pytest.raises(ValueError, match="is cut off"):
        jobs.load(path)
    with pytest.raises(ValueError, match="does not have `grads`"):
        jobs.load({"views": np.ones((3, 2, 1))})


def test_a_file_is_read_one_step_at_a_time(tmp_path):
    np.savez(tmp_path / "run.npz", views=np.ones((500, 4, 1000)), grads=np.ones((500, 4, 1000)))
    tracemalloc.start()
    assert sum(1 for _ in jobs.load(tmp_path / "run.npz").read()) == 500
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < (tmp_path / "run.npz").stat().st_size / 20


def test_a_copy_of_the_recorder_needs_no_jax_and_survives_a_kill(tmp_path):
    (tmp_path / "recorder.py").write_text(Path(recorder.__file__).read_text(encoding="utf-8"), encoding="utf-8")
    code = """if True:
        import os, sys, numpy as np, recorder
        own = recorder.Recorder("run", rank=0, num_workers=1)
        for _ in range(3):
            own.record([np.ones(100), {"a": np.ones(())}], [np.ones(100), {"a": None}])
        os._exit("jax" in sys.modules)
    """
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)
    job = jobs.load(tmp_path / "run")
    assert (job.num_steps, job.shapes, job.is_sample) == (3, {"0": (100,), "1/a": ()}, True)


def test_the_recorder_takes_any_tree_of_jax(tmp_path):
    @flax.struct.dataclass
    class Layer:
        kernel: jax.Array

    own = recorder.Recorder(tmp_path, rank=0, num_workers=1)
    params = {"layers": [Layer(jnp.ones((2, 3), jnp.bfloat16))]}
    with pytest.raises(ValueError, match="pass grads"):
        own.record(params)
    own.record(params, params)
    assert jobs.load(tmp_path).name_entry(4) == "layers/0.kernel[1, 1]"


def test_without_an_algorithm_a_shift_moves_x(tmp_path, capsys):
    random = np.random.default_rng(0)
    updates, shift = random.normal(size=(9, 2, 3)), random.normal(size=(9, 3))
    run = {"params": np.cumsum([np.ones(3), *(updates.mean(1) + shift)], axis=0), "updates": updates}
    for given, status, is_ignored in ((shift, 0, False), (-shift, 1, False), (shift[:, 0], 1, True)):
        np.savez(tmp_path / "run.npz", **run, shift=given)
        assert exit_status("check", tmp_path / "run.npz") == status
        printed = capsys.readouterr().out
        assert ("unknown names: shift" in printed, "Not checked:" in printed) == (is_ignored, status == 0)


def test_an_entry_that_is_zero_does_not_set_the_resolution(tmp_path):
    views = np.tile(np.float32([0, 0.3, 1.7]), (12, 2, 1)) * np.linspace(1, 2, 13, dtype="float32")[:12, None, None]
    run = {"params": [*views[:, 0], views[-1, 0]], "views": views, "mixing": np.eye(2)}
    np.savez(tmp_path / "run.npz", **run, updates=np.diff(views, axis=0, append=views[-1:]))
    assert exit_status("check", tmp_path / "run.npz", "--json", tmp_path / "j") == 0
    resolutions = re.findall(r'"resolution": ([\d.e+-]+)', (tmp_path / "j").read_text())
    assert min(map(float, resolutions)) > 1e-7


def test_gradients_whose_mean_cancels_are_no_difference():
    """Adam's first step divides by the size of the mean, whose rounding error is relative to the gradients."""
    grads = np.random.default_rng(0).normal(size=(4, 64)).astype("float32") / 100
    grads[3] = 2e-7 - grads[:3].sum(0)
    mean = grads.sum(0) / 4
    views = np.stack([np.zeros((4, 64), "float32"), np.tile(-0.01 * mean / (np.abs(mean) + 1e-8), (4, 1))])
    run = {"views": views, "grads": np.stack([grads, grads])}
    assert check_job(run, ej.presets.ddp, optimizer=optax.adam(0.01)).verdict == "agrees"
