"""CO:S2. If c of n workers, drawn at random, average, squared differences shrink by the factor (n - c)/(n - 1).

Setting
    There are n parameter rows. A subset S of c rows is drawn uniformly and replaced by its mean. The other rows do not
    change.

    The statement is tested on all C(n, c) matrices W_S, and on the matrices of every variant that samples in this way
    (`mixed`). A variant's matrix is obtained by applying one step without gradients to the unit vectors.

Statement (CO:S2, equality)
    factor:     the mean over all S of ‖(I - J) W_S X‖² is ((n - c)/(n - 1)) ‖(I - J) X‖², for every X, and 1 - p of
                `mixings.sampled`; c = 2 is one pair of the complete graph;
    projection: W_S is symmetric, doubly stochastic, and W_S² = W_S;
    of a run:   each matrix in a run is one of the W_S if mixing is due and I otherwise, and is the one that the mixing
                declares for the key of that step.

Why
    Since W_S² = W_S = W_Sᵀ, we have E[WᵀW] = E[W]. This matrix is invariant under permutations, so E[W] = a I + b J.
    Its diagonal is 1 - (c/n)(1 - 1/c), which gives a = (n - c)/(n - 1).

Source
    Koloskova, Loizou, Boreiri, Jaggi, Stich, ICML 2020, arXiv 2003.10422 (recalled), for mixing matrices that are drawn
    at random; proved above.
"""

from collections.abc import Callable
from functools import partial
from itertools import combinations

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import base, mixings, topologies
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.base import Algorithm
from proofs_check import cases, mixed, record, statistics
from proofs_check.record import Comparison, Judgement
from proofs_check.theory.cooperative import planted, rows, runs

ID = "CO:S2"
NAME = "client sampling"

NUMBERS = (2, 3, 5, 7)
"""Values of n. Each is tested with every sample size c from 1 to n."""
NUM_RUNS = 16

SIZES = [(n, c) for n in NUMBERS for c in range(1, n + 1)]


def check() -> list[Judgement]:
    """Test all subsets for several n and c, and every variant that samples workers."""
    sampling = cases.subset(runs.every(_samples_workers))
    return [
        _check_factor(),
        _check_projection(),
        *(_check_run(setting.name, algorithm) for setting, algorithm in sampling),
    ]


def control() -> list[Judgement]:
    """Plant sampled rows that copy the first one, (n - c)/n instead of (n - c)/(n - 1), and wrong mixing steps."""
    setting, algorithm = runs.every(_samples_workers)[0]
    return [
        record.planted(_check_factor(num_others=0), "the share (n - c)/n that is not sampled"),
        record.planted(_check_projection(_copy_first_matrix), "the sample takes its first member"),
        record.planted(_check_factor(_copy_first_matrix), "the sample takes its first member"),
        *(
            record.planted(_check_run(setting.name, plant(algorithm)), name)
            for name, plant in planted.WRONG_MIXINGS.items()
        ),
    ]


def _samples_workers(algorithm: Algorithm) -> bool:
    return runs.is_mixed(algorithm) and mixed.sample_size(algorithm) is not None


Draw = Callable[[int, tuple[int, ...]], np.ndarray]


def _averaging_matrix(num_rows: int, sample: tuple[int, ...]) -> np.ndarray:
    """Return W_S."""
    matrix = np.eye(num_rows)
    matrix[np.ix_(sample, sample)] = 1.0 / len(sample)
    return matrix


def _copy_first_matrix(num_rows: int, sample: tuple[int, ...]) -> np.ndarray:
    """Return W with a bug: the sampled rows become copies of the first of them."""
    matrix = np.eye(num_rows)
    matrix[list(sample)] = matrix[sample[0]]
    return matrix


def _subset_matrices(num_rows: int, size: int, make_matrix: Draw = _averaging_matrix) -> np.ndarray:
    """Return the matrices of all subsets: float64[C(n, c), n, n]."""
    return np.array([make_matrix(num_rows, sample) for sample in combinations(range(num_rows), size)])


def _judge_subsets(form: str, measured: list[float], claimed: list[float]) -> Judgement:
    compare = partial(statistics.equal, measured, claimed)
    return record.judge(ID, form, "equality", f"all subsets, n in {NUMBERS}", [], compare)


def _check_factor(make_matrix: Draw = _averaging_matrix, *, num_others: int = 1) -> Judgement:
    """Compare the mean contraction over all subsets, and the library's 1 - p, with (n - c)/(n - `num_others`)."""
    measured = []
    claimed = []
    for n, c in SIZES:
        deviations = mixed.apart(rows.far_apart(n))
        remaining = mixed.apart(_subset_matrices(n, c, make_matrix) @ deviations)
        measured.append(np.square(remaining).sum(axis=(1, 2)).mean() / np.square(deviations).sum())
        measured.append(1 - mixings.sampled(n, c).contraction)
        claimed += [(n - c) / (n - num_others)] * 2
    for n in NUMBERS:
        # a random pair is one of the n (n - 1)/2 edges
        measured.append(1 - mixings.pairs(topologies.complete(n)).contraction)
        claimed.append((n - 2) / (n - num_others))
    return _judge_subsets("factor", measured, claimed)


def _check_projection(make_matrix: Draw = _averaging_matrix) -> Judgement:
    """Compare W_S with its transpose and its square, and the sums of its rows and columns with 1."""
    measured = []
    claimed = []
    for matrix in (matrix for n, c in SIZES for matrix in _subset_matrices(n, c, make_matrix)):
        measured += [*matrix.T.ravel(), *(matrix @ matrix).ravel(), *matrix.sum(axis=0), *matrix.sum(axis=1)]
        claimed += [*matrix.ravel(), *matrix.ravel(), *np.ones(2 * len(matrix))]
    return _judge_subsets("projection", measured, claimed)


def _check_run(name: str, algorithm: Algorithm) -> Judgement:
    steps = 3 * mixed.known(algorithm).period
    setting = f"{name} without gradients, n = {algorithm.num_workers}"
    compare = partial(_compare_applied_matrices, algorithm, steps)
    return record.judge(ID, "of a run", "equality", setting, [], compare, seeds=NUM_RUNS, steps=steps)


def _compare_applied_matrices(algorithm: Algorithm, num_steps: int) -> Comparison:
    """Compare the matrix that each step applies with the nearest W_S and with the declared matrix."""
    mixing, period, *_ = mixed.known(algorithm)
    n = algorithm.num_workers
    size = mixed.sample_size(algorithm)
    assert size is not None
    keys = rows.keys(num_runs=NUM_RUNS, num_steps=num_steps)

    # each step turns unit vectors into its matrix
    step_matrices = [mixed.without_grads(algorithm, np.eye(n), keys[:, [t]], first=t)[:, 1] for t in range(num_steps)]
    applied = np.stack(step_matrices, axis=1)

    choices = _subset_matrices(n, size)
    nearest = choices[np.abs(applied[:, :, None] - choices).max(axis=(3, 4)).argmin(axis=2)]
    with float64_on_cpu():
        draw = jax.vmap(jax.vmap(lambda key: mixing.matrix(base.split_key(key).schedule, jnp.zeros((), jnp.int32))))
        declared = np.asarray(jit_fast_compile(draw)(keys), np.float64)
    is_due = (np.arange(num_steps) + 1) % period == 0
    claimed = np.where(is_due[:, None, None], np.stack([nearest, declared]), np.eye(n))
    return statistics.equal(np.stack([applied, applied]), claimed, axes=("of", "run", "t", "i"))
