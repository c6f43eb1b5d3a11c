"""Step sizes are chosen on other splits, and claims follow the numbers, which are planted here."""

from dataclasses import replace

import numpy as np
import pytest
from claim_rules import is_met

from experiments import different_data_in_time
from experiments.different_data_in_time import IA2, PLAIN, RINGLEADER, SIZES

pytestmark = pytest.mark.slow


CONFIG = replace(SIZES["smoke"], slowdowns=(4.0, 100.0), trained=(4.0, 30.0))
STEADY = {4.0: 2**-2, 30.0: 2**-2}
SHRINKING = {4.0: 2**-2, 30.0: 2**-4}
"""{times slower: the best step size}."""


def answered(monkeypatch, run_dir, *, best_of_ia2=SHRINKING, **changed):
    """Run the experiment with gaps of 4 at the best step sizes, 8 for plain asynchronous SGD, and more at others."""
    least = {PLAIN: 8.0, **changed}

    def tracer(config, problem, method, slowdown):
        def traced(shards, step_sizes, number):
            best = (best_of_ia2 if method == IA2 else STEADY)[slowdown]
            away = 8 * np.abs(np.log2(np.asarray(step_sizes) / best))
            gaps = least.get(method, 4.0) * (1 + away) * (1 + 0.01 * number)
            losses = np.broadcast_to(gaps[:, None], (len(gaps), 10))
            seconds = np.broadcast_to(np.linspace(0.1, 1, 10) * config.num_slow_grads * slowdown, losses.shape)
            return losses, losses / 100, seconds

        return traced

    def largest(config, method, slowdown):
        return {"step_size": np.asarray(4 / slowdown if method == IA2 else 1.0)}

    monkeypatch.setattr(different_data_in_time, "tracer", tracer)
    monkeypatch.setattr(different_data_in_time, "largest_step_size", largest)
    monkeypatch.setattr(
        different_data_in_time.splits, "lowest", lambda *given: {"values": np.zeros(len(list(given[2])))}
    )
    return different_data_in_time.main(CONFIG, size="smoke", run_dir=run_dir)


def test_claims_follow_the_numbers(monkeypatch, tmp_path):
    answer = answered(monkeypatch, tmp_path / "right")
    assert all(is_met(claim) for claim in answer.claims)
    assert len(answer.claims) == 3 + 1 + 2 + 3
    assert (tmp_path / "right/figure.png").stat().st_size > 10_000

    def failing(name, **changed):
        return [claim.claim for claim in answered(monkeypatch, tmp_path / name, **changed).claims if not is_met(claim)]

    where = "digits, contrast 3, 30 times slower: gap of"
    assert failing("plain", **{PLAIN: 4.0}) == [f"{where} {PLAIN} / {RINGLEADER}"]
    assert failing("ia2", **{IA2: 1.0}) == [f"{where} {RINGLEADER} / {IA2}", f"{where} Malenia / {IA2}"]
    (text,) = failing("steady", best_of_ia2=STEADY)
    assert text.startswith(f"{where} {IA2} with the best α for 4 times slower")
