"""CO:S1. Elastic averaging of n workers is stable for elasticities below 2/(n + 1), and contracts fastest at 2/(n + 2).

Setting
    The matrix W_a mixes n workers and an anchor z, which is the last row. It performs x^i <- (1 - a) x^i + a z and
    z <- (1 - n a) z + a Σ_i x^i, both from the old x and z.

    The statement is tested on the matrix that `mixings.elastic` declares, and on every variant whose workers are tied
    to an anchor (`mixed`). A variant's matrix is obtained by applying one step without gradients to the unit vectors.

Statement (CO:S1, equality)
    spectrum:   eigenvalues of W_a are 1, n - 1 times 1 - a, and 1 - (n + 1) a: ζ = max(|1 - a|, |1 - (n + 1) a|) for
                n > 1;
    stable:     ζ < 1 if and only if 0 < a < 2/(n + 1), which are the values that the library accepts;
    best:       a* = 2/(n + 2) has ζ* = n/(n + 2), the minimum, and is the library's default;
    of a run:   the matrix of a mixing in a run is W_a; the workers' differences shrink by 1 - a, and the distance of
                the anchor from their mean by 1 - (n + 1) a.

Why
    W_a = I - a Lap, where Lap is the Laplacian of the star graph. The eigenvalues of Lap are 0, 1 with multiplicity
    n - 1, and n + 1. Near a*, ζ is the maximum of a decreasing and an increasing function of a, which are equal at a*:
    1 - a = (n + 1) a - 1.

Source
    Zhang, Choromanska, LeCun, Deep Learning with Elastic Averaging SGD, NeurIPS 2015, arXiv 1412.6651 (second hand);
    Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read), Lemma 1, for the best a; proved above.
"""

from collections.abc import Callable, Mapping
from functools import partial

import numpy as np

from elastic_jax import mixings
from elastic_jax.base import Algorithm
from proofs_check import cases, mixed, record, statistics
from proofs_check.record import Comparison, Judgement
from proofs_check.theory.cooperative import planted, rows, runs
from proofs_check.theory.cooperative.anchored_gossip import zeta_of

ID = "CO:S1"
NAME = "best elasticity"

NUMBERS = (2, 3, 4, 8, 16)
"""Values of n."""
SHARES = (0.05, 0.3, 0.5, 0.8, 0.95)
"""Values of a, as fractions of 2/(n + 1)."""
MARGIN = 1e-6
"""Offset in (n + 1) a at which each end of the stable range is tested, from inside and from outside."""


def check() -> list[Judgement]:
    """Test matrices of several sizes, and every variant with an anchor."""
    checks = [_check_matrices(form) for form in FORMS]
    # the matrix is W_a, whatever the name of the argument
    tied = runs.every(lambda algorithm: runs.has_auxiliary(algorithm) and _elasticity(algorithm) is not None)
    return [*checks, *(_check_run(setting.name, algorithm) for setting, algorithm in cases.subset(tied))]


def control() -> list[Judgement]:
    """Plant an anchor pulled to already updated workers, a wrong stable range or best a, and late or wrong mixing."""
    setting, algorithm = runs.every(runs.has_springs)[0]
    bug = "the anchor is drawn to workers that have moved already"
    return [
        record.planted(_check_matrices("spectrum", is_moved=True), bug),
        record.planted(_check_matrices("best", strength=1.8), "a = 1.8/(n + 2)"),
        record.planted(_check_matrices("stable", widened=2 * MARGIN), "a stable range that is a little wider"),
        record.planted(_check_run(setting.name, planted.moved_anchor(algorithm)), bug),
        *(
            record.planted(_check_run(setting.name, plant(algorithm)), name)
            for name, plant in planted.WRONG_MIXINGS.items()
        ),
    ]


def _elasticity(algorithm: Algorithm) -> float | None:
    """Return a if the algorithm's declared mixing matrix is W_a, else None."""
    n = algorithm.num_workers
    W = mixed.known(algorithm).mixing.constant_matrix
    if W is None or len(W) != n + 1:
        return None
    a = float(W[0, n])
    return a if np.allclose(W, _reference_matrix(n, a), atol=1e-12) else None


def _reference_matrix(n: int, a: float, *, is_moved: bool = False) -> np.ndarray:
    """Return W_a, built directly from its definition. `is_moved` plants an anchor that uses the updated workers."""
    matrix = np.diag([1.0 - a] * n + [1.0 - n * a])
    matrix[:n, n] = matrix[n, :n] = a
    if is_moved:
        matrix[n] = (1.0 - n * a) * np.eye(n + 1)[n] + a * matrix[:n].sum(axis=0)
    return matrix


