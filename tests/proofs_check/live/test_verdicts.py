"""From the ratios of single steps to a verdict, an exit status and an answer, on numbers that are given by hand."""

from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from trajectories import QUADRATIC
from wording import says

from elastic_jax import algorithms, base, compressors, delays
from elastic_jax.laws import settings
from proofs_check import live
from proofs_check.live import carried, rounding, steps, sums
from proofs_check.live.answer import Answer, MeasuredRun
from proofs_check.live.summary import of_run
from proofs_check.live.variant import Variant
from proofs_check.live.verdict import Verdict, verdict

CHECK = live.Check("id", "what")
EPS = float(np.finfo(np.float32).eps)
update_record = jax.jit(carried._update_record)


def record_of(ratios):
    """None is a step in which nothing was measured, whose ratio must not count."""
    record = carried.start(measures={"id": print})["id"]
    for t, ratio in enumerate(ratios):
        comparison = rounding.StepComparison(np.float32(99 if ratio is None else ratio), np.bool_(ratio is not None))
        record = update_record(record, comparison, np.int32(t))
    return record


@pytest.mark.parametrize(
    ("ratios", "resolution", "expected"),
    [
        ([0.5, 1, None, 1], 0.9, (3, 1, 1, None, "holds")),
        ([None, 0], np.inf, (1, 0, 1, None, "holds")),
        ([0.5], 1, (1, 0.5, 0, None, "undecided")),
        ([1.001, 3, 2], 5, (3, 3, 1, 0, "violated")),
        ([0.5, np.nan, 0.5], 0, (3, np.nan, 1, 1, "violated")),
        ([0.5, np.inf], 0, (2, np.inf, 1, 1, "violated")),
        ([None], 0, (0, None, None, None, "vacuous")),
    ],
)
def test_a_verdict_follows_from_the_ratios(ratios, resolution, expected):
    found = verdict(CHECK, record_of(ratios), resolution)
    np.testing.assert_equal(
        (found.num_steps, found.worst, found.worst_step, found.first_violated, found.verdict), expected
    )


def test_one_seed_is_enough_for_a_violation():
    records = map(record_of, ([0.5, None, 0.5], [0, 2, 0], [0, 0, 4]))
    found = verdict(CHECK, jax.tree.map(lambda *seeds: np.stack(seeds), *records))
    assert found == Verdict("id", "what", 2, 4, 2, 1, "violated")


def verdicts_of(words):
    return [Verdict(id, "", 1, 0, 0, 7 if word == "violated" else None, word, "why") for id, word in words.items()]


@pytest.mark.parametrize(
    ("words", "status"), [("holds skipped undecided vacuous", 0), ("holds violated", 1), ("skipped", 1)]
)
def test_the_exit_status(words, status):
    assert live.exit_status(verdicts_of(dict(enumerate(words.split())))) == status


def test_comparisons_allow_the_documented_rounding():
    x = jnp.full(9, 5, jnp.float32)
    step = rounding.Step(SimpleNamespace(params=x), x[0], 0, 0, largest_update=np.float32(2))
    allowed = (16 + 2 * 3) * EPS * 5
    equal = rounding.close(step, -x, num_terms=3, drift=1e-5)
    assert (equal.ratio, equal.resolution) == pytest.approx((5 / (allowed + 1e-5), (allowed + 1e-5) / 2))
    assert rounding.same(x - 1, x, num_terms=3).ratio == pytest.approx(1 / allowed)
    assert rounding.same(np.arange(2), 1).ratio == rounding.holds(False).ratio == np.inf
    below = rounding.at_most(step, x.at[0].set(1), 2 * x, scale=1e6)
    assert below.ratio == pytest.approx(5 / (10 + 8 * 3 * EPS * (10 + 1e6)))
    assert rounding.worst(below, equal).ratio == equal.ratio
    assert rounding.worst(below, equal._replace(is_measured=False)).ratio == below.ratio


