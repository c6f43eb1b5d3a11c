"""CO:T1. A step of workers that are d away from their mean descends like synchronous SGD, up to an error of α L² d²/2.

Setting
    There are n workers and v auxiliary rows. The workers take local steps. In some steps, a constant or random doubly
    stochastic matrix mixes all rows, before or after the update. The mean of all rows is x_t, so
    x_{t+1} = x_t - η (1/n) Σ_i g_i(x_t^i) with η = α n/(n + v).

    The workers are identical. Their gradients are unbiased and independent, with variance at most σ². The objective f
    has L-Lipschitz gradients and need not be convex. The measured spread of the workers is
    d_t² = (1/n) Σ_{i<=n} ‖x_t - x_t^i‖², their mean gradient is h_t = (1/n) Σ_i ∇f(x_t^i), and ξ_t^i is the gradient
    noise.

Statement (CO:T1)
    per step (tight), any α:
        E f(x_{t+1}) <= E f(x_t) - (η/2) E‖∇f(x_t)‖² - (η/2) (1/n) Σ_i E‖∇f(x_t^i)‖² + (η² L/2) E‖h_t‖²
                        + (η L²/2) E d_t² + (η² L/2) (1/n²) Σ_i E‖ξ_t^i‖²,
    summed (upper), any α:
        (1/T) Σ_{t<T} E‖∇f(x_t)‖² <= 2 (f(x_0) - E f(x_T))/(η T) + η L σ²/n + L² (1/T) Σ_t E d_t²
                                     - (1 - η L) (1/T) Σ_t (1/n) Σ_i E‖∇f(x_t^i)‖².
    Per step is an equality if f is a quadratic with all curvatures L, in every step and for every mixing.

Why
    Doubly stochastic mixings preserve the mean. Apply EC:P1 to the move -η (h + mean noise), where the noise terms are
    orthogonal to the past and to each other. For each worker separately,
    -2 ⟨∇f(x), ∇f(x^i)⟩ = ‖∇f(x) - ∇f(x^i)‖² - ‖∇f(x)‖² - ‖∇f(x^i)‖², where the first term is at most L² ‖x - x^i‖². For
    the summed form, use ‖h‖² <= (1/n) Σ_i ‖∇f(x^i)‖² and E‖ξ‖² <= σ², sum over the steps, and divide by η T/2.

Source
    Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read), Lemma 2, which decomposes the error: it is summed,
    and has the distances of all rows instead of those of the workers. EC:X2 is the analogue for arbitrary views.
"""

from collections.abc import Iterator
from dataclasses import replace

from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, Side, norms_sq
from proofs_check.theory.cooperative import runs
from proofs_check.theory.cooperative_rates import instances, mixed_runs, network
from proofs_check.theory.rates.descent_step import change, largest_value
from proofs_check.theory.rates.nonconvex import mean_slope_sq

ID = "CO:T1"
NAME = "error decomposition"


def tried() -> Iterator[Case]:
    """Yield cases of periodic averaging, elastic averaging, gossip, and random mixings."""
    yield from mixed_runs.exact("isotropic", "quadratic", "rational")
    yield from mixed_runs.sampled("nonconvex_logistic", {**instances.sampled(), **instances.drawn()})


def descent(run: Run) -> Array:
    """Return the left side of "per step": the change of f, with the gradient terms moved over from the right side."""
    eta = network.effective_step_size(run)
    gains = norms_sq(run.slopes[:-1]) + norms_sq(run.view_slopes).mean(axis=1)
    return change(run) + eta / 2 * gains - eta**2 * run.L / 2 * norms_sq(run.view_slopes.mean(axis=1))


def drift(run: Run) -> Array:
    """Return (η L²/2) d_t²."""
    return network.effective_step_size(run) * run.L**2 / 2 * network.distances_sq(run)


def noise(run: Run) -> Array:
    """Return (η² L/2) (1/n²) Σ_i ‖ξ_t^i‖²."""
    return network.effective_step_size(run) ** 2 * run.L / 2 * norms_sq(run.noises).mean(axis=1) / run.num_workers


def slopes_sq(run: Run) -> Array:
    """Return the mean over t of ‖∇f(x_t)‖² + (1 - η L) (1/n) Σ_i ‖∇f(x_t^i)‖²."""
    return mean_slope_sq(run) + (1 - network.effective_step_size(run) * run.L) * norms_sq(run.view_slopes).mean()


def mean_distance_sq(run: Run) -> Array:
    """Return L² (1/T) Σ_t d_t²."""
    return run.L**2 * network.distances_sq(run).mean()


_ASSUMED = (*network.MODEL, "identical")
CLAIMS = (
    Claim(
        "per step",
        "tight",
        descent,
        lambda run: drift(run) + noise(run),
        _ASSUMED,
        scale=largest_value,
        axes=("t",),
    ),
    Claim(
        "summed",
        "upper",
        slopes_sq,
        lambda run: network.synchronous(run, run.values[-1]) + mean_distance_sq(run),
        _ASSUMED,
    ),
)


def _ignore_auxiliary_rows(side: Side) -> Side:
    """Return `side` with a planted bug: it reads the number of workers as the number of rows, so η becomes α."""
    return lambda run: side(Run(lambda name: getattr(run, "num_workers" if name == "num_rows" else name)))


def bugs() -> Bugs:
    """Plant terms that are too small where the bound is tight, α instead of η, and mixings that move the mean."""
    per_step, summed = CLAIMS
    case = next(mixed_runs.exact("isotropic", applies_to=runs.is_late_average))
    tied = next(mixed_runs.exact("isotropic", applies_to=runs.has_auxiliary))
    yield Bug("L understated by a tenth", case.believing(smoothness=1.8), [per_step])
    yield Bug("distances understated by a tenth", case, [per_step.without(lambda run: 0.1 * drift(run))])
    yield Bug("noise understated by a tenth", case, [per_step.without(lambda run: 0.1 * noise(run))])
    yield Bug(
        "α taken for η",
        tied,
        [replace(per_step, left=_ignore_auxiliary_rows(per_step.left), right=_ignore_auxiliary_rows(per_step.right))],
    )
    yield Bug("neither noise nor distances", case.believing(grad_variance=0.0), [summed.without(mean_distance_sq)])
    yield Bug("another α than is declared", case._replace(step_size=case.step_size / 2), expected="skipped")
    yield from mixed_runs.with_moved_mean("isotropic")
