"""Test cases for statements: every registered variant, on its defaults and with the parts that the theory covers.

Nothing depends on the name of a variant. Its arguments are read from those bound in the `Algorithm`, and the number of
gradients per step from `Info`. Runs are cached, so that all statements share them.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import problems
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._methods import view_gaps
from elastic_jax.base import Algorithm, Constants, Problem
from proofs_check import _stash, planted, settings, trajectory as trajectories, two_samples
from proofs_check.record import Check, Comparison, Hypothesis, judge
from proofs_check.trajectory import Trajectory

STEP_SIZE = 0.0625
"""α of all checks: 1 / (8 L) for the steepest objective here, L = 2; only caps that depend on c can be smaller."""

MAX_TOSSES = 10
"""Number of coins in an exact run, which gives 2^10 paths."""

NUM_LAYERS = 2
"""Number of layers of the parameters in an exact run if a variant treats them differently."""

NUM_SEEDS = 256
NUM_STEPS = 40
MANY_SHORT_RUNS: Mapping[str, Any] = {"num_seeds": 2048, "num_steps": 12}
"""For statements about one step whose sides are nearly equal, which fewer seeds leave undecided."""

NUM_WORKERS_EXACT = 2
NUM_WORKERS_SAMPLED = 4

SAMPLED_PROBLEMS: Mapping[str, tuple[str, Mapping[str, Any]]] = {
    "quadratic": ("quadratic", {"dim": 6}),
    # so well conditioned that strongly convex theorems need only a short horizon
    "round quadratic": ("quadratic", {"dim": 6, "low_curvature": 0.75}),
    "nonconvex_logistic": ("nonconvex_logistic", {"dim": 4, "num_examples": 32}),
}
"""{label: (name, arguments of `build`)} of the library's problems that are sampled."""

_is_quick: ContextVar[bool] = ContextVar("is_quick", default=False)


@contextmanager
def sizes(*, is_quick: bool) -> Iterator[None]:
    """Set the number of test cases within this context.

    Args:
        is_quick: test only a few of the settings that a statement applies to: two over all paths, one over seeds, and
            one of the hardest instances.
    """
    token = _is_quick.set(is_quick)
    try:
        yield
    finally:
        _is_quick.reset(token)


def subset(applicable: Iterable[Any], *, number: int = 1) -> Iterator[Any]:
    """Return all applicable settings, or `number` evenly spaced ones if `sizes(is_quick=True)` is active.

    The first settings are skipped then, because they are plain variants on which many bounds are zero.
    """
    if not _is_quick.get():
        return iter(applicable)
    candidates = list(applicable)
    number = min(number, len(candidates))
    indices = np.linspace(0, len(candidates) - 1, number + 2)[1:-1].round().astype(int)
    return (candidates[index] for index in indices)


