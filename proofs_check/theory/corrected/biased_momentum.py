"""CM:T2. Gossip SGD with momentum β is as biased as with step size α/(1 - β); DecentLaM is only as biased as with α.

Setting
    There are n workers with different quadratic objectives and exact gradients. The step size α is constant, the
    momentum is β, and the mixing matrix is W. After T steps, the workers' parameters have converged.

Statement (CM:T2, equality)
    at rest:    x_T^i = Σ_j W_ij (x_T^j - α' ∇f_j(x_T^j)) for all i, from every start, with
                α' = α for DecentLaM, α' = α/(1 - β) for DmSGD.

Why
    At a fixed point, DecentLaM has velocity 0, that is, W (x - α ∇F) = x. DmSGD has the velocity p = -α ∇F/(1 - β), and
    x = W (x + p). These are the fixed-point equations of gossip SGD with the step sizes α and α/(1 - β), respectively.

Source
    Yuan et al., DecentLaM, ICCV 2021, arXiv 2104.11981 (second hand), for the methods and for the bias from momentum;
    proved above.
"""

from collections.abc import Iterator

import numpy as np

from proofs_check import settings, watched
from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.theory.corrected import runs
from proofs_check.theory.duals.runs import STEP_SIZE
from proofs_check.watched import Watched

ID = "CM:T2"
NAME = "bias from momentum"


def tried() -> Iterator[Recording]:
    """Yield runs of DecentLaM and of DmSGD."""
    for name, build in settings.builds("topology", "momentum", "is_corrected"):
        for is_corrected in (True, False):
            setting = f"{name} (is_corrected={is_corrected})"
            yield runs.run(setting, build, momentum=0.5, is_corrected=is_corrected, **runs.AT_REST)


def gossip_step(run: Watched) -> np.ndarray:
    """Return Σ_j W_ij (x_T^j - α' ∇f_j(x_T^j))."""
    step_size = STEP_SIZE if run.is_corrected else STEP_SIZE / (1 - run.momentum)
    rows = run.views[:, -1]
    return run.topology.mixing_matrix @ (rows - step_size * run.curvature * (rows - run.centre))


CLAIMS = (Claim("at rest", "equality", lambda run: run.views[:, -1], gossip_step, axes=("i",)),)


def bugs() -> Bugs:
    """Check the runs of each method against the other method's fixed point."""
    both = list(tried())
    for ran, claimed in zip(both, reversed(both), strict=True):
        case = watched.believing(ran, is_corrected=claimed.runs.is_corrected)
        yield Bug(f"{ran.setting} in place of {claimed.setting}", case)
