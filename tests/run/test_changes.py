"""When a run or an experiment is resumed, no change of what determines its numbers goes unmentioned."""

import dataclasses
import json
import os
import subprocess
import sys
from contextlib import nullcontext
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import _engine, algorithms, base, clocks, compressors, data, devices, metrics, oracles, run
from elastic_jax._migrations import spellings
from elastic_jax.algorithms import ef21_sgd, k_async_sgd, local_sgd, synchronous_sgd
from elastic_jax.run._storage import changes, comparison
from experiments.parts import record

N, KEY, START = 2, jax.random.key(0), jnp.zeros(4)
DATA = np.arange(8.0).reshape(N, 4)
ORACLE = oracles.from_loss(lambda x, batch: jnp.sum((x - batch) ** 2))
ON_ROWS = oracles.from_loss(lambda x, batch: jnp.sum((x - batch.mean(0)) ** 2))
EXAMPLES = np.arange(400.0).reshape(100, 4)


def start(folder, num_steps, algorithm=None, data=DATA, **options):
    algorithm = algorithm or synchronous_sgd.build(ORACLE, num_workers=N)
    return run.run(algorithm, START, data, num_steps=num_steps, key=KEY, run_dir=folder, progress=False, **options)


def ef21(fraction):
    return ef21_sgd.build(ORACLE, num_workers=N, compressor=compressors.top_k(fraction))


def in_a_closure(function):
    return lambda *given: function(*given)


WRAPPERS = {
    "jit": lambda own: own._replace(step=jax.jit(own.step)),
    "closure": lambda own: own._replace(step=in_a_closure(own.step)),
    "init": lambda own: own._replace(init=in_a_closure(own.init)),
    "all": lambda own: own._replace(
        **{name: in_a_closure(getattr(own, name)) for name in ("init", "step", "global_params", "consistency_bound")}
    ),
}


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("wrap", WRAPPERS.values(), ids=WRAPPERS)
def test_a_wrapped_algorithm_keeps_its_variant_and_arguments(wrap, tmp_path):
    start(tmp_path, 2, wrap(ef21(0.25)))
    assert json.loads((tmp_path / "config.json").read_text())["run"]["asked"]["arguments"]["variant"] == "ef21_sgd"
    assert repr(wrap(ef21(0.25))) == repr(ef21(0.25))
    with pytest.raises(run.ConfigMismatch, match=r"fraction: 0.25 -> 0.75"):
        start(tmp_path, 4, wrap(ef21(0.75)))
    np.testing.assert_array_equal(start(tmp_path, 4, wrap(ef21(0.25))).params, start(None, 4, ef21(0.25)).params)


def test_an_argument_that_is_bound_later_is_compared(tmp_path):
    def scaled(key, state, data, *, step, factor):
        return step(key, state, factor * data)

    plain = local_sgd.build(ORACLE, num_workers=N, period=2)
    for name, step in (("period", plain.step), ("factor", partial(scaled, step=plain.step))):
        start(tmp_path / name, 2, plain._replace(step=partial(step, **{name: 3})))
        with pytest.raises(run.ConfigMismatch, match=f"{name}: 3 -> 4"):
            start(tmp_path / name, 4, plain._replace(step=partial(step, **{name: 4})))


def penalised(value):
    return lambda x, batch: jnp.sum((x - batch) ** 2) + jnp.sum(jnp.sum(jnp.asarray(value)) * x**2)


def with_oracle(oracle):
    return {"algorithm": synchronous_sgd.build(oracle, num_workers=N)}


def one_changed(value):
    """Return an array whose text does not show `value`."""
    return np.where(np.arange(5000) == 2500, value / 100, 0.0)


def with_backward_pass(value):
    scale = jax.custom_vjp(lambda x: x)
    scale.defvjp(lambda x: (x, None), lambda _, cotangent: (value * cotangent,))
    return with_oracle(oracles.from_loss(lambda x, batch: jnp.sum((scale(x) - batch) ** 2)))


