"""`as_optax` in the loops that people have. `laws.law_own_loop` compares every variant with its own step."""

import contextlib
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import jax_utils, nnx, serialization
from flax.training.train_state import TrainState
from jax._src import dispatch
from jax.sharding import AxisType, NamedSharding, PartitionSpec as P
from trees import assert_close
from wording import says

import elastic_jax as ej

pytestmark = [pytest.mark.usefixtures("as_users_run"), pytest.mark.slow, pytest.mark.ci]

CENTRES = np.random.default_rng(0).normal(size=(4, 10)).astype("float32")
START = {"bias": np.ones(2, "float32"), "kernel": np.linspace(-1, 1, 8, dtype="float32").reshape(2, 4)}
ADAMW = optax.adamw(optax.cosine_decay_schedule(0.05, 20))
KEY = jax.random.key(3)
METHODS = {
    "diloco": functools.partial(ej.presets.diloco, period=3),
    "streaming": functools.partial(ej.presets.streaming_diloco, period=4),
    "top_k": functools.partial(ej.presets.ddp, compressor=ej.compressors.top_k(0.25), error_feedback=True),
    "server": ej.algorithms.parameter_server_sgd.build,
    "swarm": ej.algorithms.swarm_sgd.build,
    "twice": functools.partial(ej.algorithms.k_batch_async_sgd.build, num_awaited=4),
}


@pytest.fixture(autouse=True)
def forget_failed_programs():
    """JAX raises the error of a callback again at each later `effects_barrier`, also in other tests."""
    yield
    dispatch.runtime_tokens.clear()


def loss(params, centre):
    return jnp.log(jnp.cosh(jnp.concatenate([params["bias"], params["kernel"].ravel()]) - centre)).sum()


def make(name="diloco", **more):
    return ej.as_optax(METHODS[name], **{"num_workers": 4, "optimizer": ADAMW, "key": KEY} | more)


@functools.cache
def reference(name, num_steps=8):
    algorithm = METHODS[name](ej.oracles.from_loss(loss), num_workers=4, optimizer=ADAMW)
    measured = {"bits": ej.metrics.bits_sent(1), "staleness": ej.metrics.staleness(1)}
    measured["elapsed"] = ej.metrics.metric(lambda moment: moment.info.elapsed, 1)
    return ej.run.run(algorithm, START, CENTRES, num_steps=num_steps, key=KEY, metrics=measured, progress=False)


def create(tx, params=None):
    return TrainState.create(apply_fn=None, params=tx.replicate(START) if params is None else params, tx=tx)


def step(state, centres):
    return state.apply_gradients(grads=jax.vmap(jax.grad(loss))(state.params, centres))


def train(state, num_steps=8, step=jax.jit(step, donate_argnums=0)):  # noqa: B008
    for _ in range(num_steps):
        state = step(state, CENTRES[np.asarray(state.tx.workers(state.opt_state))])
    return state


