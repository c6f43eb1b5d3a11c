"""Every variant, part and problem compiles for GPUs and TPUs.

These tests lower the programs; running them needs a device.
"""

import jax
import jax.numpy as jnp
import pytest

from elastic_jax import algorithms, problems
from elastic_jax.algorithms import synchronous_sgd
from elastic_jax.laws import cases, settings

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_users_run", "no_cpu")]
PLATFORMS = ("cuda", "tpu")


@pytest.fixture(scope="module")
def no_cpu():
    """Make code that depends on the kind of device choose as it does on an accelerator."""
    jax.clear_caches()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(jax, "default_backend", lambda: "gpu")
        yield


def lowered(function, *args):
    """Lower `function` for both platforms, from shapes alone. It fails if a platform does not support an operation."""
    shapes = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype), args)
    return jax.jit(function).trace(*shapes).lower(lowering_platforms=PLATFORMS)


def lower_steps(algorithms, params, data):
    """Lower a step of each algorithm as one program, in which what they share is lowered once."""
    key = jax.random.key(0)
    states = [jax.eval_shape(algorithm.init, key, params) for algorithm in algorithms]

    def steps(key, states, data):
        return [algorithm.step(key, state, data) for algorithm, state in zip(algorithms, states, strict=True)]

    return lowered(steps, key, states, data)


def each_once():
    """Return {variant: cases}: every variant on its defaults, and each part with the first variant that accepts it."""
    found, seen = {}, set()
    for name, module in algorithms.variants().items():
        for case in cases.of_module(name, module):
            argument = case.name.removeprefix(name)
            if case.is_default or argument not in seen:
                found.setdefault(name, []).append(case)
            seen.add(argument)
    return found


@pytest.mark.parametrize("chosen", [pytest.param(chosen, id=name) for name, chosen in each_once().items()])
def test_every_variant_and_every_part_is_lowered(chosen):
    params, data = settings.params(jnp.float32), settings.quadratics(settings.NUM_WORKERS)
    assert lower_steps([case.build() for case in chosen], params, data)


@pytest.mark.parametrize("name", problems.problems())
def test_every_problem_is_lowered(name):
    problem = problems.problem(name).build(num_workers=4)
    params = jax.eval_shape(problem.init, jax.random.key(0))
    assert lower_steps([synchronous_sgd.build(problem.oracle, num_workers=4)], params, problem.data)
    assert lowered(jax.value_and_grad(problem.objective), params, problem.data)


def test_an_unsupported_operation_is_noticed():
    """Negative control: neither platform supports `eig`."""
    with pytest.raises(Exception, match=r"platform|lowering|supported"):
        lowered(lambda x: jnp.linalg.eig(x)[0], jnp.ones((2, 2)))