def without_bind(value):
    own = synchronous_sgd.build(ORACLE, num_workers=N, step_size=value / 10)
    return {"algorithm": base.Algorithm(*map(in_a_closure, own[:4]), N)}


def with_step(value):
    own = ef21(0.5)
    return {"algorithm": own._replace(step=lambda key, state, data: own.step(key, state, value * data))}


def with_init(value):
    own = ef21(0.5)
    return {"algorithm": own._replace(init=lambda key, params: own.init(key, params + value))}


HIDDEN = {
    "a number": ("the loss", lambda value: with_oracle(oracles.from_loss(penalised(value)))),
    "a large array": ("the loss", lambda value: with_oracle(oracles.from_loss(penalised(one_changed(value))))),
    "under jit": ("the loss", lambda value: with_oracle(oracles.from_loss(jax.jit(penalised(one_changed(value)))))),
    "a gradient": ("the step", lambda value: with_oracle(oracles.from_grad(jax.grad(penalised(value))))),
    "a backward pass": ("the step", with_backward_pass),
    "no bind": ("the step", without_bind),
    "a step": ("the step", with_step),
    "an init": ("the first state", with_init),
    "a metric": ("the metric 'x'", lambda value: {"metrics": {"x": metrics.metric(lambda at: value * at.params, 1)}}),
    "a generator": ("the first batch", lambda value: {"data": (value * DATA for _ in range(9))}),
}


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize(("changed", "is_taken"), [(1, True), (3, True), (4, False)])
def test_a_change_in_a_later_batch_is_refused_if_the_run_has_taken_it(changed, is_taken, tmp_path):
    start(tmp_path, 2, data=(DATA for _ in range(9)))
    for _ in range(2):
        start(tmp_path, 4, data=(DATA for _ in range(9)))
    with pytest.raises(run.ConfigMismatch, match=r"data.* 4 steps .*changed") if is_taken else nullcontext():
        start(tmp_path, 6, data=(DATA * (1.0 + (t == changed)) for t in range(9)))
    start(tmp_path, 8, data=(DATA * (1.0 + (t == changed)) for t in range(9)), on_change="continue")


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("name", HIDDEN)
def test_a_change_that_the_record_cannot_show_is_refused(name, tmp_path):
    """Also after the run has gone on with it, since the first steps are still those of the old function."""
    what, make = HIDDEN[name]
    start(tmp_path, 1, **make(1.0))
    start(tmp_path, 2, **make(1.0))
    for _ in range(2):
        with pytest.raises(run.ConfigMismatch, match=f"these have changed .* began: .*{what}.*on_change"):
            start(tmp_path, 2, **make(2.0))
        start(tmp_path, 2, **make(2.0), on_change="continue")
    start(tmp_path, 2, **make(1.0))


def with_loss(function):
    """Return a run whose loss has the same name whatever it computes, as after an edit."""
    return with_oracle(oracles.from_loss(in_a_closure(function)))


def edit_record(folder, edit):
    stored = json.loads((folder / "config.json").read_text())
    edit(stored)
    (folder / "config.json").write_text(json.dumps(stored))


@pytest.mark.slow
@pytest.mark.ci
def test_a_loss_that_is_only_rewritten_resumes(tmp_path):
    start(tmp_path, 2, **with_loss(penalised(1.0)))
    resumed = start(tmp_path, 4, **with_loss(lambda x, batch: jnp.sum(2 * x * (x - batch) + batch * batch)))
    np.testing.assert_allclose(resumed.params, start(None, 4, **with_loss(penalised(1.0))).params)


@pytest.mark.slow
@pytest.mark.ci
def test_a_loss_is_compared_by_its_values_under_another_jax(tmp_path):
    def traced_by_another_jax(stored):
        stored["checksums"] = dict.fromkeys(stored["checksums"], "crc32 00000000 with jax 0.9.0")

    start(tmp_path, 2, **with_loss(penalised(1.0)))
    edit_record(tmp_path, traced_by_another_jax)
    with pytest.raises(run.ConfigMismatch, match="began: the loss"):
        start(tmp_path, 4, **with_loss(lambda x, batch: 1.1 * penalised(1.0)(x, batch)))
    start(tmp_path, 4, **with_loss(penalised(1.0)))


