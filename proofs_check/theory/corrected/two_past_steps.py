"""CM:I2. Exact diffusion, EXTRA and gradient tracking follow the same recursion over two steps, with other matrices.

Setting
    There are n heterogeneous workers with noisy, non-linear gradients. The step size α is constant, and every step
    mixes. W is the mixing matrix, or its lazy version if the method uses that.

Statement (CM:I2, equality)
    x_{t+2} = 2 W x_{t+1} - S x_t + A (u_{t+1} - u_t)                               for all t, in every run, with
    exact diffusion:                        S = W,  A = W;
    EXTRA:                                  S = W,  A = I;
    gradient tracking, adapting first:      S = W²,  A = W²;
    gradient tracking, half:                S = W²,  A = W;
    gradient tracking, combining first:     S = W²,  A = I.

Why
    Subtract W times the step for x_{t+1} from the step for x_{t+2}: the dual or the tracker cancels except for its last
    change.

Source
    The methods are those of CM:I1, with Shi, Ling, Wu, Yin, EXTRA, 2015, arXiv 1404.6264 (recalled); the common form is
    derived above.
"""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np

from proofs_check import settings, watched
from proofs_check.claims import Claim, Plant, Recording
from proofs_check.theory.corrected import runs
from proofs_check.watched import Watched

ID = "CM:I2"
NAME = "two-step recursion"
POWERS: Mapping[tuple[str, Any], tuple[int, int]] = {
    ("combine_first", False): (1, 1),
    ("combine_first", True): (1, 0),
    ("order", "adapt_first"): (2, 2),
    ("order", "half"): (2, 1),
    ("order", "combine_first"): (2, 0),
}
"""{(argument of `build`, value): exponents of W in S and A}."""


def tried(*, plant: Plant = watched.unchanged, **sizes: Any) -> Iterator[Recording]:
    """Run variants whose `build` takes a graph and one of the arguments in `POWERS`; `sizes` are for `runs.run`."""
    for argument, value in POWERS:
        for name, build in settings.builds("topology", argument):
            yield runs.run(f"{name} ({argument}={value})", build, plant=plant, **{argument: value}, **sizes)


def powers(run: Watched) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return W, S and A, float64[n, n] each."""
    W = run.topology.mixing_matrix
    (exponents,) = [
        exponents for (argument, value), exponents in POWERS.items() if getattr(run, argument, None) == value
    ]
    S, A = (np.linalg.matrix_power(W, power) for power in exponents)
    return W, S, A


def recursion(run: Watched) -> np.ndarray:
    """Return 2 W x_{t+1} - S x_t + A (u_{t+1} - u_t)."""
    W, S, A = powers(run)
    rows = run.views
    return 2 * W @ rows[:, 1:-1] - S @ rows[:, :-2] + A @ np.diff(run.updates[:, :-1], axis=1)


CLAIMS = (Claim("recursion", "equality", lambda run: run.views[:, 2:], recursion),)
bugs = partial(watched.in_all, tried, runs.HASTY)
