"""The lattice quantiser: what it decodes correctly, its errors, its codes, and its rotation."""

import functools
import math
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import given, settings, strategies as st

from elastic_jax import algorithms, compressors, stacked

lattice = compressors.lattice
module = sys.modules["elastic_jax.compressors.lattice"]  # hidden by its function
KEY = jax.random.key(0)
ROUNDINGS = ("nearest", "stochastic")
DISTANCE = 0.25
LOST_PER_STEP_SQ = {"nearest": 1 / 12, "stochastic": 1 / 6}
FARTHEST = {"nearest": 0.5, "stochastic": 1.0}


@functools.cache
def compiled(compressor):
    """Return a jitted function that encodes x and decodes it with the reference y."""
    return jax.jit(lambda key, x, y: compressor.decode(key, compressor.encode(key, x), y))


@functools.cache
def num_failures(compressor):
    """Return a jitted function that counts the wrong entries of a decoded message."""
    return jax.jit(compressor.nearness.num_failures)


@functools.cache
def compiled_rows(compressor):
    return jax.jit(jax.vmap(lambda key, x, y: compressor.decode(key, compressor.encode(key, x), y), (0, None, None)))


def step(num_levels, rounding, distance=DISTANCE):
    return 2 * distance / (num_levels - {"nearest": 1, "stochastic": 2}[rounding])


def ends(dtype, size=1500, seed=0):
    """Return x and the reference y with |x - y| = 1/4 in every coordinate, exactly, where y is on a grid."""
    generator = np.random.default_rng(seed)
    y = generator.integers(-(2**14), 2**14, size) * 2.0**-12
    x = y + DISTANCE * generator.choice([-1.0, 1.0], size)
    return np.asarray(x, dtype), np.asarray(y, dtype)


def band(num_tests):
    """Return the number of standard errors that a true claim exceeds for one seed in a million."""
    return math.sqrt(2 * math.log(num_tests / 1e-6))


def error(decoded, message):
    return np.asarray(decoded, np.float64) - np.asarray(message, np.float64)


# Decoding


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [jnp.float32, jnp.float64])
@pytest.mark.parametrize("rounding", ROUNDINGS)
@pytest.mark.parametrize("num_levels", [3, 16, 200, 65536])
def test_messages_at_the_boundary_are_decoded_correctly(num_levels, rounding, dtype):
    """|x - y| = y_∞ in every coordinate, and the point next to x is found even if x and y are far from zero."""
    x, y = ends(dtype)
    compressor, s = lattice(num_levels, distance=DISTANCE, rounding=rounding), step(num_levels, rounding)
    for key in jax.random.split(KEY, 5):
        decoded = compiled(compressor)(key, x, y)
        assert decoded.dtype == dtype
        unit = float(jnp.finfo(dtype).eps)
        allowed = FARTHEST[rounding] * s * (1 + 32 * unit) + 4 * unit * num_levels * s + unit * float(np.abs(x).max())
        assert np.abs(error(decoded, x)).max() <= allowed
        assert int(compressor.nearness.within(DISTANCE).nearness.num_failures(key, x, decoded)) == 0


def test_all_receivers_decode_the_same_point():
    """Up to rounding, they all find the point that the sender chose."""
    x, y = ends(jnp.float64)
    compressor, s = lattice(8, distance=DISTANCE), step(8, "nearest")
    points = [compiled(compressor)(KEY, x, near) for near in (y, x, x + 0.9 * DISTANCE)]
    for other in points[1:]:
        np.testing.assert_allclose(other, points[0], atol=1e-12)
    further = compiled(compressor)(KEY, x + s, y + s)  # x and y moved by a whole cell
    np.testing.assert_allclose(further - points[0], s, atol=1e-12)


