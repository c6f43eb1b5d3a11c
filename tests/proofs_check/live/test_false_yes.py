"""Faults that hide in a memory, in an optimiser's state, or outside one sample."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import elastic_jax as ej
import proofs_check
from elastic_jax import algorithms, compressors, oracles
from elastic_jax._methods import declarations
from proofs_check.live import entries

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("as_users_run"),
    pytest.mark.filterwarnings("ignore:.* is violated at step"),
]
ORACLE = oracles.from_loss(lambda x, centre: sum(jnp.sum((leaf - centre) ** 2) for leaf in jax.tree.leaves(x)) / 2)
MOMENTUM = optax.sgd(0.01, momentum=0.9)


def with_fault(algorithm, damage):
    @functools.wraps(algorithm.step.func)
    def step(key, state, data, **bound):
        new, info = algorithm.step.func(key, state, data, **bound)
        return damage(state, new), info

    return algorithm._replace(step=functools.partial(step, **algorithm.step.keywords))


def summary_of(algorithm, params, num_steps):
    centres = jnp.arange(float(algorithm.num_workers))
    return proofs_check.check_run(
        algorithm, params, centres, num_steps=num_steps, key=jax.random.key(0), progress=False
    )


def violated(summary):
    return {check.id for check in summary.verdicts if check.verdict == "violated"}


@pytest.mark.parametrize("name", algorithms.variants())
def test_every_optimiser_state_is_declared(name):
    module = algorithms.variant(name)
    invariants = declarations.read(module).valid_invariants
    declared = {each.fields.get("opt_states") for each in invariants if isinstance(each, ej.invariants.Invariant)}
    assert {"opt_state", "opt_states"} & {*module.State._fields} <= declared


@pytest.mark.parametrize("name", ["gossip_sgd", "parameter_server_sgd", "gradient_tracking_sgd", "malenia_sgd"])
def test_lost_momentum_is_found(name):
    def forget(old, new):
        return new._replace(**{field: getattr(old, field) for field in old._fields if field.startswith("opt_state")})

    algorithm = algorithms.variant(name).build(ORACLE, num_workers=4, optimizer=MOMENTUM)
    assert "optimizers" in violated(summary_of(with_fault(algorithm, forget), jnp.zeros(2), 12))


def test_a_nan_in_a_memory_is_found_in_its_step():
    def spoil(_, new):
        return new._replace(grad_memories=new.grad_memories.at[1, 0].set(jnp.nan))

    algorithm = ej.presets.ddp(ORACLE, num_workers=2, compressor=compressors.top_k(0.5), error_feedback=True)
    assert "finite" in violated(summary_of(with_fault(algorithm, spoil), jnp.zeros(4), 1))


@pytest.mark.parametrize(
    "labels", [{"a": "on", "b": "off"}, lambda x: jax.tree.map(lambda leaf: ["on", "off"][leaf.ndim == 1], x)]
)
def test_gradients_of_frozen_leaves_stay_out_of_memories(labels):
    optimizer = optax.partition({"on": optax.sgd(0.1), "off": optax.set_to_zero()}, labels)
    top_k = compressors.top_k(0.25, scope="model")
    algorithm = ej.presets.ddp(ORACLE, num_workers=2, optimizer=optimizer, compressor=top_k, error_feedback=True)
    state = algorithm.init(jax.random.key(0), {"a": jnp.ones((2, 2)), "b": jnp.full(4, 100.0)})
    state, _ = jax.jit(algorithm.step)(jax.random.key(0), state, jnp.zeros(2))
    assert not np.any(state.grad_memories["b"])
    assert np.sum(state.params["a"] != 1) == 2  # the large frozen gradients have not taken the places


@pytest.mark.parametrize("size", [20_000, 2**15, 100_003])
def test_each_pass_of_the_sample_reaches_every_entry(size):
    stride = entries.stride_of((size,), is_sampled=True)
    for first in (0, 3 * stride):
        seen = set()
        for turn in range(stride):
            seen |= {*np.asarray(entries._sample(size, stride, first + turn)).tolist()}
            assert first or 0 <= len(seen) - entries.num_covered((size,), stride, turn + 1) <= 1
        assert len(seen) == size


def test_the_answer_waits_for_the_sample_which_finds_a_few_stuck_entries(monkeypatch):
    def stick(old, new):
        return new._replace(local_params=new.local_params.at[:, 2].set(old.local_params[:, 2]))

    monkeypatch.setattr(entries, "LARGE_MODEL", 10_000)
    algorithm, params = algorithms.local_sgd.build(ORACLE, num_workers=2, period=2), jnp.ones(20_000)
    assert "Yes, as far as checked" in str(early := summary_of(algorithm, params, 2))
    assert "reached 13,334" in str(early)
    assert "Yes, all 3 steps" in str(summary_of(algorithm, params, 3))
    assert violated(summary_of(with_fault(algorithm, stick), params, 3))
