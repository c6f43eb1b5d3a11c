"""EC:I14. The error ‖w - C(w)‖² of each compressor has a closed form, for every draw or in expectation.

Setting
    Each compressor is applied by itself to a vector w of d = 8 entries. The test vectors have equal entries,
    alternating signs, ties and zeros, a single non-zero entry, or Gaussian or heavy-tailed entries.

    The norm ‖w‖ is Euclidean, and T is the set of kept entries. The number of quantisation levels is s, and f_j is the
    fractional part of s |w_j|/‖w‖. The entries >= 0 and the entries < 0 have the counts n_± and the means m_±.

Statement (EC:I14, equality)
    For every draw:
    top-k:           ⟨C, w - C⟩ = 0,  ‖w‖² = ‖C‖² + ‖w - C‖²,  ‖w - C‖² = the sum of the d - k smallest squares,
    random-k:        ‖w - C‖² = Σ_{j not in T} w_j²;  the scaled C is d/k times the unscaled one,
    scaled sign:     ‖w - C‖² = ‖w‖² - ‖w‖₁²/d,  ⟨C, w⟩ = ‖C‖²,
    two means:       ‖w - C‖² = ‖w‖² - n₊ m₊² - n₋ m₋²,  ⟨C, w⟩ = ‖C‖²,
    four means:      Σ_j C_j = Σ_j w_j,  ⟨C, w⟩ = ‖C‖²,
    sign, scale L2:  ‖C‖ = ‖w‖,  ‖w - C‖² = 2 ‖w‖² - 2 ‖w‖₁ ‖w‖/√d,
    QSGD:            s C_j/‖w‖ is a whole number,
    TernGrad:        ‖C‖² = ‖w‖_∞ ‖C‖₁,
    contracted:      (1 + ω) C = Q.
    In expectation over the draws:
    random-k:        E‖w - C‖² = (1 - k/d) ‖w‖²;  scaled E C = w,  E‖w - C‖² = (d/k - 1) ‖w‖²,
    QSGD:            E C = w,  E‖w - C‖² = (‖w‖/s)² Σ_j f_j (1 - f_j),
    TernGrad:        E C = w,  E‖C‖² = ‖w‖₁ ‖w‖_∞,
    contracted:      E‖w - C‖² = ‖w‖² ω/(1 + ω) if Q is random-k.

Why
    Each identity takes one line of algebra. The identity ⟨C, w⟩ = ‖C‖² says that C is a projection of w. Expectations
    are over random choices that are independent from entry to entry. They are tested as means over draws, within
    statistical error.

Source
    See each compressor. The table of the assumption on compression in Nadiradze et al., Elastic Consistency, AAAI
    2021, arXiv 2001.05918 (recalled), has the factors that follow from these.
"""

from collections.abc import Callable
from dataclasses import replace

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import compressors
from elastic_jax.compressors import Compressor
from proofs_check import claims, record
from proofs_check.claims import Claim, Recording
from proofs_check.record import Judgement
from proofs_check.theory.compression.specimens import NUM_ENTRIES, NUM_MILD, sent, stacked_messages
from proofs_check.trajectory import norms_sq

ID = "EC:I14"
NAME = "compression error"

NUM_DRAWS = 16384

NUM_KEPT = 3
NUM_LEVELS = 2
RANDOM_K = compressors.random_k(NUM_KEPT / NUM_ENTRIES)
SCALED_RANDOM_K = compressors.random_k(NUM_KEPT / NUM_ENTRIES, is_scaled=True)

COMPRESSORS = {
    "identity": compressors.identity(),
    "top_k": compressors.top_k(NUM_KEPT / NUM_ENTRIES),
    "random_k": RANDOM_K,
    "random_k scaled": SCALED_RANDOM_K,
    "scaled_sign": compressors.scaled_sign(),
    "two_means": compressors.two_means(),
    "four_means": compressors.four_means(),
    "sign_l2": compressors.sign_l2(),
    "qsgd": compressors.qsgd(NUM_LEVELS),
    "terngrad": compressors.terngrad(),
    "contracted random_k": compressors.contracted(SCALED_RANDOM_K),
}

Side = Callable[[np.ndarray, np.ndarray], np.ndarray]
"""One side of an equality: maps messages w [N, d] and compressed messages C [S, N, d] to [S, N] or [S, N, d]."""