@pytest.mark.parametrize("rounding", ROUNDINGS)
def test_beyond_the_boundary_errors_are_one_period_and_are_counted(rounding):
    """A distance 0.8 times too small gives wrong cells, off by ± q s. `num_failures` counts exactly those."""
    x, y = ends(jnp.float64)
    short = 0.8 * DISTANCE
    compressor, period = lattice(4, distance=short, rounding=rounding), 4 * step(4, rounding, short)
    decoded = compiled(compressor)(KEY, x, y)
    meant = compiled(compressor)(KEY, x, x)
    wrong_by = np.asarray(decoded - meant) / period
    np.testing.assert_allclose(wrong_by, np.round(wrong_by), atol=1e-9)
    num_wrong = np.count_nonzero(np.round(wrong_by))
    assert 0.01 * x.size < num_wrong < 0.9 * x.size
    assert int(jax.jit(compressor.nearness.within(short).nearness.num_failures)(KEY, x, decoded)) == num_wrong
    assert int(compressor.nearness.within(short).nearness.num_failures(KEY, x, meant)) == 0


def test_stochastic_rounding_needs_its_own_scale():
    """At the boundary, the scale q - 1 of nearest rounding is too small by one of q cells."""
    x, y = ends(jnp.float64)
    right = lattice(16, distance=DISTANCE, rounding="stochastic")
    wrong = lattice(16, distance=DISTANCE * 14 / 15, rounding="stochastic")
    assert step(16, "stochastic", DISTANCE * 14 / 15) == pytest.approx(step(16, "nearest"))
    for compressor, distance, is_right in ((right, DISTANCE, True), (wrong, DISTANCE * 14 / 15, False)):
        num_wrong = compressor.nearness.within(distance).nearness.num_failures(KEY, x, compiled(compressor)(KEY, x, y))
        assert (int(num_wrong) == 0) == is_right


@pytest.mark.slow
def test_a_receiver_with_another_key_decodes_noise():
    """Planted bug: the receiver has a different shift, so errors are as large as the distance between colours."""
    x, y = ends(jnp.float64)
    compressor = lattice(256, distance=DISTANCE)
    code, decode = jax.jit(compressor.encode)(KEY, x), jax.jit(compressor.decode)
    decoded = decode(jax.random.key(1), code, y)
    assert np.mean(np.abs(error(decoded, x)) > step(256, "nearest") / 2) > 0.25
    by_zero = decode(KEY, code, np.zeros_like(x))  # not the receiver's reference
    assert np.mean(np.abs(error(by_zero, x)) > DISTANCE) > 0.8


# Errors


@pytest.mark.parametrize("rounding", ROUNDINGS)
@pytest.mark.parametrize("num_levels", [3, 100])
def test_decoding_is_unbiased_and_has_the_variance_of_a_cell(num_levels, rounding):
    """Over random shifts, E z = x and E(z - x)² = s²/12 in every coordinate, or s²/6 with stochastic rounding."""
    x, y = ends(jnp.float64, size=24)
    s = step(num_levels, rounding)
    decoded = compiled_rows(lattice(num_levels, distance=DISTANCE, rounding=rounding))(
        jax.random.split(KEY, 20_000), x, y
    )
    errors = error(decoded, x) / s
    for found, claimed in ((errors, 0.0), (errors**2, LOST_PER_STEP_SQ[rounding])):
        off = np.abs(found.mean(axis=0) - claimed) / (found.std(axis=0) / math.sqrt(len(found)))
        assert off.max() <= band(off.size)
    biased = errors + 0.02  # negative control: a bias of a fiftieth of a cell is noticed
    assert np.abs(biased.mean(axis=0)).max() * math.sqrt(len(errors)) / errors.std() > band(24)


@pytest.mark.slow
def test_errors_of_two_coordinates_are_uncorrelated():
    """Tested over keys, for neighbours and for coordinates whose distance is a power of two."""
    places = np.array([0, 1, 2, 3, 5, 8, 64, 1024, 2**14, 2**15, 2**16, 2**17])
    draw = jax.jit(jax.vmap(lambda key: module.bits(module.seed(key, 0), 0, 2**17 + 1)[places]))
    drawn = np.concatenate([np.asarray(draw(keys)) for keys in jax.random.split(KEY, (40, 64))]) * 2.0**-32 - 0.5
    for cells in (1, 2, 16, 256):  # the highest bits and those below them
        parts = (drawn * cells) % 1.0 - 0.5
        correlations = np.corrcoef(np.hstack([parts, parts**2]).T)[np.triu_indices(2 * len(places), 1)]
        assert np.abs(correlations).max() <= band(correlations.size) / math.sqrt(len(drawn))
        assert np.abs(parts.mean(axis=0)).max() <= band(len(places)) / math.sqrt(12 * len(drawn))


