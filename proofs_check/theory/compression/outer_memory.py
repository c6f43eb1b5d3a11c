"""EC:I17. A memory of outer gradients takes the place of outer momentum, and a decaying memory loses steady movements.

Setting
    The statement covers methods with an outer optimiser and error feedback. In each round of H local steps, worker i
    moves by -d^i from the outer parameters z. It then sends C(β e^i + d^i), where e^i is its memory. The outer
    optimiser is SGD with step size ε. The messages are averaged over all workers, `mean_over="workers"`. A bar denotes
    the mean over workers.

Statement (EC:I17, equality), for every round, in every run
    virtual:   z' - ε ē' = z - ε ē - ε d̄ + ε (1 - β) ē;
    momentum:  if C(w) = δ w, z is that of the momentum m' = (1 - δ) β m + d̄, z' = z - ε δ m';
    leak:      if d has equal entries in all rounds, and C is top-k that keeps 1/r of them, then after the first r
               rounds, z moves by -ε d^i (1 - β^r)/(1 - β) in each r rounds, instead of by -ε d^i r.

Why
    Let w = β e + d. Then e' = w - C(w) and z' = z - ε mean(C(w)), and combining the two gives the first form. If
    C(w) = δ w, then e' = (1 - δ) w, and w is the momentum. An entry that is sent every r rounds carries its last r
    movements with the weights 1, β, ..., β^(r - 1). For r = 64, these weights add up to 30 % of r for β = 0.95, and to
    97 % for β = 0.999.

Source
    Sarfi, Thérien, Lidin, Belilovsky, SparseLoCo, 2025, arXiv 2508.15706 (second hand), for the memory; proved above.
    The authors' code averages each entry over its senders. That is the same if all workers send the same entries;
    otherwise it makes steps longer, and the first equality does not hold.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import jax.numpy as jnp
import numpy as np
import optax

from elastic_jax import compressors, oracles
from proofs_check import cases, settings, watched
from proofs_check.claims import Bugs, Claim, Plant, Recording
from proofs_check.planted import Taken, bug
from proofs_check.theory.compression import specimens
from proofs_check.watched import Watched

ID = "EC:I17"
NAME = "memory of outer gradients"

NUM_WORKERS = 3
DIM = 4
NUM_RUNS = 3
NUM_ROUNDS = 12
PERIOD = 2
OUTER_STEP_SIZE = 0.5
KEPT = 0.25
"""The fraction 1/r that `top_k` keeps, and the factor δ of the compressor C(w) = δ w."""

PARTS: Mapping[str, tuple[Mapping[str, Any], tuple[str, ...]]] = {
    "top-k": ({"compressor": compressors.top_k(KEPT), "error_feedback": True}, ("virtual",)),
    "top-k, decaying": ({"compressor": compressors.top_k(KEPT), "error_feedback": 0.5}, ("virtual",)),
    "shortened": (
        {"compressor": specimens.shrinking((1 - KEPT) ** 2), "error_feedback": 0.5},
        ("virtual", "momentum"),
    ),
    "steady": ({"compressor": compressors.top_k(KEPT), "error_feedback": 0.5}, ("virtual", "leak")),
}
"""{label: (arguments of `build`, claims)}."""


def tried(*, plant: Plant = watched.unchanged) -> Iterator[Recording]:
    """Yield runs with each of `PARTS`, for every variant with an outer optimiser and error feedback."""
    keys = watched.keys(num_runs=NUM_RUNS, num_steps=NUM_ROUNDS * PERIOD)
    noisy = np.random.default_rng(0).standard_normal((NUM_RUNS, NUM_ROUNDS * PERIOD, NUM_WORKERS, DIM))
    arguments = {"step_size": cases.STEP_SIZE, "period": PERIOD, "outer_optimizer": optax.sgd(OUTER_STEP_SIZE)}
    for name, build in settings.builds("outer_optimizer", "error_feedback"):
        for label, (parts, claims) in PARTS.items():
            algorithm = plant(build(oracles.from_loss(jnp.vdot), num_workers=NUM_WORKERS, **arguments, **parts))
            grads = np.ones_like(noisy) if label == "steady" else noisy
            case = watched.record(f"{name} ({label})", algorithm, np.zeros((NUM_RUNS, DIM)), keys, grads)
            yield case.claiming(*claims)


def outer_params(run: Watched) -> np.ndarray:
    """Return z before each round and after the last one, float64[S, R + 1, d]."""
    return run.outer_params[:, ::PERIOD]


def memories(run: Watched) -> np.ndarray:
    """Return the mean memory ē before each round and after the last one."""
    return run.outer_memories[:, ::PERIOD].mean(axis=2)


def moves(run: Watched) -> np.ndarray:
    """Return d̄ for each round, float64[S, R, d]: α times the sum of the round's mean gradients."""
    grads = run.grads.mean(axis=2)
    return cases.STEP_SIZE * grads.reshape(len(grads), NUM_ROUNDS, PERIOD, DIM).sum(axis=2)


