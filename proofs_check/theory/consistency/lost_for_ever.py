"""EC:E14. With biased compression and no error feedback, the bound on gradients has a floor that no step size removes.

Setting
    The statement covers variants whose views are missing parts of the last τ writes to a shared memory, but nothing
    else (see `view_gaps`). The compressor permanently loses a fraction γ, and its norm is κ: E‖C(w)‖² <= κ² ‖w‖². Each
    step has one gradient. The iterate x_t is the content of the shared memory, and x_{t+1} = x_t - α Q_t with
    Q_t = C(-α G_t) / (-α). The bias is r_t = E[G_t - Q_t | past].

Statement (EC:E14)
    stored iterate (upper): E‖x_t - v_t‖² <= α² κ² τ² M²                            for all t,
    floor (upper):
        (1/T) Σ E‖∇f(x_t)‖² <= 2 (f(x_0) - E f(x_T)) / (α T) + 2 α² L² κ² τ² M² + 2 (1/T) Σ E‖r_t‖² + α L κ² M²,
    floor 2 γ M² (upper): the same with γ M² for the mean of E‖r_t‖²; no step size removes it.
    growth (lower): with y_t = x_0 - α Σ_{s<t} G_s, the sequence of full gradients, if all gradients are the same g and
        the lost part is orthogonal to the sent part,
        ‖y_t - v_t‖² >= α² t² ‖g - Q‖²: a constant B with respect to y does not exist: elastic consistency fails.

Why
    Stored iterate. Apply EC:I6 to the writes -α Q_s, with ‖Q_s‖ <= κ ‖G_s‖ in L².

    Floor. In the descent lemma, use -⟨a, b⟩ <= -‖a‖²/2 + ‖a - b‖²/2 with a = ∇f(x_t) and
    b = E[Q_t | past] = ∇f(v_t) - r_t. Then use ‖a - b‖² <= 2 L² ‖x_t - v_t‖² + 2 ‖r_t‖² and E‖Q_t‖² <= κ² M².

    Growth. Here y_t - x_t = -α t (g - Q), and x_t - v_t consists only of parts of Q.

Source
    Alistarh, Chatterjee, Kungurtsev, Elastic Consistency, version 1 of arXiv 2001.05918 (recalled), which asks whether
    error feedback helps asynchronous sparsified SGD; proved above. Compare EC:E9: error feedback removes the floor and
    raises the constant.
"""

import jax.numpy as jnp
import numpy as np

from elastic_jax import compressors
from elastic_jax.base import Algorithm
from proofs_check import cases, claims, hypotheses, statistics
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, distances_sq, norms_sq
from proofs_check.record import Hypothesis
from proofs_check.theory.identities.unseen_writes import writes_are_unseen
from proofs_check.theory.rates.nonconvex import mean_slope_sq
from proofs_check.trajectory import max_norm

ID = "EC:E14"
NAME = "floor without error feedback"


def loses_for_ever(algorithm: Algorithm) -> bool:
    """Return whether views are missing only parts of the last writes, which are compressed without error feedback."""
    if not writes_are_unseen(algorithm):
        return False
    lost = compressors.residual_fraction(cases.declared(algorithm)["compressor"], np.zeros(2))
    return lost is None or lost > 0


def _compression_errors(case: Case) -> np.ndarray:
    """Return G_t - Q_t."""
    return case.trajectory.grads + case.trajectory.updates / case.step_size


claims.OF_RUNS["biases"] = lambda case: hypotheses.given_past(_compression_errors(case))
tried = claims.tried("linear", "rational", "quadratic", applies_to=loses_for_ever)


def moves_by_updates(case: Case) -> Hypothesis:
    """Check that nothing but the compressed updates moves x."""
    run = case.trajectory
    residual = max_norm(np.diff(run.params, axis=1) - run.updates[:, :, 0])
    return Hypothesis("x moves by updates", residual <= statistics.ROUNDING * run.scale, f"residual {residual:.1e}")


def is_orthogonal(case: Case) -> Hypothesis:
    """Check that all gradients are equal, and that their discarded part is orthogonal to their sent part."""
    grads = case.trajectory.grads
    lost = _compression_errors(case)
    is_constant = bool(np.all(grads == grads[:1, :1]) and np.all(lost == lost[:1, :1]))
    product = max_norm(np.sum(lost * (grads - lost), axis=-1))
    holds = is_constant and product <= statistics.ROUNDING
    return Hypothesis("orthogonal loss of constant gradients", holds, f"largest product {product:.1e}")


def stored(run: Run) -> Array:
    """Return α² κ² τ² M²."""
    return (run.step_size * run.norm_factor * run.delay) ** 2 * run.second_moment


def _floor(run: Run, bias_sq: Array) -> Array:
    gain = 2 * (run.values[0] - run.values[-1]) / (run.step_size * run.num_steps)
    noise = run.step_size * run.L * run.norm_factor**2 * run.second_moment
    return gain + 2 * run.L**2 * stored(run) + 2 * bias_sq + noise


def floor(run: Run) -> Array:
    """Return the right side of the form "floor", with the measured bias."""
    return _floor(run, jnp.mean(norms_sq(run.biases)))


def largest_floor(run: Run) -> Array:
    """Return the right side of the form "floor", with the worst-case squared bias γ M²."""
    return _floor(run, run.fraction_lost * run.second_moment)


def distances_from_all(run: Run) -> Array:
    """Return ‖y_t - v_t‖²."""
    uncompressed_params = run.params[0] - run.step_size * (jnp.cumsum(run.grads, axis=0) - run.grads)
    return norms_sq(uncompressed_params - run.views)


def growth(run: Run) -> Array:
    """Return α² t² ‖g - Q‖²."""
    return ((run.step_size * run.t) ** 2 * norms_sq(run.grads + run.updates / run.step_size)[0])[:, None]


_ASSUMED = ("single", moves_by_updates)
CLAIMS = (
    Claim("stored iterate κ τ M", "upper", distances_sq, stored, _ASSUMED),
    Claim("floor", "upper", mean_slope_sq, floor, (*_ASSUMED, "unbiased", "identical")),
    Claim("floor 2 γ M²", "upper", mean_slope_sq, largest_floor, (*_ASSUMED, "unbiased", "identical")),
    Claim("growth of ‖y - v‖", "lower", distances_from_all, growth, (*_ASSUMED, is_orthogonal)),
)


def bugs() -> Bugs:
    """Plant a bound without the bias term, and a growth bound with the bias doubled."""
    case = cases.first("linear", loses_for_ever)
    yield Bug("bias of the compressor forgotten", case, CLAIMS[1:2]).leaving_out("biases")
    yield Bug("bias of the compressor doubled", case, [CLAIMS[3].times(4)])
