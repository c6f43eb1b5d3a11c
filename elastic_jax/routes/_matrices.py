"""Mixing by the matrix that a part declares.

Steps call the part's `mix` or `push` instead, which must give the same result.
"""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import stacked
from elastic_jax._core import products, pytrees, sparse_matrices
from elastic_jax.base import PyTree

Matrix = Callable[[Array, Array], Array]
"""`matrix(key, number) -> float[r, r]`, whose columns sum to 1."""


def keep_and_receive(matrix: Matrix, key: Array, number: Array, rows: PyTree) -> tuple[PyTree, PyTree]:
    """Return W_ii x^i and Σ_{j != i} W_ij x^j for `rows` [r, ...].

    A sparse W is never converted to a dense matrix.
    """
    num_rows = stacked.num_rows(rows)
    entries = sparse_matrices.list_entries(matrix, key, number)
    if entries is None or not sparse_matrices.is_sparse(len(entries.values), num_rows**2):
        whole = matrix(key, number).astype(float)
        others = jnp.where(jnp.eye(num_rows, dtype=bool), 0, whole)
        return stacked.scale_rows(jnp.diag(whole), rows), products.product(others, rows)

    receivers, senders = jnp.asarray(entries.rows), jnp.asarray(entries.columns)
    shares = jnp.where(receivers == senders, 0, jnp.asarray(entries.values, float))
    messages = stacked.scale_rows(shares, pytrees.take(rows, senders))
    received = jax.tree.map(lambda leaf: jax.ops.segment_sum(leaf, receivers, num_rows), messages)
    return stacked.scale_rows(1 - jax.ops.segment_sum(shares, senders, num_rows), rows), received


def multiply(matrix: Matrix, key: Array, number: Array, rows: PyTree) -> PyTree:
    """Return W X for `rows` [r, ...]."""
    return stacked.like(stacked.add(*keep_and_receive(matrix, key, number, stacked.wide(rows))), rows)
