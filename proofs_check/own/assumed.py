"""Evaluate what a statement assumes about its constants and the arguments of a method."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from elastic_jax._core.platforms import float64_on_cpu
from proofs_check import claims
from proofs_check.own import calls, evaluation, members, runs
from proofs_check.own.statements import Method, Statement
from proofs_check.record import Hypothesis


def assumptions(statement: Statement, method: Method) -> list[Hypothesis]:
    """Evaluate `assume` for a method, from constants and arguments alone."""
    if statement.assume is None:
        return []
    family = members.family(statement)
    with float64_on_cpu():
        start = evaluation.probe(statement, 1).start[None]
        constants = runs.numbers(statement, method, evaluation.algorithm(statement, method, family), start)
    try:
        conditions = calls.reported("assume(run)", statement.assume, _Numbers(statement, method, constants))
    except claims.UnknownError as unknown:
        return [missing_value(unknown, statement)]
    if not isinstance(conditions, Mapping):
        raise TypeError(f"assume(run) returned {conditions!r}; it must return a mapping such as {{'α <= 1/L': True}}")
    for name, holds in conditions.items():
        if not isinstance(holds, bool | np.bool_):
            raise TypeError(f"assume(run)[{name!r}] = {holds!r}; it must be True or False")
    return [Hypothesis(str(name), bool(holds), "assumed") for name, holds in conditions.items()]


class _Numbers:
    """A restricted run for `assume`, which exposes only the constants and the arguments of the method."""

    def __init__(self, statement: Statement, method: Method, known: Mapping[str, Any]) -> None:
        self._statement = statement
        self._method = method
        self._known = known
        self.given = method.given

    @property
    def num_steps(self) -> int:
        """Number of steps, T."""
        return evaluation.paths_of(self._statement, self._method).num_steps

    def __getattr__(self, name: str) -> Any:
        runs.check_name(name, self._statement)
        if name in runs.ARRAYS or hasattr(runs.FunctionRun, name):
            raise AttributeError(f"run.{name} depends on the run; assume(run) can read constants and arguments")
        return runs.require_known(name, self._known.get(name))


def missing_value(unknown: claims.UnknownError, statement: Statement) -> Hypothesis:
    """Return the hypothesis that fails because a side reads a value that a run does not have."""
    reason = f"the method does not have run.{unknown}"
    if str(unknown) == "optimum" and statement.constants.smoothness and not statement.is_convex:
        reason = "x* is known for convex f only, which CONSTANTS defines by strong_convexity=0.0 or more"
    elif str(unknown) in ("values", "slopes", "optimum") and not statement.has_function:
        reason = f"run.{unknown} needs a function, which CONSTANTS defines by its smoothness"
    return Hypothesis("known", False, reason)
