"""The experiment on methods for different data: gaps at the end of a budget, and claims that fail when they should."""

import dataclasses

import numpy as np
import pytest
from claim_rules import is_met

from experiments import corrections_at_equal_bits as corrections
from experiments.corrections_at_equal_bits import BITS, BUDGETS, FAST, SLOW, Config
from experiments.parts import record, splits
from experiments.parts.experiment import Results

pytestmark = pytest.mark.slow


CONFIG = Config(
    alphas=(0.1,),
    ways=("gossip SGD", "exact diffusion"),
    exponents=(1, 3),
    copies=20.0,
    fast_seconds=12.0,
    slow_seconds=100.0,
    num_steps=20,
    every=5,
    num_splits=4,
    num_tuning_splits=1,
)


def traced(gap):
    """Return five splits at twenty points; gaps fall to `gap` with the first step size and stay with the other."""
    noise = 1 + 0.01 * np.arange(5)[:, None]
    falling = np.broadcast_to(gap * noise, (5, 20)) + (np.arange(20) < 10)
    spent = np.broadcast_to(np.arange(1.0, 21.0), (5, 20))
    gaps = np.stack([falling, np.ones((5, 20))], axis=1)
    return {"gaps": gaps, BITS: spent, FAST: spent, SLOW: 10 * spent}


def test_a_budget_ends_where_it_is_spent():
    """The last tenth of a budget counts, or the last point if it has none; gaps of diverged runs are infinite."""
    kept = traced(0.1)

    def within(budget, limit):
        return corrections.within(kept["gaps"], kept[budget], limit)

    assert within(BITS, 20.0)[0] == pytest.approx([0.1, 1.0])
    assert within(SLOW, 100.0)[0] == pytest.approx([1.1, 1.0])
    assert within(BITS, 11.5)[0] == pytest.approx([0.1, 1.0])
    kept["gaps"][0, 1, -1] = np.nan
    assert within(BITS, 20.0)[0, 1] == np.inf


@pytest.mark.parametrize(("gap", "holds"), [(0.01, True), (0.1, False), (0.3, False)])
def test_a_correction_pays_or_does_not(gap, holds):
    """The method without a correction reaches 0.1."""
    rows = [
        {"method": method, "examples": 32, "alpha": 0.1, "budget": budget}
        | corrections.reported(CONFIG, traced(own), budget)
        for method, own in (("gossip SGD", 0.1), ("exact diffusion", gap))
        for budget in BUDGETS
    ]
    claims = list(corrections.claims(Results(rows), CONFIG))
    assert len(claims) == len(BUDGETS)
    assert is_met(claims[0]) == holds
    assert claims[0].measured == pytest.approx(0.1 / gap, rel=1e-6)


def test_all_ways_spend_what_their_messages_cost(tmp_path):
    """Check the copies of the parameters that a worker sends per step, and the seconds on both networks."""
    config = dataclasses.replace(CONFIG, exponents=(3,), num_splits=1)
    record.open_folder(tmp_path, config, size="smoke")
    problem, shards = splits.regression(config, config.alphas, 32)
    least = splits.lowest(config, problem, shards[0.1])["values"]
    for way, copies in {"gossip SGD": 2, "gradient tracking": 4, "local SGD": 1 / 8}.items():
        found = corrections.trace(config, corrections.tracer(config, problem, way), shards[0.1], least)
        sent = found[BITS][0, -1]
        assert sent == pytest.approx(copies * (16 if way == "local SGD" else 20))
        assert found[FAST][0, -1] == pytest.approx(20 + 0.1 * sent)
        assert found[SLOW][0, -1] == pytest.approx(20 + 10 * sent)
        assert 0 < found["gaps"][0, 0, -1] < found["gaps"][0, 0, 0]