def always(name: str, left: Side, right: Side) -> Claim:
    """Return the claim that `left` equals `right` for every draw."""
    return Claim(name, "equality", lambda runs: left(*runs), lambda runs: right(*runs), axes=("message", "entry"))


def on_average(name: str, left: Side, right: Side) -> Claim:
    """Return the claim that `left` and `right` have the same mean over draws, on the first `NUM_MILD` messages."""

    def restrict_to_mild(side: Side) -> claims.Side:
        return lambda runs: side(runs[0][:NUM_MILD], runs[1][:, :NUM_MILD])

    return Claim(
        name, "equality", restrict_to_mild(left), restrict_to_mild(right), of_means=True, axes=("message", "entry")
    )


def lost(w: np.ndarray, c: np.ndarray) -> np.ndarray:
    """Return ‖w - C‖²."""
    return norms_sq(w - c)


def norm(w: np.ndarray) -> np.ndarray:
    """Return ‖w‖."""
    return norms_sq(w) ** 0.5


def norm_1(w: np.ndarray) -> np.ndarray:
    """Return ‖w‖₁."""
    return np.abs(w).sum(axis=-1)


def norm_inf(w: np.ndarray) -> np.ndarray:
    """Return ‖w‖_∞."""
    return np.abs(w).max(axis=-1)


def not_kept(w: np.ndarray, c: np.ndarray) -> np.ndarray:
    """Return Σ_{j not in T} w_j²."""
    is_kept = c[:, :1] != 0  # the first message does not contain zeros, and all messages of a draw share its key
    return norms_sq(np.where(is_kept, 0.0, w))


def of_two_means(w: np.ndarray, c: np.ndarray) -> np.ndarray:
    """Return ‖w‖² - n₊ m₊² - n₋ m₋²."""
    del c
    sums = [(is_chosen.sum(axis=-1), np.where(is_chosen, w, 0.0).sum(axis=-1)) for is_chosen in (w >= 0, w < 0)]
    return norms_sq(w) - sum(total**2 / np.maximum(number, 1) for number, total in sums)


def levels(w: np.ndarray, c: np.ndarray) -> np.ndarray:
    """Return s C/‖w‖."""
    return NUM_LEVELS * c / norm(w)[:, None]


def of_fractions(w: np.ndarray, c: np.ndarray) -> np.ndarray:
    """Return (‖w‖/s)² Σ_j f_j (1 - f_j)."""
    del c
    units = norm(w)[:, None] / NUM_LEVELS
    fractions = np.modf(np.abs(w) / units)[0]
    return np.sum(units**2 * fractions * (1 - fractions), axis=-1)


_projection = always("⟨C, w⟩ = ‖C‖²", lambda w, c: np.sum(c * w, axis=-1), lambda _, c: norms_sq(c))
_unbiased = on_average("E C = w", lambda _, c: c, lambda w, _: w)
_ratio = NUM_ENTRIES / NUM_KEPT
_random_k_error = on_average("E‖w - C‖²", lost, lambda w, _: (1 - 1 / _ratio) * norms_sq(w))