def assert_as_reference(tx, opt_state, name="diloco"):
    assert_close(jax.device_get(tx.global_params(opt_state)), reference(name).params, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("name", METHODS)
def test_a_train_state_gives_the_run_with_the_same_key(name):
    tx, result = make(name), reference(name)
    opt_state = train(create(tx)).opt_state
    assert_as_reference(tx, opt_state, name)
    assert_close(tx.model_params(opt_state), result.model_params, rtol=1e-5, atol=1e-5)
    assert_close(tx.stored_params(opt_state), result.stored_params, rtol=1e-5, atol=1e-5)
    for metric, read in {"bits": tx.bits_sent, "staleness": tx.staleness, "elapsed": tx.elapsed}.items():
        np.testing.assert_allclose(read(opt_state), result.history[metric][1][-1], rtol=1e-6)


def test_a_loop_without_jit_and_with_an_untyped_key():
    tx = make("server", key=jax.random.PRNGKey(3))
    assert_as_reference(tx, train(create(tx), step=step).opt_state, "server")


def test_it_can_be_made_under_jit():
    state = jax.jit(lambda: create(ej.as_optax(ej.algorithms.gossip_sgd.build, num_workers=4)))()
    assert train(state, 2).step == 2


def test_several_runs_are_not_taken_for_copies_of_one():
    tx, starts = make(), np.float32([[1, 1], [2, 2]])
    opt_states = jax.vmap(lambda start: tx.init(tx.replicate(start)))(starts)
    with pytest.raises(ValueError, match="several runs"):
        tx.global_params(opt_states)
    np.testing.assert_array_equal(jax.vmap(tx.global_params)(opt_states), starts)


def test_what_is_read_outlives_a_donated_state():
    tx = make("server")
    state = create(tx)
    read = [each(state.opt_state) for each in (tx.workers, tx.global_params, tx.stored_params)]
    train(state, 1)
    assert not any(leaf.is_deleted() for leaf in jax.tree.leaves(read))


def test_half_precision_hits_the_views():
    tx = make()
    state = train(create(tx, tx.replicate(jax.tree.map(jnp.bfloat16, START))))
    np.testing.assert_array_equal(state.params["kernel"], jnp.bfloat16(state.opt_state.variant.local_params["kernel"]))


def test_half_precision_that_the_updates_have_widened_is_named():
    tx = make(pure_half_precision=True)
    params = tx.replicate(jax.tree.map(jnp.bfloat16, START))
    with pytest.raises(ValueError, match=r"be bfloat16.*`optax.apply_updates`"):
        tx.update(params, tx.init(params), ej.stacked.wide(params))


def test_nnx():
    class Model(nnx.Module):
        def __init__(self):
            self.bias, self.kernel = (nnx.Param(jnp.asarray(leaf)) for leaf in START.values())

    @nnx.jit
    def nnx_step(model, optimizer):
        of_one = nnx.grad(lambda model, centre: loss({"bias": model.bias[...], "kernel": model.kernel[...]}, centre))
        optimizer.update(model, nnx.vmap(of_one)(model, CENTRES))

    tx, model = make(), Model()
    nnx.update(model, tx.replicate(nnx.state(model)))
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
    for _ in range(8):
        nnx_step(model, optimizer)
    trained = Model()
    nnx.update(trained, tx.global_params(optimizer.opt_state))
    np.testing.assert_allclose(trained.kernel[...], reference("diloco").params["kernel"], atol=1e-5)


def one_worker_step(state, centre):
    return state.apply_gradients(grads=jax.grad(loss)(state.params, centre))


@pytest.mark.parametrize("name", ["diloco", "top_k"])
def test_pmap(name):
    tx = make(name, axis_name="batch")
    state = jax_utils.replicate(create(tx, START))
    state = train(state, step=jax.pmap(one_worker_step, "batch", donate_argnums=0))
    assert_as_reference(tx, state.opt_state, name)


@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])
@pytest.mark.parametrize("name", ["streaming", "top_k"])
def test_shard_map(name, kind):
    tx, mesh = make(name, axis_name="data"), jax.make_mesh((4,), ("data",), (kind,))

    @jax.jit
    @functools.partial(jax.shard_map, mesh=mesh, in_specs=(P("data"), P(), P("data")), out_specs=(P("data"), P()))
    def spread(rows, opt_state, centres):
        params, centre = jax.tree.map(lambda leaf: leaf[0], (rows, centres))
        updates, opt_state = tx.update(jax.grad(loss)(params, centre), opt_state, params)
        return jax.tree.map(lambda leaf: leaf[None], optax.apply_updates(params, updates)), opt_state

    rows, centres = jax.device_put((tx.replicate(START), CENTRES), NamedSharding(mesh, P("data")))
    opt_state = tx.init(START)
    for _ in range(8):
        rows, opt_state = spread(rows, opt_state, centres)
    assert_as_reference(tx, opt_state, name)


