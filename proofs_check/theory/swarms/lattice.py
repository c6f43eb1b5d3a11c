"""SW:Q1. A nearby receiver decodes a lattice quantiser correctly, with an error that does not depend on any norm.

Setting
    The message x has 18 entries with magnitudes from 10⁻³ to 10³. In half of the entries, the receiver's vector y is at
    the boundary of the quantiser's range, |x - y| = y_∞. In the other entries it is nearer. There are q levels.
    Rounding is either to the nearest point, with cells of side s = 2 y_∞/(q - 1), or random, with s = 2 y_∞/(q - 2).
    Sender and receiver derive the lattice's random shift from the same key. z is the value that the receiver y decodes.

Statement (SW:Q1)
    at the boundary (upper):     |z - x| <= s/2 to the nearest, <= s at random              for every shift,
    one point (equality):        z is the same at the receiver y, at x, and half way between    for every shift,
    far away (equality):         z - x is the same for x + 2000 q s and y + 2000 q s        for every shift,
    mean (equality):             E z = x                                                    over shifts,
    variance (equality):         E(z - x)² = s²/12 = y_∞²/(3 (q - 1)²) to the nearest, s²/6 at random.
    With cells of side 0.8 s:
    period (equality):           z differs from the intended point by whole multiples of q · 0.8 s,
    failures (equality):         every entry that differs is counted,
    rate of failures (equality): P(e > h) at the boundary, e the error of rounding in cells, h = q/2 - (q - 1)/1.6 to
                                 the nearest, h = q/2 - (q - 2)/1.6 at random.

Why
    With θ the shift, the fractional part of (x - θ)/s is uniform, so for the nearest point e = (z - x)/s is uniform in
    [-1/2, 1/2]. With random rounding and fractional part f, e has the variance f (1 - f), whose mean is 1/6. Over
    shifts it is distributed like a sum of two uniform variables. Points with the same code are q s apart: y finds the
    right one if |e + (x - y)/s| < q/2, and 1/2 + (q - 1)/2 = 1 + (q - 2)/2 = q/2. With a side of 0.8 s, (x - y)/s is
    larger, and decoding fails if e exceeds h.

Source
    Davies, Gurunathan, Moshrefi, Ashkboos, Alistarh, New Bounds for Distributed Mean Estimation, ICLR 2021, arXiv
    2002.09268 (recalled), for the lattice, which SwarmSGD uses; the constants are derived above.
"""

import functools
from collections.abc import Callable, Iterator
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import compressors
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.compressors import Compressor
from elastic_jax.laws.quick_keys import quick_key
from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.record import Hypothesis

ID = "SW:Q1"
NAME = "lattice quantiser"

NUM_DRAWS = 24576
DISTANCE = 0.25
"""y_∞: the largest distance between message and receiver in any entry."""
SHORT = 0.8
"""Side of the cells that are too small, in units of s."""
PERIODS = 2000
NUM_ENTRIES = 18
NUM_AT_BOUNDARY = 9


class Lattice(NamedTuple):
    """The configuration of a lattice quantiser under test."""

    num_levels: int
    rounding: str
    distance: float = DISTANCE
    """The distance that the quantiser is built for. Any value other than y_∞ plants a bug."""
    plant: Callable[[Compressor], Compressor] = lambda right: right
    """Plants a bug."""

    @property
    def is_random(self) -> bool:
        """Whether rounding is random."""
        return self.rounding == "stochastic"

    @property
    def side(self) -> float:
        """The side s of the statement."""
        return 2 * DISTANCE / (self.num_levels - (2 if self.is_random else 1))

    @property
    def far(self) -> float:
        """The distance 2000 q s."""
        return PERIODS * self.num_levels * self.side


def _message_and_receiver() -> tuple[np.ndarray, np.ndarray]:
    """Return x and y, each float64[18]. Their first nine entries are y_∞ apart, on a grid that makes this exact."""
    sizes = np.round(np.logspace(-3, 3, NUM_ENTRIES) * 2**20) / 2**20
    indices = np.arange(NUM_ENTRIES)
    y = np.where(indices % 2 == 0, sizes, -sizes)
    offsets = np.where(indices < NUM_AT_BOUNDARY, 1.0, indices / 32 - 0.5)
    signs = np.where(indices % 3 == 0, -1.0, 1.0)
    return y + DISTANCE * offsets * signs, y


