"""EC:P6. A compressor with contraction factor 1 - γ loses at most the fraction γ of the squared norm of every message.

Setting
    The statement covers every compressor that declares a contraction factor δ = 1 - γ for all random draws. The test
    messages have equal entries, a single non-zero entry, alternating signs, or Gaussian or heavy-tailed entries. Each
    message has three leaves, and is compressed either leaf by leaf or as a whole. In the first case, γ is the maximum
    over the leaves.

Statement (EC:P6, tight)
    ‖C(w) - w‖² <= γ ‖w‖²                                                           for every message and draw.
    Attained by top-k if all entries are equal, by one-bit compressors if all but one are zero, and by powers of two if
    all but one are 3/4 of that one.

Why
    Top-k loses the d - k smallest of the d squared entries. Sign compression with the scale ‖w‖₁/d loses
    ‖w‖² - ‖w‖₁²/d <= (1 - 1/d) ‖w‖², because ‖w‖₁ >= ‖w‖. The two-means compressor loses no more than that. Sign
    compression with the scale ‖w‖/√d loses 2 ‖w‖² - 2 ‖w‖₁ ‖w‖/√d. This can reach 2 - 2/√d times ‖w‖², and that factor
    is below 1 only for d <= 3. Rounding 3/4 to a power of two gives an error of 1/4, a third of the entry. This is the
    largest relative error among entries that are not rounded to zero.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the assumption on compression with
    error feedback; the factors: see each compressor.
"""

from collections.abc import Mapping

import numpy as np

from elastic_jax import compressors
from elastic_jax.compressors import Compressor
from proofs_check import claims
from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.record import Hypothesis
from proofs_check.theory.compression import specimens
from proofs_check.trajectory import norms_sq

ID = "EC:P6"
NAME = "compressor contraction"

COMPRESSORS: Mapping[str, Compressor] = {
    "identity": compressors.identity(),
    **{
        f"{label} of {what}": compressor
        for scope, what in (("leaf", "each leaf"), ("model", "the model"))
        for label, compressor in (
            ("top_k(0.25)", compressors.top_k(0.25, scope=scope)),
            ("scaled_sign", compressors.scaled_sign(scope=scope)),
            ("two_means", compressors.two_means(scope=scope)),
            ("four_means", compressors.four_means(scope=scope)),
            ("sign_l2", compressors.sign_l2(scope=scope)),
            ("powers_of_two(4)", compressors.powers_of_two(4, scope=scope)),
        )
    },
    "top_k(0.75) with four_means": compressors.top_k(0.75, values=compressors.four_means()),
    "random_k(0.25) of each leaf": compressors.random_k(0.25),
    "qsgd(2) of each leaf": compressors.qsgd(2),
    "terngrad of each leaf": compressors.terngrad(),
    "contracted qsgd(2) of each leaf": compressors.contracted(compressors.qsgd(2)),
}


def fraction_lost(compressor: Compressor) -> float | None:
    """Return γ, or None if it is unknown."""
    return compressors.residual_fraction(compressor, specimens.EXAMPLE)


def lost(compressor: Compressor) -> np.ndarray:
    """Return ‖C(w) - w‖² of all messages, [1, N]."""
    return norms_sq(specimens.sent(compressor, is_tree=True) - specimens.stacked_messages())


def claimed(compressor: Compressor) -> np.ndarray:
    """Return γ ‖w‖²."""
    return fraction_lost(compressor) * norms_sq(specimens.stacked_messages())


def is_contraction(compressor: Compressor) -> Hypothesis:
    """Check γ < 1."""
    return claims.is_contraction(fraction_lost(compressor))


CLAIMS = (
    Claim("for every message", "tight", lost, claimed, (is_contraction, specimens.is_pathwise), axes=("message",)),
)


def case(label: str, compressor: Compressor) -> Recording:
    """Return the case that applies one compressor to all test messages."""
    setting = f"{label}, messages: {', '.join(specimens.messages())}"
    return Recording(setting, compressor, num_steps=1, is_exact=True)


def tried() -> list[Recording]:
    """Return a case for each compressor. Those that do not contract for every draw are skipped, with the reason."""
    return [case(label, compressor) for label, compressor in COMPRESSORS.items()]


def bugs() -> Bugs:
    """Plant a wrongly scaled sign, random-k declared as pathwise, and top-k with the δ of k + 1 entries."""
    scaled = compressors.scaled_sign(scope="model")
    top = compressors.top_k(0.25, scope="model")
    more = compressors.top_k(3 / 8, scope="model")
    for bug, compressor in {
        "the scale ‖w‖₂/√d": scaled._replace(encode=compressors.sign_l2(scope="model").encode),
        "random-k declared pathwise": compressors.random_k(0.25)._replace(is_pathwise=True),
        "δ of k + 1 entries": top._replace(contraction_factor=more.contraction_factor),
    }.items():
        yield Bug(bug, case(bug, compressor))
