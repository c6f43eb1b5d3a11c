"""Several seeds cost what as many runs cost: what is not due is not computed, in a batch or else in a loop."""

import json
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from commands import exit_status
from jax import lax

from elastic_jax import algorithms, base, compressors, metrics, oracles, run
from elastic_jax._core import limits
from elastic_jax._engine import batching
from elastic_jax._engine.jaxprs import equations
from elastic_jax.algorithms import adasync_sgd, ia2_sgd, local_sgd, outer_optimizer_sgd, scaffnew_sgd, synchronous_sgd
from elastic_jax.run import _launch, _loop, _program, _seeds

N = 4
KEY = jax.random.key(3)
PARAMS = jnp.array([1.0, -2.0, 0.5])
CENTERS = jnp.arange(N, dtype=jnp.float64)[:, None] / 7


def noisy_loss(params, center, key):
    noise = jax.random.normal(key, params.shape, params.dtype)
    return 0.5 * jnp.sum((params - center) ** 2) + 0.1 * jnp.vdot(noise, params)


ORACLE = oracles.from_loss(noisy_loss, takes_key=True)


def build(module, **given):
    return module.build(ORACLE, num_workers=N, **{"step_size": 0.1, **given})


def start(algorithm, params=PARAMS, data=CENTERS, **given):
    return run.run(algorithm, params, data, **{"num_steps": 9, "key": KEY, "progress": False, **given})


def num_conditions(function, *given):
    return sum(each.primitive.name == "cond" for each in equations(jax.make_jaxpr(function)(*given).jaxpr))


class TracedError(Exception):
    """Ends a run before it is compiled, with the number of conditions in its loop."""


@pytest.fixture
def conditions(monkeypatch):
    """Return a function that counts the conditions in the loop which a call of `run` or `sweep` would compile."""

    def execute(loop, *_):
        given = loop._arguments(loop.lanes[0], 1)
        raise TracedError(num_conditions(partial(_program.advance, loop.program), *given))

    def count(call, *args, **given):
        with monkeypatch.context() as patch:
            patch.setattr(_launch, "execute", execute)
            with pytest.raises(TracedError) as stopped:
                call(*args, **given)
        return stopped.value.args[0]

    return count


def conditions_in_a_batch(algorithm, keys, **sharing):
    """Return how many conditions one run has, and how many of them three lanes keep."""
    state = jax.eval_shape(algorithm.init, KEY, PARAMS)
    single = _program.Program(algorithm, (), False, False, None)
    batched = single._replace(is_batched=True, shared=_seeds.plan(algorithm, KEY, PARAMS, CENTERS, **sharing).shared)
    many = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct((3, *leaf.shape), leaf.dtype), (keys, state))
    return [
        num_conditions(partial(_program.step, program), keys, jnp.int32(0), state, CENTERS)
        for program, (keys, state) in ((single, (keys, state)), (batched, many))
    ]


@pytest.mark.slow
@pytest.mark.parametrize("name", algorithms.variants())
def test_a_batch_keeps_every_condition_or_the_loss_is_noticed(name):
    algorithm = build(algorithms.variant(name))
    alone, batched = conditions_in_a_batch(algorithm, KEY, seeds=3)
    with pytest.MonkeyPatch.context() as patch:  # every lost condition counts
        patch.setattr(_seeds, "_bytes_of_all_branches", lambda _: np.inf)
        strategy, shared = _seeds.plan(algorithm, KEY, PARAMS, CENTERS, seeds=3)
    assert any(shared.state)
    assert batched == alone or strategy == "loop"


@pytest.mark.slow
@pytest.mark.parametrize("wrap", [lambda step: step, jax.jit])
def test_a_shared_schedule_keeps_the_conditions_that_depend_on_it(wrap):
    algorithm = build(scaffnew_sgd)
    algorithm = algorithm._replace(step=wrap(algorithm.step))
    alone, batched = conditions_in_a_batch(algorithm, jax.random.split(KEY), seeds=3, share_schedule=True)
    assert batched == alone > 0