@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])
@pytest.mark.parametrize("decay", [0, 0.1])
def test_a_shard_map_that_leaves_a_model_axis_to_the_compiler(kind, decay, caplog):
    tx = ej.as_optax(ej.presets.diloco, num_workers=2, period=2, optimizer=ADAMW, axis_name="data")
    mesh = jax.make_mesh((2, 2), ("data", "model"), (kind, kind))
    specs = {"in_specs": (P("data"), P(), P("data")), "out_specs": (P("data"), P())}

    @jax.jit
    @functools.partial(jax.shard_map, mesh=mesh, axis_names={"data"}, **specs)
    def spread(rows, opt_state, centres):
        updates, opt_state = tx.update(rows[0] - centres[0], opt_state, rows[0])
        return (1 - decay) * optax.apply_updates(rows[0], updates)[None], opt_state

    start = np.ones((2, 10), "float32")
    rows, centres = jax.device_put((start, CENTRES[:2]), NamedSharding(mesh, P("data", "model")))
    opt_state = tx.init(start[0])
    for _ in range(5):
        rows, opt_state = jax.block_until_ready(spread(rows, opt_state, centres))

    if decay:
        assert np.isnan(np.asarray(rows)).all()
        assert "step 1, params" in caplog.text
    else:
        oracle = ej.oracles.from_loss(lambda x, centre: jnp.sum((x - centre) ** 2) / 2)
        algorithm = ej.presets.diloco(oracle, num_workers=2, period=2, optimizer=ADAMW)
        result = ej.run.run(algorithm, start[0], CENTRES[:2], num_steps=5, key=KEY)
        np.testing.assert_allclose(np.asarray(rows), result.state.local_params, atol=1e-5)
        assert not caplog.text


@pytest.mark.parametrize("is_input_split", [True, False])
def test_changed_parameters_on_a_mesh_are_logged_and_spoil_the_updates(is_input_split, caplog):
    """An error in the callback would leave the other devices waiting, until XLA aborts the process."""
    split = NamedSharding(jax.make_mesh((4,), ("data",), (AxisType.Auto,)), P("data"))
    tx = make()
    params = tx.replicate(START)
    opt_state = tx.init(params)
    changed = jax.tree.map(lambda leaf: 2 * leaf, params)
    changed = jax.device_put(changed, split) if is_input_split else changed
    update = jax.jit(lambda params: tx.update(params, opt_state._replace(num_steps=3), params)[0], out_shardings=split)
    assert np.isnan(update(changed)["kernel"]).all()
    assert says(caplog.text, "NaN updates, … step 3, params")


