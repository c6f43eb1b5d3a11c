"""Check that the baseline of a comparison has learnt, since networks that only guess are all equally accurate."""

import warnings
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np

from elastic_jax import bands, dry_run
from experiments.parts import jobs
from experiments.parts.judging import Claim, at_least, claim

LEARNT = 30.0
"""Accuracy, in per cent, that shows that a network has learnt. Guessing among ten classes reaches a third of it."""
SHORTFALL = 5.0
"""Percentage points by which a baseline may miss the published accuracy, which is for one worker and its schedule."""


def each(function: Callable[[Any], jobs.Value], settings: Iterable[Any], *, first: Any) -> list[jobs.Value]:
    """Return `jobs.each(function, settings)`, but begin with the baseline `first`, if it is among them."""
    listed = list(settings)
    ordered = sorted(listed, key=lambda setting: setting != first)
    values = jobs.each(function, ordered)
    return [values[ordered.index(setting)] for setting in listed]


def least_accuracy(published: float | None) -> float:
    """Return the test accuracy in per cent that a baseline must reach."""
    return LEARNT if published is None else published - SHORTFALL


def claim_learnt(name: str, accuracies: np.ndarray, published: float | None, level: float = bands.LEVEL) -> Claim:
    """Judge a baseline's test accuracies [S], in per cent, against the published accuracy, or else against `LEARNT`."""
    return claim(
        f"{name}: accuracy of x (%)",
        bands.of_accuracy(accuracies, level),
        at_least(least_accuracy(published)),
        id="learnt",
    )


def warn_if_behind(name: str, accuracies: np.ndarray, published: float | None) -> None:
    """Warn, before the other methods train, if a baseline's test accuracies [S] (%) are far below the published one."""
    if published is not None and not dry_run.recorder() and not accuracies.mean() >= least_accuracy(published):
        warnings.warn(
            f"the baseline, {name}, has reached {accuracies.mean():.1f} % where {published:g} % is published, so "
            "comparisons with it say little; for another model, data set or length, --set published_accuracy=...",
            stacklevel=2,
        )
