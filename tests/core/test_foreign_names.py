"""The names that the library reads in optax and flax, without importing them, exist.

If one disappeared, a warning would stop or a schedule would restart, without an error.
"""

import flax
import jax
import jax.numpy as jnp
import optax
import pytest
from flax import linen, nnx

from elastic_jax._core import closures, layouts, opt_states
from elastic_jax._engine import forward_pass, jaxprs

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.usefixtures("as_users_run")]

SCHEDULE = optax.linear_schedule(0.1, 0.0, 10)
SGD = optax.sgd(SCHEDULE)
INJECTED = optax.inject_hyperparams(optax.sgd)(SCHEDULE)


@pytest.mark.parametrize("optimizer", [SGD, INJECTED], ids=["step_size_fn", "sched_hps and schedule_fn"])
def test_schedules_are_found_in_closures(optimizer):
    (found,) = closures.schedules(optimizer)
    assert abs(found(5)) == pytest.approx(0.05)


def test_optax_has_the_states_that_are_known_by_name():
    """An alias would not do, since the name of the class is read."""
    states = {kind.__name__ for kind in tuple.__subclasses__() if kind.__module__.startswith("optax.")}
    assert not {*opt_states.CLOCKS, "ScheduleFreeState"} - states


@pytest.mark.parametrize(
    ("optimizer", "fields"),
    [
        (INJECTED, {"hyperparams"}),
        (optax.MultiSteps(SGD, 2), {"gradient_step", "inner_opt_state"}),
        (optax.trace(0.9), {"trace"}),
        (optax.scale_by_adam(), {"mu"}),
        (optax.contrib.schedule_free(SGD, 0.1), {"b1", "z"}),
    ],
)
def test_states_have_their_fields(optimizer, fields):
    assert fields <= set(jax.eval_shape(optimizer.init, jnp.ones(2))._fields)


def traced(layer):
    return forward_pass.trace(lambda x, batch: layer(x * batch).sum(), jnp.ones(2), jnp.ones((4, 2)))


def apply_linen(module, x):
    return module.init_with_output(jax.random.key(0), x)[0]


def test_batch_normalisation_calls_compute_stats():
    module = linen.BatchNorm(use_running_average=False)
    assert "batch_stats" in module.init(jax.random.key(0), jnp.ones((4, 2)))
    assert forward_pass.normalises_by_batch(traced(lambda x: apply_linen(module, x)))
    assert forward_pass.normalises_by_batch(traced(lambda x: nnx.BatchNorm(2, rngs=nnx.Rngs(0))(x)))


@pytest.mark.parametrize(
    "layer",
    [
        lambda x: apply_linen(linen.Dropout(0.5, deterministic=False), x),
        lambda x: nnx.Dropout(0.5, rngs=nnx.Rngs(0))(x),
    ],
)
def test_dropout_calls_bernoulli(layer):
    assert any(map(forward_pass._is_dropout, jaxprs.equations(traced(layer).program)))


def test_flax_has_the_classes_that_are_known_by_name():
    for module, names in ((flax.errors, forward_pass.RECIPES), (nnx, ("Variable", "Param", "BatchStat"))):
        assert [getattr(module, name).__name__ for name in names] == list(names)


def test_boxes_have_their_axes_and_rules():
    rules = (("wide", "model"),)
    of_linen = linen.with_logical_partitioning(jnp.ones, ("wide",), rules=rules)(2)
    of_nnx = nnx.Param(nnx.with_partitioning(jnp.ones, ("wide",), sharding_rules=rules, eager_sharding=False)(2))
    for box in (of_linen, of_nnx):
        assert layouts._declared_axes(box) == ("model",)
        ((path, _),) = jax.tree.leaves_with_path(box)
        assert path[-1].name == "value"