class Case(NamedTuple):
    """The runs of a setting, with the constants of its problem."""

    setting: str
    """Description for the record."""
    algorithm: Algorithm
    trajectory: Trajectory
    constants: Constants
    step_size: float
    claims: tuple[Any, ...] = ()
    """The claims that they are tested for, or their names; () means all."""

    def judge(
        self, id: str, name: str, kind: str, hypotheses: Sequence[Hypothesis], compare: Callable[[Case], Comparison]
    ) -> Check:
        """Return the record of one statement in this case; see `record.judge`."""
        run = self.trajectory
        return judge(
            id,
            name,
            kind,
            self.setting,
            hypotheses,
            functools.partial(compare, self),
            seeds=run.num_runs,
            is_exact=run.is_exact,
            steps=run.num_steps,
        )

    def believing(self, **constants: Any) -> Case:
        """Return the same runs with other constants of the problem."""
        return self._replace(constants=self.constants._replace(**constants))

    def seeing(self, **arrays: Any) -> Case:
        """Return the case with other arrays in its trajectory."""
        return self._replace(trajectory=self.trajectory._replace(**arrays))

    @property
    def arguments(self) -> dict[str, Any]:
        """What the algorithm has bound; see `declared`."""
        return declared(self.algorithm)

    @property
    def optimum(self) -> np.ndarray | None:
        """float64[d]. x*, or None if it is unknown."""
        leaves = [np.ravel(leaf) for leaf in jax.tree.leaves(self.constants.optimum)]
        return np.concatenate(leaves) if leaves else None

    @property
    def is_single(self) -> bool:
        """Whether each step has one gradient."""
        return self.trajectory.num_active == 1

    @property
    def is_parallel(self) -> bool:
        """Whether each step has one gradient of every worker, with at least two workers."""
        return self.trajectory.num_active == self.algorithm.num_workers > 1 and self.trajectory.is_each_once

    def known(self, *names: str) -> tuple[float, ...]:
        """Return constants of the problem that a hypothesis has checked to be known."""
        return _require_constants(self.constants, *names)

    @property
    def consistency_constant_sq(self) -> float | None:
        """B² = consistency_bound / α² in squared gradient units, or None if the variant does not promise a bound."""
        constants = trajectories.with_exact_moment(self.constants, self.trajectory)
        params = two_samples.layers(self.trajectory.params[0, 0], self.trajectory.num_layers)
        bound = self.algorithm.consistency_bound(constants, params)
        return None if bound is None else float(bound) / self.step_size**2

    def has_bound(self) -> Hypothesis:
        """Check that the variant promises a bound for this schedule, not for an average over random schedules."""
        name = "bound declared for this schedule"
        if self.consistency_constant_sq is None:
            return Hypothesis(name, False, "consistency_bound is None")
        averages = averages_over(self.algorithm, int(self.trajectory.staleness.max()))
        return Hypothesis(name, not averages, f"an average over the random schedules of {averages}")


def declared(algorithm: Algorithm) -> dict[str, Any]:
    """Return all arguments that are bound in an algorithm's functions."""
    keywords: dict[str, Any] = {}
    for function in (algorithm.init, algorithm.global_params, algorithm.consistency_bound, algorithm.step):
        keywords |= getattr(function, "keywords", {})
    return keywords


def averages_over(algorithm: Algorithm, staleness: int) -> list[str]:
    """Return the names of the parts over whose random schedules an algorithm's bound is an average.

    Args:
        algorithm: any.
        staleness: largest staleness of the current schedule, steps.
    """
    return [
        name
        for name, part in declared(algorithm).items()
        if hasattr(part, "covers") and not part.covers(algorithm.num_workers, staleness)
    ]


def exact(
    names: tuple[str, ...],
    *,
    step_size: float = STEP_SIZE,
    max_tosses: int = MAX_TOSSES,
    num_workers: int = NUM_WORKERS_EXACT,
    applies_to: Callable[[Algorithm], bool] = lambda _: True,
    among: Iterable[settings.Setting] | None = None,
) -> Iterator[Case]:
    """Yield the case of every setting on each objective in `names`, over all paths.

    Args:
        names: objectives of `two_samples`.
        step_size: α.
        max_tosses: coins of a run, see `trajectory.every_path`.
        num_workers: n.
        applies_to: chooses by what an algorithm declares.
        among: the settings to choose from; None takes `settings.every()`.
    """
    candidates = settings.every() if among is None else among
    # declared arguments do not depend on α
    applicable = (setting for setting in candidates if applies_to(built(setting, num_workers)))
    for setting in subset(applicable, number=2):
        algorithm = built(setting, num_workers, step_size)
        runs = _exact_runs(setting, step_size, max_tosses, num_workers)
        yield from of_runs(setting.name, algorithm, {name: runs[name]() for name in names}, step_size)


def first(name: str, applies_to: Callable[[Algorithm], bool] = lambda _: True) -> Case:
    """Return the first case of `exact` on one objective."""
    return next(exact((name,), applies_to=applies_to))


def first_with_distances(name: str) -> Case:
    """Return the first case of `exact` on one objective in which some view is not x_t."""
    return next(case for case in exact((name,)) if case.trajectory.distances_sq.any())


def of_runs(setting: str, algorithm: Algorithm, runs: Mapping[str, Trajectory], step_size: float) -> Iterator[Case]:
    """Yield the cases of one setting from its runs over all paths."""
    objectives = two_samples.objectives()
    for name, run in runs.items():
        text = f"{setting} on {name}, all {run.num_runs} paths"
        yield Case(text, algorithm, run, objectives[name].constants, step_size)


