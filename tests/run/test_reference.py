"""The engine gives the states and measurements of the reference, and its switch turns every trick off."""

import inspect
import json
import random
from functools import partial
from itertools import islice
from types import SimpleNamespace
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from commands import exit_status
from jax import lax
from stored_runs import with_a_key
from trees import assert_close, assert_same
from unequal import owners

from elastic_jax import _engine, algorithms, compressors, data, devices, metrics, oracles, problems, run, stacked
from elastic_jax._core import platforms, usual_names
from elastic_jax._engine import batching, choices, convolutions, kernels, shuffles, stacked_layers, threefry, xla
from elastic_jax.algorithms import synchronous_sgd
from elastic_jax.data.feeding import Batches
from elastic_jax.oracles import strategies
from elastic_jax.problems import _means, _passes, supervised
from elastic_jax.run import _launch, _loop, _program, _reference, _seeds

T, M = 7, 640
DRAW = np.random.default_rng(0)
LABELS = np.arange(M, dtype=np.int32) % 4
EXAMPLES = DRAW.normal(size=(M, 4)), LABELS
ROUNDING = {"rtol": 1e-9, "atol": 1e-12}
pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:.*(decoded wrongly|gathers|every device):"),
]


def dense(params, inputs):
    for weights in params:
        inputs = jnp.tanh(inputs @ weights)
    return inputs


def convolving(params, inputs):
    images = lax.conv(inputs.reshape(-1, 1, 2, 2), params[0].reshape(4, 1, 2, 2), (1, 1), "VALID")
    return dense(params[1:], images.reshape(-1, 4))


def loss(params, batch, *, model):
    return -jnp.mean(jnp.take_along_axis(jax.nn.log_softmax(model(params, batch[0])), batch[1][:, None], axis=1))


class Job(NamedTuple):
    """A method, and the way in which it is run."""

    name: str
    arguments: dict = {}  # noqa: RUF012  (it is only read)
    feed: str = "equal shards"
    num_workers: int = 4
    seeds: int | None = None
    seed_strategy: str = "auto"
    share_schedule: bool = False
    devices_per_worker: int | None = None
    """None: without a mesh."""
    model: object = dense
    num_layers: int = 2
    chunk: int | None = None

    def parts(self, *, is_reference=False):
        """Return the algorithm, the parameters, the data, the metrics and the mesh."""
        has_mesh = self.devices_per_worker is not None and not is_reference
        mesh = devices.make_mesh(4, devices_per_worker=self.devices_per_worker) if has_mesh else None
        params = list(np.random.default_rng(1).normal(size=(self.num_layers, 4, 4)))
        split = (
            {"split": "by_worker", "labels": owners(M, self.num_workers, 0.4)} if self.feed == "unequal shards" else {}
        )
        given = {"examples": EXAMPLES, "num_workers": self.num_workers, **split}
        make = partial(
            supervised.build, init=lambda _: params, loss=partial(loss, model=self.model), mesh=mesh, **given
        )
        problem = make(batch_size=2) if is_reference else data.without_padding()(make)(batch_size=2)
        oracle, feed = problem.oracle, problem.data
        measured = {
            "loss": metrics.loss(1),
            "distance": metrics.consistency_distance_sq(8),
            "bits": metrics.total_bits(3),
            "seconds": metrics.total_seconds(2),
            "largest": metrics.metric(metrics.Running(lambda: jnp.zeros(()), largest), 4),
        }
        if self.feed == "loader":
            oracle, feed = (
                oracles.from_loss(partial(loss, model=self.model), mesh=mesh),
                data.batches(batch_size=2, **given),
            )
        else:
            measured["objective"] = metrics.objective(problem, 5)
        algorithm = algorithms.variant(self.name).build(oracle, num_workers=self.num_workers, **self.arguments)
        return algorithm, params, feed, measured, mesh

    def by_run(self, key, **options):
        algorithm, params, feed, measured, mesh = self.parts()
        options |= {name: getattr(self, name) for name in ("seeds", "seed_strategy", "share_schedule", "chunk")}
        options = {"num_steps": T, "metrics": measured, "mesh": mesh, "progress": False, **options}
        options["share_batches"] = True  # the reference reads one loader
        result = run.run(algorithm, params, feed, key=key, **options)
        return devices.gather(result.state), result.history

    def by_reference(self, key):
        algorithm, params, feed, measured, _ = self.parts(is_reference=True)
        is_fed = self.feed == "loader"
        feed = jax.tree.map(lambda *leaves: jnp.stack(leaves), *islice(feed, T)) if is_fed else feed

        def of_seed(key):
            at = lambda t: jax.tree.map(lambda leaf: leaf[t], feed) if is_fed else feed  # noqa: E731
            return _reference.run(algorithm, jax.tree.map(jnp.asarray, params), at, T, key, measured)

        if self.seeds is None:
            return of_seed(key)
        states, histories = zip(
            *(of_seed(run.seed_key(key, s, self.share_schedule)) for s in range(self.seeds)), strict=True
        )
        state, history = (jax.tree.map(lambda *leaves: np.stack(leaves), *each) for each in (states, histories))
        return state, {name: (steps[0], values) for name, (steps, values) in history.items()}


