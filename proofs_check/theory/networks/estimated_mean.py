"""CH:I1. Gossip with compressed messages preserves the mean of the workers, whatever compression loses.

Setting
    Variants of plain SGD whose state has estimates x̂^i of the workers' parameters. All copies of an estimate are
    equal, and W is symmetric. The compressor and γ are arbitrary, and either quantising or mixing may come first.

Statement (CH:I1, equality)
    (1/n) Σ_i x_{t+1}^i = (1/n) Σ_i x_t^i + (1/n) Σ_i u_t^i                 for all t, in every run,
    each mixing (equality): the mean is the same after a mixing without gradients as before it, from any estimates.

Why
    Σ_i Σ_j W_ij (x̂^j - x̂^i) = Σ_j x̂^j (Σ_i W_ij) - Σ_i x̂^i (Σ_j W_ij) = 0, as rows and columns of W sum to 1. This
    only requires that all copies of x̂^i are equal.

Source
    Koloskova, Stich, Jaggi, Decentralized Stochastic Optimization and Gossip Algorithms with Compressed Communication,
    ICML 2019, arXiv 1902.00340 (recalled); proved above.
"""

from collections.abc import Iterator

import numpy as np

from elastic_jax import compressors, topologies
from proofs_check import watched
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.settings import Parts
from proofs_check.theory.networks import planted, runs
from proofs_check.watched import Watched

ID = "CH:I1"
NAME = "compressed gossip preserves the mean"

TOP_K = {"compressor": compressors.top_k(0.25), "consensus_step_size": 0.4}
PARTS: Parts = {
    "everything sent": {},
    "top-k": TOP_K,
    "top-k, mixing first": {**TOP_K, "quantize_first": False},
    "random-k on a star": {"compressor": compressors.random_k(0.5), "topology": topologies.star},
    "signs, complete": {"compressor": compressors.scaled_sign(), "topology": topologies.complete},
    "no contraction, mixing first": {
        "compressor": compressors.terngrad(),
        "consensus_step_size": 0.1,
        "quantize_first": False,
    },
}
"""{label: arguments of `build`}."""


def tried(parts: Parts = PARTS, *, plant: Plant = watched.unchanged) -> Iterator[Recording]:
    """Run every variant whose state has `estimates`, with and without gradients."""
    for case in runs.with_gradients("estimates", parts, plant=plant):
        yield case.claiming("at every step")
    for case in runs.far_apart(parts, plant=plant):
        yield case.claiming("each mixing")


def means(run: Watched) -> np.ndarray:
    """Return (1/n) Σ_i x_t^i."""
    return run.local_params.mean(axis=2)


def new_means(run: Watched) -> np.ndarray:
    """Return (1/n) Σ_i x_{t+1}^i for all t, concatenated along t with the global parameters x_t."""
    return np.concatenate([means(run)[:, 1:], run.params], axis=1)


def moved_means(run: Watched) -> np.ndarray:
    """Return (1/n) Σ_i x_t^i + (1/n) Σ_i u_t^i for all t, concatenated along t with (1/n) Σ_i x_t^i."""
    return np.concatenate([means(run)[:, :-1] + run.updates.mean(axis=2), means(run)], axis=1)


CLAIMS = (
    Claim("at every step", "equality", new_means, moved_means, scale=runs.scale, axes=("t",)),
    Claim("each mixing", "equality", lambda run: means(run)[:, 1:], lambda run: means(run)[:, :1], axes=("t",)),
)


def bugs() -> Bugs:
    """Plant receivers that decode a different value from the one that senders assume."""
    for case in tried({"top-k": TOP_K}, plant=planted.differing_copies):
        yield Bug("receivers decode half of a message", case)