def _library_matrix(num_workers: int, a: float | None) -> np.ndarray:
    """Return the matrix that the library declares."""
    return np.asarray(mixings.elastic(num_workers, a).constant_matrix)


def _compare_spectrum(*, is_moved: bool = False) -> Comparison:
    measured = []
    claimed = []
    for n in NUMBERS:
        for a in (share * 2 / (n + 1) for share in SHARES):
            matrix = _reference_matrix(n, a, is_moved=True) if is_moved else _library_matrix(n, a)
            measured += [*sorted(np.linalg.eigvals(matrix).real), 1 - mixings.elastic(n, a).contraction]
            claimed += [*sorted([1.0, *[1 - a] * (n - 1), 1 - (n + 1) * a]), max(abs(1 - a), abs(1 - (n + 1) * a)) ** 2]
    return statistics.equal(measured, claimed)


def _compare_stable_range(*, widened: float = 0.0) -> Comparison:
    """Test whether rows converge and the library accepts a, just inside and outside each end of the stable range."""
    measured = []
    claimed = []
    for n in NUMBERS:
        for end, side in ((0.0, -1), (0.0, 1), (2.0, -1), (2.0, 1)):
            a = (end + side * MARGIN) / (n + 1)
            measured.append([zeta_of(_reference_matrix(n, a)) < 1, _accepts_elasticity(n, a)])
            claimed.append([0 < a < (2 + widened) / (n + 1)] * 2)
    return statistics.equal(np.array(measured), claimed, axes=("place", "of"))


def _compare_best_elasticity(*, strength: float | None = None) -> Comparison:
    """Compare the default a, its ζ, and the smallest ζ on a fine grid of a with their closed forms."""
    measured = []
    claimed = []
    for n in NUMBERS:
        default = _library_matrix(n, None if strength is None else strength / (n + 2))
        # the grid contains a*
        least = min(float(zeta_of(_reference_matrix(n, share * 2 / (n + 2)))) for share in np.linspace(0.01, 1.1, 110))
        measured += [default[0, n], zeta_of(default), least]
        claimed += [2 / (n + 2), n / (n + 2), n / (n + 2)]
    return statistics.equal(measured, claimed)


FORMS: Mapping[str, Callable[..., Comparison]] = {
    "spectrum": _compare_spectrum,
    "stable": _compare_stable_range,
    "best": _compare_best_elasticity,
}


def _check_matrices(form: str, **bug: float) -> Judgement:
    setting = f"mixings.elastic, n in {NUMBERS}"
    return record.judge(ID, form, "equality", setting, [], partial(FORMS[form], **bug))


def _accepts_elasticity(num_workers: int, a: float) -> bool:
    try:
        mixings.elastic(num_workers, a)
    except ValueError:
        return False
    return True


def _check_run(name: str, algorithm: Algorithm) -> Judgement:
    setting = f"{name} without gradients, n = {algorithm.num_workers}"
    steps = 2 * mixed.known(algorithm).period
    return record.judge(
        ID, "of a run", "equality", setting, [], partial(_compare_contraction, algorithm, steps), steps=steps
    )


def _compare_contraction(algorithm: Algorithm, num_steps: int) -> Comparison:
    """Compare a run without gradients with the powers of W_a, and the decay of both modes with their eigenvalues."""
    n = algorithm.num_workers
    a = _elasticity(algorithm)
    period = mixed.known(algorithm).period
    assert a is not None

    # unit vectors become the products of the matrices so far
    products = mixed.without_grads(algorithm, np.eye(n + 1), rows.keys(num_runs=1, num_steps=num_steps))[0]
    num_mixings = np.arange(num_steps + 1) // period
    powers = [np.linalg.matrix_power(_reference_matrix(n, a), number) for number in num_mixings]

    # distinct rows show both modes: the differences between workers, and the anchor's distance from their mean
    mixed_rows = products @ rows.far_apart(n + 1)
    differences = mixed_rows[:, 1:n] - mixed_rows[:, :1]
    gaps = mixed_rows[:, n:] - mixed_rows[:, :n].mean(axis=1, keepdims=True)
    num_mixings = num_mixings[:, None, None]
    measured = [products, differences, gaps]
    claimed = [np.array(powers), (1 - a) ** num_mixings * differences[0], (1 - (n + 1) * a) ** num_mixings * gaps[0]]
    flat = (
        np.concatenate([array.reshape(num_steps + 1, -1) for array in side], axis=1) for side in (measured, claimed)
    )
    return statistics.equal(*flat, axes=("t",))
