"""Whatever workers learn of each other is paid for in bits; methods that share several fields obey all laws."""

from types import SimpleNamespace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import pytest

from elastic_jax import base, invariants, laws, stacked
from elastic_jax.base import Stacked, Unmixed

pytestmark = pytest.mark.slow

INVARIANTS = (invariants.rounds("period"),)


class State(NamedTuple):
    num_steps: Any
    rows: Unmixed[Stacked[Any]]
    drifts: Stacked[Any]
    virtual: Any
    at_server: Any


def mean(rows):
    return stacked.broadcast(stacked.worker_mean(rows), stacked.num_rows(rows))


def step(key, state, data, *, oracle, num_workers, step_size, period, drift_period, way, counted):
    """Take a local step with momentum; `way` says how the momenta are shared, `counted` whose bits are reported."""
    workers, t = jnp.arange(num_workers, dtype=jnp.int32), state.num_steps + 1
    losses, grads = oracle(stacked.worker_keys(base.split_key(key).samples, workers), state.rows, data, workers)
    drifts = stacked.add(stacked.scale(0.5, state.drifts), grads)
    updates = stacked.scale(-step_size, stacked.add(drifts, stacked.broadcast(state.at_server, num_workers)))
    stepped, at_server = stacked.add(state.rows, updates), state.at_server
    rows, is_due = stacked.where(t % period == 0, mean(stepped), stepped), t % drift_period == 0
    if way == "server":  # no row shows it, only later views
        at_server = stacked.where(is_due, stacked.scale(0.1, stacked.worker_mean(drifts)), at_server)
    else:
        shared = {
            "mean": mean(drifts),
            "signs": mean(jax.tree.map(jnp.sign, drifts)),
            "neighbour": jax.tree.map(lambda leaf: jnp.roll(leaf, 1, axis=0), state.drifts),
        }
        drifts = stacked.where(is_due, shared[way], drifts)
    messages = (t % period == 0).astype(float) + (is_due & jnp.asarray(counted)).astype(float)
    return State(t, rows, drifts, stacked.worker_mean(rows), at_server), base.info(
        workers=workers,
        views=state.rows,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1 / num_workers),
        bits_sent=messages * 8 * stacked.num_bytes(at_server),
    )


def init(key, params, *, num_workers):
    rows = stacked.broadcast(params, num_workers)
    return State(jnp.int32(0), rows, stacked.zeros(rows), params, stacked.zeros(params))


def build(oracle, **given):
    functions = (init, step, lambda state: state.virtual, lambda *_: None)
    return base.bind(functions, oracle=oracle, update_rule="with momentum", **given)


def case(way, period, drift_period, *, counted):
    given = {"way": way, "period": period, "drift_period": drift_period, "counted": counted}
    return laws.Case(way, SimpleNamespace(build=build, State=State), given)


@pytest.mark.parametrize(
    "settings", [pytest.param(("mean", 3, 5), marks=pytest.mark.ci), ("mean", 3, 6), ("server", 3, 4)], ids=str
)
def test_fields_may_be_shared_with_different_periods(settings):
    """Only the rounds are declared. The stored mean x and the counter of steps are not messages."""
    correct = case(*settings, counted=True)
    for law in (laws.law_period, laws.law_dependence, laws.law_bits, laws.law_global_step):
        law(correct)


@pytest.mark.parametrize(
    ("settings", "counted", "message"),
    [
        (("mean", 3, 5), False, r"step 5, `drifts` of worker 1 .*worker 0.*no bits"),
        pytest.param(
            ("mean", 3, 6),
            False,
            r" 18 numbers.*worker 0.* 12;.*step 6, .*`drifts`",
            marks=pytest.mark.ci,
        ),
        (("mean", 20, 100), False, "in step 100, .*`drifts`"),
        (("mean", 3, 5), (True, True, False, True), "from worker 2, .* in step 5"),
        (("signs", 3, 5), False, r"step 5, `drifts` of worker 1 .*worker 0"),
        (("neighbour", 3, 5), False, r"step 5, `drifts` of worker 1 .*worker 0"),
        (("server", 3, 6), False, "from worker 0, .* in step 7, .*`rows`"),
    ],
    ids=["alone", "with the parameters", "rarely", "by one worker", "as signs", "to a neighbour", "by a server"],
)
def test_a_field_that_is_shared_without_its_bits_is_named(settings, counted, message):
    with pytest.raises(AssertionError, match=rf"{message}.*`bits_sent`"):
        laws.law_dependence(case(*settings, counted=counted))
