"""PL:I2. Late leaves are the same as late gradients, and weight prediction is the same as error feedback.

Setting
    Variants whose `build` takes a delay τ_ℓ for each leaf, and a strength p of weight prediction. The gradients are
    noisy and non-linear, and depend on all leaves. The optimiser is SGD with momentum, which turns the gradient
    g(v_t, ξ_t) into the update u_t. w_t and z_t are computed by loops in NumPy.

Statement (PL:I2, equality), for all t and ℓ
    late gradients (p = 0):  v_t = w_t, where w_{t+1,ℓ} = w_{t,ℓ} + the update from the gradient at w_{t - τ_ℓ}:
        gradients are computed at the newest parameters, and reach the optimiser of leaf ℓ after τ_ℓ steps.
    error feedback (p = 1):  v_{t,ℓ} = z_{t - τ_ℓ,ℓ}, where z_{t+1,ℓ} = z_{t,ℓ} + (1 + τ_ℓ) u_{t,ℓ} - τ_ℓ u_{t-1,ℓ}.

Why
    Both sides of the first equation have applied the gradients of steps 0, ..., t - 1 - τ_ℓ to leaf ℓ, so they are
    equal by induction. For the second equation, take z_t = x_t + τ (x_t - x_{t-1}). The difference between two
    successive z_t is u_t + τ u_t - τ u_{t-1}.

Source
    Public experiments on delayed gradients, github.com/marin-community/marin, issue 6431 (read), for late gradients;
    proved above.
"""

from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.base import PyTree
from proofs_check import planted, settings, trajectory, watched
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording

ID = "PL:I2"
NAME = "prediction as error feedback"

DELAYS = (3, 0, 1)
"""τ_ℓ of three leaves."""
LEAF_SIZE = 2
NUM_WORKERS = 2
NUM_STEPS = 24
STEP_SIZE = 0.1
MOMENTUM = 0.8
LATE = "late gradients"
FEEDBACK = "error feedback"
PREDICTIONS = {LATE: 0.0, FEEDBACK: 1.0}


def tried() -> Iterator[Recording]:
    """Yield runs for both forms, for every variant that takes per-leaf delays and weight prediction."""
    for form in PREDICTIONS:
        yield from _record_runs(form)


def _record_runs(form: str, *, plant: Plant = watched.unchanged) -> Iterator[Recording]:
    random = np.random.default_rng(0)
    size = len(DELAYS) * LEAF_SIZE
    matrix = random.standard_normal((size, size)) / size**0.5
    start = random.standard_normal(size)
    noise = 0.3 * random.standard_normal((NUM_STEPS, NUM_WORKERS, size))

    def oracle(keys: Array, views: PyTree, data: tuple[PyTree, Array], workers: Array) -> tuple[Array, PyTree]:
        grads = gradient(jnp.concatenate(views, axis=1), jnp.asarray(matrix), jnp) + data[1][workers]
        return jnp.zeros(keys.shape[0], grads.dtype), jnp.split(grads, len(DELAYS), axis=1)

    for name, build in settings.builds("leaf_delays", "prediction"):
        with float64_on_cpu():
            algorithm = plant(
                build(
                    oracle,
                    num_workers=NUM_WORKERS,
                    optimizer=optax.sgd(STEP_SIZE, momentum=MOMENTUM),
                    leaf_delays=lambda path: DELAYS[int(path)],
                    prediction=PREDICTIONS[form],
                )
            )
            keys = watched.keys(num_runs=2, num_steps=NUM_STEPS).T  # a pair for each step
            roll = jit_fast_compile(partial(trajectory.roll, algorithm=algorithm))
            history = roll(keys, np.split(start, len(DELAYS)), (), noise)
        views = np.concatenate(history.info.views, axis=2)[:, 0]
        run = SimpleNamespace(views=views, matrix=matrix, start=start, noise=noise.mean(axis=1))
        yield Recording(name, run, 1, NUM_STEPS, is_exact=True, claims=(form,))


def gradient(points: Any, matrix: Any, numpy: Any = np) -> Any:
    """Return Aᵀ tanh(A x) of points [..., d]."""
    return numpy.tanh(points @ matrix.T) @ matrix


def late_gradients(run: SimpleNamespace) -> np.ndarray:
    """Return w_t, [1, T, d]: each gradient is stored, and reaches the momentum of a leaf after τ_ℓ steps."""
    params = run.start
    momentum = np.zeros_like(run.start)
    delays = np.repeat(DELAYS, LEAF_SIZE)
    stored = np.zeros((NUM_STEPS, len(params)))
    visited = []
    for t, noise in enumerate(run.noise):
        visited.append(params)
        stored[t] = gradient(params, run.matrix) + noise
        arriving = np.where(t >= delays, stored[np.maximum(t - delays, 0), np.arange(len(params))], 0.0)
        momentum = MOMENTUM * momentum + arriving
        params = params - STEP_SIZE * momentum
    return np.array(visited)[None]


def error_feedback(run: SimpleNamespace) -> np.ndarray:
    """Return z_{t - τ_ℓ} of each leaf, [1, T, d]."""
    momentum = np.zeros_like(run.start)
    delays = np.repeat(DELAYS, LEAF_SIZE)
    iterates = [run.start]
    update = np.zeros_like(run.start)
    visited = []
    for t, noise in enumerate(run.noise):
        visited.append(np.array(iterates)[np.maximum(t - delays, 0), np.arange(len(delays))])
        momentum = MOMENTUM * momentum + gradient(visited[-1], run.matrix) + noise
        previous_update = update
        update = -STEP_SIZE * momentum
        iterates.append(iterates[-1] + (1 + delays) * update - delays * previous_update)
    return np.array(visited)[None]


def _matches_loop_claim(form: str, loop: Any) -> Claim:
    return Claim(form, "equality", lambda run: run.views[None], loop, axes=("t", "coordinate"))


CLAIMS = (_matches_loop_claim(LATE, late_gradients), _matches_loop_claim(FEEDBACK, error_feedback))


def bugs() -> Bugs:
    """Plant delays of τ + 1 in both forms, and compare each form's run with the other form's NumPy loop."""
    for form in PREDICTIONS:
        for case in _record_runs(form, plant=planted.later_leaves):
            yield Bug(f"{form}: leaves one step later than declared", case)
    for case, other in zip(tried(), reversed(CLAIMS), strict=True):
        yield Bug(f"{case.claims[0]} mistaken for {other.name}", case, [other])
