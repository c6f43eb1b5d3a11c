"""Test cases for statements: every registered variant, with its defaults and with the parts that the theory covers.

An exact case runs all paths, that is, every sequence of the coin tosses that choose
between two samples (see `two_samples`). A sampled case runs many random seeds.

Nothing depends on the name of a variant. Its arguments are read from the keywords bound
in the `Algorithm`, and the number of gradients per step is read from `Info`. Runs are
cached, so that all statements share them.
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
from proofs_check.record import Comparison, Hypothesis, Judgement, judge
from proofs_check.trajectory import Trajectory

STEP_SIZE = 0.0625
"""Step size α of all checks: 1 / (8 L) for the largest smoothness constant here, L = 2.

Only step-size limits that depend on the strong convexity c can be smaller.
"""

MAX_TOSSES = 10
"""Number of coin tosses in an exact run, which gives 2^10 paths."""

NUM_LAYERS = 2
"""Number of layers that the parameters of an exact run have if the variant treats layers differently."""

NUM_SEEDS = 256
NUM_STEPS = 40
MANY_SHORT_RUNS: Mapping[str, Any] = {"num_seeds": 2048, "num_steps": 12}
"""Sizes for one-step statements whose sides are nearly equal. With fewer seeds they would be undecided."""

NUM_WORKERS_EXACT = 2
NUM_WORKERS_SAMPLED = 4

SAMPLED_PROBLEMS: Mapping[str, tuple[str, Mapping[str, Any]]] = {
    "quadratic": ("quadratic", {"dim": 6}),
    # so well conditioned that strongly convex theorems need only a short horizon
    "round quadratic": ("quadratic", {"dim": 6, "low_curvature": 0.75}),
    "nonconvex_logistic": ("nonconvex_logistic", {"dim": 4, "num_examples": 32}),
}
"""{label: (problem name, arguments of `build`)} for the library's problems that sampled cases use."""

_is_quick: ContextVar[bool] = ContextVar("is_quick", default=False)


@contextmanager
def sizes(*, is_quick: bool) -> Iterator[None]:
    """Set the number of test cases within this context.

    Args:
        is_quick: test only a few of the settings that a statement applies to: two exact
            ones, one sampled one, and one of the hardest instances.
    """
    token = _is_quick.set(is_quick)
    try:
        yield
    finally:
        _is_quick.reset(token)


def subset(applicable: Iterable[Any], *, number: int = 1) -> Iterator[Any]:
    """Return all applicable settings, or `number` evenly spaced ones if `sizes(is_quick=True)` is active.

    Quick mode skips the first settings, because they are plain variants on which many
    bounds are zero.
    """
    if not _is_quick.get():
        return iter(applicable)
    candidates = list(applicable)
    number = min(number, len(candidates))
    indices = np.linspace(0, len(candidates) - 1, number + 2)[1:-1].round().astype(int)
    return (candidates[index] for index in indices)


