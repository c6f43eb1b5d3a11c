"""Recorded runs whose truth is known: no sound one is accused, and only a check that could have failed holds."""

from dataclasses import replace

import jax.numpy as jnp
import ml_dtypes
import numpy as np
import pytest
from wording import says

from elastic_jax import algorithms, compressors
from elastic_jax.base import Constants
from proofs_check import recorded
from proofs_check.own.statements import Method, Statement
from proofs_check.recorded import own_statement, shown

pytestmark = [pytest.mark.slow, pytest.mark.ci]


BFLOAT16, D = ml_dtypes.bfloat16, 6


def normal(*shape, seed=0):
    return np.random.default_rng(seed).normal(size=shape)


def verdicts(run):
    outcomes = recorded.outcomes(recorded.Steps(recorded.of_arrays(run)))
    return {check.id: check.verdict for outcome in outcomes for check in outcome.checks}


def summed(updates, *, dtype=np.float32, start=1.0, age=0):
    """Return a run that adds `updates` [T, d] to parameters of `dtype`, with views that are `age` steps old."""
    params = [np.full(D, start, dtype)]
    with np.errstate(over="ignore", invalid="ignore"):
        for update in updates:
            params.append((params[-1] + update).astype(dtype))
    params, ages = np.array(params), np.minimum(np.arange(len(updates)), age)
    return {"params": params, "updates": updates, "views": params[np.arange(len(updates)) - ages], "staleness": ages}


STEPS = (0.2 * normal(40, D)).astype(np.float32)
HOLD = dict.fromkeys(("EC:I1", "EC:I2", "EC:E2"), "holds")


def with_views_in(dtype, run):
    return run | {"views": run["views"].astype(dtype)}


def from_step(first, run):
    return {name: values[first:] for name, values in run.items()}


def underflowing():
    params = [np.ones(D, np.float32) + STEPS[0]]
    for _ in range(200):
        params.append(params[-1] - np.float32(0.7) * params[-1])
    return {"params": params, "grads": params[:-1], "step_size": np.float32(0.7), "staleness": [0] + [1] * 199}


def with_memories(*, num_workers=1, first=0.0, keeps=0.5, num_steps=40):
    """Workers take turns, send the fraction `keeps` of memory + update, and always have the same update."""
    update, params, memories = STEPS[0].astype(float) / 3, [np.ones(D)], [np.full((num_workers, D), first)]
    workers = np.arange(num_steps) % num_workers
    for i in workers:
        memories.append(memories[-1].copy())
        memories[-1][i] = (1 - keeps) * (memories[-2][i] + update)
        params.append(params[-1] + keeps * (memories[-2][i] + update))
    return {"params": params, "updates": [update] * num_steps, "memories": memories, "workers": workers}


def mixing_late():
    """Workers average in every tenth step, and add their updates afterwards."""
    rows, updates = [np.ones((2, D))], normal(30, 2, D)
    mixing = [np.full((2, 2), 0.5) if t % 10 == 9 else np.eye(2) for t in range(30)]
    for matrix, update in zip(mixing, updates, strict=True):
        rows.append(matrix @ rows[-1] + update)
    return {"params": np.mean(rows, axis=1), "views": rows[:-1], "updates": updates, "mixing": mixing}


@pytest.mark.parametrize(
    ("run", "expected"),
    [
        (summed(STEPS, dtype=BFLOAT16, age=2), HOLD),
        (with_views_in(BFLOAT16, summed(STEPS, age=2)), HOLD),
        (summed(STEPS.astype(float) / 3, age=2), HOLD),
        (summed(STEPS, age=2) | {"updates": STEPS.astype(BFLOAT16)}, HOLD),
        (summed(np.full((300, D), 6.5e-8, np.float32), age=200), {"EC:E2": "vacuous"}),
        (underflowing(), {"EC:I1": "holds", "EC:E2": "holds"}),
        (from_step(10, summed(STEPS, age=3)), HOLD),
        (summed(np.vstack([STEPS, np.full((3, D), 3e38), np.full((3, D), np.nan)], dtype=np.float32), age=2), HOLD),
        (summed(STEPS, age=2) | {"step_size": np.arange(40) / 40, "grad_second_moment": 1e4}, {"EC:I1": "holds"}),
        (with_memories() | {"staleness": 0, "contraction_factor": 0.75}, {"EC:E2": "holds", "EC:E7": "holds"}),
        (with_memories(num_workers=4) | {"contraction_factor": 0.75}, {"EC:P7": "holds", "EC:E7": "holds"}),
        (with_memories(first=9.0) | {"contraction_factor": 0.75}, {"EC:P7": "holds", "EC:E7": "skipped"}),
        (with_memories(keeps=2.1), {"EC:I11": "holds", "EC:P7": "undecided"}),
        (mixing_late(), dict.fromkeys(("CO:I1", "CO:I2", "CO:I3"), "holds")),
    ],
    ids=[
        *("bfloat16 parameters", "bfloat16 views", "float64 updates", "bfloat16 updates", "every step rounds up"),
        *("underflow", "recorded from step 10", "overflow", "a step size of 0", "memories and staleness"),
        *("memories of workers in turns", "a full memory at first", "no contraction", "first mixing at step 9"),
    ],
)
def test_a_sound_run_is_not_accused(run, expected):
    found = verdicts(run)
    assert "violated" not in found.values()
    assert found.items() >= expected.items()


