"""An array that stands twice in the parameters is refused, and the error names both places."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import elastic_jax as ej

pytestmark = pytest.mark.usefixtures("as_users_run")

TABLE = np.arange(6, dtype=np.float32).reshape(2, 3)
BOTH = r"params\['lm_head'\] .*same.*params\['wte'\]"


def replicate(params):
    return ej.as_optax(ej.algorithms.local_sgd.build, num_workers=2).replicate(params)


def train(params):
    oracle = ej.oracles.from_loss(lambda params, _: sum(leaf.sum() for leaf in params.values()))
    algorithm = ej.algorithms.local_sgd.build(oracle, num_workers=2)
    return ej.run.run(algorithm, params, np.ones(2, np.float32), num_steps=4, key=jax.random.key(0), progress=False)


@pytest.mark.parametrize(
    "tie",
    [lambda: (TABLE, TABLE), lambda: (TABLE[:], TABLE[:]), lambda: (TABLE, TABLE.T), lambda: (jnp.array(TABLE),) * 2],
    ids=["one array", "two views", "transposed", "JAX"],
)
def test_an_own_loop_refuses(tie):
    with pytest.raises(ValueError, match=BOTH):
        replicate(dict(zip(("wte", "lm_head"), tie(), strict=True)))


@pytest.mark.parametrize("as_function", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_run_refuses(as_function):
    params = {"wte": TABLE, "lm_head": TABLE}
    with pytest.raises(ValueError, match=BOTH):
        train((lambda _: params) if as_function else params)


def test_copies_other_rows_and_shared_zeros_are_no_ties():
    zeros = jnp.zeros(3)
    replicate({"a": TABLE, "b": TABLE.copy(), "c": TABLE[0], "d": TABLE[1], "e": zeros, "f": zeros})