def of_seeds(
    setting: str,
    algorithm: Algorithm,
    problem: Problem,
    num_steps: int,
    num_seeds: int,
    *,
    step_size: float = STEP_SIZE,
    has_own_schedules: bool = False,
) -> Case:
    """Run an algorithm with `trajectory.sampled`, and return the case; the number of seeds is added to `setting`."""
    run = trajectories.sampled(
        algorithm, problem, num_steps=num_steps, num_seeds=num_seeds, has_own_schedules=has_own_schedules
    )
    text = f"{setting}, {num_seeds} seeds{' and schedules' if has_own_schedules else ''}"
    return Case(text, algorithm, run, problem.constants, step_size)


def sampled(
    names: tuple[str, ...],
    *,
    step_size: float = STEP_SIZE,
    num_steps: int = NUM_STEPS,
    num_seeds: int = NUM_SEEDS,
    is_default: bool = True,
    applies_to: Callable[[Algorithm], bool] = lambda _: True,
) -> Iterator[Case]:
    """Yield cases on problems of the library, with identical workers, over seeds.

    Args:
        names: labels of `SAMPLED_PROBLEMS`.
        step_size: α.
        num_steps: T.
        num_seeds: S.
        is_default: True for variants on their defaults, False for settings with parts.
        applies_to: selects by what an algorithm declares; it is given the one built for `two_samples`.
    """
    applicable = (
        setting for setting in settings.every() if bool(setting.arguments) != is_default and applies_to(built(setting))
    )
    for setting in subset(applicable):
        for name in names:
            yield _sampled_case(setting, name, step_size, num_steps, num_seeds)


def sampled_constants(name: str, *constants: str) -> tuple[float, ...]:
    """Return constants of a problem of `SAMPLED_PROBLEMS`, to compute the step size that a theorem prescribes."""
    return _require_constants(sampled_problem(name).constants, *constants)


@functools.cache
def sampled_problem(name: str) -> Problem:
    """Return a problem of `SAMPLED_PROBLEMS`, with identical workers."""
    with float64_on_cpu():
        problem_name, build_arguments = SAMPLED_PROBLEMS[name]
        build = functools.partial(problems.problem(problem_name).build, **build_arguments)
        return replicated(build, num_workers=NUM_WORKERS_SAMPLED)


def has_layer_barrier(algorithm: Algorithm) -> bool:
    """Return whether barriers wait for layers, so that the parameters must have layers."""
    return any(getattr(part, "over", None) == "layers" for part in declared(algorithm).values())


def has_layers(algorithm: Algorithm) -> bool:
    """Return whether layers of the parameters are treated differently: by barriers, or by delays of their own."""
    return has_layer_barrier(algorithm) or view_gaps.LATE_LEAVES in view_gaps.find_reasons(algorithm)


def num_layers(algorithm: Algorithm) -> int:
    """Return the number of layers: 2 if they are treated differently, otherwise one for each separately sent part."""
    num_fragments: int = declared(algorithm).get("num_fragments", 1)
    if num_fragments > 1:  # `has_layers` looks at a state with fewer layers, which cannot be made then
        return num_fragments
    return 2 if has_layers(algorithm) else 1


def takes_one(algorithm: Algorithm) -> bool:
    """Return whether each step applies one gradient and no correction; known from shapes, before any run."""
    return trajectories.num_active(algorithm) == 1 and view_gaps.CORRECTED not in view_gaps.find_reasons(algorithm)


def takes_all(algorithm: Algorithm) -> bool:
    """Return whether each step has one gradient per worker; known from shapes, before any run."""
    return trajectories.num_active(algorithm) == algorithm.num_workers


def dropping(
    names: tuple[str, ...],
    *,
    divisor: str = "workers",
    is_adaptive: bool = False,
    step_size: float = STEP_SIZE,
    max_tosses: int = MAX_TOSSES,
) -> Iterator[Case]:
    """Yield cases of `planted.dropping_sgd` over all paths: in every other step half of the gradients never arrive.

    Args:
        names: objectives of `two_samples`.
        divisor: "workers", or "present" as a bug.
        is_adaptive: whether losses depend on the samples, as a bug.
        step_size: α.
        max_tosses: coins of a run.
    """
    algorithm, runs = _dropping_runs(divisor, is_adaptive, step_size, max_tosses)
    yield from of_runs("half lost in odd steps", algorithm, {name: runs[name] for name in names}, step_size)


