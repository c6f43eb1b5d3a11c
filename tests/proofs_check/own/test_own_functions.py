"""Random problems for statements of one's own have the constants that the statements name, measured in NumPy."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy import optimize

from elastic_jax.base import Constants
from proofs_check import claims
from proofs_check.own import evaluation, functions, members
from proofs_check.own.functions import DIM, RIDGES
from proofs_check.own.statements import Statement

pytestmark = pytest.mark.slow


NUM_POINTS, NUM_MEMBERS = 48, 16
CLASSES = {
    "convex": Constants(smoothness=2.0, strong_convexity=0.0, grad_variance=0.3, heterogeneity=0.5),
    "strongly convex": Constants(smoothness=3.0, strong_convexity=0.4, grad_variance=0.3, heterogeneity=0.5),
    "not convex": Constants(smoothness=2.0, grad_variance=0.3, heterogeneity=0.5),
}


def statement(constants, num_workers=3):
    """Return a statement about a class of functions, without methods."""
    given = dict.fromkeys(Statement.__dataclass_fields__)
    return Statement(**{**given, "constants": constants, "num_workers": num_workers})


@jax.jit
def program(member, points):
    """Return f_i and ∇f_i for all workers, with those of f last, and the noise."""
    rows = [*range(member.function.tilts.shape[0]), -1]
    pairs = [functions.of_workers(RIDGES, member, points, jnp.full(len(points), row)) for row in rows]
    return *(jnp.stack([pair[part] for pair in pairs]) for part in (0, 1)), functions.noises(member, points)


def evaluated(member, points):
    """Return float[n + 1, N], float[n + 1, N, d] and float[N, d]."""
    with claims.as_numpy():
        return jax.device_get(program(member, points))


def measured(member, generator):
    """Return the constants of a problem, measured at random points near and far: {name: number}."""
    points = generator.standard_normal((NUM_POINTS, DIM)) * 10 ** generator.uniform(-2, 1, (NUM_POINTS, 1))
    points[: DIM + 1] = 1e-3 * np.eye(DIM + 1, DIM)  # neighbours, between which the curvature can be the largest
    values, slopes, noises = evaluated(member, points)
    i, j = np.triu_indices(NUM_POINTS, 1)
    steps, changes = points[i] - points[j], slopes[:, i] - slopes[:, j]
    lengths_sq = (steps**2).sum(-1)
    ahead = 1e-5 * generator.standard_normal(points.shape)
    rise = evaluated(member, points + ahead)[0] - evaluated(member, points - ahead)[0]
    return {
        "smoothness": np.sqrt(((changes**2).sum(-1) / lengths_sq).max()),
        "strong_convexity": ((changes * steps).sum(-1) / lengths_sq).min(),
        "lowest": values[-1].min(),
        "heterogeneity": ((slopes[:-1] - slopes[-1]) ** 2).sum(-1).mean(0).max(),
        "grad_variance": (noises**2).sum(-1).max(),
        "slope error": np.abs(rise - 2 * (slopes * ahead).sum(-1)).max() / 1e-5,
    }


def batch(constants):
    """Return random members of a class, and what is measured of each."""
    drawn, generator = members.random(statement(constants), 5, NUM_MEMBERS), np.random.default_rng(1)
    each = [jax.tree.map(lambda leaf, k=k: leaf[k], drawn) for k in range(NUM_MEMBERS)]
    return each, [measured(member, generator) for member in each]


def violated(constants, found):
    """Return the names of the constants that at least one problem violates."""
    names = set()
    for values in found:
        convexity = -np.inf if constants.strong_convexity is None else constants.strong_convexity
        limits = {name: getattr(constants, name) for name in ("smoothness", "heterogeneity", "grad_variance")}
        names |= {name for name, limit in limits.items() if values[name] > limit * (1 + 1e-6)}
        names |= {"strong_convexity"} if values["strong_convexity"] < convexity - 1e-6 else set()
    return names


@pytest.mark.parametrize("name", CLASSES)
def test_random_problems_have_the_constants_of_their_class(name):
    """All constants hold, and constants that are 10 % wrong are violated, so that the test would notice them."""
    constants = CLASSES[name]
    each, found = batch(constants)
    assert not violated(constants, found)
    assert max(values["slope error"] for values in found) < 1e-3  # ∇f is the derivative of f
    assert min(values["lowest"] for values in found) >= -1e-12
    for wrong in ("smoothness", "heterogeneity", "grad_variance"):
        assert violated(constants._replace(**{wrong: 0.9 * getattr(constants, wrong)}), found) == {wrong}
    if constants.strong_convexity:
        wrong_convexity = constants._replace(strong_convexity=1.1 * constants.strong_convexity)
        assert violated(wrong_convexity, found) == {"strong_convexity"}
    if constants.strong_convexity is None:
        assert "strong_convexity" in violated(constants._replace(strong_convexity=0.0), found)
    for member in each[4:12]:  # f* = 0 is attained
        if constants.strong_convexity is None:
            assert lowest(member) == pytest.approx(0, abs=1e-8)
        else:
            values, slopes, _ = evaluated(member, member.optimum[None])
            assert values[-1] == pytest.approx(0, abs=1e-12)
            assert slopes[-1] == pytest.approx(0, abs=1e-12)


def lowest(member):
    """Return the smallest f that SciPy finds from the best points of a grid on each of the orthogonal directions."""

    def value_and_slope(x):
        values, slopes, _ = evaluated(member, x[None])
        return values[-1, 0], slopes[-1, 0]

    distances = np.concatenate([[0.0], np.geomspace(1e-3, 100, 4000)])
    distances = np.concatenate([distances, -distances])
    start = np.zeros(DIM)
    for direction in member.function.directions:
        on_line = distances[:, None] * direction / np.linalg.norm(direction)
        start += on_line[evaluated(member, on_line)[0][-1].argmin()]
    return optimize.minimize(value_and_slope, start, jac=True, method="BFGS", tol=1e-9).fun


def test_what_a_side_reads_again_is_evaluated_once():
    """A value that was first read in a loop is evaluated again outside of it, where the first result is not valid."""
    calls = []
    evaluate = evaluation.remembering(lambda x: calls.append(0) or (jnp.sum(x), 2 * x))

    def side(x):
        inside = jax.lax.map(lambda t: t * evaluate(x)[0], jnp.arange(3.0))
        return inside + evaluate(x)[0] + jnp.sum(evaluate(x)[1])

    np.testing.assert_array_equal(jax.jit(side)(jnp.ones(2)), [6.0, 8.0, 10.0])
    assert len(calls) == 2