@pytest.mark.slow
def test_each_hashed_word_is_a_bijection():
    """For every b it is a bijection of a, and of the two words of the key, so uniform inputs stay exactly uniform."""
    firsts = np.arange(2**16, dtype=np.uint32) * np.uint32(2**16 + 3)
    hashed = jax.jit(jax.vmap(lambda a: module.bits((a, jnp.uint32(99)), 12, 1)[0]))(firsts)
    assert len(np.unique(hashed)) == 2**16
    pairs = np.stack(np.meshgrid(*[np.arange(2**8, dtype=np.uint32)] * 2), -1).reshape(-1, 2)
    both = jax.jit(jax.vmap(lambda pair: jnp.stack(module.seed(jax.random.wrap_key_data(pair), 1))))(pairs)
    assert len(np.unique(np.asarray(both), axis=0)) == 2**16
    assert len(np.unique(np.asarray(both)[:, 0])) > 2**16 - 50  # random words give half a pair
    wide_key = module.seed(jax.random.key(0, impl="rbg"), 0)
    assert wide_key[0].dtype == jnp.uint32
    assert int(wide_key[0]) != int(module.seed(jax.random.key(1, impl="rbg"), 0)[0])


SEED = jax.jit(module.seed, static_argnums=1)


@pytest.mark.parametrize("size", [1, 64, 4096, 4097, 6000])
def test_a_hashed_bit_only_depends_on_its_position(size):
    """The number of bits per call does not matter, and counters wrap around."""
    words, start = SEED(KEY, 0), 2**32 - 100
    places = (start + np.arange(size, dtype=np.uint64)) % 2**32
    mixed = places.astype(np.uint32) * module.FIRST + np.uint32(words[0])
    expected = ((mixed ^ (mixed >> np.uint32(15))) + np.uint32(words[1])) * module.SECOND
    np.testing.assert_array_equal(jax.jit(module.bits, static_argnums=(1, 2))(words, start, size), expected)


def test_stochastic_rounding_is_unbiased_for_every_shift(monkeypatch):
    """With one fixed shift and many rounding keys, E z = x. With nearest rounding it is not."""
    fixed, words = module._shifts, SEED(jax.random.key(5), module.SHIFTS)
    monkeypatch.setattr(module, "_shifts", lambda _, *others: fixed(words, *others))
    x, y = ends(jnp.float64, size=24)
    keys = jax.random.split(KEY, 20_000)

    def errors_of(compressor, chosen):
        return error(jax.jit(jax.vmap(lambda key: compressor.decode(key, compressor.encode(key, x), y)))(chosen), x)

    errors = errors_of(lattice(16, distance=DISTANCE, rounding="stochastic"), keys)
    spread = np.maximum(errors.std(axis=0), 1e-12) / math.sqrt(len(keys))
    assert (np.abs(errors.mean(axis=0)) / spread).max() <= band(24)
    assert errors.std() > 0.2 * step(16, "stochastic")
    nearest = errors_of(lattice(16, distance=DISTANCE), keys[:2])
    assert np.abs(nearest.mean(axis=0)).max() > 0.2 * step(16, "nearest")


def test_the_error_depends_on_the_distance_not_on_the_norm():
    """Moving x and y far from zero keeps the error, up to rounding. The error of a norm-based quantiser grows."""
    x, y = ends(jnp.float64)
    compressor, period = lattice(256, distance=DISTANCE), 256 * step(256, "nearest") * (1 + 16 * 2.0**-52)
    far = 2000 * period
    near_error = error(compiled(compressor)(KEY, x, y), x)
    far_error = error(compiled(compressor)(KEY, x + far, y + far), x + far)
    np.testing.assert_allclose(far_error, near_error, atol=1e-10)
    assert far > 1e3
    assert np.abs(near_error).max() <= step(256, "nearest")
    by_norm = compressors.qsgd(127)  # with the same number of bits
    compress = jax.jit(functools.partial(compressors.compress, by_norm))
    grows = [np.abs(error(compress(KEY, each), each)).max() for each in (x, x + far)]
    assert grows[1] > 100 * grows[0]


