"""RO:I2. Two levels of which one averages are DiLoCo.

Setting
    Variants with two levels: workers synchronise within G groups every H₁ steps, and all groups synchronise after every
    H₂ of these group rounds. Each level has its own optimiser. One optimiser has step size ε and Nesterov momentum β.
    Workers have different objectives and noisy gradients.

Statement (RO:I2, equality), in every run, at the end of each round
    groups average:     x is z for H₂ = 1,
    one group:          x is z if the outer level averages, with rounds of H₁ steps in both cases and

        Δ_r = -(1/n) Σ_i Σ_{t in round r} u_t^i,    m_r = β m_{r-1} + Δ_r,    z_{r+1} = z_r - ε (Δ_r + β m_r).

Why
    If the groups simply average, each group's parameters change by the mean displacement of its workers, and the mean
    over equal groups is -Δ_r. With one group, its own optimiser gets Δ_r, and the outer level replaces w by the result.

Source
    Douillard et al., DiLoCo, 2023, arXiv 2311.08105 (read), for z; proved above.
"""

from collections.abc import Iterable, Iterator
from functools import partial

import numpy as np
import optax

from proofs_check import settings, watched
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.planted import with_arguments
from proofs_check.settings import Parts
from proofs_check.theory.rounds import runs
from proofs_check.watched import Watched

ID = "RO:I2"
NAME = "two levels as DiLoCo"
STEP_SIZE = 0.7
MOMENTUM = 0.9
NESTEROV = optax.sgd(STEP_SIZE, momentum=MOMENTUM, nesterov=True)
FORMS: Parts = {
    "groups average": {"num_groups": 2, "global_period": 1, "outer_optimizer": NESTEROV},
    "one group": {
        "num_groups": 1,
        "global_period": 2,
        "group_optimizer": NESTEROV,
        "outer_optimizer": optax.sgd(1.0),
    },
}
"""{form: arguments of `build`}."""


def tried(*, plant: Plant = watched.unchanged, forms: Iterable[str] = FORMS) -> Iterator[Recording]:
    """Yield runs of every variant with two levels, in these forms."""
    for name, build in settings.builds("num_groups", "global_period"):
        for form in forms:
            algorithm = plant(runs.built(build, **FORMS[form]))
            yield runs.run(f"{name}, {form}", algorithm).claiming(form)


def diloco(run: Watched) -> np.ndarray:
    """Return z_1, z_2, ..., from the recorded updates."""
    moves = run.updates.reshape(len(run.params), runs.NUM_ROUNDS, runs.PERIOD, run.num_workers, -1)
    params = run.params[:, 0]
    velocity = 0.0
    results = []
    for pseudo_grad in np.moveaxis(-moves.sum(axis=2).mean(axis=2), 1, 0):
        velocity = MOMENTUM * velocity + pseudo_grad
        params = params - STEP_SIZE * (pseudo_grad + MOMENTUM * velocity)
        results.append(params)
    return np.stack(results, axis=1)


CLAIMS = tuple(Claim(form, "equality", runs.results, diloco, axes=("round",)) for form in FORMS)


def bugs() -> Bugs:
    """Plant an averaging level that moves only halfway to the mean: first the groups, then the outer level."""
    averaging = {"groups average": "group_optimizer", "one group": "outer_optimizer"}
    for form, level in averaging.items():
        for case in tried(plant=partial(with_arguments, **{level: optax.sgd(0.5)}), forms=[form]):
            yield Bug(f"half of the way to the mean ({case.setting})", case)