def virtual(run: Watched) -> np.ndarray:
    """Return z - ε ē."""
    return outer_params(run) - OUTER_STEP_SIZE * memories(run)


def virtual_moved(run: Watched) -> np.ndarray:
    """Return z - ε ē - ε d̄ + ε (1 - β) ē."""
    old = memories(run)[:, :-1]
    return virtual(run)[:, :-1] - OUTER_STEP_SIZE * (moves(run) - (1 - run.error_feedback) * old)


def with_momentum(run: Watched) -> np.ndarray:
    """Return the iterates z of SGD with step size ε δ and momentum (1 - δ) β."""
    momentum = np.zeros((NUM_RUNS, DIM))
    params = [np.zeros((NUM_RUNS, DIM))]
    for move in moves(run).swapaxes(0, 1):
        momentum = (1 - KEPT) * run.error_feedback * momentum + move
        params.append(params[-1] - OUTER_STEP_SIZE * KEPT * momentum)
    return np.stack(params, axis=1)


def in_turns(run: Watched) -> np.ndarray:
    """Return the displacement of z in each block of r rounds, except the first block."""
    return np.diff(outer_params(run)[:, :: round(1 / KEPT)], axis=1)[:, 1:]


def leak(run: Watched) -> np.ndarray:
    """Return -ε d (1 - β^r)/(1 - β)."""
    decay = run.error_feedback
    return -OUTER_STEP_SIZE * moves(run)[:, :1] * (1 - decay ** (1 / KEPT)) / (1 - decay)


CLAIMS = (
    Claim("virtual", "equality", lambda run: virtual(run)[:, 1:], virtual_moved, axes=("round", "entry")),
    Claim("momentum", "equality", outer_params, with_momentum, axes=("round", "entry")),
    Claim("leak", "equality", in_turns, leak, axes=("turn", "entry")),
)


@bug
def decaying_in_every_step(step: Taken) -> Any:
    """Multiply the memories by β once more in every local step."""
    new_state = step.new_state
    decay = step.bound["error_feedback"]
    return new_state._replace(outer_memories=(1.0 if decay is True else decay) * new_state.outer_memories)


@bug
def added_over_workers(step: Taken) -> Any:
    """Divide the sum of the messages by 1 instead of n, as for entries that only one worker has sent."""
    old = step.state.outer_params
    new_state = step.new_state
    return new_state._replace(outer_params=old + NUM_WORKERS * (new_state.outer_params - old))


def bugs() -> Bugs:
    """Plant memories that decay in every step, and a sum over workers in place of the mean."""
    plants = {"{setting}: memories decay in every step": decaying_in_every_step}
    for planted_bug in watched.in_all(tried, plants):
        if "(top-k)" not in planted_bug.name:  # without decay this is not a bug
            yield planted_bug
    yield from watched.in_all(tried, {"{setting}: messages are added up": added_over_workers})