@pytest.mark.slow
@pytest.mark.parametrize("num_levels", [16, 256])
def test_float32_is_exact_up_to_its_limit_and_off_by_two_ulps_beyond(num_levels):
    """For |x| <= 2¹² q s nothing is lost at the boundary.

    Beyond, even for |x|/s > 2²⁴, errors are at most two ulps of x.
    """
    generator = np.random.default_rng(0)
    for distance in (2.0**-11, 2.0**-18, 2.0**-22, 2.0**-30):
        y = generator.uniform(2.5, 3.5, 20_000).astype(np.float32)
        unit = 2.0**-22  # the ulp of numbers from 2 to 4
        room = 0.0 if 2**12 * num_levels * step(num_levels, "nearest", distance) >= 4.0 else 2 * unit
        reach = max(distance - room, 0.0)
        x = (y + np.sign(generator.normal(size=y.size)) * math.floor(reach / unit) * unit).astype(np.float32)
        assert np.abs(error(x, y)).max() <= reach
        compressor = lattice(num_levels, distance=distance)
        decoded = compiled(compressor)(KEY, jnp.asarray(x), jnp.asarray(y))
        eager = compressor.decode(KEY, compressor.encode(KEY, x), jnp.asarray(y))  # eager: jit fuses products with sums
        for each in (decoded, eager):
            assert np.abs(error(each, x)).max() <= 0.501 * step(num_levels, "nearest", distance) + 2 * unit
    assert 3.0 / step(num_levels, "nearest", 2.0**-22) > 2**24


@pytest.mark.parametrize(("rounding", "is_rotated"), [("nearest", False), ("stochastic", True)])
def test_a_distance_of_zero_returns_the_reference(rounding, is_rotated):
    """If x equals the reference, the result is exact and not NaN. Any difference counts as a failure."""
    x = np.array([0.0, -3.5, 1e30, 1e-30, 7.0], np.float32)
    running = lattice(256, rounding=rounding, is_rotated=is_rotated)
    found = running.nearness.within(jnp.float32(0.0))
    decoded = compiled(found)(KEY, x, x)
    np.testing.assert_array_equal(decoded, x)
    np.testing.assert_array_equal(compiled(found)(KEY, x + 1, x), x)
    assert int(num_failures(found)(KEY, x, decoded)) == 0
    if not is_rotated:
        assert int(num_failures(found)(KEY, x + 1, x)) == 4  # 1e30 + 1 is 1e30


def test_nan_and_infinity_are_failures_and_a_nan_distance_shows():
    """They are decoded to finite numbers near the receiver and counted, and other entries are unaffected."""
    y = np.arange(5.0)
    x = np.array([0.0, np.nan, np.inf, -np.inf, 4.0])
    compressor = lattice(256, distance=0.5)
    decoded = compiled(compressor)(KEY, x, y)
    assert np.abs(error(decoded, y)).max() < 0.6
    assert int(num_failures(compressor.nearness.within(0.5))(KEY, x, decoded)) == 3
    assert np.isnan(compressor.nearness.norm(x - y))
    lost = lattice().nearness.within(jnp.float64(jnp.nan))
    assert np.isnan(compiled(lost)(KEY, y, y)).all()


# Codes


@functools.partial(jax.jit, static_argnums=1)
def packed_and_unpacked(codes, width):
    words = module.pack(codes, width)
    return words, module.unpack(words, width, codes.size)


