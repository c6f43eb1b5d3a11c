"""Two-point noise with mean 0 and variance ‖b‖², drawn independently for each worker and step.

    +√((1 - p)/p) b   with the probability p
    -√(p/(1 - p)) b   with the probability 1 - p

With p = 1/2 the noise is the symmetric ± b. Any other p makes it skewed. Members of
`functions.SKEWED` store their own p.

The coin flips of a run come from `paths.Paths.signs` and do not depend on p, so one
compiled program serves every p. If the coins are signs in {-1, 1}, the runs enumerate
all outcomes, and `weight` gives each run its probability. If the coins are integers,
they are random bits that `multiples` compares with p, so the runs are a plain sample.
"""

from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from proofs_check import claims
from proofs_check.own import functions
from proofs_check.own.functions import Member

RAREST = 1e-6
"""The smallest probability of a noise value that a search tries when it enumerates all paths."""
RAREST_SAMPLED = 0.02
"""Like `RAREST`, but for sampled runs. A sample that misses a rarer value would cast doubt on true claims."""
NUM_LEVELS = 2**53
"""Random bits are integers below this number, so that float64 holds them exactly."""
MOST_PRINTED = 4
"""The largest d for which both noise values are printed in full."""
SYMMETRIC = "symmetric noise ± b"


def is_skewed(member: Member) -> bool:
    """Return whether a problem has skewed noise, with its own probability p."""
    return isinstance(member.function, functions.SkewedRidges)


def multiples(member: Member, signs: Array) -> Array:
    """Return the noise of each step and worker as a multiple of b: coins [T, n] -> float[T, n]."""
    if not is_skewed(member):
        return signs.astype(float)
    p = member.function.probability
    return jnp.where(_is_first(p, signs), jnp.sqrt((1 - p) / p), -jnp.sqrt(p / (1 - p)))


def weight(member: Member, signs: Array) -> Array:
    """Return the weight of a run with skewed noise in a plain mean, for its independent coins [T, c]. Differentiable.

    If all 2^(T c) runs are enumerated, the weight is their number times the probability
    of this run. In a sample the weight is 1, and its derivative is the derivative of
    the run's log-probability. Gradient ascent needs this to optimise p.
    """
    p = member.function.probability
    probabilities = jnp.where(_is_first(p, signs), p, 1 - p)
    if not _are_bits(signs):
        return jnp.prod(2 * probabilities)
    log_probability = jnp.sum(jnp.log(probabilities))
    return jnp.exp(log_probability - lax.stop_gradient(log_probability))


def _are_bits(signs: Array) -> bool:
    return bool(jnp.issubdtype(signs.dtype, jnp.integer))


def _is_first(p: Array, signs: Array) -> Array:
    return signs.astype(float) < p * NUM_LEVELS if _are_bits(signs) else signs > 0


class Law(NamedTuple):
    """The noise distribution of a problem at x_0."""

    values: np.ndarray
    """float[2, d], gradient units. The two noise values, the rarer one first."""
    probabilities: np.ndarray
    """float[2]."""
    depends_on_x: bool
    """True if the direction of the noise values changes with x. Their norms and probabilities do not."""

    def as_text(self) -> str:
        """Return both values and their probabilities, to six digits."""
        dim = self.values.shape[1]
        unit = ""
        if dim == 1:
            values = [f"{value:+.6g}" for value in self.values[:, 0]]
        elif dim <= MOST_PRINTED:
            values = list(map(vector_text, self.values))
        else:
            values = [f"{size:+.6g} u" for size in np.linalg.norm(self.values, axis=1) * [1, -1]]
            unit = ", for a unit vector u"
        outcomes = (f"{value} with probability {p:.6g}" for value, p in zip(values, self.probabilities, strict=True))
        turning = " (at x_0; its direction depends on x)" if self.depends_on_x else ""
        return f"{' and '.join(outcomes)}{unit}{turning}"

    def as_data(self) -> dict[str, Any]:
        """Return the fields as a dict that can be written as JSON."""
        return {name: np.asarray(value).tolist() for name, value in self._asdict().items()}


def vector_text(vector: Any) -> str:
    """Format a vector, float[d], to six digits, in parentheses if d > 1."""
    entries = ", ".join(f"{entry + 0.0:.6g}" for entry in vector)
    return entries if len(vector) == 1 else f"({entries})"


def law(member: Member) -> Law | None:
    """Return the noise distribution of a problem at x_0; None if its gradients are exact."""
    if not np.any(member.noise):
        return None
    p = float(member.function.probability) if is_skewed(member) else 0.5
    with claims.as_numpy():
        b = np.asarray(functions.noises(member, jnp.asarray(member.start)[None]))[0]
        values = np.outer(multiples(member, jnp.array([1.0, -1.0])), b)
    order = [1, 0] if p > 0.5 else [0, 1]
    return Law(values[order], np.array([p, 1 - p])[order], bool(np.any(np.atleast_2d(member.noise)[1:])))
