"""`check`, `prove` and `tighten` refute bounds that fail only if some gradients are 0 or tiny."""

import jax
import pytest

import proofs_check
from elastic_jax import algorithms, laws
from elastic_jax.laws.cases import Case
from proofs_check import claims, settings
from proofs_check.worst_cases.bounds import search, verdicts

pytestmark = pytest.mark.slow


SOURCE = '''"""Local SGD with period 2, in which some gradients cause a jump that the bound leaves out."""
import typing
import jax
import jax.numpy as jnp
from elastic_jax import base, stacked
from elastic_jax.laws.settings import flatten_rows

class State(typing.NamedTuple):
    num_steps: jax.Array
    local_params: base.Unmixed[base.Stacked[base.Params]]

def init(key, params, *, num_workers):
    return State(jnp.int32(0), stacked.broadcast(params, num_workers))

def step(key, state, data, *, oracle, num_workers, step_size):
    views = state.local_params
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    losses, grads = oracle(stacked.worker_keys(base.split_key(key).samples, workers), views, data, workers)
    entries = jnp.abs(flatten_rows(grads))
    sizes = entries.max(axis=1)
    jumps = jnp.where((workers == 0) & ({condition}), 100.0, 0.0)
    update = jax.vmap(lambda grad, jump: jump - {factor} * step_size * grad)
    updates = jax.tree.map(lambda leaf: update(leaf, jumps), grads)
    moved = stacked.add(views, updates)
    rows = jax.tree.map(lambda leaf: jnp.where(state.num_steps % 2 == 1, leaf.mean(0, keepdims=True), leaf), moved)
    weights = jnp.full(num_workers, 1 / num_workers)
    info = base.info(
        workers=workers, views=views, losses=losses, grads=grads, updates=updates, weights=weights, bits_sent=0.0
    )
    return State(state.num_steps + 1, rows), info

def global_params(state):
    return stacked.worker_mean(state.local_params)

def consistency_bound(constants, params, *, step_size):
    return None if constants.grad_second_moment is None else 4 * step_size**2 * constants.grad_second_moment

def build(oracle, *, num_workers, step_size=0.1):
    functions = (init, step, global_params, consistency_bound)
    return base.bind(functions, oracle=oracle, num_workers=num_workers, step_size=step_size, update_rule="jumps")
'''
CONDITIONS = {
    "silent_worker": "sizes == 0",
    "silent_entry": "(entries == 0).sum(axis=1) == 1",
    "unequal_scales": "(sizes > 0) & (sizes < 1e-5 * sizes.max())",
    "no_drift_otherwise": "sizes == 0",
    "correct": "sizes < 0",
}


@pytest.fixture(params=CONDITIONS, scope="module")
def variant(request, tmp_path_factory):
    path = tmp_path_factory.mktemp("variant") / f"{request.param}.py"
    factor = int(request.param != "no_drift_otherwise")
    path.write_text(SOURCE.format(condition=CONDITIONS[request.param], factor=factor), encoding="utf-8")
    return path


def test_check(variant):
    case = Case(variant.stem, algorithms.variant(str(variant)))
    with jax.enable_x64(True):
        if variant.stem == "correct":
            laws.law_consistency(case)
        else:
            with pytest.raises(AssertionError, match=r"constant gradients.*above"):
                laws.law_consistency(case)


def test_prove(variant):
    with settings.only(str(variant)):
        checks = claims.checks(proofs_check.statement("EC:X1"))
    found = [check.verdict for check in checks if check.name == "for any gradients"]
    assert found == ["holds" if variant.stem == "correct" else "violated"]


def test_tighten(variant):
    with settings.only(str(variant)) as name:
        found = verdicts.judged(search.best("gradients", name, sizes=search.SearchSizes(6, 2, 5)))
    assert found.verdict == ("not refuted" if variant.stem == "correct" else "exceeded")


def test_one_random_run_does_not_refute_a_bound_on_the_mean(tmp_path):
    """A step of 4 α g with probability 1/9 keeps E‖x - v‖² <= (16/9) (3/2)² α² M² = 4 α² M²."""
    factor = "jnp.where(jax.random.bernoulli(key if not key.ndim else key[1], 1 / 9), 4.0, 0.0)"
    path = tmp_path / "rare_steps.py"
    path.write_text(SOURCE.format(condition="sizes < 0", factor=factor), encoding="utf-8")
    with settings.only(str(path)):
        (found,) = (
            check for check in claims.checks(proofs_check.statement("EC:X1")) if check.name == "for any gradients"
        )
    assert found.verdict == "skipped"
    assert "one random run" in found.reason
