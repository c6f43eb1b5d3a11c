"""EC:I15. Error feedback with α inside and outside the memory is the same for constant α, and differs when α changes.

Setting
    Synchronous variants with error feedback fold α into the memory e. In this folded form, a worker sends
    m = C(e + u) with u = -α G (the paper's ε = -e). The unfolded form keeps α outside the memory. It is implemented
    here in NumPy, without any library code:
        ê_0 = 0,  ŵ_t^i = ê_t^i + G_t^i,  ê_{t+1}^i = ŵ_t^i - C(ŵ_t^i),  v̂_{t+1} = v̂_t - (α_t/n) Σ_i C(ŵ_t^i).
    Both forms use the same samples. For the last identity, both also use the gradients of the folded run. C is
    positively homogeneous: C(λ w) = λ C(w) for λ > 0. A bar denotes a mean over workers.

Statement (EC:I15, equality)
    constant α:    v̂_t = v_t                                                       for all t, in every run;
    α_t, folded:   x_t - v_t = ē_t, as for constant α;
    α_t, unfolded: x̂_t - v̂_t = -α_t ê̄_t + Σ_{s=1}^{t} (α_s - α_{s-1}) ê̄_s,  x̂_t = x_0 - Σ_{s<t} α_s Ḡ_s;
    difference:    v̂_t - v_t = α_t ê̄_t + ē_t - Σ_{s=1}^{t} (α_s - α_{s-1}) ê̄_s.

Why
    For constant α, induction gives e_t = -α ê_t, since C(-α ŵ) = -α C(ŵ) (entries change sign together). For varying α,
    use Ḡ_s = ê̄_{s+1} - ê̄_s + (1/n) Σ C(ŵ_s), and sum Σ_s α_s (ê̄_{s+1} - ê̄_s) by parts. The unfolded form applies
    the current step size to updates that were held back under an old one. The folded form does not, so x - v remains
    equal to the memory.

Source
    Karimireddy, Rebjock, Stich, Jaggi, Error Feedback Fixes SignSGD, 2019, arXiv 1901.09847 (recalled), Algorithm 2,
    for the folded form; Seide et al., Interspeech 2014 (recalled), for the unfolded one. The identities are proved
    above.
"""

import itertools
from collections.abc import Callable, Iterator
from typing import NamedTuple

import jax
import numpy as np

from elastic_jax._core import pytrees
from elastic_jax.base import StepSize
from proofs_check import cases, hypotheses, two_samples
from proofs_check.claims import Bug, Bugs, Claim, Recording, at_once
from proofs_check.record import Hypothesis
from proofs_check.theory.compression import specimens
from proofs_check.theory.identities.sgd_limit import mean_grad
from proofs_check.trajectory import Trajectory

ID = "EC:I15"
NAME = "step size inside the memory"

CURVED = ("quadratic", "rational")
"""Objectives of `two_samples` whose gradients depend on the view."""


def shrinking(count: jax.Array) -> jax.Array:
    """Return α_t = 0.125 / (1 + t)."""
    return 0.125 / (1.0 + count.astype(float))


def top_k(w: np.ndarray) -> np.ndarray:
    """Keep the quarter of the entries with the largest magnitude; ties go to the lowest index."""
    num_kept = w.shape[-1] // 4
    order = np.argsort(-np.abs(w), kind="stable")[..., :num_kept]
    sent = np.zeros_like(w)
    np.put_along_axis(sent, order, np.take_along_axis(w, order, axis=-1), axis=-1)
    return sent


def scaled_sign(w: np.ndarray) -> np.ndarray:
    """Return the signs times ‖w‖₁/d."""
    return np.abs(w).mean(axis=-1, keepdims=True) * np.where(w < 0, -1.0, 1.0)


JUDGES: dict[str, Callable[[np.ndarray], np.ndarray]] = {"top_k": top_k, "scaled_sign": scaled_sign}
"""{label in `specimens.PATHWISE`: the same compressor in NumPy}."""


class Unfolded(NamedTuple):
    """Runs of the unfolded form."""

    views: np.ndarray
    """float64[S, T, d], parameter units. v̂_t."""
    params: np.ndarray
    """float64[S, T, d], parameter units. x̂_t."""
    memories: np.ndarray
    """float64[S, T, d], gradient units. ê̄_t, the mean over workers."""
    changes: np.ndarray
    """float64[S, T, d], parameter units. Σ_{s=1}^{t} (α_s - α_{s-1}) ê̄_s."""


class FoldedRuns(NamedTuple):
    """Runs of the folded form, and of the unfolded form on the same samples."""

    folded: Trajectory
    step_sizes: np.ndarray
    """float64[T, 1]. α_t."""
    unfolded: Unfolded
    """The unfolded form, with gradients computed at its own views."""
    same_grads: Unfolded
    """The unfolded form with the gradients of the folded run."""
    compressor: str
    """The compressor's label in `JUDGES`."""