X, Y = _message_and_receiver()
"""The message and the receiver."""


@functools.cache
def _decode_over_shifts(
    lattice: Lattice, *, position: float = 1.0, far: float = 0.0, short: float = 1.0
) -> tuple[np.ndarray, np.ndarray]:
    """Return the decoded x for every shift, float64[S, d], and the number of counted failures, int32[S].

    Args:
        lattice: the quantiser.
        position: position of the receiver on the line from x, at 0, to y, at 1.
        far: offset that is added to both the message and the receiver.
        short: side of the cells, in units of s.
    """
    with float64_on_cpu():
        keys = jax.random.split(quick_key(0), NUM_DRAWS)
        message = jnp.asarray(X + far)
        receiver = jnp.asarray(X + position * (Y - X) + far)
        return jax.device_get(_compile_round_trip(lattice, short)(keys, message, receiver))


@functools.cache
def _compile_round_trip(lattice: Lattice, short: float) -> Callable[..., tuple[jax.Array, jax.Array]]:
    """Return a compiled `(keys, message, receiver) -> (decoded, number of failures)`, shared by all receivers."""
    right = compressors.lattice(lattice.num_levels, distance=short * lattice.distance, rounding=lattice.rounding)
    compressor = lattice.plant(right)

    def round_trip(key: jax.Array, message: jax.Array, receiver: jax.Array) -> tuple[jax.Array, jax.Array]:
        decoded = compressor.decode(key, compressor.encode(key, message), receiver)
        nearness = compressor.nearness
        return decoded, jnp.int32(0) if nearness is None else nearness.num_failures(key, message, decoded)

    return jit_fast_compile(jax.vmap(round_trip, (0, None, None)))


def errors(lattice: Lattice) -> np.ndarray:
    """Return z - x."""
    return _decode_over_shifts(lattice)[0] - X


def far_errors(lattice: Lattice) -> np.ndarray:
    """Return z - x when both the message and the receiver are moved by 2000 q s."""
    return _decode_over_shifts(lattice, far=lattice.far)[0] - (X + lattice.far)


def at_other_receivers(lattice: Lattice) -> np.ndarray:
    """Return z as decoded by a receiver at y and by a receiver halfway between x and y, [S, 2, d]."""
    return np.stack([_decode_over_shifts(lattice, position=position)[0] for position in (1.0, 0.5)], axis=1)


def variance(lattice: Lattice) -> float:
    """Return s²/12 for rounding to the nearest point, or s²/6 for random rounding."""
    return lattice.side**2 / (6 if lattice.is_random else 12)


def off_by(lattice: Lattice) -> np.ndarray:
    """Return the decoding error of receiver y in lattice periods, for cells of side 0.8 s."""
    by_y, by_x = (_decode_over_shifts(lattice, position=position, short=SHORT)[0] for position in (1.0, 0.0))
    return (by_y - by_x) / (lattice.num_levels * SHORT * lattice.side)


def is_off(lattice: Lattice) -> np.ndarray:
    """Return which entries are decoded wrongly, for cells of side 0.8 s."""
    return np.round(off_by(lattice)) != 0


def chance_to_exceed(lattice: Lattice) -> float:
    """Return P(e > h), with e uniform in [-1/2, 1/2], or the sum of two such variables."""
    h = lattice.num_levels / 2 - (lattice.num_levels - (2 if lattice.is_random else 1)) / (2 * SHORT)
    if not lattice.is_random:
        return float(np.clip(0.5 - h, 0, 1))
    tail = max(1 - abs(h), 0.0) ** 2 / 2
    return tail if h >= 0 else 1 - tail


def is_near(lattice: Lattice) -> Hypothesis:
    """Check that the receiver is near the message."""
    del lattice
    farthest = float(np.abs(X - Y).max())
    return Hypothesis("|x - y| <= y_∞", farthest <= DISTANCE, f"{farthest:g} and {DISTANCE:g}")