def replicated(build: Callable[..., Problem], *, num_workers: int) -> Problem:
    """Build a problem in which all workers have the data of a single one: ζ = 0, and f and its constants do not change.

    Args:
        build: `build(num_workers=...) -> Problem`.
        num_workers: n >= 1.
    """
    single_worker = build(num_workers=1)
    return build(num_workers=num_workers)._replace(
        data=jax.tree.map(lambda leaf: jnp.repeat(leaf, num_workers, axis=0), single_worker.data),
        constants=single_worker.constants._replace(heterogeneity=0.0),
    )


def with_bug(plant: Callable[[Algorithm], Algorithm], applies_to: Callable[[Algorithm], bool], objective: str) -> Case:
    """Run the first setting that a statement applies to, with a bug planted in its algorithm.

    Args:
        plant: returns the algorithm with the bug.
        applies_to: selects by what an algorithm declares.
        objective: of `two_samples`.
    """
    setting = next((candidate for candidate in settings.every() if applies_to(built(candidate))), None)
    if setting is None:
        raise LookupError("no registered variant declares what the control needs")
    algorithm = plant(built(setting))
    objectives = {objective: two_samples.objectives()[objective]}
    runs = trajectories.every_path(algorithm, objectives, max_tosses=MAX_TOSSES)
    return next(of_runs(setting.name, algorithm, runs, STEP_SIZE))


def rerun(case: Case, algorithm: Algorithm, objective: str, *, max_tosses: int = MAX_TOSSES) -> Case:
    """Repeat an exact case with another algorithm, usually one with a bug.

    Args:
        case: the case to repeat.
        algorithm: the algorithm to run instead.
        objective: of `two_samples`.
        max_tosses: coins of a run.
    """
    objectives = {objective: two_samples.objectives()[objective]}
    runs = trajectories.every_path(algorithm, objectives, max_tosses=max_tosses, num_layers=case.trajectory.num_layers)
    return next(of_runs(case.setting, algorithm, runs, case.step_size))


def _require_constants(constants: Constants, *names: str) -> tuple[float, ...]:
    values = tuple(getattr(constants, name) for name in names)
    if None in values:
        raise ValueError(f"constants {names} = {values}; all must be known before they are claimed with")
    return values


def built(setting: settings.Setting, num_workers: int = NUM_WORKERS_EXACT, step_size: float = STEP_SIZE) -> Algorithm:
    """Build the algorithm of a setting for the objectives of `two_samples`."""
    return settings.build(setting, two_samples.oracle, num_workers, step_size)


@functools.cache
def _exact_runs(
    setting: settings.Setting, step_size: float, max_tosses: int, num_workers: int
) -> dict[str, Callable[[], Trajectory]]:
    algorithm = built(setting, num_workers, step_size)
    num_layers = NUM_LAYERS if has_layers(algorithm) else 1
    runs = trajectories.every_path(algorithm, two_samples.objectives(), max_tosses=max_tosses, num_layers=num_layers)
    return {name: _stash.put(run) for name, run in runs.items()}


@functools.cache
def _dropping_runs(
    divisor: str, is_adaptive: bool, step_size: float, max_tosses: int
) -> tuple[Algorithm, dict[str, Trajectory]]:
    algorithm = planted.dropping_sgd(
        two_samples.oracle, num_workers=NUM_WORKERS_EXACT, step_size=step_size, divisor=divisor, is_adaptive=is_adaptive
    )
    return algorithm, trajectories.every_path(algorithm, two_samples.objectives(), max_tosses=max_tosses)


@_stash.cache
def _sampled_case(
    setting: settings.Setting, problem_name: str, step_size: float, num_steps: int, num_seeds: int
) -> Case:
    problem = sampled_problem(problem_name)
    algorithm = settings.build(setting, problem.oracle, problem.num_workers, step_size)
    return of_seeds(f"{setting.name} on {problem_name}", algorithm, problem, num_steps, num_seeds, step_size=step_size)