@pytest.mark.slow
def test_seeds_compress_only_when_it_is_due(conditions):
    diloco = build(outer_optimizer_sgd, period=5, compressor=compressors.top_k(0.5), error_feedback=True)
    assert conditions(start, diloco, seeds=4, seed_strategy="vmap") == conditions(start, diloco) > 0


@pytest.mark.slow
def test_counters_of_optimisers_and_conditions_of_metrics_stay_unbatched(conditions):
    def update(grads, count, _=None):
        return lax.cond(is_odd(count), jnp.negative, jnp.zeros_like, grads), count + 1

    optimizer = optax.GradientTransformation(lambda _: jnp.int32(0), update)
    algorithm = algorithms.variant("parameter_server_sgd").build(ORACLE, num_workers=N, optimizer=optimizer)

    def measure(moment):
        return lax.cond(is_odd(moment.state.num_steps), jnp.sum, jnp.max, moment.params)

    measured = {"own": metrics.Metric(measure, 1)}
    plain = conditions(start, algorithm)
    assert conditions(start, algorithm, metrics=measured, seeds=3) == plain + 1 > 1


def is_odd(step):
    return step % 2 == 1


@pytest.mark.slow
def test_the_points_of_a_sweep_with_one_seed_share_its_coins(conditions):
    given = {"over": {"step_size": [0.1, 0.2]}, "num_steps": 9, "key": KEY, "progress": False}
    sweep = partial(run.sweep, partial(build, scaffnew_sgd), PARAMS, CENTERS, **given)
    assert conditions(sweep) == conditions(start, build(scaffnew_sgd)) > conditions(sweep, seeds=2)


class Own(NamedTuple):
    """A user's variant with a threshold, a count of steps, and two values that differ only after some steps."""

    params: Any
    ticks: Any
    threshold: Any
    drawn: Any
    late: Any


def own(threshold=2.5):
    plain = build(synchronous_sgd)

    def init(key, params):
        return Own(params, jnp.int32(0), jnp.asarray(threshold, params.dtype), jnp.zeros(()), jnp.zeros(()))

    def step(key, state, data):
        stepped, info = plain.step(key, plain.init(key, state.params), data)
        is_late = state.ticks.astype(float) > state.threshold
        params = lax.cond(is_late, lambda x: x * 0.5 + state.late, jnp.negative, stepped.params)
        drawn = jax.random.uniform(base.split_key(key).samples)
        return Own(params, state.ticks + 1, state.threshold, drawn, state.drawn), info

    return plain._replace(init=init, step=step, global_params=lambda state: state.params)


def test_equal_leaves_are_found_by_what_they_depend_on():
    shared = _seeds.plan(own(), KEY, PARAMS, CENTERS, seeds=3).shared
    assert Own(*shared.state) == Own(params=False, ticks=True, threshold=True, drawn=False, late=False)


@pytest.mark.slow
@pytest.mark.parametrize("sharing", [{}, {"seeds": 2}, {"seeds": 2, "share_schedule": True}])
def test_points_that_differ_in_a_condition_equal_separate_runs(sharing):
    given = {"over": {"threshold": [1.5, 4.5]}, "num_steps": 9, "key": KEY, "progress": False, **sharing}
    batched, looped = (run.sweep(own, PARAMS, CENTERS, seed_strategy=each, **given) for each in ("vmap", "loop"))
    np.testing.assert_allclose(batched.params, looped.params, rtol=1e-12)
    assert not np.allclose(*batched.params)


@pytest.mark.slow
@pytest.mark.parametrize("module", [scaffnew_sgd, ia2_sgd])
def test_seeds_with_one_schedule_equal_separate_runs(module):
    given = {"seeds": 3, "share_schedule": True, "num_steps": 30, "metrics": {"loss": metrics.loss(3)}}
    batched, looped = (start(build(module), seed_strategy=each, **given) for each in ("vmap", "loop"))
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-6), batched[:3], looped[:3])
    assert not np.allclose(*batched.params[:2])