@pytest.mark.parametrize(
    ("given", "workers", "right", "wrong"),
    [
        ({}, (0, 1, -1, 3), (1, 1, 0, 1), [(1, 1, 1, 1), (1, 1.1, 0, 1), (1, -1, 0, 1)]),
        ({"is_of_present": True}, (0, 1, -1, 3), (1, 2, 0, 1), [(1, 1, 0, 1)]),
        ({}, (0, 3), (1, 3), [(1, 2), (2, 3)]),
        ({"can_be_less": True}, (0, 3), (1, 2), [(2, 3)]),
        ({"num_rows": 8}, (0, 3), (0.5, 0.5), [(1, 1)]),
        ({"in_a_row": 2}, (0, 0, 3, -1), (2, 2, 2, 0), [(2, 1, 2, 0), (2, 0, 2, 0), (2, 2, 2, 2)]),
    ],
)
def test_weights_in_quarters(given, workers, right, wrong):
    @jax.jit
    def ratio(weights):
        step = SimpleNamespace(info=SimpleNamespace(workers=jnp.array(workers), weights=weights))
        return steps.has_weights(step, **{"num_workers": 4, "num_rows": None} | given).ratio

    assert [each for each in (right, *wrong) if ratio(np.array(each) / 4).item() <= 1] == [right]


STEPS = np.arange(0, 161, 10)
FEEDBACK = {"compressor": compressors.top_k(0.3), "error_feedback": True}
RAMP = np.arange(1.0, 18)


def answer(name="local", given=(), words=(), smoothness=None, steps=STEPS, objective=None, **terms):
    """Return the answer about a run in whose steps `sums` gains `terms`: a number, or one for each measurement."""
    variant = Variant(algorithms.variant(f"{name}_sgd").build(QUADRATIC, num_workers=4, **dict(given)), np.zeros(3))
    usual = {"distance_sq": 0.04, "bound_sq": 0.09, "update_sq": 0.01, "num_parallel": 1, "loss": 1}
    totals = {
        name: each * np.diff(steps, prepend=-1) for name, each in (dict.fromkeys(sums.NAMES, 0) | usual | terms).items()
    }
    history = {live.NAME: (steps, {"largest_grad": np.ones(len(steps)), "sums": totals})}
    if objective:
        history["objective"] = steps[[0, -1]], np.array(objective)
    measured = MeasuredRun(state=None, params=None, history=history, num_steps=steps[-1] + 1)
    return Answer(variant, measured, verdicts_of({"route": "holds", **dict(words)}), 0.3, base.Constants(smoothness))