IDENTITIES: dict[str, list[Claim]] = {
    "identity": [always("C = w", lambda _, c: c, lambda w, _: w)],
    "top_k": [
        replace(_projection, name="⟨C, w - C⟩ = 0"),
        always("‖w‖² = ‖C‖² + ‖w - C‖²", lambda w, _: norms_sq(w), lambda w, c: norms_sq(c) + lost(w, c)),
        always("‖w - C‖²", lost, lambda w, _: np.sort(w**2, axis=-1)[:, : NUM_ENTRIES - NUM_KEPT].sum(axis=-1)),
    ],
    "random_k": [always("‖w - C‖²", lost, not_kept), _random_k_error],
    "random_k scaled": [
        always("d/k times the unscaled", lambda _, c: c, lambda _, c: _ratio * sent(RANDOM_K, num_draws=len(c))),
        _unbiased,
        on_average("E‖w - C‖²", lost, lambda w, _: (_ratio - 1) * norms_sq(w)),
    ],
    "scaled_sign": [always("‖w - C‖²", lost, lambda w, _: norms_sq(w) - norm_1(w) ** 2 / NUM_ENTRIES), _projection],
    "two_means": [always("‖w - C‖²", lost, of_two_means), _projection],
    "four_means": [always("the same sum", lambda _, c: c.sum(axis=-1), lambda w, _: w.sum(axis=-1)), _projection],
    "sign_l2": [
        always("‖C‖ = ‖w‖", lambda _, c: norm(c), lambda w, _: norm(w)),
        always("‖w - C‖²", lost, lambda w, _: 2 * norms_sq(w) - 2 * norm_1(w) * norm(w) / NUM_ENTRIES**0.5),
    ],
    "qsgd": [
        always("s C/‖w‖ is whole", levels, lambda w, c: np.round(levels(w, c))),
        _unbiased,
        on_average("E‖w - C‖²", lost, of_fractions),
    ],
    "terngrad": [
        always("‖C‖² = ‖w‖_∞ ‖C‖₁", lambda _, c: norms_sq(c), lambda w, c: norm_inf(w) * norm_1(c)),
        _unbiased,
        on_average("E‖C‖² = ‖w‖₁ ‖w‖_∞", lambda _, c: norms_sq(c), lambda w, _: norm_inf(w) * norm_1(w)),
    ],
    "contracted random_k": [
        # 1 + ω = d/k
        always("(1 + ω) C = Q", lambda _, c: _ratio * c, lambda _, c: sent(SCALED_RANDOM_K, num_draws=len(c))),
        _random_k_error,
    ],
}
"""{compressor: its identities}."""

MISTAKEN = {
    "identity": "top_k",
    "top_k": "random_k",
    "random_k": "top_k",
    "random_k scaled": "random_k",
    "scaled_sign": "two_means",
    "two_means": "scaled_sign",
    "four_means": "scaled_sign",
    "sign_l2": "scaled_sign",
    "qsgd": "terngrad",
    "terngrad": "qsgd",
    "contracted random_k": "random_k scaled",
}
"""{compressor: another compressor that replaces it as a planted bug}."""


def check() -> list[Judgement]:
    """Test every identity of every compressor."""
    return [result for label, compressor in COMPRESSORS.items() for result in judged(label, compressor)]


def control() -> list[Judgement]:
    """Plant a wrong compressor for each label, sign(0) = 0, and nearest instead of stochastic rounding."""
    bugs = {f"{other} taken for {label}": (label, COMPRESSORS[other]) for label, other in MISTAKEN.items()}
    for label in ("scaled_sign", "sign_l2"):
        bugs[f"sign(0) = 0 in {label}"] = (label, COMPRESSORS[label]._replace(decode=_decode_keeping_zeros))
    bugs["levels rounded to the nearest"] = ("qsgd", COMPRESSORS["qsgd"]._replace(encode=_round_to_nearest))
    return [record.planted(worst(judged(*arguments)), bug) for bug, arguments in bugs.items()]


def judged(label: str, compressor: Compressor) -> list[Judgement]:
    """Test `compressor` against all identities listed under `label`, and return the checks."""
    num_draws = 1 if compressor.is_pathwise else NUM_DRAWS
    setting = f"{label}, " + (f"{num_draws} draws" if num_draws > 1 else "for every draw")
    runs = stacked_messages(), sent(compressor, num_draws=num_draws)
    case = Recording(setting, runs, num_draws, num_steps=1, is_exact=compressor.is_pathwise)
    return [result._replace(name=f"{label}: {result.name}") for result in claims.judged(ID, IDENTITIES[label], case)]


def worst(checks: list[Judgement]) -> Judgement:
    """Return the first violated check, or the first check if none is violated."""
    return next((check for check in checks if check.verdict == "violated"), checks[0])


def _decode_keeping_zeros(key: jax.Array, code: tuple[jax.Array], reference: tuple[jax.Array]) -> tuple[jax.Array]:
    del key
    return jax.tree.map(lambda entry, leaf: jnp.where(leaf == 0, 0, entry), code, reference)


def _round_to_nearest(key: jax.Array, message: tuple[jax.Array]) -> tuple[jax.Array]:
    del key
    (vector,) = message
    unit = jnp.linalg.norm(vector) / NUM_LEVELS
    return (jnp.round(vector / unit) * unit,)
