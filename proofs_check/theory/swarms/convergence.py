"""SW:T1. At the mean of a swarm, the mean ‖∇f‖² is O(n/(α H T) + (α H M L r/λ₂)² + α L H M²/n).

Setting
    n workers meet in pairs along the edges of a graph in which every worker has degree r. Meetings are blocking and use
    one edge at a time. Each of the two workers takes H steps before a meeting. The f_i have L-Lipschitz gradients and
    may differ. E‖g‖² <= M², and f >= f*. There are T meetings, and x_t is the mean of the workers' parameters before
    meeting t.

Statement (SW:T1)
    Γ measured (upper):     (1/T) Σ_t E‖∇f(x_t)‖² <= n (f(x_0) - f*)/(α H T) + (2 L²/n) (1/T) Σ_t E Γ_t
                                                     + 2 α² H² M² L² + 2 α L H M²/n,
    closed form (upper):    (1/T) Σ_t E‖∇f(x_t)‖² <= n (f(x_0) - f*)/(α H T) + α² H² M² L² (32 r²/λ₂² + 8 r/λ₂ + 2)
                                                     + 2 α L H M²/n.

Why
    A turn moves x by -(α/n)(h_i + h_j), with h_i the sum of H gradients. By the descent lemma f decreases by at least
    (α/n) E⟨∇f(x), h_i + h_j⟩ minus (L/2)(α/n)² (2 H M)². Each worker belongs to r of the r n/2 edges, so the sum has
    the expectation (2/n) Σ_i E h_i. Each gradient is ∇f_i at a point y whose squared distance to x is at most
    2 ‖D_i‖² + 2 α² H² M², and 2 ⟨∇f(x), ∇f_i(y) - ∇f_i(x)⟩ >= -‖∇f(x)‖² - L² ‖y - x‖². The rest is a telescoping sum
    and the closed form of SW:E1.

Source
    Nadiradze, Sabour, Davies, Li, Alistarh, SwarmSGD, the version of 2020, arXiv 1910.12308 (recalled), its theorem for
    bounded second moments on regular graphs; the constants are proved above. The later version at NeurIPS allows other
    graphs.
"""

from collections.abc import Iterator

import numpy as np
import scipy  # its parts are imported when they are first used

from elastic_jax import topologies
from proofs_check import cases
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.settings import Parts
from proofs_check.theory.assignments.runs import mean_slope
from proofs_check.theory.swarms import planted, turns
from proofs_check.theory.swarms.turns import DIM, NUM_WORKERS, SECOND_MOMENT, TARGETS, Turns
from proofs_check.trajectory import norms_sq

ID = "SW:T1"
NAME = "rate of SwarmSGD"
NUM_SEEDS = 40
NUM_TURNS = 1500
STEP_SIZE = 0.1
SMOOTHNESS = 1 / np.sqrt(DIM)
START = np.full((NUM_WORKERS, DIM), 4.0)
"""x_0; gradients are largest there."""
SETTINGS: Parts = {
    "a complete graph, one step": {"topology": topologies.complete(NUM_WORKERS), "local_steps": 1},
    "a ring, two steps": {"topology": topologies.ring(NUM_WORKERS), "local_steps": 2},
}


def slope_sq(run: Turns) -> np.ndarray:
    """Return (1/T) Σ_t ‖∇f(x_t)‖², [S, 1]."""
    means = run.before.mean(axis=2)
    slopes = mean_slope(means, TARGETS)
    return norms_sq(slopes).mean(axis=1, keepdims=True)


def fallen_and_noise(run: Turns) -> float:
    """Return n (f(x_0) - f*)/(α H T) + 2 α L H M²/n."""
    turn_step_size = STEP_SIZE * run.declared["local_steps"]
    num_turns = run.before.shape[1]
    initial_gap = objective(START[0]) - lowest()
    return (
        NUM_WORKERS * initial_gap / (turn_step_size * num_turns)
        + 2 * turn_step_size * SMOOTHNESS * SECOND_MOMENT / NUM_WORKERS
    )


def moved_sq(run: Turns) -> float:
    """Return α² H² M² L²."""
    return float((STEP_SIZE * run.declared["local_steps"] * SMOOTHNESS) ** 2 * SECOND_MOMENT)


def with_measured_spread(run: Turns) -> np.ndarray:
    """Return the bound with the mean of Γ_t."""
    spread = turns.spread(run.before).mean(axis=1, keepdims=True)
    return fallen_and_noise(run) + 2 * SMOOTHNESS**2 / NUM_WORKERS * spread + 2 * moved_sq(run)


def closed_form(run: Turns) -> float:
    """Return the bound with r and λ₂ of the graph."""
    ratio = run.degree / run.gap
    return fallen_and_noise(run) + moved_sq(run) * (32 * ratio**2 + 8 * ratio + 2)


def objective(point: np.ndarray) -> float:
    """Return f = (1/n) Σ_i Σ_c log cosh(x_c - target_ic) / √d."""
    distances = np.abs(point - TARGETS)
    return float(SMOOTHNESS * (distances + np.log1p(np.exp(-2 * distances)) - np.log(2)).sum(axis=1).mean())


def lowest() -> float:
    """Return f* minus 1e-9, so that numerical errors do not make it too large."""
    return float(scipy.optimize.minimize(objective, TARGETS.mean(axis=0), tol=1e-12).fun) - 1e-9


ASSUMED = (turns.is_blocking, turns.is_exact, turns.is_one_edge)
CLAIMS = (
    Claim("Γ measured", "upper", slope_sq, with_measured_spread, ASSUMED, axes=("average",)),
    Claim("closed form", "upper", slope_sq, closed_form, ASSUMED, axes=("average",)),
)


def tried(plant: Plant = turns.unchanged) -> Iterator[Recording]:
    """Yield runs in which workers have different targets and bounded, noisy gradients."""
    for label, arguments in cases.subset(SETTINGS.items()):
        setting = f", {label}, {NUM_SEEDS} seeds"
        num_steps = NUM_TURNS * arguments["local_steps"]
        yield from turns.recorded(
            setting,
            turns.bounded_grads,
            TARGETS,
            num_steps,
            NUM_SEEDS,
            start=START,
            step_size=STEP_SIZE,
            plant=plant,
            **arguments,
        )


def bugs() -> Bugs:
    """Plant steps of the wrong sign."""
    yield Bug("steps of the wrong sign", next(tried(planted.uphill)))
