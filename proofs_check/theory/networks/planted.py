"""Planted bugs in push-sum and in compressed gossip: each function returns the given algorithm with one mistake.

The arguments that the algorithm declares do not change.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import stacked
from elastic_jax._core import pytrees
from elastic_jax.base import PyTree
from elastic_jax.compressors import Compressor
from proofs_check.planted import Taken, bug


@bug
def weights_stay(step: Taken) -> Any:
    """Push numerators but not weights."""
    return step.ending_with(push_weights=step.state.push_weights)


@bug
def weights_told(step: Taken) -> Any:
    """Report numerators as views, instead of numerators divided by weights."""
    return step.new_state, step.info._replace(views=step.state.pushed_params)


@bug
def scaled_pushes(step: Taken, *, kept: float = 1.0, sent: float = 1.0) -> Any:
    """Multiply the numerators and weights that a worker keeps, and those that it sends, by these factors."""

    def push(key: Array, num_rounds: Array, rows: PyTree) -> tuple[PyTree, PyTree]:
        retained, received = step.bound["shares"].push(key, num_rounds, rows)
        return stacked.scale(kept, retained), stacked.scale(sent, received)

    return _rerun_with_push(step, push)


lossy_pushes = partial(scaled_pushes, sent=0.9)
forgetful = partial(scaled_pushes, kept=0.9)


@bug
def transposed_shares(step: Taken) -> Any:
    """Let receivers average what they receive, so that rows of P sum to 1 but columns do not."""

    def push(key: Array, num_rounds: Array, rows: PyTree) -> tuple[PyTree, PyTree]:
        del key
        matrices = jnp.asarray(step.bound["shares"].matrices)
        matrix = matrices[num_rounds % len(matrices)].T
        diagonal = jnp.diag(jnp.diag(matrix))
        return stacked.weighted_sum(diagonal, rows), stacked.weighted_sum(matrix - diagonal, rows)

    return _rerun_with_push(step, push)


@bug
def differing_copies(step: Taken) -> Any:
    """Let receivers decode half of each message, while senders add all of it to their estimates."""
    sent = stacked.subtract(step.new_state.estimates, step.state.estimates)
    matrix = np.asarray(step.bound["topology"].mixing_matrix)
    missing = stacked.weighted_sum(jnp.asarray(matrix - np.diag(matrix.diagonal())) / 2, sent)
    moved = stacked.scale(step.bound["consensus_step_size"], missing)
    return step.ending_with(local_params=stacked.subtract(step.new_state.local_params, moved))


def nothing_arrives(compressor: Compressor) -> Compressor:
    """Return a compressor that decodes every message to 0, with the same declared factors."""

    def decode(key: Array, code: PyTree, reference: PyTree) -> PyTree:
        return pytrees.zeros(compressor.decode(key, code, reference))

    return compressor._replace(decode=decode)


def _rerun_with_push(step: Taken, push: Callable[..., Any]) -> Any:
    return step.again(shares=step.bound["shares"]._replace(push=push))