@pytest.mark.slow
def test_a_stored_run_whose_counters_differ_keeps_them(tmp_path):
    """The user has changed `init` since the run began."""

    def drawing(key, params):
        return own().init(key, params)._replace(ticks=jax.random.randint(key, (), -9, 9, jnp.int32))

    is_first = True
    algorithm = own()._replace(init=lambda key, params: (drawing if is_first else own().init)(key, params))
    whole = start(algorithm, seeds=3)
    start(algorithm, seeds=3, num_steps=4, run_dir=tmp_path)
    is_first = False
    jax.clear_caches()
    resumed = start(algorithm, seeds=3, run_dir=tmp_path, on_change="continue")
    assert len(set(whole.state.ticks.tolist())) > 1
    jax.tree.map(np.testing.assert_array_equal, resumed.state, whole.state)


def shift(carry):
    return carry[0] + 1, carry[2], carry[3], carry[3]


FLOWS = {  # functions of an equal and a different number
    "branches": lambda same, own: lax.cond(same > 0, lambda: (same, own, same), lambda: (same, same, own)),
    "choice": lambda same, own: lax.cond(own > 0, lambda: (same,), lambda: (-same,)),
    "scan": lambda same, own: lax.scan(lambda c, _: (shift(c), c[1]), (same, same, same, own), length=3),
    "while": lambda same, own: lax.while_loop(lambda c: c[0] < 3, shift, (same, same, same, own)),
    "length": lambda same, own: lax.while_loop(lambda c: c[1] < 3, shift, (same, same, same, own)),
    "call": lambda same, own: jax.jit(lambda a, b: (a + 1, a + b))(same, own),
    "barrier": lambda same, own: lax.optimization_barrier((same, own)),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FLOWS)
def test_what_differs_is_what_jax_batches(name):
    def is_batched(place):
        try:
            jax.eval_shape(jax.vmap(lambda x: jax.tree.leaves(FLOWS[name](1.0, x))[place], out_axes=None), jnp.ones(2))
        except ValueError:
            return True
        return False

    flow = batching.follow(jax.make_jaxpr(FLOWS[name])(1.0, 1.0).jaxpr, [False, True])
    assert flow.differs == [is_batched(place) for place in range(len(flow.differs))]
    assert len(flow.choices) == (name in ("choice", "length"))


def strategy(module, size, data=CENTERS, **sharing):
    return _seeds.plan(build(module), KEY, jax.ShapeDtypeStruct((size,), PARAMS.dtype), data, **sharing).strategy


def test_large_states_are_looped_and_many_small_ones_batched():
    assert strategy(local_sgd, 10_000, seeds=4) == "loop"
    assert strategy(local_sgd, 20, seeds=4) == strategy(local_sgd, 10_000, seeds=1000) == "vmap"


@pytest.mark.parametrize("module", [scaffnew_sgd, adasync_sgd])
def test_conditions_that_depend_on_the_seed_are_looped_if_they_guard_much(module, monkeypatch):
    assert strategy(module, 20, seeds=1000) == "vmap"
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    assert strategy(module, 10**8, seeds=4) == "loop"
    assert strategy(module, 20, seeds=4) == strategy(local_sgd, 10**8, seeds=4) == "vmap"


@pytest.mark.slow
def test_a_small_state_is_looped_if_its_condition_reads_many_data():
    oracle = oracles.from_loss(lambda params, rows: jnp.mean((rows @ params) ** 2))
    algorithm = adasync_sgd.build(oracle, num_workers=N)
    assert start(algorithm, data=jnp.ones((N, 5000, 3)), seeds=4).seed_strategy == "loop"


@pytest.mark.slow
def test_chunks_of_many_looped_seeds_grow_although_the_first_is_mostly_overhead():
    loop = _loop.Loop(None, [None] * 200, None, None, num_steps=1000, done=1, chunk=None)
    loop.last_length, loop.seconds_per_step = 1, 0.2
    assert loop._next_length() >= 8