def with_entry(run, name, t, value):
    changed = np.array(run[name])
    changed[t] = value
    return run | {name: changed}


@pytest.mark.parametrize(
    ("run", "violated"),
    [
        (summed(STEPS, dtype=BFLOAT16) | {"updates": -STEPS}, "EC:I1"),
        (summed(STEPS) | {"updates": (1.05 * STEPS).astype(BFLOAT16)}, "EC:I1"),
        (with_views_in(BFLOAT16, summed(STEPS, age=2)) | {"staleness": 1}, "EC:I2"),
        (with_entry(summed(STEPS), "params", 20, np.nan), "EC:I1"),
        (with_entry(summed(STEPS), "staleness", 20, -1), "EC:I2"),
        (with_entry(with_entry(summed(STEPS), "updates", 30, np.inf), "updates", 35, 0), "EC:I1"),
        (with_memories(keeps=0.4) | {"contraction_factor": 0.75}, "EC:P7"),
    ],
    ids=[
        *("uphill in bfloat16", "5 % in bfloat16 updates", "age of bfloat16 views", "NaN from finite numbers"),
        *("a view from the future", "a mistake after an overflow", "too little is sent"),
    ],
)
def test_a_mistake_is_still_found(run, violated):
    assert verdicts(run)[violated] == "violated"


def test_steps_that_rounding_hides_are_vacuous():
    """No step of 10⁻⁴ moves a bfloat16 of 1, so any updates and any staleness would pass."""
    run = summed((1e-4 * normal(40, D)).astype(BFLOAT16), dtype=BFLOAT16, age=2)
    assert verdicts(run) == dict.fromkeys(HOLD, "vacuous")


def test_a_bound_on_views_that_are_never_old_is_vacuous():
    assert verdicts({"params": summed(STEPS)["params"], "updates": STEPS, "staleness": 0})["EC:E2"] == "vacuous"


def test_a_run_that_overflows_says_what_was_left_out():
    run = recorded.of_arrays(summed(np.vstack([STEPS, np.full((3, D), np.inf)], dtype=np.float32), age=2))
    steps = recorded.Steps(run)
    checks = [outcome.checks[0] for outcome in recorded.outcomes(steps)]
    assert says(checks[0].covers, "40 of … T = 43, n = 1, d = 6")
    assert "not finite" in shown.warnings(steps, checks)[0]
    assert np.isfinite(recorded.measure(steps).largest)


# Statements of one's own.

CONVEX, ANY_GRADIENTS = Constants(smoothness=1.0, strong_convexity=0.0), Constants(grad_second_moment=1.0)


def judged(left, right, run, constants=CONVEX, given=None, **fields):
    method = Method("m", algorithms.variant("synchronous_sgd"), given or {})
    texts = dict.fromkeys(("name", "claim", "text", "code"), "s")
    statement = replace(
        Statement(**texts, constants=constants, methods={"m": method}, left=left, right=right), **fields
    )
    steps = recorded.Steps(recorded.of_arrays(run))
    return own_statement.outcome(statement, steps, recorded.measure_noise(steps), setting="run").checks[0]


def descent(*, dtype=np.float64, start=3.0, noise=0.0, num_steps=40, step_size=0.3, smoothness=1.0):
    """Return SGD of two workers on f(x) = L ‖x - x*‖²/2."""
    optimum, step_size = (1 + 0.1 * normal(D)).astype(dtype), dtype(step_size / smoothness)
    params, grads = [optimum + dtype(start)], []
    for noises in (noise * normal(num_steps, 2, D, seed=1)).astype(dtype):
        grads.append(smoothness * (params[-1] - optimum) + noises)
        params.append(params[-1] - step_size * grads[-1].mean(axis=0))
    slopes = smoothness * (np.array(params) - optimum)
    run = {"params": params, "grads": grads, "slopes": slopes, "values": (slopes**2).sum(1) / (2 * smoothness)}
    return run | {"step_size": step_size, "optimum": optimum, "smoothness": smoothness}