@pytest.mark.slow
def test_a_folder_without_values_of_its_loss_warns(tmp_path):
    start(tmp_path, 2, **with_oracle(oracles.from_loss(penalised(1.0))))
    edit_record(tmp_path, lambda stored: stored.pop("loss_values"))
    for _ in range(2):
        with pytest.warns(UserWarning, match="began: the loss"):
            start(tmp_path, 2, **with_oracle(oracles.from_loss(penalised(2.0))))


@pytest.mark.slow
def test_a_mesh_that_the_oracle_is_given_later_is_no_change(tmp_path):
    mesh = devices.make_mesh(2)
    for num_steps, given in ((1, None), (2, mesh)):
        start(tmp_path, num_steps, **with_oracle(oracles.from_loss(penalised(1.0), mesh=given)), mesh=mesh)


@pytest.mark.slow
def test_a_run_that_only_the_plain_loop_can_trace_says_that_it_is_not_compared(tmp_path):
    def loss(x, batch):
        assert not _engine.is_on(), "a bug in the engine"
        return jnp.sum((x - batch) ** 2)

    with pytest.warns(UserWarning, match=r"(?s)a bug.*engine.*not notice"):
        assert start(tmp_path, 2, **with_oracle(oracles.from_loss(loss)), engine=False).num_steps == 2


@pytest.mark.slow
def test_a_loss_is_compared_on_another_mesh(tmp_path):
    start(tmp_path, 1, **HIDDEN["a number"][1](1.0))
    with pytest.raises(run.ConfigMismatch, match=r"began: the loss\. "):
        start(tmp_path, 2, **HIDDEN["a number"][1](2.0), mesh=devices.make_mesh(2))


@pytest.mark.slow
def test_the_loss_of_a_sweep_is_compared(tmp_path):
    def sweep(value):
        build = partial(synchronous_sgd.build, oracles.from_loss(penalised(value)), num_workers=N)
        run.sweep(build, START, DATA, over={"step_size": [0.1, 0.2]}, num_steps=2, key=KEY, run_dir=tmp_path)

    sweep(1.0)
    sweep(1.0)
    with pytest.raises(run.ConfigMismatch, match="began: the loss"):
        sweep(2.0)


@pytest.mark.slow
def test_the_content_of_a_file_that_a_part_has_read_is_compared(tmp_path):
    def replayed(seconds):
        (tmp_path / "times.csv").write_text(f"worker,seconds\n0,1\n1,2\n0,{seconds}\n1,2\n")
        return k_async_sgd.build(ORACLE, num_workers=N, num_awaited=1, clock=clocks.from_csv(tmp_path / "times.csv"))

    start(tmp_path / "run", 2, replayed(1))
    with pytest.raises(run.ConfigMismatch, match=r"clock|the step"):
        start(tmp_path / "run", 4, replayed(5))


