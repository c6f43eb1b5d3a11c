"""Inexact ADMM: its dual variables, its equivalence to the optimistic gradient method, and its fixed point."""

from proofs_check.theory.duals import (
    averaged_gradients as averaged_gradients,
    exact_optimum as exact_optimum,
    learnt_gradients as learnt_gradients,
    optimistic_gradient as optimistic_gradient,
)