def largest(carried, moment):
    return jnp.maximum(carried, jnp.max(jnp.abs(moment.new_params[0] - moment.params[0])))


def drawn(name):
    """Return a job for a method; its name is the seed."""
    draw = random.Random(name)
    feed = draw.choice(["equal shards", "unequal shards", "loader"])
    can_sample = "num_sampled" in inspect.signature(algorithms.variant(name).build).parameters
    job = Job(
        name, {"num_sampled": 4} if can_sample else {}, feed, 4 if feed == "equal shards" and not can_sample else 32
    )
    job = job._replace(seeds=draw.choice([None, 2]), chunk=draw.choice([None, 3]))
    if draw.random() < 1 / 3:
        return job._replace(devices_per_worker=draw.choice([1, 2]))
    strategy = draw.choice(["auto", "vmap", "loop"])
    return job._replace(seed_strategy=strategy, share_schedule=job.seeds is not None and draw.random() < 1 / 2)


def assert_agree(found, expected):
    assert_close(found[0], expected[0], **ROUNDING)
    for name, (steps, values) in expected[1].items():  # sums on the device are those of float32
        rounding = {"rtol": 1e-6} if name in ("bits", "seconds") else ROUNDING
        assert_close(found[1][name], (steps, values), **rounding)


@pytest.mark.parametrize("name", [*algorithms.variants(), *usual_names.presets()])
def test_the_engine_gives_the_results_of_the_reference(name, key):
    job, key = drawn(name), jax.random.key(jax.random.bits(key, dtype=jnp.uint32))
    assert_agree(job.by_run(key), job.by_reference(key))


@pytest.mark.parametrize("name", [*algorithms.variants(), *usual_names.presets()])
def test_the_branches_of_a_gpu_give_the_results_of_the_reference(name, key, monkeypatch):
    takes = inspect.signature(algorithms.variant(name).build).parameters
    job = drawn(name)
    periods = {"period": 3, "global_period": 2} if name in algorithms.variants() else {}  # so that both branches run
    job = job._replace(arguments=job.arguments | {each: value for each, value in periods.items() if each in takes})
    expected = job.by_reference(key)
    monkeypatch.setattr(stacked, "_LARGE_TABLE_BYTES", 0)
    with platforms.tracing_for("gpu"):
        assert_agree(job.by_run(key), expected)


@pytest.mark.parametrize("platform", ["gpu", "tpu"])
@pytest.mark.parametrize(
    "job",
    [
        Job("local_sgd", {"period": 2}, model=convolving, seeds=2),
        Job("synchronous_sgd", {"compressor": compressors.random_k(0.5)}, num_layers=13),
    ],
)
def test_models_on_an_accelerator_give_the_results_of_the_reference(platform, job, key):
    with platforms.tracing_for(platform):
        found = job.by_run(key)
    assert_agree(found, job.by_reference(key))


def test_every_way_to_run_is_drawn():
    jobs = [drawn(name) for name in (*algorithms.variants(), *usual_names.presets())]
    ways = {(job.feed, job.seeds, job.devices_per_worker is None) for job in jobs}
    assert len(ways) == 3 * 2 * 2
    assert len({job.feed for job in jobs if job.arguments}) == 3
    assert {job.devices_per_worker for job in jobs} == {None, 1, 2}


def changed(owner, name, change):
    """Return the arguments of `setattr` that apply `change` to the result of a function."""
    right = getattr(owner, name)
    return owner, name, lambda *given, **named: change(right(*given, **named))


def shares_all(plan):
    return plan._replace(shared=plan.shared._replace(key=True))


def skips_a_lane(loop, end, advance_all=_loop.Loop._advance_all):
    lanes = loop.lanes
    loop.lanes = lanes[1:] if loop._num_threads > 1 else lanes
    advance_all(loop, end)
    loop.lanes = lanes


