"""Keep a model of a table from being worse than guessing, or say that it is, and why.

To guess is to predict the same for every example: the most frequent class, the mean or
the median of the training targets.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from elastic_jax import problems
from elastic_jax._reports.console import print_line

if TYPE_CHECKING:
    from elastic_jax.base import Problem
    from elastic_jax.data import Dataset

LARGE_LOSS = 100
"""Log-cosh loss of the median above which targets are too large for the default steps.

The default of 1,000 steps of size 0.1 moves the intercept by at most this much. The
other losses of a guess are far smaller.
"""
HARDLY = 0.05
"""Relative difference up to which an objective is hardly other than that of the guess."""


def default_intercept(problem_name: str, is_prepared: bool, given: Mapping[str, Any]) -> dict[str, bool]:
    """Return the argument that gives a linear problem on a prepared table an intercept.

    The result is {} for other runs, and if the user has `given` the argument.
    """
    if not (is_prepared and _is_linear(problem_name)) or "intercept" in given:
        return {}
    print_line("The model has an intercept, since the features are centred; --problem-set intercept=False omits it")
    return {"intercept": True}


def _is_linear(name: str) -> bool:
    return name in problems.names() and "intercept" in inspect.signature(problems.problem(name).build).parameters


class Guess(NamedTuple):
    """The results of the best constant prediction."""

    text: str
    """The prediction, such as "the mean"."""
    metric: str
    test_value: float
    """The value of `metric` on the held-out examples."""
    train_loss: float
    """The mean loss on the training examples, in the unit of the objective."""


def best_guess(problem_name: str, dataset: Dataset | None) -> Guess | None:
    """Return the constant to compare a model with.

    The problem is one of the library. The result is None unless the data set is a table
    that has held-out examples.
    """
    if dataset is None or not dataset.target_name or not len(dataset.test_targets):
        return None
    train, test = dataset.train_targets.astype(float), dataset.test_targets.astype(float)
    if problem_name == "log_cosh":
        errors = (targets - np.median(train) for targets in (test, train))
        test_loss, train_loss = (float(np.mean(np.logaddexp(error, -error) - np.log(2))) for error in errors)
        return Guess("the median", "test_loss", test_loss, train_loss)
    if not dataset.num_classes:  # the loss is half the squared error of standardised targets
        return Guess("the mean", "test_squared_error", float(np.mean((test - train.mean()) ** 2)), 0.5)
    classes, counts = np.unique(train, return_counts=True)
    shares = counts / len(train)
    accuracy = float(np.mean(test == classes[counts.argmax()]))
    return Guess("the most frequent class", "test_accuracy", accuracy, float(-shares @ np.log(shares)))


def warn_if_worse(
    problem_name: str, is_prepared: bool, problem: Problem, guess: Guess | None, final: Mapping[str, Any]
) -> None:
    """Print a warning if the `final` values, each [] or [S], are worse than the guess.

    There is one, too, if the targets' scale has kept `log_cosh` at the guess.
    """
    if guess is None or guess.metric not in final:
        return
    value, objective = (float(np.mean(np.array(final.get(name), float))) for name in (guess.metric, "objective"))
    shown, guessed = f"{value:.4g}", f"{guess.test_value:.4g}"
    is_worse = value < guess.test_value if guess.metric == "test_accuracy" else value > guess.test_value
    is_worse &= shown != guessed  # a model that is itself the constant differs from it by rounding
    is_stuck = guess.train_loss > LARGE_LOSS and math.isclose(objective, guess.train_loss, rel_tol=HARDLY)
    if not (is_worse or is_stuck):
        return

    call: Mapping[str, Any] = getattr(problem.oracle, "made_by", ("", dict[str, Any]()))[1]
    if _is_linear(problem_name) and not is_prepared and objective > guess.train_loss:
        reason = "If the features are in raw units, --prepare standardises them; it also adds an intercept"
    elif _is_linear(problem_name) and not call.get("intercept"):
        reason = "It has no intercept; give --problem-set intercept=True and another --run-dir"
    elif is_stuck:
        reason = (
            "The gradient of log_cosh is bounded, so its steps must grow with the scale of the targets; try a step "
            f"size near {guess.train_loss / 100:.2g}, or --problem mlp, which standardises them"
        )
    elif objective < guess.train_loss:
        reason = (
            "It beats that on the training examples, so it overfits, or the features say little about the target; "
            "try fewer or smaller steps, or a simpler model"
        )
    else:
        reason = (
            "It does not beat that on the training examples either; try a smaller step size or larger batches if the "
            "objective has stopped falling, and more steps if not"
        )
    print_line(
        f"warning: the model is {'worse' if is_worse else 'hardly better'} than guessing: its "
        f"{guess.metric.replace('_', ' ')} is {shown}, and always predicting {guess.text} gives {guessed}. {reason}"
    )