@pytest.mark.slow
@pytest.mark.parametrize("width", range(1, 17))
@settings(deadline=None, max_examples=8)
@given(size=st.sampled_from([0, 1, 29]), seed=st.integers(0, 2**31))
def test_packed_codes_are_unpacked_correctly(width, size, seed):
    """For every width and length, the number of words is as declared and as small as possible."""
    codes = np.random.default_rng(seed).integers(0, 2**width, size).astype(np.uint16)
    words, unpacked = packed_and_unpacked(codes, width)
    announced = module.packed(size, width)
    assert (words.shape, words.dtype) == (announced.shape, announced.dtype)
    np.testing.assert_array_equal(unpacked, codes)
    dtype, number = module.word(width)
    assert number == 8 * dtype.itemsize // width
    if width in (1, 2, 4, 8, 16):
        assert 8 * words.nbytes - width * size < 8 * dtype.itemsize


def test_words_hold_as_many_codes_as_possible():
    """This is tested for every width. The first code is in the lowest bits of the first word."""
    bits = {width: 8 * module.word(width)[0].itemsize / module.word(width)[1] for width in range(1, 17)}
    least = {width: 32 / (32 // width) for width in range(1, 17)}
    assert bits == least  # as many as fit into a word of 32 bits
    words, _ = packed_and_unpacked(np.array([1, 2, 3, 4], np.uint8), 4)
    np.testing.assert_array_equal(words, [1 | 3 << 4, 2 | 4 << 4])


def tree():
    """Return a message with leaves of three dtypes and of no, one and many entries."""
    generator = np.random.default_rng(0)
    return {
        "half": generator.normal(size=(3, 7)).astype(jnp.bfloat16),
        "single": generator.normal(size=50).astype(np.float32),
        "double": generator.normal(size=(2, 2, 9)),
        "none": np.zeros((0, 3), np.float32),
        "one": np.float32(2.5),
    }


@pytest.mark.parametrize("num_levels", [3, 100, 256])
def test_the_number_of_colours_equals_the_number_of_levels(num_levels):
    """All of 0, ..., q - 1 occur, and no others."""
    x, encode = np.linspace(0.0, 1.0, 20_000), lattice(num_levels, distance=DISTANCE).encode
    colours = jax.jit(lambda key: module.unpack(encode(key, x), (num_levels - 1).bit_length(), x.size))(KEY)
    counts = np.bincount(colours)
    assert len(counts) == num_levels
    assert counts.min() > 0


@pytest.mark.parametrize("is_rotated", [False, True])
@pytest.mark.parametrize("num_levels", [3, 16, 256, 1000])
def test_bits_are_the_size_of_the_code(num_levels, is_rotated):
    """Each byte counts 8 bits. If the distance is sent, it adds one number in the widest dtype of a leaf."""
    message = tree()
    fixed = lattice(num_levels, distance=0.1, is_rotated=is_rotated)
    code = jax.eval_shape(fixed.encode, KEY, message)
    assert {leaf.dtype.kind for leaf in jax.tree.leaves(code)} == {"u"}
    assert fixed.bits(message) == 8 * stacked.num_bytes(code)
    assert lattice(num_levels, is_rotated=is_rotated).bits(message) == fixed.bits(message) + 64
    single = {"single": message["single"], "half": message["half"]}
    assert lattice(num_levels).bits(single) == fixed.bits(single) + 32
    assert lattice(256, distance=1.0).bits(jax.ShapeDtypeStruct((1000,), jnp.float32)) == 8000


@pytest.mark.slow
@pytest.mark.parametrize(("rounding", "is_rotated"), [("nearest", False), ("stochastic", True)])
def test_trees_of_several_dtypes(rounding, is_rotated):
    """Each leaf keeps its dtype and shape.

    The norm is over all leaves, and messages within it are decoded correctly.
    """
    message = tree()
    reference = jax.tree.map(lambda leaf: leaf + leaf.dtype.type(0.01), message)
    running = lattice(256, rounding=rounding, is_rotated=is_rotated)
    difference = jax.tree.map(np.subtract, message, reference)
    distance = jax.jit(running.nearness.norm)(difference)
    assert (distance.shape, distance.dtype) == ((), jnp.float64)
    if not is_rotated:
        assert float(distance) == max(float(np.abs(leaf).max(initial=0)) for leaf in jax.tree.leaves(difference))
    found = running.nearness.within(1.01 * distance)
    decoded = compiled(found)(KEY, message, reference)
    assert jax.tree.map(jnp.shape, decoded) == jax.tree.map(jnp.shape, message)
    assert int(num_failures(found)(KEY, message, decoded)) == 0
    for name, leaf in decoded.items():
        assert leaf.dtype == message[name].dtype
        if leaf.size:
            half = 2.0**-7 if leaf.dtype == jnp.bfloat16 else 0
            most = 1.0 if is_rotated else 0.01
            assert np.abs(error(leaf, message[name])).max() <= most * float(distance) + half


@pytest.mark.slow
def test_messages_can_be_mapped_over():
    """`vmap` over keys, messages, references and distances gives the individual results, with and without jit."""
    running = lattice(16)
    x, y = (np.stack(each) for each in zip(*(ends(np.float32, 40, seed) for seed in range(3)), strict=True))
    keys, distances = jax.random.split(KEY, 3), np.array([0.25, 0.3, 0.5], np.float32)

    def one(key, message, reference, distance):
        found = running.nearness.within(distance)
        decoded = found.decode(key, found.encode(key, message), reference)
        return decoded, running.nearness.within(distance).nearness.num_failures(key, message, decoded)

    decoded, failures = jax.jit(jax.vmap(one))(keys, x, y, distances)
    np.testing.assert_array_equal(failures, [0, 0, 0])
    for row in range(3):
        np.testing.assert_allclose(one(keys[row], x[row], y[row], distances[row])[0], decoded[row], rtol=1e-6)


# Rotation


@pytest.mark.parametrize("size", [0, 1, 8, 100, 5000])
def test_a_rotation_is_orthogonal_and_invertible(size):
    """‖R v‖ = ‖v‖, ⟨R v, R w⟩ = ⟨v, w⟩ and R⁻¹ R v = v. Different keys give different rotations."""
    words = module._sign_seeds(KEY)
    rotate, back = (jax.jit(each, static_argnums=2) for each in (module.rotate, module.rotate_back))
    v, w = np.random.default_rng(0).normal(size=(2, size))
    turned, other = (np.asarray(rotate(each, words, 7)) for each in (v, w))
    assert turned.shape == v.shape
    np.testing.assert_allclose(turned @ turned, v @ v, rtol=1e-12)
    np.testing.assert_allclose(turned @ other, v @ w, atol=1e-10)
    np.testing.assert_allclose(back(turned, words, 7), v, atol=1e-12)
    if size > 3:
        assert not np.allclose(turned, rotate(v, module._sign_seeds(jax.random.key(1)), 7))
        assert not np.allclose(back(turned, words, 8), v)
    if size == 8:
        np.testing.assert_allclose(np.abs(rotate(np.eye(size)[3], words, 7)), size**-0.5, rtol=1e-12)


TURNED = jax.jit(jax.vmap(lambda key, v: module.rotate(v, module._sign_seeds(key), 0), (0, None)))


@pytest.mark.parametrize("size", [5, 5000])
@pytest.mark.parametrize("kind", ["flat", "one", "alternating", "gaussian", "chirp"])
def test_the_bound_on_a_rotated_message_holds(size, kind):
    """No coordinate exceeds it in 50 rotations. Half of the bound would be exceeded in long messages."""
    places = np.arange(size)
    v = {
        "flat": np.ones(size),
        "one": np.where(places == size - 1, -3.0, 0.0),
        "alternating": np.where(places % 2 == 0, 1.0, -1.0),
        "gaussian": np.random.default_rng(0).normal(size=size),
        "chirp": np.sin(0.001 * places**2),
    }[kind]
    claimed = float(jax.jit(lattice(is_rotated=True).nearness.norm)(v))
    turned = TURNED(jax.random.split(KEY, 50), v)
    found = np.abs(turned).max()
    assert found <= claimed
    if size == 5000 and kind != "one":
        assert found > claimed / 2.5


@pytest.mark.slow
def test_rotation_helps_if_few_coordinates_differ():
    """If one coordinate in 4096 differs, the same bits give a much smaller error. Failures are counted."""
    y = np.zeros(4096)
    x = np.where(np.arange(4096) == 17, 1.0, 0.0)
    lost = {}
    for is_rotated in (False, True):
        running = lattice(16, is_rotated=is_rotated)
        distance = float(jax.jit(running.nearness.norm)(x - y))
        right, short = (running.nearness.within(each) for each in (distance, 0.1 * distance))
        decoded = compiled(right)(KEY, x, y)
        lost[is_rotated] = np.sum(error(decoded, x) ** 2)
        assert int(num_failures(right)(KEY, x, decoded)) == 0
        num_wrong = int(num_failures(short)(KEY, x, compiled(short)(KEY, x, y)))
        assert (num_wrong > 1) == is_rotated
        assert num_wrong >= 1
    assert lost[True] < 0.03 * lost[False]


# Use in variants


def test_without_a_distance_the_error_names_what_is_missing():
    """The communicating variant tracks a running maximum, and `within` creates the compressor for it."""
    running, x = lattice(), np.ones(3)
    assert running.nearness.is_running
    assert running.nearness.margin == 1.5
    assert not lattice(distance=0.5).nearness.is_running
    code = jax.jit(running.nearness.within(0.5).encode)(KEY, x)
    for call in (
        lambda: running.encode(KEY, x),
        lambda: running.decode(KEY, code, x),
        lambda: compressors.compress(running, KEY, x),
    ):
        with pytest.raises(ValueError, match=r"^distance = None .*nearness\.within\(distance\)"):
            call()


def test_it_is_refused_where_receivers_have_no_reference():
    """This applies to variants that send updates, and to functions that scale unbiased compressors."""
    found = lattice(16, distance=0.5)
    words = r"^compressor = encode_lattice\(.*num_levels=16.*receiver.*quantizer="
    for call in (
        lambda: compressors.check(found),
        lambda: compressors.contracted(found),
        lambda: algorithms.variant("synchronous_sgd").build(print, num_workers=2, compressor=found),
    ):
        with pytest.raises(ValueError, match=words):
            call()
    assert compressors.check(found, name="quantizer", has_reference=True) is found
    assert compressors.check(None, name="quantizer", has_reference=True).nearness is None
    with pytest.raises(TypeError, match=r"^quantizer = 3 .* int\b.*Compressor"):
        compressors.check(3, name="quantizer", has_reference=True)
    assert compressors.norm_factor(found, np.ones(3)) is None
    assert compressors.residual_fraction(found, np.ones(3)) is None


def test_invalid_messages():
    """Examples are integers, codes of another structure, and references from another tree.

    The error names the problem.
    """
    compressor, x = lattice(16, distance=0.5), {"w": np.ones(4)}
    code = jax.jit(compressor.encode)(KEY, x)
    with pytest.raises(TypeError, match=r"^message\['w'\] = int32\[4\].*float"):
        compressor.encode(KEY, {"w": np.ones(4, np.int32)})
    with pytest.raises(TypeError, match=r"^reference\['w'\]"):
        compressor.decode(KEY, code, {"w": np.ones(4, bool)})
    with pytest.raises(TypeError, match=r"^code\['w'\] .*uint8\[2\].*uint8\[3\]"):
        compressor.decode(KEY, code, {"w": np.ones(5)})
    with pytest.raises(TypeError, match=r"^code"):
        compressor.decode(KEY, code, {"v": np.ones(4)})
    with pytest.raises(TypeError, match=r"^code\['w'\]"):
        lattice(256, distance=0.5).decode(KEY, code, x)
    with pytest.raises(TypeError, match=r"^difference = int64\[3\]"):
        compressor.nearness.norm(np.arange(3))
    with pytest.raises(TypeError, match=r"^decoded"):
        compressor.nearness.within(0.5).nearness.num_failures(KEY, x, {"w": np.ones(5)})