@pytest.mark.parametrize(
    ("run", "is_consistent", "said"),
    [
        ({}, True, "2 updates from x; … allows 3."),
        ({}, True, "B = 3; the variant declares 4.5."),
        ({"smoothness": 10}, True, "(EC:X8) applies"),
        ({"smoothness": 11}, True, "is above 1/L"),
        ({"smoothness": 10, "given": {"step_size": lambda t: 0.11 - abs(t - 10) / 2000}}, False, "is above 1/L"),
        ({"num_parallel": 0, "num_single": 1}, True, "(EC:X7) applies"),
        ({"num_parallel": RAMP != 2}, True, "No rate"),
        ({"words": {"route": "violated"}}, False, "No, from step 7 on."),
        ({"words": {"EC:P4": "violated"}}, False, "Views exceed"),
        ({"words": {"finite": "violated"}}, False, "has diverged"),
        ({"words": {"route": "undecided"}}, False, "rounding could hide"),
        ({"words": {"route": "skipped"}}, False, "against a route"),
        ({}, True, "independent, unbiased"),
        ({"loss": 1 + 2 * (RAMP == 5), "update_sq": RAMP}, False, "loss rose from 1 to 3 … step 40"),
        ({"loss": 1 + 2 * (RAMP == 5)}, True, "Yes, all 161 steps."),
        ({"loss": 1 + 0.9 * (RAMP == 5), "update_sq": RAMP}, True, "Yes, all 161 steps."),
        ({"loss": 1 / RAMP, "update_sq": RAMP**3}, True, "Yes, all 161 steps."),
        ({"loss": 0, "update_sq": 2**RAMP}, False, "update rose"),
        ({"loss": -1, "update_sq": RAMP}, True, "Yes, all 161 steps."),
        ({"objective": (1, 3.1)}, False, "objective rose from 1 to 3.1"),
        ({"objective": (1, 2.9)}, True, "Yes, all 161 steps."),
        ({"distance_sq": RAMP / 1000}, False, "still grows"),
        ({"distance_sq": 0.04 + RAMP / 10_000}, True, "Yes, all 161 steps."),
        ({"distance_sq": 0.01 + (RAMP == 17)}, True, "Yes, all 161 steps."),
        ({"steps": np.array([0, 160])}, False, "too few measurements"),
        ({"given": {"period": 161}}, False, "short to test"),
        ({"given": {"period": 160}}, True, "Yes, all 161 steps."),
        ({"num_shifts": RAMP == 2}, True, "`shift`, such"),
        ({"num_other_moves": RAMP == 2}, False, "move by −α"),
        ({"name": "data_parallel", "given": FEEDBACK, "num_other_moves": 1}, False, "`synchronous_sgd` with the same"),
        ({"given": {"optimizer": optax.adam(0.1)}}, False, "such as Adam"),
        ({"given": {"step_size": lambda _: 0.1}}, False, "for a constant"),
        ({"name": "synchronous", "given": {"compressor": compressors.top_k(0.3)}}, False, "is biased"),
        ({"name": "synchronous", "given": {"compressor": compressors.qsgd(4)}, "bound_sq": 0}, True, "is unbiased"),
        ({"name": "lossy", "given": {"piggyback": False}}, False, "permanently lost"),
        ({"name": "ringmaster"}, False, "declares no bound"),
        ({"name": "parameter_server", "distance_sq": 0.2}, False, "on an expectation"),
        ({"name": "parameter_server", "distance_sq": 0.22}, False, "exceeds the declared"),
    ],
)
def test_what_follows_from_a_run(run, is_consistent, said):
    found = answer(**run)
    text = " ".join(found.parts().values())
    assert says(text, said)
    assert found.is_consistent == ("is elastically consistent" in text) == is_consistent


@pytest.mark.parametrize(("name", "bound"), [("local", 4.5 * 3), ("adsaga", None)])
def test_a_summary_has_the_worst_seed_and_no_bound_without_a_route(name, bound):
    algorithm = algorithms.variant(f"{name}_sgd").build(QUADRATIC, num_workers=4)
    values = {
        "distances_sq": np.array([[[0.0, -1], [0.04, -1]], [[-1, -1], [0.01, 0.25]]]),
        "largest_grad": np.array([[1.0, 9], [4, 4]]),
        "sums": {name: np.ones((2, 2)) for name in sums.NAMES},
    }
    history = {live.NAME: (np.arange(2), values)}
    result = SimpleNamespace(state=None, params=None, history=history, final={}, divergence=None, num_steps=2)
    found = of_run(algorithm, np.zeros(3), result, verdicts_of({"route": "skipped"}))
    np.testing.assert_allclose(found.distances, [[0, np.nan], [0.2, 0.5]])
    assert (found.constant, found.bound, found.distance_in_updates) == pytest.approx((5, bound, 1))
    assert (found.bound_in_updates, found.is_consistent) == (None, False)


@pytest.mark.parametrize(("factor", "expected"), [(1.0, "holds"), (1 - 1e-5, "violated")])
def test_a_bound_that_is_attained_holds_in_float64(factor, expected):
    """With one worker and a delay of 1, ‖x - v‖ is α times the length of the last gradient."""
    right = algorithms.delayed_sgd.build(settings.oracle, num_workers=1, step_size=0.5, delays=delays.constant(1))
    algorithm = right._replace(consistency_bound=lambda *given: factor * right.consistency_bound(*given))
    options = {"num_steps": 50, "key": jax.random.key(0), "progress": False, "watch": None}
    summary = live.check_run(algorithm, settings.params(), settings.quadratics(1), **options)
    assert [each.verdict for each in summary.verdicts if each.statement == "EC:X1"] == [expected]
