"""EC:E13. With an unbiased quantiser and no error feedback, views are exact and the noise grows by a known amount.

Setting
    The statement covers synchronous variants of plain SGD with identical workers and without error feedback. The
    compressor is unbiased: E C(w) = w and E‖C(w) - w‖² <= ω ‖w‖². The compressed update C(-α G) is applied to x and is
    unbiased too.

Statement (EC:E13)
    views (equality):        v_t^i = x_t, that is, B = 0 with respect to the stored parameters;
    mean (equality):         E[C(-α G_t^i)] = -α E∇f(v_t^i)                         for all t and i,
    second moment (upper):   E‖C(-α G_t^i)‖² <= (1 + ω) α² E‖G_t^i‖²,
    noise (upper):           E‖C(-α G_t^i)/α + ∇f(v_t^i)‖² <= (1 + ω) σ² + ω E‖∇f(v_t^i)‖²,
    noise of random-k (equality): both sides are equal with E‖G - ∇f‖² for σ², if the bound with ω is an equality.

Why
    The compressor's randomness is independent of the samples. Given G,
    E‖C(G) - ∇f‖² = E‖C(G) - G‖² + ‖G - ∇f‖² <= ω ‖G‖² + ‖G - ∇f‖², and E‖G‖² = ‖∇f‖² + E‖G - ∇f‖².

Source
    Alistarh et al., QSGD, NeurIPS 2017, arXiv 1610.02132 (read), Lemma 3.1, for the second moment; the
    noise is derived above. Nadiradze et al., AAAI 2021, arXiv 2001.05918 (recalled), for B.
"""

from collections.abc import Iterator, Mapping

from elastic_jax import compressors
from elastic_jax.compressors import Compressor
from proofs_check import cases, claims
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, norms_sq
from proofs_check.theory.compression import specimens

ID = "EC:E13"
NAME = "unbiased quantisation"

TIGHT = compressors.random_k(0.5, is_scaled=True)
"""A compressor that attains the variance bound: E‖C(w) - w‖² = ω ‖w‖²."""
UNBIASED: Mapping[str, Compressor] = {"random_k(0.5), scaled": TIGHT, "qsgd(1)": compressors.qsgd(1)}


def _omega(case: Case) -> float | None:
    compressor = case.arguments["compressor"]
    return compressor.variance_factor(case.trajectory.params[0, 0])


claims.NAMES["omega"] = _omega


def noises_sq(run: Run) -> Array:
    """Return ‖C(-α G_t^i)/α + ∇f(v_t^i)‖²."""
    return norms_sq(run.updates / run.step_size + run.view_slopes)


def second_moment(run: Run) -> Array:
    """Return (1 + ω) α² ‖G_t^i‖²."""
    return (1 + run.omega) * run.step_size**2 * norms_sq(run.grads)


def with_variance(run: Run) -> Array:
    """Return (1 + ω) σ² + ω ‖∇f(v_t^i)‖²."""
    return (1 + run.omega) * run.variance + run.omega * norms_sq(run.view_slopes)


def with_noises(run: Run) -> Array:
    """Return the bound of `with_variance`, with the measured squared sampling noise instead of σ²."""
    return (1 + run.omega) * norms_sq(run.noises) + run.omega * norms_sq(run.view_slopes)


ASSUMED = ("oblivious", "identical", "unbiased")
CLAIMS = (
    Claim("views", "equality", lambda run: run.params[:-1, None], lambda run: run.views, ASSUMED),
    Claim(
        "mean",
        "equality",
        lambda run: run.updates,
        lambda run: -run.step_size * run.view_slopes,
        ASSUMED,
        of_means=True,
        axes=("t", "i", "entry"),
    ),
    Claim("second moment", "upper", lambda run: norms_sq(run.updates), second_moment, ASSUMED),
    Claim("noise", "upper", noises_sq, with_variance, ASSUMED),
    Claim(
        "noise of random-k",
        "equality",
        noises_sq,
        with_noises,
        ("oblivious", "unbiased"),
        of_means=True,
        applies_to=lambda algorithm: cases.declared(algorithm)["compressor"] is TIGHT,
    ),
)


def tried(chosen: Mapping[str, Compressor] = UNBIASED) -> Iterator[Case]:
    """Yield a case for each synchronous variant without error feedback and each compressor in `chosen`, over seeds."""
    return specimens.sampled(chosen, error_feedback=False, num_seeds=8192, num_steps=6)


def bugs() -> Bugs:
    """Plant top-k declared as unbiased, half of ω, and a bound that counts only the sampling noise."""
    biased = compressors.top_k(0.5)._replace(variance_factor=TIGHT.variance_factor)
    case = next(tried())
    yield Bug("top-k said to be unbiased", next(tried({"top_k(0.5)": biased})), ["mean"])
    yield Bug("ω halved", case, CLAIMS[2:], misread={"omega": 0.5})
    yield Bug("noise of the samples alone", case, CLAIMS[2:4]).leaving_out("omega")