_equality = functools.partial(Claim, kind="equality", assumes=(is_near,), axes=("entry",))
CLAIMS = (
    Claim(
        "at the boundary",
        "upper",
        lambda lattice: np.abs(errors(lattice)),
        lambda lattice: lattice.side * (1.0 if lattice.is_random else 0.5),
        (is_near,),
        in_every_run=True,
        scale=lambda _: np.abs(X),
        axes=("entry",),
    ),
    _equality(
        "one point",
        left=at_other_receivers,
        right=lambda lattice: _decode_over_shifts(lattice, position=0.0)[0][:, None],
        axes=("receiver", "entry"),
    ),
    _equality("far away", left=far_errors, right=errors, scale=lambda lattice: lattice.far + np.abs(X)),
    _equality("mean", left=errors, right=lambda _: 0.0, of_means=True, scale=lambda _: np.abs(X)),
    _equality("variance", left=lambda lattice: errors(lattice) ** 2, right=variance, of_means=True),
    _equality("period", left=off_by, right=lambda lattice: np.round(off_by(lattice))),
    _equality(
        "failures",
        left=lambda lattice: _decode_over_shifts(lattice, short=SHORT)[1],
        right=lambda lattice: is_off(lattice).sum(axis=-1),
    ),
    _equality(
        "rate of failures",
        left=lambda lattice: is_off(lattice)[:, :NUM_AT_BOUNDARY].mean(axis=1),  # they are rare in a single entry
        right=chance_to_exceed,
        of_means=True,
    ),
)


def case(lattice: Lattice) -> Recording:
    """Return the case of a quantiser."""
    setting = f"q = {lattice.num_levels}, {lattice.rounding}, {NUM_DRAWS} shifts"
    return Recording(setting, lattice, NUM_DRAWS, num_steps=1)


def tried() -> Iterator[Recording]:
    """Yield four numbers of levels with both kinds of rounding."""
    for rounding in ("nearest", "stochastic"):
        yield from (case(Lattice(num_levels, rounding)) for num_levels in (3, 4, 16, 256))


def bugs() -> Bugs:
    """Plant unshared shifts, wrong reference points, wrong cells and rounding, norm-based levels, and a wrong count."""
    nearest = functools.partial(Lattice, 4, "nearest")
    both = ("at the boundary", "one point")
    at_random = compressors.lattice(4, distance=DISTANCE, rounding="stochastic")
    qsgd = compressors.qsgd(4)
    with_side_of_nearest = Lattice(4, "stochastic", DISTANCE * 2 / 3)
    for bug, lattice, noticed_by in (
        ("the receiver has a shift of its own", nearest(plant=_decode_with_other_shift), both),
        ("decoded near the mean of the receiver, not near the receiver", nearest(plant=_decode_near_mean), both),
        ("cells of side 0.8 s", nearest(SHORT * DISTANCE), (*both, "variance")),
        ("random rounding with the side of the nearest", with_side_of_nearest, ("one point", "variance")),
        ("rounded at random for to the nearest", nearest(plant=lambda _: at_random), ("at the boundary", "variance")),
        ("one shift for all messages", nearest(plant=_use_fixed_shift), ("mean", "variance")),
        ("levels of a norm, not of the distance", nearest(plant=lambda _: qsgd), ("at the boundary", "far away")),
        ("all of a message counted if one is off", nearest(plant=_count_all_entries_as_failed), ("failures",)),
        ("cells of side 0.9 · 0.8 s", nearest(0.9 * DISTANCE), ("period", "rate of failures")),
    ):
        for name in noticed_by:
            yield Bug(f"{bug} ({name})", case(lattice), [name])


def _decode_with_other_shift(right: Compressor) -> Compressor:
    return right._replace(decode=lambda key, *args: right.decode(jax.random.fold_in(key, 1), *args))


def _decode_near_mean(right: Compressor) -> Compressor:
    return right._replace(decode=lambda key, code, y: right.decode(key, code, jnp.full_like(y, jnp.mean(y))))


def _use_fixed_shift(right: Compressor) -> Compressor:
    return right._replace(
        encode=lambda _, message: right.encode(quick_key(0), message),
        decode=lambda _, *args: right.decode(quick_key(0), *args),
    )


def _count_all_entries_as_failed(right: Compressor) -> Compressor:
    assert right.nearness is not None
    counts = right.nearness.num_failures
    wrong = right.nearness._replace(num_failures=lambda *args: jnp.where(counts(*args) > 0, NUM_ENTRIES, 0))
    return right._replace(nearness=wrong)
