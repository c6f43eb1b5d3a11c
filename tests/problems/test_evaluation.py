"""Evaluation is that of the user's present model, in evaluation mode, with right statistics."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from elastic_jax import data, metrics, presets, problems, run
from elastic_jax.problems import classification, normalization, supervised

pytestmark = pytest.mark.usefixtures("as_users_run")
X = np.arange(32, dtype="float32").reshape(8, 4)


def build(**given):
    usual = {"init": lambda _: jnp.ones(()), "loss": lambda w, x: (w * x).mean()}
    return supervised.build(**usual | given, examples=X, test_examples=X, num_workers=2, batch_size=2)


def test_functions_are_traced_again_for_each_problem_and_metric():
    def measure(w, x):
        return {"loss": factor * w * x.mean(axis=1)}

    def of_moment(moment):
        return jnp.float32(factor)

    class Net(nn.Module):
        @nn.compact
        def __call__(self, x):
            return self.param("w", lambda _: jnp.float32(factor)) * x

    ddp, key = presets.ddp(build().oracle, num_workers=2), jax.random.key(0)
    for factor in (1, 2):
        problem = build(measure=measure)
        assert problem.evaluate(1.0)["test_loss"] == problem.objective(1.0, problem.data) == factor * 15.5
        result = run.run(ddp, 1.0, problem.data, num_steps=1, key=key, metrics={"m": metrics.metric(of_moment, 1)})
        assert result.history["m"][1] == [factor]
        assert classification.from_module(Net(), num_workers=2).init(key) == {"w": factor}


def of_nnx(layer, x, train):
    model = nnx.Dropout(0.5, rngs=nnx.Rngs(0)) if layer == "dropout" else nnx.BatchNorm(4, rngs=nnx.Rngs(0))
    (model.train if train else model.eval)()
    return model(x)


def of_linen(layer, x, train):
    model = nn.Dropout(0.5, deterministic=not train) if layer == "dropout" else nn.BatchNorm(not train)
    return model.init_with_output(jax.random.key(0), x)[0]


def of_equinox(layer, x, train):
    eqx = pytest.importorskip("equinox")
    if layer == "dropout":
        return eqx.nn.Dropout(inference=not train)(x, key=jax.random.key(0))
    model, state = eqx.nn.make_with_state(eqx.nn.BatchNorm)(4, "batch", mode="batch", inference=not train)
    return jax.vmap(lambda row: model(row, state)[0], axis_name="batch")(x)


@pytest.mark.parametrize("apply", [of_nnx, of_linen, of_equinox])
@pytest.mark.parametrize("layer", ["dropout", "batch normalisation"])
@pytest.mark.parametrize(("name", "prepare"), [("measure", lambda w, _: w), ("test_measure", None)])
def test_a_measure_in_training_mode_is_refused(apply, layer, name, prepare):
    given = {name: lambda w, x: {"loss": w * apply(layer, x, train)[:, 0]}, "prepare": prepare}
    train = False
    build(**given)
    train = True
    with pytest.raises(ValueError, match=f"^{name} has {layer} in training mode"):
        build(**given)


def test_the_state_of_equinox_and_nnx_is_guarded():
    eqx = pytest.importorskip("equinox")
    with pytest.raises(ValueError, match=r"dropout.*fixed key"):
        build(loss=lambda w, x: w * of_equinox("dropout", x, True).mean())
    norm = eqx.filter(eqx.nn.BatchNorm(4, "batch", mode="ema"), eqx.is_inexact_array)
    with pytest.raises(ValueError, match="a running statistic"):
        build(init=lambda _: norm, loss=lambda norm, x: (norm.weight * x).mean())
    state = {"w": nnx.LoRAParam(jnp.ones(())), "table": nnx.Variable(jnp.ones(()))}
    with pytest.raises(ValueError, match=r"table'\] .*nnx.Param"):
        build(init=lambda _: state, loss=lambda own, x: (own["w"][...] * x).mean())


@pytest.mark.slow
def test_a_model_of_equinox_is_a_start_although_it_can_be_called(tmp_path):
    model = pytest.importorskip("equinox").nn.Linear(4, 1, key=(key := jax.random.key(0)))
    problem = build(init=lambda _: model, loss=lambda model, x: jax.vmap(model)(x).mean())
    run.run(presets.ddp(problem.oracle, num_workers=2), model, problem.data, num_steps=1, key=key, run_dir=tmp_path)
    np.testing.assert_allclose(run.load_params(tmp_path, model).bias, model.bias - 0.1, rtol=1e-5)


def test_statistics_are_right_at_any_scale():
    true = np.float32([0, 1e-20, -3, 1e10, -1e30])
    np.testing.assert_allclose(normalization.of_batch(lambda s: 0.99 * s + 0.01 * true, true), true, rtol=1e-4)
    inputs = np.float32([2e9, 0.1, 0] + np.random.default_rng(0).normal(size=(5000, 3)) * [300, 0, 1e-12])
    std = inputs.astype(float).std(axis=0)
    np.testing.assert_allclose(classification.channel_moments(inputs)[1], [std[0], 1, std[2]], rtol=1e-6)


@pytest.mark.parametrize("name", ["logistic", "nonconvex_logistic"])
def test_the_test_loss_has_no_penalty(name):
    labels = np.arange(8) % 2
    problem = problems.problem(name).build(num_workers=2, dataset=data.Dataset("own", X, labels, 0 * X, labels, 2))
    assert problem.evaluate(jnp.ones(4))["test_loss"] == pytest.approx(np.log(2))
