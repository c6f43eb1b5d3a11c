"""SW:I2. Blocking and non-blocking meetings preserve the mean of a swarm; lagged ones lose half of the last updates.

Setting
    Workers meet in pairs, and a turn lasts from one meeting to the next. U^i is the sum of worker i's updates in a
    turn, and U_last^i is the sum in its previous turn.

Statement (SW:I2, equality)
    blocking or non-blocking: x' = x + (1/n) Σ_i U^i                                    for every turn, in every run;
    lagged:                   x' = x + (1/n) Σ_i U^i - (1/2n) Σ_{i meets} U_last^i.

Why
    Two workers that average the parameters they sent each other preserve the sum of those parameters. In the blocking
    form, workers send their current parameters. In the non-blocking form, they send their committed parameters, and all
    uncommitted updates are added afterwards. In the lagged form, they send the parameters from one turn ago, so half of
    each worker's last batch is missing from the average.

Source
    Nadiradze, Sabour, Davies, Li, Alistarh, SwarmSGD, NeurIPS 2021, arXiv 1910.12308 (recalled), for the forms; proved
    above.
"""

import numpy as np

from proofs_check.claims import Bug, Bugs, Claim
from proofs_check.theory.swarms import planted, turns
from proofs_check.theory.swarms.turns import Turns

ID = "SW:I2"
NAME = "meetings preserve the mean"
tried = turns.every


def mean_after(run: Turns) -> np.ndarray:
    """Return x', the mean of the workers' parameters after the meeting."""
    return run.after.mean(axis=2)


def mean_of_steps(run: Turns) -> np.ndarray:
    """Return x plus the workers' mean update in the turn, minus the part that the lagged form drops."""
    return (run.before + run.steps - run.lost).mean(axis=2)


CLAIMS = (Claim(lambda run: run.declared["mode"], "equality", mean_after, mean_of_steps, (turns.is_exact,)),)


def bugs() -> Bugs:
    """Plant steps counted twice in the non-blocking form, a lagged form that drops nothing, and one-sided meetings."""
    for label, plant, bug in (
        ("non-blocking", planted.counted_twice, "the steps of a turn are added once more at the meeting"),
        ("lagged", planted.nothing_lags, "the lagged form has no last batch"),
        ("plain", planted.one_sided, "one of the two averages, the other keeps what it has"),
    ):
        for case in turns.every({label: turns.PARTS[label]}, plant=plant):
            yield Bug(bug, case)
