"""Tolerances, sums and audits on a step that is written by hand.

Runs with planted bugs do not show these values: they pass with a tolerance that is many times too large.
"""

from types import SimpleNamespace

import jax
import numpy as np
import pytest

from elastic_jax import algorithms, compressors, delays, metrics, reads
from proofs_check.live import carried, ledger, rounding, routed, steps, sums, tables
from proofs_check.live.variant import Variant

EPS = float(np.finfo(np.float32).eps)
X = np.float32([3, 4, 0, 0])
ALONG = np.float32([[0, 0, 1, 0]])
GRADS = np.float32([[2], [4]]) * ALONG
INFO = {
    "workers": np.int32([1, 0]),
    "weights": np.float32([0.5, 0.5]),
    "views": X + np.float32([[1], [3]]) * ALONG,
    "grads": GRADS,
    "updates": -0.5 * GRADS,
    "losses": np.float32([1, 2]),
    "shift": 0 * X,
}

pytestmark = pytest.mark.usefixtures("as_users_run")


def moment(t=0, state=(), **changes):
    state = SimpleNamespace(**dict(state))
    return metrics.Moment(np.int32(t), X, X - 1.5 * ALONG[0], SimpleNamespace(**INFO | changes), state, state, (), None)


def step(fields=rounding.NO_FIELDS, **changes):
    return rounding.measure_step(moment(**changes), np.float32(9), np.float32(5 * EPS), fields=fields)


def evaluate(function):
    """One program compiles faster than one for each operation."""
    return jax.device_get(jax.jit(function)())


def test_the_sizes_of_a_step():
    def sizes():
        found = step(rounding.RoundingFields(sent=("memories",), num_memories=2), state={"memories": -3 * GRADS})
        return found.sizes, found.largest_grad, found.largest_update, found.drift / EPS

    assert evaluate(sizes) == pytest.approx((12, 16, 2, 5 + 4 + (2 + 2) * 12))


@pytest.mark.parametrize(
    ("name", "given", "more"),
    [
        ("synchronous", {"compressor": compressors.top_k(0.5), "error_feedback": True}, 18),
        ("local", {}, 6),
        ("shared_memory", {"reads": reads.ages(5)}, 25),
        ("asynchronous", {"delays": delays.constant(2)}, 54),
    ],
)
def test_the_terms_of_the_longest_sum(name, given, more):
    variant = Variant(algorithms.variant(f"{name}_sgd").build(print, num_workers=6, **given), X)
    assert step(variant.sizes._replace(kept=(), sent=())).num_terms == 2 + more


def test_the_slack_of_bounds():
    """‖x‖ = 5, d = 4, the longest update is 2, the farthest view 3, and the drift (5 + 4 + 2 · 2) eps."""
    bounds = {"bounds": np.float32(4), "rounded_bounds": np.float32(4 + 64 * EPS)}
    declared = evaluate(lambda: steps.is_bounded(step(), bound=2.25, has_drift=True))
    of_route = evaluate(lambda: routed.is_within_accounts(step()._replace(declared=bounds), has_drift=False))
    assert (declared.ratio, of_route.ratio) == pytest.approx((9 / 36, 9 / 16), rel=1e-4)
    assert declared.resolution / EPS == pytest.approx(8 * 2 + (16 * (5 + 6) + 2 * 13) / 6)
    assert of_route.resolution / EPS == pytest.approx(8 * 2 + (16 * (5 + 4) + 2 * 5 + 64) / 4)


@pytest.mark.parametrize(
    ("changes", "counts"),
    [
        ({}, (0, 1, 0, 0)),
        (
            {"workers": np.int32([0, 0]), "shift": 105 * EPS * ALONG[0]},
            (0, 0, 0, 1),
        ),  # 16 (5 + 0.5 · 4) eps are allowed
        ({"weights": np.float32([0.25, 0.75]), "shift": 120 * EPS * ALONG[0]}, (1, 0, 0, 1)),
    ],
)
def test_the_sums_of_a_step(changes, counts):
    variant = SimpleNamespace(step_size=0.5, algorithm=SimpleNamespace(num_workers=2))
    found = evaluate(lambda: sums.of_step(step(**changes)._replace(declared={"bounds": 4.0}), variant))
    assert found == pytest.approx(dict(zip(sums.NAMES, (5, 16, 2.5, 1.5, 2.5, 0.125, 0, *counts), strict=True)))


def test_audits_follow_each_period_and_x_is_carried_between_them():
    plan = ledger.Plan(
        SimpleNamespace(global_params=lambda _: 2 * X), None, frozenset({"local_params"}), 3, summed=("local_params",)
    )

    @jax.jit
    def audit(t, is_known, is_last):
        now = moment(state={"local_params": X[None]}, shift=X / 2)._replace(num_steps=t, is_last=is_last)
        seen, new = tables.measure_step(plan, ledger.TableLedger(is_known, {}, X, [X[1]], ()), now, 0.0, 0.0)
        return seen.params, seen.new_params, new.params

    move = X / 2 - 1.5 * ALONG[0]
    np.testing.assert_allclose(audit(1, True, False), [X, X + move, X + move])
    np.testing.assert_allclose(audit(2, True, False), [X, 2 * X, 2 * X])
    np.testing.assert_allclose(audit(1, True, True), [X, 2 * X, X + move])
    np.testing.assert_allclose(audit(1, False, False), [2 * X - move, 2 * X, 2 * X])


@pytest.mark.parametrize(("t", "farthest"), [(3, [9, 4]), (4, [9, 1])])
def test_a_run_without_a_route_is_checked_and_distances_restart_after_a_measurement(t, farthest):
    measures = {"moves": steps.moves_by_updates}
    before = carried.start_with_summary(num_workers=2, measures=measures) | {carried.DISTANCES: np.float32([4, 4])}
    after = evaluate(lambda: carried.update(before, moment(t), measures=measures, every=3))
    assert after["moves"] == (0, t, -1, 1)
    assert after[carried.DISTANCES].tolist() == farthest


def test_each_row_that_is_read_from_a_large_table_must_be_right():
    plan, state = ledger.Plan(None, None, frozenset({"snapshots"}), 2, ("snapshots",)), {"snapshots": GRADS}

    @jax.jit
    def ratio(indices):
        audit = ledger.Audit(plan, tables.ledger_of(plan, SimpleNamespace(**state)), False, False)
        return tables.were_read(step(state=state)._replace(audit=audit), "snapshots", indices, GRADS).ratio

    assert [ratio(np.int32(each)).item() for each in ((0, 1), (0, 0), (0, -1), (0, 2))] == [0, np.inf, np.inf, np.inf]
