"""EC:X4. In root mean square, a new memory is at most √γ times the sum of the old one and the new update.

Setting
    The statement covers synchronous variants with error feedback. The compressor is a contraction,
    E‖C(w) - w‖² <= γ ‖w‖², so γ is the fraction that it loses.

Statement (EC:X4)
    Young (upper):      E‖e_{t+1}^i‖² <= γ (2 - γ) E‖e_t^i‖² + (γ (2 - γ) / (1 - γ)) α² E‖G_t^i‖²    for all t and i,
    Minkowski (tight):  E‖e_{t+1}^i‖² <= γ ((E‖e_t^i‖²)^½ + α (E‖G_t^i‖²)^½)²,
    factors (equality): (2 - γ) γ / (1 - γ)³ = b(γ)² (1 + (γ + √γ - 1)² / ((1 - γ) (1 + √γ)²)),  b(γ) = √γ / (1 - √γ),
    constants (tight):  b(γ)² <= (2 - γ) γ / (1 - γ)³, with equality only at γ = ((√5 - 1) / 2)².
    Minkowski's form is attained at t = 0 by top-k on gradients with equal entries.

Why
    The new memory is e_{t+1} = w - C(w) with w = e_t - α G_t, so ‖e_{t+1}‖² <= γ ‖w‖², given w. Young's inequality
    gives ‖w‖² <= (1 + η) ‖e‖² + (1 + 1/η) α² ‖G‖² with η = 1 - γ. Minkowski's inequality gives ‖w‖ <= ‖e‖ + α ‖G‖ in
    L².

    Unroll both recursions with E‖G‖² <= M². The first gives the recalled constant of EC:E7, and the second gives the
    tight one. To compare them, let s = √γ. Then (2 - s²) - (1 - s²)(1 + s)² = (s² + s - 1)², which vanishes only for
    s = (√5 - 1) / 2.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the lemma on compression with error
    feedback, for Young's form; the others are proved above.
"""

from collections.abc import Callable, Iterator

import numpy as np

from elastic_jax import compressors
from proofs_check import cases, missing_messages
from proofs_check.cases import Case
from proofs_check.claims import Bug, Bugs, Claim, Recording, at_once
from proofs_check.theory.compression import specimens
from proofs_check.theory.consistency.error_feedback import minkowski_constant, paper_constant
from proofs_check.trajectory import norms_sq

ID = "EC:X4"
NAME = "memory recursion"

GRID = np.sort(np.append(np.linspace(0.01, 0.99, 99), ((5**0.5 - 1) / 2) ** 2))
"""Values of γ, including the one at which both constants are equal."""

PATHWISE = {label: specimens.PATHWISE[label] for label in ("top_k", "scaled_sign")}
IN_THE_MEAN = {"random_k(0.5)": compressors.random_k(0.5)}
"""Compressors that contract only in expectation.

Their draws are sampled instead of enumerated. Minkowski's form is a square of means, so
it is not tested on them.
"""


def memories_sq(case: Case) -> np.ndarray:
    """Return ‖e_t^i‖²."""
    assert case.trajectory.memories is not None
    return norms_sq(case.trajectory.memories)


def next_memories_sq(case: Case) -> np.ndarray:
    """Return ‖e_{t+1}^i‖²."""
    return memories_sq(case)[:, 1:]


def grads_sq(case: Case) -> np.ndarray:
    """Return α² ‖G_t^i‖²."""
    return case.step_size**2 * norms_sq(case.trajectory.grads)


def young(case: Case) -> np.ndarray:
    """Return γ (2 - γ) ‖e_t^i‖² + (γ (2 - γ) / (1 - γ)) α² ‖G_t^i‖²."""
    lost = missing_messages.fraction_lost(case) or 0.0
    return lost * (2 - lost) * (memories_sq(case) + grads_sq(case) / (1 - lost))[:, :-1]


def minkowski(case: Case) -> np.ndarray:
    """Return γ ((E‖e_t^i‖²)^½ + α (E‖G_t^i‖²)^½)²; expectations are means over all paths."""
    lost = missing_messages.fraction_lost(case) or 0.0
    means = (squares.mean(axis=0, keepdims=True) for squares in (memories_sq(case), grads_sq(case)))
    return lost * sum(mean**0.5 for mean in means)[:, :-1] ** 2


def ratio(paper: Callable[[float], float]) -> np.ndarray:
    """Return (paper(γ)/b(γ))² for each γ in `GRID`, with a leading axis of length 1."""
    return np.array([[paper(lost) / minkowski_constant(lost) for lost in GRID.tolist()]]) ** 2


EXCESS = (GRID + GRID**0.5 - 1) ** 2 / ((1 - GRID) * (1 + GRID**0.5) ** 2)
ASSUMED = ("plain", "oblivious", "contraction")
CLAIMS = (
    Claim("Young", "upper", next_memories_sq, young, ASSUMED),
    Claim("Minkowski", "tight", next_memories_sq, minkowski, ASSUMED, applies_to=lambda case: case.trajectory.is_exact),
    Claim("factors", "equality", ratio, lambda _: 1 + EXCESS, axes=("index of γ",)),
    Claim("constants", "tight", lambda paper: 1 / ratio(paper), lambda _: 1.0, axes=("index of γ",)),
)


def constants(paper: Callable[[float], float]) -> Recording:
    """Return the case that tests `paper`, the paper's constant or a wrong one, at every γ in `GRID`."""
    setting = "γ from 0.01 to 0.99, and ((√5 - 1)/2)²"
    return Recording(setting, paper, num_steps=1, is_exact=True, claims=["factors", "constants"])


def tried() -> Iterator[Recording]:
    """Yield the synchronous variants with error feedback, over all paths and over seeds, then the constants' case."""
    exact = specimens.with_memory(PATHWISE, ("linear", "rational", "quadratic"))
    sampled = specimens.sampled(IN_THE_MEAN, error_feedback=True, num_seeds=cases.NUM_SEEDS, num_steps=cases.NUM_STEPS)
    for case in (*exact, *sampled):
        yield at_once(case).claiming("Young", "Minkowski")
    yield constants(paper_constant)


def bugs() -> Bugs:
    """Plant a γ that is too small by a tenth, growing memories, and a constant that is missing one factor 1 - γ."""
    case = next(specimens.with_memory(PATHWISE, ("linear",)))
    run = case.trajectory
    assert run.memories is not None
    growth = 1.5 ** np.arange(run.num_steps)[:, None, None]
    grown = case.seeing(memories=growth * run.memories)
    yield Bug("γ understated by a tenth", at_once(case), [CLAIMS[1].times(0.9)])
    yield Bug("memories that grow by a half in each step", at_once(grown), ["Minkowski"])
    wrong = constants(lambda lost: ((2 - lost) * lost / (1 - lost) ** 2) ** 0.5)
    yield Bug("(1 - γ)² in place of (1 - γ)³", wrong)
