"""Convergence theorems, for single steps and summed over a run."""

from proofs_check.theory.rates import contraction_step as contraction_step
from proofs_check.theory.rates import descent_step as descent_step
from proofs_check.theory.rates import noise_alone as noise_alone
from proofs_check.theory.rates import nonconvex_parallel as nonconvex_parallel
from proofs_check.theory.rates import nonconvex_single as nonconvex_single
from proofs_check.theory.rates import strongly_convex_parallel as strongly_convex_parallel
from proofs_check.theory.rates import strongly_convex_single as strongly_convex_single
from proofs_check.theory.rates import telescoped as telescoped
from proofs_check.theory.rates import varying_step_size as varying_step_size