def values(run):
    return run.values


def linear_rate(run):
    """Return f(x_t) of exact arithmetic."""
    return run.values[0] * (1 - run.step_size * run.L) ** (2 * jnp.arange(run.num_steps + 1))


def times(factor, side):
    return lambda run: factor * side(run)


@pytest.mark.parametrize("start", [1e-2, 3.0, 1e8])
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_rounding_does_not_refute_a_rate_and_a_tenth_does(dtype, start):
    """x_t stops a few last digits away from x*, while the bound keeps falling."""
    run = descent(dtype=dtype, start=start, num_steps=200) | {"grad_variance": 0}
    assert judged(values, linear_rate, run).verdict == "holds"
    assert judged(values, times(0.9, linear_rate), run).verdict == "violated"


def test_rounding_errors_that_add_up_do_not_refute_a_claim():
    """Every step of 0.55 units in the last place is rounded to a whole one."""
    run = summed(np.full((300, D), 6.5e-8, np.float32)) | {"grad_second_moment": 1.0}

    def moved(run):
        return jnp.linalg.norm(run.params[-1] - run.params[0])

    def lengths(run):
        return jnp.linalg.norm(run.updates, axis=-1).sum()

    check = judged(moved, lengths, run, ANY_GRADIENTS)
    assert check.verdict == "undecided"
    assert "rounding" in check.reason


def test_noise_that_is_small_beside_the_first_gradient_is_still_noise():
    check = judged(values, linear_rate, descent(start=1e4, noise=1.0, num_steps=60))
    assert check.verdict == "undecided"
    assert "grad_variance=0" in check.reason


def test_an_undefined_place_is_left_out():
    def over_t(run):
        return run.values[0] / jnp.arange(run.num_steps + 1)

    assert judged(values, over_t, descent()).verdict == "holds"
    assert judged(values, times(0.1, over_t), descent()).verdict == "violated"


def test_one_draw_of_a_compressor_does_not_refute_its_mean():
    sides = (lambda run: (run.grads**2).sum(-1)), (lambda run: 0.5 * run.second_moment)
    run = descent(start=0.1)
    assert judged(*sides, run, ANY_GRADIENTS, {"compressor": compressors.top_k(0.5)}).verdict == "violated"
    assert judged(*sides, run, ANY_GRADIENTS, {"compressor": compressors.random_k(0.5)}).verdict == "undecided"


def test_an_estimated_constant_does_not_refute_a_claim():
    check = judged(lambda run: run.values[1], lambda run: run.heterogeneity, descent() | {"grad_variance": 0})
    assert check.verdict == "undecided"
    assert "estimate" in check.reason


def test_a_constant_that_is_built_into_a_side_is_not_refuted_by_another_class():
    """f(x) - f* <= ‖x - x*‖²/2 is true for L = 1."""
    sides = (lambda run: run.values[0]), (lambda run: run.start_distance_sq / 2)
    assert judged(*sides, descent(smoothness=1.0)).verdict == "holds"
    check = judged(*sides, descent(smoothness=2.0))
    assert check.verdict == "undecided"
    assert "L = 2" in check.reason


@pytest.mark.parametrize(("dimension", "verdict"), [(4, "skipped"), (D, "violated"), ("any", "violated")])
def test_a_claim_about_another_dimension_is_skipped(dimension, verdict):
    """‖x‖² <= 4 max x_j² is true for d = 4."""
    sides = (lambda run: (run.slopes**2).sum(1)), (lambda run: 4 * (run.slopes**2).max(1))
    check = judged(*sides, descent(), dimension=dimension)
    assert check.verdict == verdict
    assert "d = 6" in check.covers + check.reason


@pytest.mark.parametrize("dtype", [np.float32, np.float16])
def test_an_equality_says_which_error_of_an_update_it_would_notice(dtype):
    outcomes = recorded.outcomes(recorded.Steps(recorded.of_arrays(summed(STEPS, dtype=dtype))))
    [check] = next(outcome.checks for outcome in outcomes if outcome.id == "EC:I1")
    assert 0.1 < check.resolution / float(np.finfo(dtype).eps) < 100
