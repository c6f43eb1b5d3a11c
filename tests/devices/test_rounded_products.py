"""Accuracy on accelerators that round the factors of products, as GPUs do to TF32 and TPUs to bfloat16."""

import contextlib

import jax
import jax.numpy as jnp
import pytest
import trajectories
from any_optimizer import by_names
from jax import lax
from jax.extend.core import primitives

from elastic_jax import algorithms, metrics, oracles, problems, run
from elastic_jax._engine.jaxprs import equations
from elastic_jax.algorithms import synchronous_sgd
from elastic_jax.laws.quick_keys import quick_key
from proofs_check import live

pytestmark = pytest.mark.slow


DIGITS = {"bfloat16": 7, "TF32": 10}
"""Remaining bits of the mantissa."""
PRODUCTS = ("dot_general", "conv_general_dilated")


def is_rounded(factor, precision):
    """Check whether an accelerator rounds this factor of a product."""
    is_default = precision in (None, lax.Precision.DEFAULT, (lax.Precision.DEFAULT,) * 2)
    return is_default and factor.dtype == jnp.float32


@contextlib.contextmanager
def rounding(kind):
    """Round the float32 factors of products and convolutions that name no precision.

    This applies to everything that is traced inside the block.
    """
    names = [f"{name}_p" for name in PRODUCTS]
    original = {name: getattr(primitives, name).bind for name in names}

    def rounded(bind):
        def call(*factors, precision=None, **params):
            factors = [
                lax.reduce_precision(factor, 8, DIGITS[kind]) if is_rounded(factor, precision) else factor
                for factor in factors
            ]
            return bind(*factors, precision=precision, **params)

        return call

    jax.clear_caches()
    for name in names:
        getattr(primitives, name).bind = rounded(original[name])
    try:
        yield
    finally:
        for name in names:
            del getattr(primitives, name).bind
        jax.clear_caches()


def difference(function, kind):
    """Return the rounding error of each leaf of `function`'s result, relative to its largest entry."""
    expected = jax.tree.leaves(jax.jit(function)())
    with rounding(kind):
        found = jax.tree.leaves(jax.jit(function)())
    return [float(jnp.max(jnp.abs(a - b)) / jnp.max(jnp.abs(b))) for a, b in zip(found, expected, strict=True)]


@pytest.mark.parametrize("kind", DIGITS)
@pytest.mark.parametrize("name", ["quadratic", "logistic", "nonconvex_logistic", "log_cosh"])
def test_analytic_problems_are_exact(name, kind):
    problem = problems.problem(name).build(num_workers=2)
    params = 0.1 * jnp.sin(jnp.arange(problem.init(quick_key(0)).size, dtype=jnp.float32))

    def everything():
        losses, grads = problem.oracle(
            jax.random.split(quick_key(1), 2),
            jnp.stack([params] * 2),
            problem.data,
            jnp.arange(2, dtype=jnp.int32),
        )
        return losses, grads, jax.value_and_grad(problem.objective)(params, problem.data)

    assert max(difference(everything, kind)) < 1e-6


def test_rounding_shows_in_a_network():
    """Negative control."""
    problem = problems.problem("mlp").build(num_workers=2)
    params = problem.init(quick_key(0))
    assert max(difference(lambda: problem.objective(params, problem.data), "bfloat16")) > 1e-5


@pytest.mark.parametrize("kind", DIGITS)
def test_a_correct_run_violates_no_check(kind, as_users_run):
    """This covers the descent lemma and all other checks of every step."""
    problem = problems.problem("logistic").build(num_workers=4)
    algorithm = synchronous_sgd.build(problem.oracle, num_workers=4, step_size=0.3)
    params = problem.init(quick_key(0))
    checks = live.checks(algorithm, params, problem)
    with rounding(kind):
        result = run.run(
            algorithm,
            params,
            problem.data,
            num_steps=200,
            key=quick_key(1),
            metrics={"proofs": live.metric(checks, 10), "loss": metrics.loss(10)},
            progress=False,
        )
    verdicts = live.verdicts(checks, result.history["proofs"][1])
    assert {each.id for each in verdicts if each.verdict == "holds"} >= {"EC:P1"}
    assert [each.id for each in verdicts if each.verdict == "violated"] == []


@pytest.mark.parametrize("variant", trajectories.VARIANTS)
def test_no_variant_rounds_outside_the_network(variant, key):
    """For a loss without products, every remaining product names a precision."""

    def loss(params, batch):
        return sum(jnp.mean((leaf - batch[0][0, 0] - batch[1][0, 0]) ** 2) for leaf in jax.tree.leaves(params))

    params, data = trajectories.make_params("float32"), trajectories.make_data("float32")
    oracle = oracles.from_loss(loss, batch_size=2)
    module = algorithms.variant(variant)
    algorithm = module.build(oracle, num_workers=trajectories.NUM_WORKERS, **by_names(module))
    program = jax.make_jaxpr(lambda: algorithm.step(key, algorithm.init(key, params), data))()
    products = [each for each in equations(program.jaxpr) if each.primitive.name in PRODUCTS]
    assert [each for each in products if is_rounded(each.invars[0].aval, each.params["precision"])] == []
