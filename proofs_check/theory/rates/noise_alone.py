"""EC:E1'. Without a bound M on gradients a constant B does not exist, but convergence only needs the noise σ².

Setting
    Plain SGD with identical workers and a schedule that does not depend on the samples. Gradients are unbiased, with
    variance at most σ². f is smooth and bounded below. No bound M on gradients is used: the descent absorbs the sum of
    E‖x_t - v_t‖² over the run.

Statement (EC:E1', upper), S = (1/T) Σ_{t<T} E‖∇f(x_t)‖²
    late messages:   S <= 4 (f(x_0) - f*) / (α T) + 8 α² L² K σ² / n² + 2 α L σ² / n,   α <= min(1/L, n / (4 L K)),
    single steps:    S <= 2 (f(x_0) - f*) / (α T) + 2 α² L² τ σ² + α L σ²,              α <= 1 / (2 L max(1, τ)),
    error feedback:  S <= 2 (f(x_0) - f*) / (α T) + α² L² b² σ² + α L σ² / n,           α <= min(1/(2L), 1/(1.5 L b)).
    At most K = (n - 1) τ messages of n workers are late. In single steps at most the last τ gradients are unseen, fully
    or partly. b(γ) = √γ / (1 - √γ) for a contraction with a memory, in synchronous rounds.

Why
    The part that a view is missing is a sum of noise terms and of gradients ∇f(v_s^j). The noise terms are orthogonal
    to each other. For the gradients, the Cauchy-Schwarz inequality gives a factor K (τ, or b by Young's inequality for
    convolutions). In the sum over t, each gradient is counted at most K (τ) times. For the required step sizes, the
    term -(α/2)(1 - αL) E‖∇f(v)‖² in the descent inequality EC:X2 absorbs these gradients.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1, has the noise-dependent rows
    for a scheduler that substitutes; these forms, which need no substitution, are proved above.
"""

from elastic_jax.base import Algorithm
from proofs_check import cases, claims, missing_messages
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, above_cap, below
from proofs_check.theory.consistency.error_feedback import minkowski_constant
from proofs_check.theory.consistency.late_messages import has_only_delays
from proofs_check.theory.identities.missing_gradients import reads_are_stale
from proofs_check.theory.identities.unseen_writes import writes_are_unseen
from proofs_check.theory.identities.unsent_memory import has_error_feedback
from proofs_check.theory.rates import nonconvex, steps

ID = "EC:E1'"
NAME = "rate with unbounded gradients"

STEP_SIZE = 0.01
"""α, below every step-size limit in the statement. The limit for error feedback is the smallest."""


def _applies_to(algorithm: Algorithm) -> bool:
    if has_error_feedback(algorithm) and not missing_messages.are_known(algorithm):
        return True
    if cases.takes_one(algorithm):
        is_late = reads_are_stale(algorithm) or writes_are_unseen(algorithm)
        return is_late and not missing_messages.is_compressed(algorithm)
    return has_only_delays(algorithm) and not missing_messages.is_substituted(algorithm)


def _claim_name(algorithm: Algorithm) -> str:
    """Return the name of the form that applies to an algorithm."""
    if reads_are_stale(algorithm) or writes_are_unseen(algorithm):
        return "single steps"
    return "late messages" if missing_messages.are_known(algorithm) else "error feedback"


def _max_unseen_age(case: Case) -> int:
    """Return τ, the number of recent gradients that may be unseen: the read model's limit, or the largest staleness."""
    arguments = case.arguments
    return int(arguments["reads"].max_delay) if "reads" in arguments else int(case.trajectory.staleness.max())


claims.NAMES["oldest"] = _max_unseen_age
tried = claims.tried(
    "quadratic", "rational", seeds=("nonconvex_logistic",), applies_to=_applies_to, step_size=STEP_SIZE
)


def start(run: Run) -> Array:
    """Return 2 (f(x_0) - f*) / (α T)."""
    return 2 * (run.values[0] - run.lowest) / (run.step_size * run.num_steps)


def single(run: Run) -> Array:
    """Return the bound for single steps."""
    a = run.step_size
    L = run.L
    return start(run) + 2 * a**2 * L**2 * run.oldest * run.variance + a * L * run.variance


def late(run: Run) -> Array:
    """Return the bound for late messages."""
    a = run.step_size
    L = run.L
    n = run.num_workers
    return 2 * start(run) + 8 * a**2 * L**2 * run.most_missing * run.variance / n**2 + 2 * a * L * run.variance / n


def held_back(run: Run) -> Array:
    """Return the bound for error feedback."""
    a = run.step_size
    L = run.L
    b = minkowski_constant(run.fraction_lost)
    return start(run) + a**2 * L**2 * b**2 * run.variance + a * L * run.variance / run.num_workers


def _claim(name: str, right: claims.Side, cap: claims.Assumption) -> Claim:
    assumed = ("plain", "all heard", *steps.MODEL, cap)
    return Claim(
        name,
        "upper",
        nonconvex.mean_slope_sq,
        right,
        assumed,
        applies_to=lambda algorithm: _claim_name(algorithm) == name,
    )


CLAIMS = (
    _claim("single steps", single, below("1 / (2 L max(1, τ))", lambda run: 1 / (2 * run.L * max(1, run.oldest)))),
    _claim(
        "late messages",
        late,
        below("min(1/L, n / (4 L K))", lambda run: min(1, run.num_workers / (4 * max(run.most_missing, 1e-9))) / run.L),
    ),
    _claim(
        "error feedback",
        held_back,
        below(
            "min(1/(2L), 1/(1.5 L b))",
            lambda run: min(1 / 2, 1 / (1.5 * minkowski_constant(run.fraction_lost))) / run.L,
        ),
    ),
)


def bugs() -> Bugs:
    """Plant each bound divided by 50, and α above the step-size limit."""
    quadratic = list(cases.exact(("quadratic",), step_size=STEP_SIZE, applies_to=_applies_to))
    for claim in CLAIMS:
        case = next(case for case in quadratic if claim.applies_to(case.algorithm))
        yield Bug(f"{claim.name}: a fiftieth of the bound", case, [claim.times(0.02)])
        yield above_cap(f"{claim.name}: α above the cap", case, 2, [claim])
