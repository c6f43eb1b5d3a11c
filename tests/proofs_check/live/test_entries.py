"""The checks on weights of very different sizes, on a sample of a large model, and the place of a violation."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import NamedSharding, PartitionSpec
from wording import says

import elastic_jax as ej
import proofs_check
from elastic_jax import algorithms, base, oracles, run, stacked
from elastic_jax.routes._route import squared_length, squared_lengths
from proofs_check import live
from proofs_check.live import carried, entries, lockstep, magnitudes, rounding

pytestmark = [pytest.mark.usefixtures("as_users_run"), pytest.mark.filterwarnings(r"ignore:.* violated at step")]

RANDOM = np.random.default_rng(0)
DATA = RANDOM.normal(size=(4, 3)).astype(np.float32)
KEY = jax.random.key(0)


def normal(*shape):
    return RANDOM.normal(size=shape).astype(np.float32)


PARAMS = {"dense": {"bias": np.zeros(7, np.float32), "kernel": 0.1 * normal(50, 7)}, "norm": 0.1 * normal(100)}
PARAMS["norm"][0] = 18


def loss(params, row):
    return sum(jnp.sum((leaf - row[0]) ** 2) for leaf in jax.tree.leaves(params))


def local_adamw(fault=None, name="local_sgd", **more):
    """`fault(new state, info)` returns the state that the step keeps from step 2 on."""
    build = algorithms.variant(name).build
    healthy = build(oracles.from_loss(loss), num_workers=4, period=2, optimizer=optax.adamw(5e-5), **more)

    def step(key, state, data):
        new, info = healthy.step(key, state, data)
        return stacked.where(state.num_steps >= 2, fault(new, info), new), info

    return healthy._replace(step=step) if fault else healthy


def check(algorithm, params=PARAMS, **options):
    return proofs_check.check_run(algorithm, params, DATA, **{"num_steps": 4, "key": KEY, "progress": False} | options)


def text_of(summary):
    return " ".join(str(summary).split())


def reasons(summary):
    return {each.id: each.reason for each in summary.verdicts if each.verdict == "violated"}


def nudge(index, new, info):
    """Add half an update to one entry of worker 2."""
    rows = new.local_params
    return new._replace(local_params=rows | {"norm": rows["norm"].at[2, index].add(2.5e-5)})


@pytest.fixture
def small_samples(monkeypatch):
    """The kernel and `norm` are then sampled with the strides 37 and 11."""
    for name, value in {"LARGE_MODEL": 0, "LARGE_LEAF": 16, "SAMPLE_SIZE": 10}.items():
        monkeypatch.setattr(entries, name, value)


def test_one_large_weight_leaves_the_others_checked():
    text = text_of(check(local_adamw()))
    assert "Yes, all 4 steps." in text
    assert "at least 90 %" in text
    assert "about 140 % in the largest, 18 in `norm`" in text  # 32 eps · 18 / 5e-5


def test_a_violation_names_its_leaf_and_worker():
    with pytest.warns(UserWarning, match=r"route .*step 2: .*`norm`.*worker 2"):
        summary = check(local_adamw(partial(nudge, 5)))
    assert reasons(summary) == {"EC:I1": "in the leaf `norm`", "route": "in the leaf `norm` of worker 2"}
    assert says(text_of(summary), "In step 2, route … `norm` of worker 2.")


@pytest.mark.slow
def test_a_place_is_kept_over_seeds_and_a_restart(tmp_path):
    algorithm = local_adamw(partial(nudge, 5))
    check(algorithm, seeds=2, run_dir=tmp_path, num_steps=3)
    assert reasons(check(algorithm, seeds=2, run_dir=tmp_path, num_steps=6))["route"].endswith("`norm` of worker 2")


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, 20_000])
def test_a_nan_in_a_large_leaf_of_an_optimiser_is_a_violation(size):
    def spoil(new, info):
        moments = new.opt_states[0]
        return new._replace(opt_states=(moments._replace(mu=moments.mu.at[1, 50].set(jnp.nan)), *new.opt_states[1:]))

    assert reasons(check(local_adamw(spoil), normal(size), num_steps=3)) == {"optimizers": "at worker 1"}
    assert np.isnan(magnitudes.largest_error(jnp.ones(size).at[50].set(jnp.nan)))


ROTATION = np.linalg.qr(normal(100, 100).astype(float))[0].astype(np.float32)


@pytest.mark.slow
def test_a_step_that_rotates_the_parameters_keeps_the_allowance_of_the_leaf():
    def rotate_and_back(new, info):
        return new._replace(local_params=new.local_params @ ROTATION @ ROTATION.T)

    start = np.zeros(100, np.float32)
    start[0] = 1000
    assert not reasons(check(local_adamw(rotate_and_back), start))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("outer", "verdict"),
    [(optax.sgd(0.7, 0.9), "holds"), (optax.chain(optax.clip_by_global_norm(1e-4), optax.sgd(0.7)), "undecided")],
)
def test_an_equation_that_takes_a_norm_keeps_the_allowance_of_the_leaf(outer, verdict):
    summary = check(local_adamw(name="outer_optimizer_sgd", outer_optimizer=outer))
    verdicts = {each.id: each.verdict for each in summary.verdicts}
    assert (verdicts["outer_step"], verdicts["route"]) == (verdict, "holds")


@pytest.mark.parametrize("shape", [(50257, 768), (768, 3072), (2**15,), (3, 3, 64, 64), (2**14 + 1,)])
def test_a_sample_has_entries_of_every_column(shape):
    stride = entries.stride_of(shape, is_sampled=True)
    sample = np.arange(0, np.prod(shape), stride)
    assert entries.SAMPLE_SIZE / 2 < len(sample) == entries.num_compared(shape, stride) <= entries.SAMPLE_SIZE
    assert len(np.unique(sample % shape[-1])) == min(shape[-1], len(sample))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("index", "all_entries", "is_noticed"), [(13, False, True), (5, False, False), (5, True, True)]
)
def test_a_sample_is_named_and_misses_only_other_entries(index, all_entries, is_noticed, small_samples):
    """In the faulty steps 2 and 3, the sample has the entries 2 and 3 modulo 11."""
    summary = check(local_adamw(partial(nudge, index)), all_entries=all_entries)
    assert ("route" in reasons(summary)) == is_noticed
    assert ("sample of 27 of the 457" in text_of(summary)) != all_entries


@pytest.mark.slow
def test_distances_and_finiteness_cover_the_entries_outside_the_sample(small_samples):
    sampled, whole = (check(local_adamw(), all_entries=each, every=1) for each in (False, True))
    np.testing.assert_allclose(sampled.distances, whole.distances, rtol=1e-5)
    np.testing.assert_allclose(sampled.bound_in_updates, whole.bound_in_updates, rtol=1e-5)

    def overflow(new, info):
        rows = new.local_params
        return new._replace(local_params=rows | {"norm": rows["norm"].at[2, 5].set(jnp.inf)})

    with pytest.raises(run.Diverged) as raised:
        check(local_adamw(overflow))
    found = live.verdicts(live.checks(local_adamw(), PARAMS), raised.value.result.history[live.NAME][1])[0]
    assert (found.id, found.first_violated, found.reason) == ("finite", 2, "in the leaf `norm`")


@pytest.mark.slow
def test_a_run_that_began_on_a_sample_cannot_end_with_all_entries(small_samples, tmp_path):
    check(local_adamw(), run_dir=tmp_path, num_steps=2)
    with pytest.raises(run.ConfigMismatch, match="all_entries"):
        check(local_adamw(), run_dir=tmp_path, all_entries=True)


@pytest.mark.slow
def test_a_check_of_the_user_gets_all_entries(small_samples):
    def differs_outside_the_sample(step):
        errors = stacked.zeros(step.params)
        return rounding.close(step, errors | {"norm": errors["norm"].at[5].set(1)})

    checks = (*live.checks(local_adamw(), PARAMS), live.Check("own", "claim", differs_outside_the_sample))
    result = run.run(local_adamw(), PARAMS, DATA, num_steps=1, key=KEY, metrics={live.NAME: live.metric(checks)})
    assert live.verdicts(checks, result.history[live.NAME][1])[-1].verdict == "violated"


def train(tx, params, loss=loss):
    def step(params, state):
        updates, state = tx.update(jax.vmap(jax.grad(loss))(params, DATA), state, params)
        return optax.apply_updates(params, updates), state

    return jax.jit(step, donate_argnums=(0, 1)), params, jax.eval_shape(tx.init, params)


@pytest.mark.slow
def test_a_sample_leaves_the_updates_of_an_own_loop_unchanged(small_samples):
    tx = ej.as_optax(ej.presets.diloco, num_workers=4, period=2)
    ends = []
    for each in (tx, proofs_check.checked(tx)):
        step, params, _ = train(each, tx.replicate(PARAMS))
        state = each.init(params)
        for _ in range(4):
            params, state = step(params, state)
        ends.append(params)
    np.testing.assert_equal(*jax.device_get(ends))
    assert "It moves, and has reached" in text_of(each.summary(state))


@pytest.mark.optimized
def test_the_checks_of_a_large_network_need_less_than_one_copy_for_each_worker():
    model = {name: jax.ShapeDtypeStruct((512, 512), np.float32) for name in "abcdefgh"}

    def loss_of_network(params, row):
        activations = jnp.resize(row, (8, 512))
        for kernel in params.values():
            activations = jnp.tanh(activations @ kernel)
        return jnp.mean(activations**2)

    def copies(tx):
        step, *inputs = train(tx, jax.eval_shape(tx.replicate, model), loss_of_network)
        return step.lower(*inputs).compile().memory_analysis().temp_size_in_bytes / stacked.num_bytes(model)

    tx = ej.as_optax(ej.presets.diloco, num_workers=4, period=2)
    plain, sampled, whole = map(copies, (tx, proofs_check.checked(tx), proofs_check.checked(tx, all_entries=True)))
    assert sampled < plain + 4 < whole


def test_a_sample_does_not_gather_a_split_leaf():
    mesh = jax.make_mesh((4,), ("model",), axis_types=(jax.sharding.AxisType.Auto,))
    leaves = [
        jax.device_put(normal(*shape), NamedSharding(mesh, PartitionSpec(None, "model")))
        for shape in [(256, 512), (8, 8)]
    ]

    @jax.jit
    def gather(leaves):
        blocks = entries.blocks_of(leaves, is_sampled=True, is_split=entries.is_split(leaves))
        return [block.gather(leaves) for block in blocks]

    assert "all-gather" not in gather.lower(leaves).compile().as_text()
    sample = np.asarray(leaves[0]).ravel()[::17]
    np.testing.assert_array_equal(np.ravel(gather(leaves)[1])[: len(sample)], sample)


@pytest.mark.parametrize(
    ("name", "devices_per_worker", "is_split"),
    [("local_sgd", 1, False), ("local_sgd", 2, True), ("asynchronous_sgd", 1, True)],
)
def test_leaves_are_packed_on_a_mesh_that_splits_only_workers(name, devices_per_worker, is_split):
    mesh = ej.devices.make_mesh(4, devices_per_worker=devices_per_worker)
    state = algorithms.variant(name).build(oracles.from_loss(loss), num_workers=4).init(KEY, PARAMS)
    blocks, _ = carried.layout_of(ej.devices.place(PARAMS, mesh), state, 4, is_sampled=False)
    assert len(blocks) == (3 if is_split else 1)


TREE = [normal(), normal(1), normal(4), normal(4, 4), normal(0, 3), normal(33, 2), normal(5, 3, 4)]
ROWS = [normal(4, *leaf.shape) for leaf in TREE]
WEIGHTS = normal(4)
FUNCTIONS = {
    "sum over workers": lambda rows, x, w: stacked.subtract(stacked.weighted_sum(w, rows), x),
    "mixing": lambda rows, _x, w: stacked.weighted_sum(jnp.outer(w, w), rows),
    "a factor per row": lambda rows, _x, w: stacked.only_rows(w > 0, stacked.scale_rows(w, rows)),
    "a factor per leaf": lambda _rows, x, w: [leaf * w[index % 4] + index % 2 for index, leaf in enumerate(x)],
    "some leaves": lambda _rows, x, _w: [jnp.exp(leaf) if leaf.ndim % 2 else 1 / leaf for leaf in x],
    "a condition": lambda rows, x, w: jax.lax.cond(w[0] > w[1], lambda: stacked.worker_mean(rows), lambda: x),
    "the other branch": lambda rows, x, w: jax.lax.cond(w[0] < w[1], lambda: stacked.worker_mean(rows), lambda: x),
    "a transpose": lambda _rows, x, _w: [leaf @ leaf.T + leaf.T if leaf.shape == (4, 4) else leaf for leaf in x],
    "a product": lambda _rows, x, w: [jnp.outer(w, w) @ leaf if leaf.shape[:1] == (4,) else leaf for leaf in x],
    "a mean per column": lambda _rows, x, _w: [leaf - leaf.mean(0, keepdims=True) if leaf.ndim else leaf for leaf in x],
    "a sign": lambda rows, _x, _w: [jnp.sign(leaf.sum(0)) for leaf in rows],
    "Adam": lambda _rows, x, _w: optax.adamw(0.1).update(x, optax.adamw(0.1).init(x), x)[0],
    "clipping": lambda _rows, x, _w: optax.clip_by_global_norm(1).update(x, ())[0],
}


@pytest.mark.parametrize("name", FUNCTIONS)
@pytest.mark.parametrize("is_sampled", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_packing_the_operands_gives_the_packed_result(name, is_sampled, small_samples, monkeypatch):
    monkeypatch.setattr(entries, "LARGE_LEAF", 16 if is_sampled else 64)
    blocks, model = carried.layout_of(TREE, (), 4, is_sampled=is_sampled)

    def as_written(*inputs):
        result = FUNCTIONS[name](*inputs)
        length = squared_lengths(result, inputs[1]) if result[0].ndim else squared_length(result)
        return [block.gather(result) for block in blocks], length

    @jax.jit
    def both(*inputs):
        return lockstep.evaluate(partial(as_written, *inputs), blocks, model), as_written(*inputs)

    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-6), *both(ROWS, TREE, WEIGHTS))


def test_an_operation_is_traced_once_for_all_leaves():
    params = [np.zeros(size, np.float32) for size in range(2, 30)]
    algorithm = local_adamw(name="outer_optimizer_sgd")
    metric = live.metric(live.checks(algorithm, params)).measure
    state = jax.eval_shape(algorithm.init, KEY, params)
    new_state, info = jax.eval_shape(algorithm.step, base.step_key(KEY, 0), state, DATA)
    moment = ej.metrics.Moment(np.int32(0), params, params, info, state, new_state, DATA, KEY)
    assert str(jax.make_jaxpr(metric.update)(metric.start(), moment)).count("dot_general") < len(params)
