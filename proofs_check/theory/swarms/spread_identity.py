"""SW:I1. Averaging a pair reduces the squared distance of a swarm from its mean by half of that between the two.

Setting
    Workers meet in pairs and average their current parameters, without quantisation (blocking). U^i is the sum of
    worker i's updates in the turn, zero for workers that do not take part. D_i = x^i - x. Γ = Σ_i ‖D_i‖² before the
    turn, and Γ' is its value after the meeting.

Statement (SW:I1, equality)
    any pairs:  Γ' = Γ(X + U) - ½ Σ_{i, j meet} ‖(x^i + U^i) - (x^j + U^j)‖²            for every turn, in every run;
    one edge:   Γ' = Γ - ½ ‖D_i - D_j‖² + ⟨D_i + D_j, U^i + U^j⟩ + (½ - 1/n) ‖U^i + U^j‖².

Why
    Replacing both a and b by (a + b)/2 leaves ‖a‖² + ‖b‖² - ½ ‖a - b‖² as the sum of their squared norms. It also
    preserves their sum, and therefore x. This gives the first form. With Y = X + U, only the rows i and j move, by U,
    and x moves by (U^i + U^j)/n: Γ(Y) = Γ + 2 ⟨D_i, U^i⟩ + 2 ⟨D_j, U^j⟩ + ‖U^i‖² + ‖U^j‖² - ‖U^i + U^j‖²/n, and
    subtracting ½ ‖D_i + U^i - D_j - U^j‖² gives the second form.

Source
    Nadiradze, Sabour, Davies, Li, Alistarh, SwarmSGD, NeurIPS 2021, arXiv 1910.12308 (recalled), its potential; proved
    above.
"""

import numpy as np

from proofs_check.claims import Bug, Bugs, Claim
from proofs_check.theory.swarms import planted, turns
from proofs_check.theory.swarms.turns import Turns, spread_after
from proofs_check.trajectory import norms_sq

ID = "SW:I1"
NAME = "potential after a meeting"
tried = turns.every


def of_pairs(run: Turns) -> np.ndarray:
    """Return Γ(X + U) minus half of the squared distance within each pair that meets."""
    before_meeting = run.before + run.steps
    gaps = norms_sq(before_meeting - turns.partners_rows(before_meeting, run.partners)).sum(axis=-1)  # each pair twice
    return turns.spread(before_meeting) - gaps / 4


def of_one_edge(run: Turns) -> np.ndarray:
    """Return Γ plus the change that one pair causes, computed from D and U."""
    is_met = (run.partners != np.arange(run.num_workers))[..., None]
    deviations = np.where(is_met, turns.apart(run.before), 0.0)
    gap = norms_sq(deviations - np.where(is_met, turns.partners_rows(deviations, run.partners), 0.0)).sum(axis=-1) / 2
    deviation_sum = deviations.sum(axis=2)
    update_sum = run.steps.sum(axis=2)
    product = np.einsum("skd,skd->sk", deviation_sum, update_sum)
    return turns.spread(run.before) - gap / 2 + product + (0.5 - 1 / run.num_workers) * norms_sq(update_sum)


CLAIMS = tuple(
    Claim(name, "equality", spread_after, right, assumes, scale=lambda run: run.scale**2)
    for name, right, assumes in (
        ("any pairs", of_pairs, (turns.is_blocking, turns.is_exact)),
        ("one edge", of_one_edge, (turns.is_blocking, turns.is_exact, turns.is_one_edge)),
    )
)


def bugs() -> Bugs:
    """Plant one-sided meetings, steps that are counted twice, and workers that go half of the way to the mean."""
    for plant, bug in (
        (planted.one_sided, "one of the two averages, the other keeps what it has"),
        (planted.counted_twice, "the steps of a turn are added once more at the meeting"),
        (planted.half_way, "those who meet go half of the way to their mean"),
    ):
        for case in turns.every({"plain": {}}, plant=plant):
            yield Bug(bug, case)