@pytest.mark.parametrize("is_set", [False, True])
@pytest.mark.parametrize(
    ("name", "axis", "kind"),
    [("diloco", "data", AxisType.Auto), ("diloco", "data", AxisType.Explicit), ("twice", "workers", AxisType.Auto)],
)
def test_the_stacked_form_follows_the_users_mesh(name, axis, kind, is_set):
    mesh = jax.make_mesh((2, 2), (axis, "tensor"), (kind, kind))
    layout = {"bias": NamedSharding(mesh, P(axis)), "kernel": NamedSharding(mesh, P(axis, None, "tensor"))}

    @jax.jit
    def apply(state, grads):
        return state.apply_gradients(grads=grads)

    def sharded_step(state, centres):
        with jax.set_mesh(None):
            grads = jax.vmap(jax.grad(loss))(jax.device_get(state.params), centres)
        return apply(state, jax.device_put(grads, layout))

    def assert_split(state):
        tables = [leaf for leaf in jax.tree.leaves((state.params, state.opt_state)) if leaf.shape == (4, 2, 4)]
        assert len(tables) >= 2
        assert {leaf.addressable_shards[0].data.shape for leaf in tables} == {(2, 2, 2)}

    with jax.set_mesh(mesh) if is_set else contextlib.nullcontext():
        tx = make(name, key=jax.random.key(3))
        state = create(tx, jax.device_put(tx.replicate(START), layout))
        assert_split(state)
        state = train(state, step=sharded_step)
        assert_split(state)
        trained = jax.device_get(tx.global_params(state.opt_state))
    assert_close(trained, reference(name).params, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("saver", ["orbax", "flax"])
@pytest.mark.parametrize("name", ["streaming", "server"])
def test_a_saved_state_resumes_bit_for_bit(name, saver, tmp_path):
    """Streaming DiLoCo has empty arrays in its state, and this optimiser a typed key."""
    tx = make(name, optimizer=optax.chain(optax.add_noise(0.1, 0.5, key=jax.random.key(1)), ADAMW))
    state = train(create(tx), 3)
    if saver == "flax":
        restored = serialization.from_bytes(create(tx), serialization.to_bytes(state))
    else:
        with ocp.StandardCheckpointer() as checkpointer:
            checkpointer.save(tmp_path / "saved", state)
            checkpointer.wait_until_finished()
            restored = checkpointer.restore(tmp_path / "saved", create(tx))
    jax.tree.map(np.testing.assert_array_equal, train(restored, 5), train(state, 5))


def test_a_method_that_needs_losses_says_so():
    plateau = optax.chain(optax.sgd(0.1), optax.contrib.reduce_on_plateau(factor=0.5, patience=1))
    tx = make(optimizer=plateau)
    params = tx.replicate(START)
    opt_state = tx.init(params)
    with pytest.raises(ValueError, match=r"float\[4\].*value=losses"):
        tx.update(params, opt_state, params)
    with pytest.raises(TypeError, match=r"value = .*;.*float\[4\]"):
        tx.update(params, opt_state, params, value=1.0)
    for losses in ([1.0, 1.0, 1.0, 1.0], [2.0, 0.5, 0.5, 0.5]):
        updates, opt_state = tx.update(params, opt_state, params, value=jnp.array(losses))
        params = optax.apply_updates(params, updates)
    assert optax.tree_utils.tree_get(opt_state.variant.opt_states, "scale").tolist() == [0.5, 1, 1, 1]


def around(change):
    """Return a `build` of local SGD whose step is `change(step, key, state, data, oracle)`."""

    def build(oracle, **arguments):
        algorithm = ej.algorithms.local_sgd.build(oracle, **arguments)
        checked = algorithm.step.keywords["oracle"]
        return algorithm._replace(step=lambda *inputs: change(algorithm.step, *inputs, checked))

    return build


def scale_data(step, key, state, data, _):
    return step(key, state, jax.tree.map(lambda leaf: 2 * leaf, data))


def look_ahead(step, key, state, data, oracle):
    def twice(keys, views, data, workers):
        def advance(views, _):
            losses, grads = oracle(keys, views, data, workers)
            return ej.stacked.add(views, grads), (losses, grads)

        return jax.tree.map(lambda leaf: leaf[-1], jax.lax.scan(advance, views, length=2)[1])

    return step(key, state, data, oracle=twice)


@pytest.mark.parametrize(
    ("build", "arguments", "reason"),
    [
        (ej.algorithms.fedbuff_sgd.build, {}, r"views depend.*gradients"),
        (ej.algorithms.adasync_sgd.build, {}, "exactly once"),
        (around(look_ahead), {}, "exactly once"),
        (ej.algorithms.adsaga_sgd.build, {"num_functions": 3}, "picks its examples"),
        (around(scale_data), {}, "reads the data"),
        (METHODS["server"], {"axis_name": "batch"}, r" 4 workers.*active.*not 1"),
    ],
)
def test_what_cannot_work_is_refused_when_it_is_built(build, arguments, reason):
    with pytest.raises(ValueError, match=reason):
        ej.as_optax(build, num_workers=4, **arguments)


def test_arguments_that_only_fit_the_users_parameters():
    optimizer = optax.multi_transform({"a": ADAMW, "b": optax.set_to_zero()}, {"bias": "b", "kernel": "a"})
    tx = make(optimizer=optimizer)
    np.testing.assert_array_equal(tx.global_params(train(create(tx)).opt_state)["bias"], START["bias"])
    by_name = make("streaming", fragments={"bias": 0, "kernel": 1})
    assert train(create(by_name), 2).step == 2
    for each in (make(optimizer=optimizer), by_name):
        assert each.replicate({"statistics": np.ones(3)})["statistics"].shape == (4, 3)


@pytest.mark.parametrize("params", [START, {"bias": np.ones(2)}, {"bias": 1.0}])
def test_parameters_without_the_worker_axis(params):
    with pytest.raises(ValueError, match=r"pass `tx.replicate\(params\)`"):
        make().init(params)


def test_gradients_without_the_worker_axis():
    with pytest.raises(ValueError, match=r"grads\['bias'\] .*\(2,\);.*\(4, 2\).*jax.vmap"):
        create(make()).apply_gradients(grads=START)


UNEQUAL = jax.tree.map(lambda leaf: np.stack([leaf, leaf, 1.5 * leaf, leaf]), START)


def test_rows_that_start_unequal():
    tx = make()
    with pytest.raises(ValueError, match=r"start.*same parameters"):
        tx.init(UNEQUAL)
    with pytest.raises(Exception, match=r"start.*same parameters"):
        jax.block_until_ready(train(jax.jit(functools.partial(create, tx))(UNEQUAL), 1))


def test_devices_that_start_unequal(caplog):
    """Each has a state that fits its own parameters. `vmap` has the same collectives as `pmap`."""
    state = jax.vmap(functools.partial(create, make(axis_name="batch")))(UNEQUAL)
    state = jax.pmap(one_worker_step, "batch")(state, CENTRES)
    assert np.isnan(state.params["bias"]).all()
    assert says(caplog.text, "start … same parameters")


def test_an_axis_of_another_size():
    state = jax_utils.replicate(create(make(axis_name="batch", num_workers=2), START))
    with pytest.raises(ValueError, match=r"'batch' .* 4 .*num_workers = 2"):
        jax.pmap(one_worker_step, "batch")(state, CENTRES)


@pytest.mark.parametrize("wrap", [lambda step: step, jax.jit], ids=["eager", "jit"])
def test_a_chain_around_it(wrap):
    tx = make()
    state = create(optax.chain(tx, optax.add_decayed_weights(-1e-4)), tx.replicate(START))
    with pytest.raises(TypeError, match=r"belong in `as_optax\(..., optimizer=\)`"):
        tx.global_params(state.opt_state)
    state = wrap(step)(state, CENTRES)
    with pytest.raises(Exception, match=r"step 1, params .*outside.*optimizer="):
        jax.block_until_ready(wrap(step)(state, CENTRES))


def test_without_the_check_of_parameters_a_step_has_no_callback():
    texts = [jax.jit(step).lower(create(make(check_params=each)), CENTRES).as_text() for each in (True, False)]
    assert ["callback" in text for text in texts] == [True, False]


def test_large_updates_are_no_false_alarm():
    """P + (v - p) is rounded relative to p, which is a million times v."""
    tx = ej.as_optax(ej.algorithms.local_sgd.build, num_workers=4, step_size=1.0)
    params = tx.replicate(jnp.float32([1e6, 3e6]))
    opt_state = tx.init(params)
    for t in range(6):
        updates, opt_state = tx.update(params - CENTRES[:, t : t + 2] * 1e6 ** (t % 2), opt_state, params)
        params = optax.apply_updates(params, updates)
    assert np.isfinite(params).all()


def test_params_may_have_leaves_without_a_gradient():
    """So users of Equinox pass their whole model."""
    tx = make()
    params = tx.replicate(START) | {"activation": None}
    opt_state = tx.init(params)
    whole = params | {"activation": jax.nn.relu}
    assert_close(tx.update(params, opt_state, whole), tx.update(params, opt_state, params), rtol=0, atol=0)


@pytest.mark.parametrize(("saved", "resumed"), [(4, 8), (6, 2)])
@pytest.mark.parametrize("name", ["diloco", "top_k", "server", "swarm", "weighted", "ddp"])
def test_a_state_of_another_number_of_workers_is_refused(name, saved, resumed):
    def start(n):
        weighted = functools.partial(ej.algorithms.local_sgd.build, worker_weights=tuple(range(1, n + 1)))
        build = (METHODS | {"weighted": weighted, "ddp": ej.presets.ddp})[name]
        return create(ej.as_optax(build, num_workers=n, optimizer=ADAMW))

    state = serialization.from_bytes(start(resumed), serialization.to_bytes(start(saved)))
    with pytest.raises(ValueError, match=rf" {saved} workers.*num_workers = {resumed}.*global_params"):
        state.apply_gradients(grads=state.params)


def test_a_state_of_other_arguments_is_refused():
    def start(delay):
        return create(ej.as_optax(ej.algorithms.delayed_sgd.build, num_workers=4, delays=ej.delays.constant(delay)))

    state = start(2).replace(opt_state=start(5).opt_state)
    with pytest.raises(ValueError, match=r"history\['bias'\] .*\(6, 2\).*\(3, 2\).*same arguments"):
        state.apply_gradients(grads=state.params)
