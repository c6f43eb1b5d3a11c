"""SW:E1. The squared distance of a swarm from its mean is at most (16 r²/λ₂² + 4 r/λ₂) n (α H M)² on average.

Setting
    Workers meet in pairs along the edges of a graph. Meetings are blocking and use one edge at a time. Before a
    meeting, each worker takes H steps, or a geometrically distributed number h with mean H. E‖g‖² <= M². r is the
    largest degree, m is the number of edges, λ₂ is the second-smallest eigenvalue of the Laplacian, and p = λ₂/(2 m).
    In the check, all gradients push along the slowest direction of the graph.

Statement (SW:E1, upper), for all meetings, on average over schedules and samples
    fixed point:    E Γ <= ((b + (b² + 4 p c)^½)/(2 p))², b = 2 α h M (2 r/m)^½, c = (2 - 4/n) (α h M)², where h² is
                    H², or E h² = 2 H² - H;
    closed form:    E Γ <= (16 r²/λ₂² + 4 r/λ₂) n (α h M)²                              if all degrees are r;
    of the paper as recalled:   E Γ <= (80 r²/λ₂² + 40 r/λ₂) n (α H M)²                 if all degrees are r.

Why
    Combine SW:I1 with E ½ ‖D_i - D_j‖² >= p Γ, E‖D_i + D_j‖² <= (2 r/m) Γ, E‖U^i + U^j‖² <= (2 α h M)² and
    Cauchy-Schwarz. Then G = (E Γ)^½ satisfies G'² <= (1 - p) G² + b G + c, so it stays below the larger fixed point of
    this recursion. With b G <= p G²/2 + b²/(2 p), the squared fixed point is at most b²/p² + 2 c/p, which gives the
    closed form for m = r n/2. The recalled constants are larger for all graphs and for both fixed and geometric numbers
    of steps: 80 >= 2 · 16, 40 >= 2 · 4 and h² <= 2 H².

Source
    Nadiradze, Sabour, Davies, Li, Alistarh, SwarmSGD, the version of 2020, arXiv 1910.12308 (recalled), its lemma on Γ
    for regular graphs. Reviews of that version confirm the terms in r/λ₂ and r²/λ₂², but not the constants 80 and 40.
    The first two forms are proved above.
"""

import math
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import numpy as np

from elastic_jax import topologies
from proofs_check import cases, watched
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.record import Hypothesis
from proofs_check.settings import Parts
from proofs_check.theory.swarms import planted, turns
from proofs_check.theory.swarms.turns import NUM_WORKERS, STEP_SIZE, Turns, spread_after

ID = "SW:E1"
NAME = "bound on the swarm potential"
NUM_SEEDS = 400
NUM_STEPS = 160

SETTINGS: Parts = {
    "two steps on a complete graph": {"topology": topologies.complete(NUM_WORKERS), "local_steps": 2},
    "one step on a ring": {"topology": topologies.ring(NUM_WORKERS), "local_steps": 1},
    "geometric on a complete graph": {
        "topology": topologies.complete(NUM_WORKERS),
        "local_steps": 3,
        "distribution": "geometric",
    },
    "three steps on a star": {"topology": topologies.star(NUM_WORKERS), "local_steps": 3},
}


def mean_square(run: Turns) -> int:
    """Return h²: the mean of the squared number of steps before a meeting."""
    h: int = run.declared["local_steps"]
    return h**2 if run.declared["distribution"] == "fixed" else 2 * h**2 - h


def fixed_point(run: Turns, gap: float | None = None) -> float:
    """Return the square of the larger fixed point of the recursion for (E Γ)^½, with M = 1. `gap` overrides λ₂."""
    m = len(topologies.edges(run.declared["topology"]))
    moved_sq = STEP_SIZE**2 * mean_square(run)
    p = (run.gap if gap is None else gap) / (2 * m)
    b = 2 * math.sqrt(moved_sq * 2 * run.degree / m)
    c = (2 - 4 / NUM_WORKERS) * moved_sq
    return ((b + math.sqrt(b**2 + 4 * p * c)) / (2 * p)) ** 2


def closed_form(run: Turns) -> float:
    """Return the closed-form bound (16 r²/λ₂² + 4 r/λ₂) n (α h M)², with M = 1."""
    ratio = run.degree / run.gap
    return (16 * ratio**2 + 4 * ratio) * NUM_WORKERS * STEP_SIZE**2 * mean_square(run)


def of_the_paper(run: Turns) -> float:
    """Return the closed-form bound with the paper's constants, and with H instead of h."""
    ratio = run.degree / run.gap
    return (80 * ratio**2 + 40 * ratio) * NUM_WORKERS * (STEP_SIZE * run.declared["local_steps"]) ** 2


def powers_of_steps(run: Turns) -> np.ndarray:
    """Return the mean number of steps before a meeting, and its mean square, over all turns of a run, [S, 2]."""
    is_met = run.partners != np.arange(NUM_WORKERS)
    powers = [np.where(is_met, run.num_steps**power, 0).sum(axis=(1, 2)) for power in (1, 2)]
    return np.stack(powers, axis=1) / is_met.sum(axis=(1, 2))[:, None]


def expected_powers(run: Turns) -> np.ndarray:
    """Return H and h²."""
    return np.array([run.declared["local_steps"], mean_square(run)])


def is_regular(run: Turns) -> Hypothesis:
    """Check that all degrees are the same."""
    degrees = topologies.degrees(run.declared["topology"])
    return Hypothesis("all degrees are equal", degrees.min() == degrees.max(), f"{degrees.min()}, {degrees.max()}")


ASSUMED = (turns.is_blocking, turns.is_exact, turns.is_one_edge)
CLAIMS = (
    Claim("fixed point", "upper", spread_after, fixed_point, ASSUMED),
    Claim("closed form", "upper", spread_after, closed_form, (*ASSUMED, is_regular)),
    Claim("of the paper", "upper", spread_after, of_the_paper, (*ASSUMED, is_regular)),
    Claim("steps", "equality", powers_of_steps, expected_powers, of_means=True, axes=("power - 1",)),
)


def tried(settings: Parts = SETTINGS, plant: Plant = turns.unchanged) -> Iterator[Recording]:
    """Yield runs in which gradients of norm 1 push the workers apart along the graph's slowest direction."""
    for label, arguments in cases.subset(settings.items()):
        setting = f", {label}, {NUM_SEEDS} seeds"
        data = np.where(turns.slowest(arguments["topology"]) >= 0, 1.0, -1.0)
        yield from turns.recorded(setting, watched.given_grads, data, NUM_STEPS, NUM_SEEDS, plant=plant, **arguments)


def bugs() -> Bugs:
    """Plant meetings without effect, more steps than declared, and a spectral gap from W instead of the Laplacian."""

    def with_gap_of_mixing(run: Turns) -> float:  # as if W were I - (D - A)/(r n)
        eigenvalues = np.linalg.eigvalsh(run.declared["topology"].mixing_matrix)
        return fixed_point(run, gap=float(1 - eigenvalues[-2]) * run.degree * NUM_WORKERS)

    plain, geometric = ({label: SETTINGS[label]} for label in SETTINGS if "complete" in label)
    more_steps = partial(planted.more_steps, factor=2)
    wrong = replace(CLAIMS[0], right=with_gap_of_mixing)
    yield Bug("those who meet keep what they have", next(tried(plain, planted.never_meeting)), ["fixed point"])
    yield Bug("geometric numbers of steps with twice the mean", next(tried(geometric, more_steps)), ["steps"])
    yield Bug("n (1 - λ₂ of W) r instead of λ₂", next(tried(plain)), [wrong])