class Case(NamedTuple):
    """The runs of one setting, together with the constants of its problem."""

    setting: str
    """Description of the setting, as it appears in the `Judgement`."""
    algorithm: Algorithm
    trajectory: Trajectory
    constants: Constants
    step_size: float
    claims: tuple[Any, ...] = ()
    """The claims to test on these runs, or their names; () means all."""

    def judge(
        self, id: str, name: str, kind: str, hypotheses: Sequence[Hypothesis], compare: Callable[[Case], Comparison]
    ) -> Judgement:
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
        """Return the same runs with the given constants of the problem replaced."""
        return self._replace(constants=self.constants._replace(**constants))

    def seeing(self, **arrays: Any) -> Case:
        """Return the case with the given arrays of its trajectory replaced."""
        return self._replace(trajectory=self.trajectory._replace(**arrays))

    @property
    def arguments(self) -> dict[str, Any]:
        """The arguments that are bound in the algorithm's functions; see `declared`."""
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
        """True if there are at least two workers and each step has one gradient from every worker."""
        return self.trajectory.num_active == self.algorithm.num_workers > 1 and self.trajectory.is_each_once

    def known(self, *names: str) -> tuple[float, ...]:
        """Return the named constants of the problem. A hypothesis must already have checked that they are known."""
        return _require_constants(self.constants, *names)

    @property
    def consistency_constant_sq(self) -> float | None:
        """B² = consistency_bound / α² in squared gradient units, or None if the variant does not promise a bound."""
        constants = trajectories.with_exact_moment(self.constants, self.trajectory)
        params = two_samples.layers(self.trajectory.params[0, 0], self.trajectory.num_layers)
        bound = self.algorithm.consistency_bound(constants, params)
        return None if bound is None else float(bound) / self.step_size**2

    def has_bound(self) -> Hypothesis:
        """Check that the variant's bound holds for this particular schedule, not just on average over schedules."""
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
    """Return the names of the parts for which the algorithm's bound holds only on average over random schedules.

    Args:
        algorithm: the algorithm whose parts are inspected.
        staleness: largest staleness of the current schedule, in steps.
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
    """Yield an exact case, which covers all paths, for every setting and each objective in `names`.

    Args:
        names: names of objectives in `two_samples`.
        step_size: α.
        max_tosses: maximum number of coin tosses in a run, see `trajectory.every_path`.
        num_workers: n.
        applies_to: returns whether to include an algorithm, based on its declared
            arguments.
        among: the settings to choose from; None means `settings.every()`.
    """
    candidates = settings.every() if among is None else among
    # declared arguments do not depend on α
    applicable = (setting for setting in candidates if applies_to(built(setting, num_workers)))
    for setting in subset(applicable, number=2):
        algorithm = built(setting, num_workers, step_size)
        runs = _exact_runs(setting, step_size, max_tosses, num_workers)
        yield from of_runs(setting.name, algorithm, {name: runs[name]() for name in names}, step_size)


def first(name: str, applies_to: Callable[[Algorithm], bool] = lambda _: True) -> Case:
    """Return the first case that `exact` yields for the objective `name`."""
    return next(exact((name,), applies_to=applies_to))


def first_with_distances(name: str) -> Case:
    """Return the first exact case on the objective `name` in which some view differs from x_t."""
    return next(case for case in exact((name,)) if case.trajectory.distances_sq.any())


def of_runs(setting: str, algorithm: Algorithm, runs: Mapping[str, Trajectory], step_size: float) -> Iterator[Case]:
    """Yield one exact case for each entry of `runs`, which maps names of objectives to the setting's trajectories."""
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
    """Yield sampled cases, which run many seeds, on the library's problems with identical workers.

    Args:
        names: labels of `SAMPLED_PROBLEMS`.
        step_size: α.
        num_steps: T.
        num_seeds: S.
        is_default: True selects variants with their default arguments, False selects
            settings with parts.
        applies_to: returns whether to include an algorithm, based on its declared
            arguments. It receives the algorithm built for `two_samples`.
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
    """Return whether the algorithm has a barrier that waits for layers. If so, the parameters must have layers."""
    return any(getattr(part, "over", None) == "layers" for part in declared(algorithm).values())


def has_layers(algorithm: Algorithm) -> bool:
    """Return whether the algorithm treats layers differently, through a barrier over layers or per-layer delays."""
    return has_layer_barrier(algorithm) or view_gaps.LATE_LEAVES in view_gaps.find_reasons(algorithm)


def num_layers(algorithm: Algorithm) -> int:
    """Return the number of layers to split the parameters into.

    An algorithm that sends several fragments separately gets one layer per fragment.
    Otherwise the result is 2 if layers are treated differently, and 1 if not.
    """
    num_fragments: int = declared(algorithm).get("num_fragments", 1)
    if num_fragments > 1:  # `has_layers` would build a state with too few layers for the fragments
        return num_fragments
    return 2 if has_layers(algorithm) else 1


def takes_one(algorithm: Algorithm) -> bool:
    """Return whether each step applies one gradient and no correction. This needs only shapes, not a run."""
    return trajectories.num_active(algorithm) == 1 and view_gaps.CORRECTED not in view_gaps.find_reasons(algorithm)


def takes_all(algorithm: Algorithm) -> bool:
    """Return whether each step has one gradient per worker. This needs only shapes, not a run."""
    return trajectories.num_active(algorithm) == algorithm.num_workers


def dropping(
    names: tuple[str, ...],
    *,
    divisor: str = "workers",
    is_adaptive: bool = False,
    step_size: float = STEP_SIZE,
    max_tosses: int = MAX_TOSSES,
) -> Iterator[Case]:
    """Yield exact cases of `planted.dropping_sgd`, which loses half of the gradients in every other step.

    Args:
        names: names of objectives in `two_samples`.
        divisor: "workers" divides by n; "present" divides by the number of gradients
            that arrive, which is a bug.
        is_adaptive: True lets the samples decide which gradients are lost, which is a
            bug.
        step_size: α.
        max_tosses: maximum number of coin tosses in a run.
    """
    algorithm, runs = _dropping_runs(divisor, is_adaptive, step_size, max_tosses)
    yield from of_runs("half lost in odd steps", algorithm, {name: runs[name] for name in names}, step_size)


def replicated(build: Callable[..., Problem], *, num_workers: int) -> Problem:
    """Build a problem in which all workers share one worker's data, so ζ = 0 and f and its constants are unchanged.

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
        applies_to: returns whether the statement applies to an algorithm, based on its
            declared arguments.
        objective: name of an objective in `two_samples`.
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
        objective: name of an objective in `two_samples`.
        max_tosses: maximum number of coin tosses in a run.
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
