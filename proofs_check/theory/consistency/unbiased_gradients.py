"""EC:X6. Given the past, the expected gradient of a worker is the gradient of the objective at its view.

Setting
    The statement covers any variant with identical workers, and the gradients of all workers that are alive. If the
    runs cover all sample paths, the claim is tested for every past, that is, for every sequence of coin tosses before
    step t. On finite sums, it is tested by evaluating every example at the recorded views.

Statement (EC:X6, equality)
    given the past:       E[G_t^i | past] = ∇f(v_t^i)                               for all t, i and every past,
    as they enter:        E[w_t^i G_t^i | past] = E[w_t^i ∇f(v_t^i) | past]         for all t, i and every past,
    views:                v_t^i does not depend on the samples of step t            for all t, i and every past,
    by enumeration:       the mean over all examples of ∇F(v_t^i, ξ) is ∇f(v_t^i)   for recorded views,
    of some example:      G_t^i is ∇F(v_t^i, ξ) for one of them                     for recorded views,
    over seeds:           E mean_t G_t^i = E mean_t ∇f(v_t^i)                       for every slot i of a step.

Why
    The sample ξ_t^i is drawn after everything that v_t^i and the weights depend on, and independently of it. This
    remains true if the schedule depends on past samples. It fails if the schedule depends on the sample itself and
    drops gradients by their value: then the gradients that enter x are biased, although the generated ones are not.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the assumption of unbiased gradients
    and the oblivious scheduler, which every convergence theorem uses.
"""

import functools
from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax.problems import finite_sum
from proofs_check import cases, hypotheses, record, statistics
from proofs_check.cases import Case
from proofs_check.record import Comparison, Judgement
from proofs_check.theory.identities.missing_gradients import reads_are_stale

ID = "EC:X6"
NAME = "unbiased gradients"

FINITE_SUM = "nonconvex_logistic"
"""The problem in `cases.SAMPLED_PROBLEMS` that draws one example for each gradient."""

NUM_RUNS_ENUMERATED = 4
_AXES = ("run", "t", "i", "coordinate")


def check() -> list[Judgement]:
    """Test every setting conditional on every past, and the default settings on all examples of a finite sum."""
    sampled = cases.sampled((FINITE_SUM,), **cases.MANY_SHORT_RUNS)
    case_groups = (cases.exact(("rational",)), cases.dropping(("rational",)), sampled)
    return [result for runs in case_groups for case in runs for result in _judge(case)]


def control() -> list[Judgement]:
    """Plant schedules and views that depend on the sample, an omitted example, and misplaced or inflated gradients."""
    adaptive = next(cases.dropping(("at_optimum",), is_adaptive=True))
    run = adaptive.trajectory
    peeking = adaptive.seeing(views=run.views + 1e-6 * run.noises)

    stale = next(cases.sampled((FINITE_SUM,), applies_to=reads_are_stale))
    run = stale.trajectory
    current = np.broadcast_to(run.params[:, :-1, None], run.views.shape)
    elsewhere = stale.seeing(views=current)
    larger = stale.seeing(grads=1.5 * run.grads)
    return [
        record.planted(_judge(adaptive)[1], "a schedule that looks at the sample"),
        record.planted(_judge(peeking)[2], "views that look at the sample"),
        record.planted(_judge(stale, num_hidden=1)[0], "an example that is never counted"),
        *(record.planted(result, "gradients that were taken elsewhere") for result in _judge(elsewhere)[:2]),
        record.planted(_judge(larger)[2], "gradients larger by a half"),
    ]


def _judge(case: Case, num_hidden: int = 0) -> list[Judgement]:
    """Check the forms conditional on the past if the runs are exact, and the finite-sum forms otherwise.

    `num_hidden` leaves that many trailing examples out of the enumeration, to plant a
    bug.
    """
    forms: dict[str, Callable[[Case], Comparison]] = {
        "given the past": partial(_compare_given_past, is_weighted=False),
        "as they enter": partial(_compare_given_past, is_weighted=True),
        "views": _compare_views,
    }
    if not case.trajectory.is_exact:
        enumerated = partial(_compare_by_enumeration, num_hidden=num_hidden)
        forms = {
            "by enumeration": enumerated,
            "of some example": _compare_with_nearest_example,
            "over seeds": _compare_over_seeds,
        }
    assumed = [hypotheses.is_homogeneous(case.constants)]
    return [case.judge(ID, name, "equality", assumed, compare) for name, compare in forms.items()]


def _compare_given_past(case: Case, is_weighted: bool) -> Comparison:
    run = case.trajectory
    factors = hypotheses.is_used(run) * (run.weights[..., None] if is_weighted else 1.0)
    left, right = (hypotheses.given_past(factors * vectors) for vectors in (run.grads, run.view_slopes))
    scale = float(np.abs(run.grads).max())
    return statistics.equal(left, right, scale=scale, axes=_AXES)


def _compare_views(case: Case) -> Comparison:
    run = case.trajectory
    expected_views = hypotheses.given_past(run.views)
    return statistics.equal(run.views, expected_views, scale=run.scale, axes=_AXES)


def _compare_over_seeds(case: Case) -> Comparison:
    """Compare G with ∇f over seeds, after averaging over the steps of each run.

    The noise of different steps is uncorrelated, so this gives few but sensitive tests.
    """
    run = case.trajectory
    is_used = hypotheses.is_used(run)
    left, right = ((vectors * is_used).mean(axis=1) for vectors in (run.grads, run.view_slopes))
    return statistics.same_mean(left, right, axes=("i", "coordinate"))


def _compare_by_enumeration(case: Case, num_hidden: int) -> Comparison:
    """Compare the mean over all examples, without the last `num_hidden` ones, with ∇f at the view."""
    grads = _per_example_grads(case)
    means = grads[..., : grads.shape[-2] - num_hidden, :].mean(axis=-2)
    slopes = case.trajectory.view_slopes[:NUM_RUNS_ENUMERATED]
    return statistics.equal(means, slopes, axes=_AXES)


def _compare_with_nearest_example(case: Case) -> Comparison:
    """Compare G_t^i with the closest per-example gradient."""
    is_used = hypotheses.is_used(case.trajectory)[:NUM_RUNS_ENUMERATED]
    recorded = case.trajectory.grads[:NUM_RUNS_ENUMERATED]
    grads = _per_example_grads(case)
    nearest_indices = np.abs(grads - recorded[..., None, :]).max(axis=-1).argmin(axis=-1)
    nearest = np.take_along_axis(grads, nearest_indices[..., None, None], axis=-2)[..., 0, :]
    return statistics.equal(nearest * is_used, recorded * is_used, axes=_AXES)


def _per_example_grads(case: Case) -> np.ndarray:
    """Return the gradients of all m examples at the views of a few runs, [R, T, k, m, d].

    All workers have the same examples.
    """
    views = case.trajectory.views[:NUM_RUNS_ENUMERATED]
    with float64_on_cpu():
        grads = np.asarray(_per_example_grad_fn()(jnp.asarray(views.reshape(-1, views.shape[-1]))))
    return grads.reshape(*views.shape[:-1], *grads.shape[1:])


@functools.cache
def _per_example_grad_fn() -> Callable[[Array], Array]:
    problem = cases.sampled_problem(FINITE_SUM)
    return jax.jit(jax.vmap(lambda params: finite_sum.enumerate_grads(problem, params)[0]))
