"""FS:I2. With one machine ADSAGA is SAGA.

Setting
    There is one machine with q functions. The server runs plain SGD, and the clock is arbitrary. The reference is a
    NumPy loop that takes nothing from `elastic_jax` except the drawn functions. Let φ^k be the point at which f_k was
    last evaluated. One step of the loop is
        x ← x - α (∇f_j(x) - ∇f_j(φ^j) + (1/q) Σ_k ∇f_k(φ^k)),    φ^j ← x before the step.

Statement (FS:I2, equality)
    from 0:         x_t is that of the loop, with entry 0 for functions never evaluated         for all t, in every run,
    from x_0:       the same if the tables start as ∇f_k(x_0), as in the source                 for all t, in every run,
    no bias:        (1/q) Σ_j (∇f_j(x_t) - a_t^j + ū_t) = ∇f(x_t)                               for all t, in every run.

Why
    With a single machine, x does not move while a gradient is computed, so the view is x_t. The table entry of function
    k is ∇f_k(φ^k). The loop stores points where the algorithm stores gradients, and it recomputes the mean in every
    step.

Source
    Defazio, Bach, Lacoste-Julien, SAGA, NeurIPS 2014, arXiv 1407.0202 (recalled), section 2, for h = 0: no proximal
    step.
"""

from collections.abc import Iterable, Iterator, Mapping
from functools import partial

import numpy as np

from proofs_check import watched
from proofs_check.claims import Bugs, Claim, Plant, Recording
from proofs_check.theory.finite_sums import planted, runs
from proofs_check.watched import Watched

ID = "FS:I2"
NAME = "ADSAGA on one machine"
STEP_SIZE = 0.15
NUM_FUNCTIONS = 6
START = np.array([1.0, -2.0, 0.5])
PROBLEM = runs.least_squares(1, NUM_FUNCTIONS, len(START))

FIRST = PROBLEM.grads(START)
FORMS: Mapping[str, Mapping[str, np.ndarray]] = {
    "from 0": {},
    "from x_0": {"tables": FIRST, "mean_grad": FIRST.mean(axis=(0, 1))},
}
"""{form: fields of the initial state}."""


def tried(forms: Iterable[str] = FORMS, *, plant: Plant = watched.unchanged) -> Iterator[Recording]:
    """Yield runs whose tables start at 0, and runs whose tables start at the gradients at x_0."""
    for form in forms:
        for name, build in runs.variants():
            case = runs.run(
                f"{name}, tables {form}",
                build,
                PROBLEM,
                START,
                fields=FORMS[form],
                num_functions=NUM_FUNCTIONS,
                step_size=STEP_SIZE,
                num_steps=120,
                plant=plant,
            )
            yield case.claiming(form, "no bias")


def saga(run: Watched, *, has_looked: bool) -> np.ndarray:
    """Run SAGA on the functions of one machine in NumPy and return x_t.

    Args:
        run: the recorded runs, which supply x_0 and the drawn functions.
        has_looked: whether all functions have been evaluated at x_0; otherwise their entries start at 0.
    """
    num_seeds, num_steps = run.functions.shape
    features = PROBLEM.features[0]
    targets = PROBLEM.targets[0]
    points = np.tile(START, (num_seeds, NUM_FUNCTIONS, 1))
    is_known = np.full((num_seeds, NUM_FUNCTIONS, 1), has_looked)
    iterates = [run.params[:, 0]]
    for t in range(num_steps):
        x = iterates[-1]
        drawn_entries = (np.arange(num_seeds), run.functions[:, t])
        entries = is_known * ((features * points).sum(axis=2) - targets)[..., None] * features
        grads = PROBLEM.grads(x)[:, 0]
        iterates.append(x - STEP_SIZE * (grads[drawn_entries] - entries[drawn_entries] + entries.mean(axis=1)))
        points[drawn_entries] = x
        is_known[drawn_entries] = True
    return np.stack(iterates, axis=1)


def slopes(run: Watched) -> np.ndarray:
    """Return ∇f(x_t)."""
    return PROBLEM.grads(run.params)[:, :, 0].mean(axis=2)


def estimates(run: Watched) -> np.ndarray:
    """Return (1/q) Σ_j (∇f_j(x_t) - a_t^j + ū_t), the mean over all functions that could be drawn."""
    return (PROBLEM.grads(run.params) - run.tables)[:, :, 0].mean(axis=2) + run.mean_grad


CLAIMS = (
    Claim("from 0", "equality", lambda run: run.params, partial(saga, has_looked=False), axes=("t",)),
    Claim("from x_0", "equality", lambda run: run.params, partial(saga, has_looked=True), axes=("t",)),
    Claim("no bias", "equality", estimates, slopes, scale=runs.scale, axes=("t",)),
)


def bugs() -> Bugs:
    """Plant four bugs, each of which turns ADSAGA into a method other than SAGA."""
    grows = partial(planted.mean_grows_by, factor=float(NUM_FUNCTIONS))
    plants: dict[str, Plant] = {
        "the old entry is not replaced": planted.not_replaced,
        "the mean grows by h": grows,
        "the mean takes h up before x moves": planted.mean_first,
        "SAG: x moves by h/q + ū": partial(planted.averaged_message, number=NUM_FUNCTIONS),
    }
    from_0 = partial(tried, ["from 0"])
    yield from watched.in_all(from_0, plants, ["from 0"])
    yield from watched.in_all(from_0, {"the mean grows by h: no bias": grows}, ["no bias"])