SYNCHRONOUS = Job("synchronous_sgd")
SAMPLED = Job("federated_averaging_sgd", {"num_sampled": 4}, num_workers=32)
SPARSE = {"compressor": compressors.random_k(0.5)}
BUGS = {
    "keys": (SYNCHRONOUS, (threefry, "KEY_PARITY", np.uint32(1))),
    "sampling": (SAMPLED._replace(num_workers=320), changed(shuffles, "argsort_at", lambda places: places // 2)),
    "convolutions": (SYNCHRONOUS._replace(model=convolving), changed(convolutions, "_convolve", lambda x: 1.001 * x)),
    "groups of workers": (
        Job("local_sgd", model=convolving),
        changed(strategies, "_loop_over_unrolled_groups", partial(jax.tree.map, partial(jnp.flip, axis=0))),
    ),
    "kernels": (Job("ef_sgd", SPARSE, num_layers=3), changed(kernels, "_opaque_indices", lambda x: x[::-1])),
    "keys of leaves": (Job("ef_sgd", SPARSE), changed(kernels, "_fold_in_range", lambda rows: rows[::-1])),
    "shared seeds": (SYNCHRONOUS._replace(seeds=2, seed_strategy="vmap"), changed(_seeds, "plan", shares_all)),
    "threads": (SYNCHRONOUS._replace(seeds=2, seed_strategy="loop"), (_loop.Loop, "_advance_all", skips_a_lane)),
    "no padding": (
        Job("synchronous_sgd", feed="unequal shards", num_workers=32),
        changed(_means, "mean_over_workers", lambda mean: 1.001 * mean),
    ),
    "rows of batches": (SAMPLED._replace(feed="loader"), changed(Batches, "_draw", np.zeros_like)),
    "rare metrics": (
        Job("local_sgd"),
        (_program, "_measure_separately", lambda *given: (jnp.zeros((), bool), *given[-1][1:])),
    ),
}


@pytest.fixture
def without_programs():
    """Programs with a planted bug must not serve other tests, nor theirs this one."""
    jax.clear_caches()
    yield
    jax.clear_caches()


@pytest.mark.usefixtures("without_programs")
@pytest.mark.parametrize("trick", BUGS)
def test_a_bug_in_a_trick_is_noticed_and_the_switch_avoids_it(trick, monkeypatch):
    (job, bug), key = BUGS[trick], jax.random.key(0)
    monkeypatch.setattr("elastic_jax._core.cpus.num_cores", lambda: 2)
    expected = job.by_reference(key)
    assert_agree(job.by_run(key), expected)
    jax.clear_caches()
    monkeypatch.setattr(*bug)
    with pytest.raises(AssertionError, match=r"Not equal to tolerance|Arrays are not equal"):
        assert_agree(job.by_run(key), expected)
    assert_agree(job.by_run(key, engine=False), expected)


def reverses_lanes(function, is_shared, at_once=None, vmap=batching.vmap):
    batched = vmap(function, is_shared, at_once)
    return batched if at_once is None else lambda *given: jax.tree.map(lambda leaf: leaf[::-1], batched(*given))


def reverses_blocks(function, starts, batch_size=None, plain=lax.map):
    return plain(function, starts if batch_size is None else starts // 2, batch_size=batch_size)


ON_A_GPU = {
    "gradients of filters": (
        Job("local_sgd", model=convolving, seeds=2),
        {"narrow_convolutions": None, "wide_pixels": 0},
        changed(stacked_layers, "_fold", lambda x: 1.001 * x),
    ),
    "groups of seeds": (Job("parameter_server_sgd", seeds=3), {}, (batching, "vmap", reverses_lanes)),
    "stacked leaves": (
        Job("ef_sgd", SPARSE, num_layers=3),
        {"stacks_leaves": True},
        changed(kernels, "_map_batched", lambda leaves: leaves[::-1]),
    ),
    "blocks of evaluation": (SYNCHRONOUS, {"evaluated_bytes": 2**28}, (_passes.lax, "map", reverses_blocks)),
}


@pytest.mark.usefixtures("without_programs")
@pytest.mark.parametrize("trick", ON_A_GPU)
def test_a_choice_of_a_gpu_gives_the_reference_and_its_bug_is_noticed(trick, monkeypatch):
    (job, chosen, bug), key = ON_A_GPU[trick], jax.random.key(0)
    monkeypatch.setattr(_launch, "_lanes_at_once", lambda *_: 2)
    expected = job.by_reference(key)
    with platforms.tracing_for("gpu"), choices.trying(**chosen):
        assert_agree(job.by_run(key), expected)
        jax.clear_caches()
        monkeypatch.setattr(*bug)
        with pytest.raises(AssertionError):
            assert_agree(job.by_run(key), expected)


@pytest.mark.ci
@pytest.mark.parametrize(
    "job", [SYNCHRONOUS, drawn("fedbuff_sgd")._replace(devices_per_worker=2, seed_strategy="auto")]
)
def test_the_plain_loop_has_no_options_of_xla_and_gives_the_same(job, monkeypatch):
    monkeypatch.setattr(_program, "in_place_options", None)
    assert_agree(job.by_run(jax.random.key(0), engine=False), job.by_reference(jax.random.key(0)))


def test_both_find_the_same_divergence(monkeypatch):
    sgd = synchronous_sgd.build(oracles.from_loss(lambda x, y: (x - y) ** 2), num_workers=2, step_size=1e30)
    start = partial(run.run, sgd, 1.0, np.zeros(2), num_steps=50, key=jax.random.key(0), on_divergence="stop")
    assert start().divergence == start(engine=False).divergence == (6, 0, None)
    monkeypatch.setattr(_loop.Loop, "_next_non_finite", lambda *_: None)  # a bug in the check of chunks
    with pytest.warns(UserWarning, match="parameters are not finite"):
        assert start().divergence != start(engine=False).divergence == (6, 0, None)


def moved(total, moment):
    """Add up how far entries have moved, in a loop that XLA cannot unroll."""
    old, new = moment.params, moment.new_params
    return lax.fori_loop(0, moment.num_steps + 1, lambda i, total: total + new[i % 3] - old[i % 3], total)


@pytest.mark.usefixtures("without_programs")
def test_options_of_xla_that_forget_the_order_of_writes_are_noticed(monkeypatch):
    sgd = synchronous_sgd.build(oracles.from_loss(lambda x, y: jnp.sum(x * y)), num_workers=1, step_size=1.0)
    given, key = (jnp.zeros(3), -jnp.ones((1, 3))), jax.random.key(0)
    measured = {"moved": metrics.metric(metrics.Running(lambda: jnp.zeros(()), moved), 4)}
    expected = _reference.run(sgd, given[0], lambda _: given[1], 4, key, measured)[1]["moved"][1]
    start = partial(run.run, sgd, *given, num_steps=4, key=key, metrics=measured)
    assert_same(start().history["moved"][1], expected)
    monkeypatch.setattr(xla, "SMALL_LOOPS", "renamed")
    _program.compiled.cache_clear()
    assert not np.array_equal(start().history["moved"][1], expected)
    assert_same(start(engine=False).history["moved"][1], expected)


RESUMED = {
    "seeds": SYNCHRONOUS._replace(seeds=2),
    "convolutions": SYNCHRONOUS._replace(model=convolving),
    "a loader": SAMPLED._replace(feed="loader"),
    "no padding": Job("local_sgd", feed="unequal shards", num_workers=32),
    "a random optimiser": Job("data_parallel_sgd", {"optimizer": optax.noisy_sgd(0.1, key=0)}),
}


@pytest.mark.parametrize("is_on_at_first", [True, False])
@pytest.mark.parametrize("name", RESUMED)
def test_the_switch_is_no_part_of_a_run(name, is_on_at_first, tmp_path):
    """Any warning would be an error."""
    job, key = RESUMED[name], jax.random.key(0)
    job.by_run(key, run_dir=tmp_path, num_steps=1, engine=is_on_at_first)
    found = job.by_run(key, run_dir=tmp_path, engine=not is_on_at_first)
    expected = job.by_run(key)
    assert_close(found[0], expected[0], **ROUNDING)
    assert_close(found[1]["loss"], expected[1]["loss"], **ROUNDING)


@pytest.mark.parametrize(("is_on_at_first", "is_on_later"), [(True, True), (True, False), (False, True)])
def test_a_key_in_the_state_resumes_with_either_setting(is_on_at_first, is_on_later, tmp_path):
    algorithm, params, feed, _, _ = SYNCHRONOUS.parts()
    start = partial(run.run, with_a_key(algorithm), params, feed, key=jax.random.key(0))
    start(num_steps=2, run_dir=tmp_path, engine=is_on_at_first)
    found = start(num_steps=4, run_dir=tmp_path, engine=is_on_later)
    assert_close(found.params, start(num_steps=4).params, **ROUNDING)


@pytest.mark.parametrize("devices_per_worker", [1, 2])
@pytest.mark.parametrize("name", ["local_sgd", "parameter_server_sgd"])
def test_the_convolutions_of_a_gpu_give_the_reference_on_a_mesh(name, devices_per_worker):
    job, key = Job(name, model=convolving, devices_per_worker=devices_per_worker), jax.random.key(0)
    with platforms.tracing_for("gpu"):
        found = job.by_run(key)
    assert_agree(found, job.by_reference(key))


def test_the_choices_of_a_gpu_are_no_part_of_a_run(tmp_path):
    """Any warning would be an error."""
    job, key = RESUMED["convolutions"], jax.random.key(0)
    with platforms.tracing_for("gpu"):
        with choices.trying(**choices.PLAIN._asdict()):
            job.by_run(key, run_dir=tmp_path, num_steps=1)
        assert_close(job.by_run(key, run_dir=tmp_path)[0], job.by_run(key)[0], **ROUNDING)


@pytest.mark.parametrize(
    ("platform", "room", "expected"),
    [("gpu", 20, 7), ("gpu", 6.5, 4), ("gpu", 3.5, 3), ("gpu", 1.5, 0), ("cpu", 6.5, 0)],
)
def test_as_many_seeds_step_at_once_as_fit(platform, room, expected, monkeypatch):
    """`room` counts the steps that fit; groups are made equal."""
    algorithm, params, feed, _, _ = SYNCHRONOUS.parts()
    key = jax.random.key(0)
    monkeypatch.setattr(_launch.costs, "of", lambda _: SimpleNamespace(memory=1e9))
    monkeypatch.setattr(
        _launch.limits, "device_memory", lambda: SimpleNamespace(num_bytes=1e9 * room / _launch.BATCH_SHARE)
    )
    program = _program.Program(algorithm, (), False, True, None)
    with platforms.tracing_for(platform):
        assert _launch._lanes_at_once(program, key, algorithm.init(key, params), feed, 7, 0) == expected


def is_on_in_a_step():
    return {"is_on": metrics.metric(lambda _: _engine.is_on(), 1)}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("variable", "engine", "expected"),
    [("", None, True), ("0", None, False), ("Off", None, False), ("0", True, True), ("1", False, False)],
)
def test_the_argument_comes_before_the_environment(variable, engine, expected, monkeypatch):
    monkeypatch.setenv("ELASTIC_JAX_ENGINE", variable)
    build = partial(synchronous_sgd.build, oracles.from_loss(lambda x, y: (x - y) ** 2), num_workers=2)
    given = {"num_steps": 1, "key": jax.random.key(0), "metrics": is_on_in_a_step(), "engine": engine}
    assert run.run(build(), 0.0, np.ones(2), **given).history["is_on"][1].item() is expected
    swept = run.sweep(build, 0.0, np.ones(2), over={"step_size": [0.1]}, **given)
    assert swept.history["is_on"][1].item() is expected


def test_wrong_values_of_the_switch_are_named(monkeypatch):
    start = partial(SYNCHRONOUS.by_run, jax.random.key(0))
    with pytest.raises(TypeError, match="engine = 'off'"):
        start(engine="off")
    monkeypatch.setenv("ELASTIC_JAX_ENGINE", "never")
    with pytest.raises(ValueError, match="ELASTIC_JAX_ENGINE = 'never' cannot be read; it must be 0 or 1"):
        start()


def test_the_setting_reaches_runs_side_by_side():
    with _engine.switched(False):
        assert run.side_by_side(lambda _: _engine.is_on(), range(2)) == [False, False]


@pytest.mark.usefixtures("as_users_run")
@pytest.mark.parametrize("name", ["mlp", "cnn", "transformer", "quadratic"])
def test_the_first_parameters_do_not_depend_on_the_switch(name):
    """A folder has their checksum."""
    problem = problems.problem(name).build(num_workers=2)
    with _engine.switched(False):
        plain = problem.init(jax.random.key(0))
    assert_same(problem.init(jax.random.key(0)), plain)


@pytest.mark.ci
@pytest.mark.usefixtures("as_users_run")
def test_the_flag_resumes_a_run_with_its_proofs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    command = ("train", "--algorithm", "delayed_sgd", "--problem", "quadratic", "--prove", "--json")
    assert exit_status(*command, "whole.json", "--num-steps", 20, "--run-dir", "whole") == 0
    assert exit_status(*command, "plain.json", "--num-steps", 11) == 0
    monkeypatch.setattr(_program, "_step_with_metrics", lambda *_: pytest.fail("the engine is on"))
    assert exit_status(*command, "plain.json", "--num-steps", 20, "--no-engine") == 0
    whole, plain = (json.loads((tmp_path / f"{name}.json").read_text()) for name in ("whole", "plain"))
    assert plain["final"]["objective"] == pytest.approx(whole["final"]["objective"], rel=1e-5)
    assert plain["config"] == whole["config"]