OTHER_BATCHES = {
    "one example": {"examples": np.where(EXAMPLES == 399, 0, EXAMPLES)},
    "seed": {"seed": 1},
    "split": {"split": "in_order"},
    "batch size": {"batch_size": 3},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", OTHER_BATCHES)
def test_other_batches_are_refused(name, tmp_path):
    def train(num_steps, examples=EXAMPLES, **given):
        batches = data.batches(examples, **{"num_workers": N, "batch_size": 2, **given})
        return start(tmp_path, num_steps, data=batches, **with_oracle(ON_ROWS))

    train(2)
    with pytest.raises(run.ConfigMismatch, match="other data"):
        train(4, **OTHER_BATCHES[name])
    train(4, start=2)


@pytest.mark.slow
def test_of_large_examples_only_some_rows_are_read(monkeypatch):
    monkeypatch.setattr(changes, "MAX_BYTES", EXAMPLES.nbytes // 3)
    sums = [changes._examples_checksum(np.where(row == EXAMPLES // 4, -1, EXAMPLES)) for row in (1, 2, 4)]
    assert sums[0] == sums[1] != sums[2]


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("wrap", WRAPPERS.values(), ids=WRAPPERS)
def test_a_folder_that_knows_only_the_wrapped_functions_resumes(wrap, tmp_path):
    """An algorithm without the fields is recorded as 0.2.0 did: with `jit` as the variant "functools"."""
    start(tmp_path, 2, base.Algorithm(*wrap(ef21(0.25))[:10]))
    stored = json.loads((tmp_path / "config.json").read_text())
    del stored["checksums"], stored["loss_values"]
    (tmp_path / "config.json").write_text(json.dumps(stored))
    np.testing.assert_array_equal(start(tmp_path, 4, wrap(ef21(0.25))).params, start(None, 4, ef21(0.25)).params)
    with pytest.raises(run.ConfigMismatch):
        start(tmp_path, 6, wrap(ef21(0.75)))


SUMS = """
import json, sys, jax
from elastic_jax import _engine, algorithms, metrics, problems
from elastic_jax.run import _program
from elastic_jax.run._storage import changes

sums, key = {}, jax.random.key(0)
for kind, names in (("logistic", sys.argv[1:]), ("cnn", ["local_sgd"]), ("transformer", ["local_sgd"])):
    problem = problems.problem(kind).build(num_workers=4)
    params = jax.eval_shape(problem.init, key)
    for name in names:
        algorithm = algorithms.variant(name).build(problem.oracle, num_workers=4)
        program = _program.Program(algorithm, (("f", metrics.objective(problem, 1)),), False, True, None)
        sums[f"{kind} {name}"] = changes.function_checksums(program, algorithm, key, params, params, problem.data)
print(json.dumps(sums))
"""


@pytest.mark.slow
def test_checksums_are_the_same_in_every_process():
    """With other hashes of strings, and whatever was traced before."""
    names, found = list(algorithms.variants()), []
    for seed, order in enumerate((names, names[::-1])):
        environment = os.environ | {"PYTHONHASHSEED": str(seed)}
        found.append(json.loads(subprocess.check_output([sys.executable, "-c", SUMS, *order], env=environment)))
    assert found[0] == found[1]


@dataclasses.dataclass
class Config:
    seed: int = 0


@pytest.mark.slow
def test_an_experiment_refuses_a_file_that_has_changed(tmp_path):
    def measure(value, is_read=True):
        np.savez(tmp_path / "own.npz", x=np.full((10, 1), value), y=np.arange(10) % 2)
        record.open_folder(tmp_path / "run", Config(), size="smoke")
        with record.watching_inputs(tmp_path / "run"):
            return data.load(tmp_path / "own.npz") if is_read else None

    measure(1.0)
    with record.watching_inputs(tmp_path / "run"):
        data.load(tmp_path / "own.npz")
    with pytest.raises(ValueError, match=r"own\.npz has changed"):
        measure(2.0, is_read=False)  # all pieces are finished


@pytest.mark.parametrize(
    ("path", "old", "new", "is_same"),
    [
        ("step_size", 0.3, 0.1 + 0.2, True),
        ("step_size", 0.3, 0.3 + 1e-9, False),
        ("step_size", 0.0, 1e-13, False),
        ("mixing.contraction", 0.3, 0.3 + 1e-9, True),
        ("optimizer.trial[0]", 0.3, 0.30001, True),
        ("optimizer.trial[0]", 0.3, 0.301, False),
        ("parallel", "True", True, True),
        ("parallel", "false", True, False),
        ("parallel", False, True, False),
        ("link", "none", None, True),
        ("period", 4, [4], True),
        ("period", 4, 5, False),
        ("period", [4], [4, 4], False),
        ("config.problem", "./own.py", "own.py", True),
        ("config.problem", "./own.py", "other.py", False),
        ("data", ["uint32[2]"], ["key<fry> uint32[2]"], True),
    ],
)
def test_which_recorded_values_count_as_the_same(path, old, new, is_same):
    assert (not list(comparison.differences(*spellings.aligned(old, new, path), path))) == is_same
