"""CM:T1. With a constant step size, corrected methods converge to the optimum even if workers differ.

Setting
    There are n workers with different quadratics f_i(x) = ½ Σ_c h_ic (x_c - c_ic)², exact gradients and a constant step
    size α. Each variant runs with the arguments for which it declares this property (`EXACT`). After T steps, the views
    have converged.

Statement (CM:T1, equality)
    at rest:    v_T^i = x*, where Σ_i ∇f_i(x*) = 0                                  for all i, from every start.

Why
    With π^i = -∇f_i(x*), y^i = ∇f(x*) = 0, q^i = ∇f_i(x*) or ĝ^i = ∇f_i(x*), every worker's local step stays at x*, and
    there is nothing to exchange or to compress. Without a correction, ∇f_i(x*) != 0 moves each worker away. Convergence
    to x* is measured here, not proved.

Source
    As in CM:I1, and: Liu et al., LEAD, ICLR 2021, arXiv 2007.00232 (recalled); Mishchenko et al., ProxSkip, ICML 2022,
    arXiv 2202.09357 (read); Richtárik, Sokolov, Fatkhullin, EF21, NeurIPS 2021, arXiv 2106.05203 (second hand).
    The fixed points are derived above.
"""

from functools import partial

from proofs_check import watched
from proofs_check.claims import Claim
from proofs_check.theory.corrected import runs
from proofs_check.theory.duals.runs import optimum

ID = "CM:T1"
NAME = "exact convergence with corrections"
CLAIMS = (Claim("at rest", "equality", lambda run: run.views[:, -1], optimum, axes=("i",)),)
tried = partial(runs.correcting, **runs.AT_REST)
bugs = partial(watched.in_all, tried, runs.FORGETFUL)
