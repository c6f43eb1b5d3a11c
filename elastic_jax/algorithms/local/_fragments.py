"""Streaming: the parameters are sent in F fragments, which arrive D steps later.

Each fragment has its own outer optimiser. `cuts` decides which parameters belong to
each fragment.

Fragment f = 1, ..., F is sent if t + 1 is ⌊f H / F⌋ plus a multiple of H. With
T = `first_exchange`, all these steps move by T - ⌊H / F⌋. With F = 1 and D = 0, all
parameters are sent and arrive at the end of a round.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import stacked
from elastic_jax._core import arguments, precision
from elastic_jax._methods import cuts
from elastic_jax._methods.averagings import Due
from elastic_jax._methods.cuts import Pieces
from elastic_jax.base import Params, PyTree
from elastic_jax.periods import Period, Periods


class Stream(NamedTuple):
    """The timetable by which each fragment is sent and arrives."""

    period: int | Period
    first_exchange: int | None
    fragments: cuts.Choice
    num_fragments: int
    overlap: int
    optimizer: optax.GradientTransformation
    """The outer optimiser."""
    bits: Callable[[Params], int]
    """`bits(leaves)` is the size of the message for these leaves."""

    def exchange(
        self, send: Callable[..., Any], receive: Callable[..., Any], state: Any, due: Due
    ) -> tuple[Any, Params, Array]:
        """Send the fragments that are due, and receive the fragments that arrive.

        The result is the new state, the shift and the bits sent.

        Args:
            send: the function `send(z, y, e, outer) -> (z, e, opt_state)` for one
                fragment, where `outer(Δ) -> (update, opt_state)`.
            receive: the function `receive(y, z) -> (x, shift)`.
            state: the state after the local step, which `num_steps` already counts.
            due: the averaging that is due if the round ends.
        """
        shift = stacked.zeros(state.outer_params, is_wide=False)
        bits_sent = jnp.zeros((), jnp.float32)
        opt_states = list(state.outer_opt_states)
        for index, pieces in enumerate(cuts.pieces(state.outer_params, self.fragments, self.num_fragments)):
            is_sent, has_arrived = self._is_sent_and_received(index, state.num_steps, due)
            z = take(state.outer_params, pieces)
            y, e = (take(rows, pieces, axis=1) for rows in (state.local_params, state.outer_memories))
            outer = partial(update, self.optimizer, opt_states[index], z, pieces=pieces, like=state.outer_params)
            unsent = partial(tuple, (z, e, opt_states[index]))
            z, e, opt_states[index] = stacked.if_due(is_sent, partial(send, z, y, e, outer), unsent)
            x, moves = stacked.if_due(has_arrived, receive, lambda y, z: (y, stacked.scale(0.0, z)), y, z)

            state = state._replace(
                outer_params=put(state.outer_params, pieces, z),
                local_params=put(state.local_params, pieces, x, axis=1),
                outer_memories=put(state.outer_memories, pieces, e, axis=1),
            )
            shift = put(shift, pieces, moves)
            bits_sent = bits_sent + jnp.where(is_sent, self._bits_of(state.outer_params, pieces), 0.0)
        return state._replace(outer_opt_states=tuple(opt_states)), shift, bits_sent

    def _bits_of(self, params: Params, pieces: cuts.Pieces) -> float:
        message = jax.eval_shape(lambda params: take(params, pieces), precision.as_sent(params))
        with precision.model(None):  # the pieces have their dtypes already
            return float(self.bits(message))

    def _is_sent_and_received(self, index: int, num_steps: Array, due: Due) -> tuple[Array, Array]:
        """Return whether a fragment is sent, and whether it arrives, at `num_steps`."""
        if isinstance(self.period, Period) or self.num_fragments + self.overlap == 1:
            return due.workers[0], due.is_end
        since = num_steps - first_sent(index, self.period, self.num_fragments, self.first_exchange)
        is_sent, has_arrived = ((since >= delay) & ((since - delay) % self.period == 0) for delay in (0, self.overlap))
        return is_sent, has_arrived


def first_sent(index: int, period: int, num_fragments: int, first_exchange: int | None) -> int:
    """Return the step after which fragment `index` in [0, F - 1] is first sent."""
    offset = 0 if first_exchange is None else first_exchange - period // num_fragments
    return (index + 1) * period // num_fragments + offset


def check_overlap(overlap: int, *, period: Periods, num_fragments: int, is_chosen: bool) -> int:
    """Check that the overlap D and the F fragments fit into a round, and return D.

    `is_chosen` says whether the user passed `fragments`.
    """
    if isinstance(period, int):
        arguments.integer(
            "the number of fragments" if is_chosen else "num_fragments", num_fragments, low=1, high=period
        )
        return arguments.integer("overlap", overlap, low=0, high=period - 1)
    overlap = arguments.integer("overlap", overlap, low=0)
    if overlap or num_fragments > 1:
        name, value, required = ("overlap", overlap, 0) if overlap else ("num_fragments", num_fragments, 1)
        raise ValueError(
            f"{name} = {value} does not work with a period that changes, since fragments are sent and arrive at fixed "
            f"steps of a round; it must be {required}, or period an integer. "
            "For another first round, give first_exchange"
        )
    return overlap


def start(
    key: Array, params: Params, *, optimizer: optax.GradientTransformation, fragments: cuts.Choice, num_fragments: int
) -> PyTree:
    """Return the states of the outer optimisers, one per fragment."""
    return tuple(
        stacked.init_optimizer(optimizer, _embed_in_tree(take(params, pieces), pieces=pieces, like=params), key)
        for pieces in cuts.pieces(params, fragments, num_fragments)
    )


def update(
    optimizer: Any, opt_state: PyTree, params: PyTree, grads: PyTree, *, pieces: Pieces, like: Params
) -> tuple[PyTree, PyTree]:
    """Apply the optimiser to one fragment, embedded in the tree of the parameters."""
    grads, params = (_embed_in_tree(leaves, pieces=pieces, like=like) for leaves in (grads, params))
    updates, opt_state = stacked.update_optimizer(optimizer, grads, opt_state, params)
    return take(updates, dict.fromkeys(pieces)), opt_state


def take(tree: PyTree, pieces: Pieces, *, axis: int = 0) -> list[Array]:
    """Return the given pieces of a tree, whose rows are along `axis`.

    An empty tree gives an empty list.
    """
    leaves = jax.tree.leaves(tree)
    leading_axes = (slice(None),) * axis
    return [
        leaves[index] if rows is None else leaves[index][*leading_axes, rows]
        for index, rows in pieces.items()
        if leaves
    ]


def put(tree: PyTree, pieces: Pieces, values: list[Array], *, axis: int = 0) -> PyTree:
    """Replace the given pieces of a tree, whose rows are along `axis`.

    An empty tree stays empty.
    """
    leaves, treedef = jax.tree.flatten(tree)
    leading_axes = (slice(None),) * axis
    for (index, rows), value in zip(pieces.items(), values, strict=bool(leaves)):
        leaves[index] = value if rows is None else jnp.asarray(leaves[index]).at[*leading_axes, rows].set(value)
    return jax.tree.unflatten(treedef, leaves)


def _embed_in_tree(values: list[Array], *, pieces: Pieces, like: Params) -> Params:
    """Return the tree `like` with `values` at the leaves of `pieces`.

    All other leaves are empty. A user's optimiser can then find its parameters by name,
    and stores no state for the other leaves.
    """
    return put(
        jax.tree.map(lambda leaf: jnp.zeros((0, *leaf.shape[1:]), leaf.dtype), like), dict.fromkeys(pieces), values
    )
