"""Routes on which views miss messages, or the residuals that a compressor holds back."""

from __future__ import annotations

from dataclasses import replace

import jax.numpy as jnp
from jax import Array

from elastic_jax import compressors, invariants, stacked
from elastic_jax.base import PyTree
from elastic_jax.compressors import Compressor
from elastic_jax.routes._route import Accounts, Flow, Step, lengths, measure_contraction, route


def hold_back(step: Step, unsent: PyTree, messages: PyTree) -> tuple[PyTree, Accounts]:
    """Return the memories e' = `unsent` - `messages`, [k, ...], and their accounts.

    A view misses the mean of the accounts.
    """
    memories = stacked.subtract(unsent, messages)
    accounts = measure_contraction(lengths(step.updates), lengths(unsent), lengths(memories))
    return memories, replace(accounts, read=jnp.mean)


def send(step: Step, compressor: Compressor, memories: PyTree, workers: Array) -> tuple[PyTree, PyTree, Accounts]:
    """Return the messages C(e + u) of `workers`, and the results of `hold_back`.

    Without memories, the message is u.
    """
    if isinstance(memories, tuple) and not memories:
        return step.updates, (), Accounts(0.0, 0.0, jnp.mean)
    unsent = stacked.add(memories, step.updates)
    messages = compressors.compress_rows(compressor, stacked.worker_keys(step.keys.messages, workers), unsent)
    return messages, *hold_back(step, unsent, messages)


@route("memories", views=invariants.unsent())
def error_feedback(step: Step, *, compressor: Compressor, num_workers: int) -> Flow:
    """The route of error feedback: all views miss the mean of the `memories`.

    The memories follow e' = e + u - C(e + u). If that field is empty, views miss
    nothing.
    """
    _, memories, accounts = send(step, compressor, step.state.memories, jnp.arange(num_workers, dtype=jnp.int32))
    return Flow([accounts], params={"memories": memories}, info={"weights": 1 / num_workers})


def missing_shares(is_missing: Array, substitute: bool) -> Array:
    """Return the factor of message j in x - v^i, given `is_missing` bool[i, j].

    A missing message has the factor 1/n. Each substituted message adds -1/n.
    """
    shares = jnp.where(is_missing, 1 / len(is_missing), 0.0)
    return shares - jnp.diag(jnp.sum(shares, axis=1)) if substitute else shares