@pytest.mark.parametrize(
    ("seconds", "done", "length"),
    [(1 / 64, 1, 19), (1 / 8, 1, 10), (1 / 8, 1600, 16), (1 / 8, 10**6, 24), (0.5, 1, 6), (5.0, 1, 1)],
)
def test_chunks_of_slow_steps_and_of_long_runs_grow_to_three_seconds(seconds, done, length):
    loop = _loop.Loop(None, [None], None, None, num_steps=10**7, done=done, chunk=None)
    loop.last_length, loop.seconds_per_step = 2, seconds
    assert loop._next_length() == length


@pytest.mark.slow
def test_the_measurements_of_looped_seeds_count_as_memory(monkeypatch):
    monkeypatch.setattr(limits, "device_memory", lambda: limits.Memory(2**30, "this test"))
    monkeypatch.setattr(_launch, "_create_loop", pytest.fail)
    with pytest.raises(ValueError, match=r"seeds = 10000.*state.*measurements"):
        start(build(local_sgd), seeds=10_000, seed_strategy="loop", metrics={"loss": metrics.loss(1)})


@pytest.mark.slow
@pytest.mark.parametrize(("size", "begun"), [(10_000, "vmap"), (3, "loop")])
def test_a_stored_run_keeps_its_strategy(tmp_path, size, begun):
    algorithm, params = build(local_sgd), jnp.ones(size)
    assert strategy(local_sgd, size, seeds=2) != begun
    start(algorithm, params, num_steps=4, seeds=2, seed_strategy=begun, run_dir=tmp_path)
    resumed = start(algorithm, params, seeds=2, run_dir=tmp_path)
    assert resumed.seed_strategy == json.loads((tmp_path / "config.json").read_text())["run"]["seed_strategy"] == begun
    np.testing.assert_array_equal(resumed.params, start(algorithm, params, seeds=2, seed_strategy=begun).params)


def test_seeds_form_a_batch_only_if_their_activations_fit(monkeypatch):
    def loss(weights, inputs):
        return jnp.mean(jnp.tanh(jnp.tile(inputs, (1000, 1)) @ weights))

    algorithm = local_sgd.build(oracles.from_loss(loss), num_workers=2, period=1)
    train = partial(run.run, algorithm, jnp.eye(4), jnp.ones((2, 4)), num_steps=1, key=jax.random.key(0))
    monkeypatch.setattr(limits, "device_memory", lambda: limits.Memory(1e6, "a test"))  # one activation has 64 kB
    assert train(seeds=2).seed_strategy == "vmap"
    assert train(seeds=16).seed_strategy == "loop"
    assert train(seeds=16, seed_strategy="vmap").seed_strategy == "vmap"


@pytest.mark.slow
@pytest.mark.parametrize("command", ["train", "sweep --over step_size=0.01,0.1"])
def test_a_flag_chooses_the_strategy(command, tmp_path):
    flags = "--algorithm local_sgd --problem quadratic --num-steps 20 --num-seeds 2 --seed-strategy loop"
    assert exit_status(*command.split(), *flags.split(), "--run-dir", tmp_path) == 0
    assert {json.loads(path.read_bytes())["run"]["seed_strategy"] for path in tmp_path.rglob("config.json")} == {"loop"}


@pytest.mark.slow
def test_a_swept_zero_that_would_leave_out_a_part_of_the_state_runs_in_a_loop_too():
    options = {"over": {"prediction": [0.0, 1.0]}, "num_steps": 6, "key": jax.random.key(0)}
    sweep = partial(run.sweep, partial(build, algorithms.pipeline_sgd, leaf_delays=2), PARAMS, CENTERS, **options)
    np.testing.assert_allclose(sweep(seed_strategy="loop").params, sweep(seed_strategy="vmap").params, rtol=1e-5)
