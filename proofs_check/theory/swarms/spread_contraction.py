"""SW:P1. Averaging a random pair of neighbours shrinks the squared distance between workers by 1 - λ₂/(2 m) on average.

Setting
    Workers meet in pairs. Meetings are blocking, and all gradients are zero. Each meeting draws uniformly either one of
    the graph's m edges or one of the matchings that partition its edges. λ₂ is the second-smallest eigenvalue of the
    graph's Laplacian D - A, and r is the degree.

Statement (SW:P1)
    one edge (upper):       E Γ' <= (1 - λ₂/(2 m)) Γ from any rows; λ₂/(2 m) = λ₂/(r n) if all degrees are r;
    slowest (equality):     E Γ' = (1 - λ₂/(2 m)) Γ from rows along the eigenvector of λ₂, on every graph;
    complete (equality):    E Γ' = (1 - 1/(n - 1)) Γ from any rows;
    matchings (upper):      E Γ' <= (1 - λ₂/(2 c)) Γ, c the number of matchings.

Why
    Averaging a pair reduces Γ by ½ ‖x^i - x^j‖² (SW:I1). In expectation over the edges,
    E ½ ‖x^i - x^j‖² = (1/2m) tr Xᵀ (D - A) X. This is at least λ₂ Γ/(2 m), with equality along the eigenvector of λ₂.
    On a complete graph all other eigenvalues are λ₂ = n. Each edge is in one of the c matchings.

Source
    Boyd, Ghosh, Prabhakar, Shah, Randomized Gossip Algorithms, 2006 (recalled); SwarmSGD, arXiv 1910.12308 (recalled),
    its lemma on Γ; proved above.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from elastic_jax import topologies
from proofs_check import cases, watched
from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.theory.swarms import planted, turns
from proofs_check.theory.swarms.turns import Turns, spread_after

ID = "SW:P1"
NAME = "contraction of the potential"
NUM_WORKERS = 8
NUM_SEEDS = 4000

GRAPHS: Mapping[str, topologies.Topology] = {
    "a ring": topologies.ring(NUM_WORKERS),
    "a torus": topologies.torus(2, 4),
    "a hypercube": topologies.hypercube(NUM_WORKERS),
    "a star": topologies.star(NUM_WORKERS),
    "a complete graph": topologies.complete(NUM_WORKERS),
}


def contracted(run: Turns) -> np.ndarray:
    """Return (1 - p) Γ with the p that the variant declares: λ₂/(2 m), or λ₂/(2 c) for matchings."""
    return (1 - run.declared["meeting"].contraction) * turns.spread(run.before)


def of_complete(run: Turns) -> np.ndarray:
    """Return (1 - 1/(n - 1)) Γ."""
    return (1 - 1 / (NUM_WORKERS - 1)) * turns.spread(run.before)


SLOWEST = Claim("slowest", "equality", spread_after, contracted, of_means=True)
ONE_EDGE = Claim("one edge", "upper", spread_after, contracted)
MATCHINGS = replace(ONE_EDGE, name="matchings")
COMPLETE = replace(SLOWEST, name="complete", right=of_complete)
CLAIMS = (SLOWEST, ONE_EDGE, MATCHINGS, COMPLETE)


def meetings(claim: Claim, label: str, **given: Any) -> Iterator[Recording]:
    """Yield the first meeting of many independent runs on a graph, without gradients."""
    if claim is COMPLETE:
        start = np.random.default_rng(1).standard_normal((NUM_WORKERS, 3))
    else:
        start = turns.slowest(GRAPHS[label])
    if claim.kind == "upper":  # near the slowest direction little slack is left
        start = start + 0.05 * np.random.default_rng(0).standard_normal(start.shape)
    given |= {"topology": GRAPHS[label], "parallel": claim is MATCHINGS, "local_steps": 1}
    setting = f" on {label}, {NUM_SEEDS} meetings"
    for case in turns.recorded(setting, watched.given_grads, np.zeros_like(start), 1, NUM_SEEDS, start=start, **given):
        yield case.claiming(claim)


def tried() -> Iterator[Recording]:
    """Yield graphs with different degrees and spectral gaps."""
    for label in cases.subset(GRAPHS):
        for claim in CLAIMS[:3]:
            yield from meetings(claim, label)
    yield from meetings(COMPLETE, "a complete graph")


def bugs() -> Bugs:
    """Plant λ₂ of W instead of the Laplacian's, one-sided meetings, and workers that move halfway to their mean."""
    ring = GRAPHS["a ring"]
    one_sided = "one of the two averages"
    wrong_contraction = float(np.linalg.eigvalsh(ring.mixing_matrix)[-2]) / (2 * len(topologies.edges(ring)))
    wrong = replace(SLOWEST, right=lambda run: (1 - wrong_contraction) * turns.spread(run.before))
    half_way = next(meetings(COMPLETE, "a complete graph", plant=planted.half_way))
    yield Bug("λ₂ of W instead of the Laplacian's", next(meetings(SLOWEST, "a ring")), [wrong])
    yield Bug(one_sided, next(meetings(SLOWEST, "a ring", plant=planted.one_sided)))
    yield Bug("those who meet go half of the way to their mean", half_way)
    yield Bug(one_sided, next(meetings(ONE_EDGE, "a ring", plant=planted.one_sided)))