def unfold(run: Trajectory, step_sizes: np.ndarray, compressor: str, objective: str | None = None) -> Unfolded:
    """Run the unfolded form on the samples of a folded run.

    The recorded noise can be reused, because in `two_samples` it does not depend on
    the view.

    Args:
        run: trajectory of the folded form.
        step_sizes: α_t, [T, 1].
        compressor: label of the compressor in `JUDGES`.
        objective: name of an objective in `two_samples`, to compute gradients at the
            unfolded form's own views. None reuses the gradients of `run`.
    """
    view = param = run.params[:, 0]
    memories = np.zeros_like(run.grads[:, 0])
    changes = np.zeros_like(view)
    previous_step_size = step_sizes[0]
    history = []
    for t, step_size in enumerate(step_sizes):
        changes = changes + (step_size - previous_step_size) * memories.mean(axis=1)
        history.append((view, param, memories.mean(axis=1), changes))
        grads = run.grads[:, t] if objective is None else slope(view, objective)[:, None] + run.noises[:, t]
        unsent = memories + grads
        sent = JUDGES[compressor](unsent)
        memories = unsent - sent
        previous_step_size = step_size
        view = view - step_size * sent.mean(axis=1)
        param = param - step_size * grads.mean(axis=1)
    return Unfolded(*pytrees.stack_on_host(history, axis=1))


def slope(x: np.ndarray, objective: str) -> np.ndarray:
    """Return ∇f(x) from its closed form."""
    return mean_grad(x, two_samples.objectives()[objective].coefficients, coin=0.0)


def views(runs: FoldedRuns) -> np.ndarray:
    """Return the shared view v_t, read from worker 0."""
    return runs.folded.views[:, :, 0]


def memories(runs: FoldedRuns) -> np.ndarray:
    """Return ē_t, the mean of the workers' memories."""
    assert runs.folded.memories is not None
    return runs.folded.memories.mean(axis=2)


def folded_gap(runs: FoldedRuns) -> np.ndarray:
    """Return x_t - v_t, with x_t = x_0 - Σ_{s<t} α_s Ḡ_s."""
    moves = runs.step_sizes * runs.folded.grads.mean(axis=2)
    return runs.folded.params[:, :1] - (np.cumsum(moves, axis=1) - moves) - views(runs)


def held_back(runs: FoldedRuns) -> np.ndarray:
    """Return -α_t ê̄_t + Σ_{s=1}^{t} (α_s - α_{s-1}) ê̄_s."""
    return runs.unfolded.changes - runs.step_sizes * runs.unfolded.memories


def held_back_by_both(runs: FoldedRuns) -> np.ndarray:
    """Return α_t ê̄_t + ē_t - Σ_{s=1}^{t} (α_s - α_{s-1}) ê̄_s."""
    return runs.step_sizes * runs.same_grads.memories + memories(runs) - runs.same_grads.changes


def is_shared(runs: FoldedRuns) -> Hypothesis:
    """Check that all workers compute at one view."""
    shared = bool(np.all(runs.folded.views == runs.folded.views[:, :, :1]))
    return Hypothesis("all workers at one view", shared, "synchronous")


def is_homogeneous(runs: FoldedRuns) -> Hypothesis:
    """Check C(λ w) = λ C(w)."""
    holds = specimens.is_homogeneous(specimens.PATHWISE[runs.compressor])
    return Hypothesis("positively homogeneous", holds, runs.compressor)


ASSUMED = (lambda runs: hypotheses.is_oblivious(runs.folded), is_shared, is_homogeneous)
CLAIMS = tuple(
    Claim(name, "equality", left, right, ASSUMED, scale=lambda runs: runs.folded.scale, axes=("t", "entry"))
    for name, left, right in (
        ("constant α", views, lambda runs: runs.unfolded.views),
        ("α_t, folded", folded_gap, memories),
        ("α_t, unfolded", lambda runs: runs.unfolded.params - runs.unfolded.views, held_back),
        ("α_t, difference", lambda runs: runs.same_grads.views - views(runs), held_back_by_both),
    )
)


def cases_with(step_size: StepSize, *labels: str) -> Iterator[Recording]:
    """Yield a case for each synchronous variant with error feedback and each compressor in `labels`."""
    claims = CLAIMS[1:] if callable(step_size) else CLAIMS[:1]
    for label, objective in itertools.product(labels, CURVED):
        for case in specimens.with_memory({label: specimens.PATHWISE[label]}, (objective,), step_size=step_size):
            run = case.trajectory
            steps = np.arange(run.num_steps)[:, None]
            step_sizes = step_size(steps) if callable(step_size) else np.full(steps.shape, step_size)
            unfolded_runs = unfold(run, step_sizes, label, objective), unfold(run, step_sizes, label)
            yield at_once(case)._replace(runs=FoldedRuns(run, step_sizes, *unfolded_runs, label), claims=claims)


def tried() -> Iterator[Recording]:
    """Yield cases with a constant step size and with a decreasing one."""
    yield from cases_with(cases.STEP_SIZE, *JUDGES)
    yield from cases_with(shrinking, "top_k")


def bugs() -> Bugs:
    """Plant the claim of equal views for decreasing α, a missing sum over changes of α, and a flipped sign of e."""
    case = next(cases_with(shrinking, "top_k"))
    run = case.runs.folded
    flipped = case._replace(runs=case.runs._replace(folded=run._replace(memories=-run.memories)))
    no_sum = CLAIMS[2].without(lambda runs: runs.unfolded.changes)
    no_sum_in_difference = CLAIMS[3].without(lambda runs: -runs.same_grads.changes)
    yield Bug("α shrinks in the unfolded form", case, CLAIMS[:1])
    yield Bug("no sum over changes of α", case, [no_sum])
    yield Bug("no sum in the difference", case, [no_sum_in_difference])
    yield Bug("the memory with the paper's sign", flipped, CLAIMS[1:2])
