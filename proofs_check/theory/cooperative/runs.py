"""Test runs for the statements on cooperative SGD.

A row is the parameter vector of a worker, an anchor or an auxiliary variable. The runs
cover every variant whose arguments determine the matrices that mix its rows, with its
defaults and with the arguments in `PARTS`.

Identities that hold in every run do not need expectations. They are tested on longer
runs of four workers with a few seeds. Exact expectations are taken over all sample
paths of two workers.
"""

from collections.abc import Callable, Iterator, Mapping

from elastic_jax import mixings, topologies
from elastic_jax.base import Algorithm
from elastic_jax.mixings import Mixing
from proofs_check import _stash, cases, mixed, settings, trajectory, two_samples, watched
from proofs_check.cases import Case
from proofs_check.claims import Plant
from proofs_check.settings import Parts, Setting
from proofs_check.two_samples import Objective

PROBLEM = "nonconvex_logistic"
NUM_SEEDS = 8
NUM_STEPS = 13
"""Steps per run: more than three times the longest default period, and not a multiple of any default period."""


def pairs(num_rows: int) -> Mixing:
    """Return the mixing that averages a random pair of rows."""
    return mixings.pairs(topologies.complete(num_rows))


def matchings(num_rows: int) -> Mixing:
    """Return the mixing that averages the pairs of a random perfect matching of all rows, or of all but one."""
    return mixings.matchings(topologies.complete(num_rows))


def with_anchor(num_rows: int) -> Mixing:
    """Return the elastic mixing in which the last row is the anchor of all others."""
    return mixings.elastic(num_rows - 1)


PARTS: Parts = {
    "pairs": {"mixing": pairs, "period": 1},
    "one peer, in every second step": {"mixing": mixings.one_peer_exponential, "period": 2},
    "matchings, combined first": {"mixing": matchings, "combine_first": True, "period": 1},
    "an anchor": {"mixing": with_anchor, "num_auxiliary": 1, "period": 2},
    "two auxiliary rows": {"mixing": mixings.around_ring, "num_auxiliary": 2, "period": 1},
    "weak springs": {"elasticity": 0.2, "period": 1},
    "a sample of two": {"num_sampled": 2, "period": 2},
}
"""{label: arguments that are passed to each `build` that takes all of them}."""

# predicates on the mixing that an algorithm declares
AppliesTo = Callable[[Algorithm], bool]
is_mixed = mixed.where()
has_auxiliary = mixed.where(lambda declared: declared.num_auxiliary > 0)
is_average = mixed.where(lambda declared: declared.is_average)
is_late_average = mixed.where(lambda declared: declared.is_average and declared.period > 1)
waits = mixed.where(lambda declared: declared.period > 1)


def has_mixing(algorithm: Algorithm) -> bool:
    """Return whether the algorithm takes its mixing matrices from a `mixing` argument."""
    return is_mixed(algorithm) and "mixing" in cases.declared(algorithm)


def is_gossip(algorithm: Algorithm) -> bool:
    """Return whether the algorithm has a `mixing` argument that is not a full average, and no auxiliary rows."""
    return has_mixing(algorithm) and not is_average(algorithm) and not has_auxiliary(algorithm)


def has_springs(algorithm: Algorithm) -> bool:
    """Return whether the algorithm ties its workers to an anchor with an `elasticity` argument."""
    return is_mixed(algorithm) and "elasticity" in cases.declared(algorithm)


def every(
    applies_to: AppliesTo = is_mixed,
    *,
    parts: Parts = PARTS,
    num_workers: int = cases.NUM_WORKERS_SAMPLED,
) -> list[tuple[Setting, Algorithm]]:
    """Return (setting, algorithm) for each setting that `applies_to` accepts.

    The algorithms use the oracle of `two_samples` and the default step size.
    """
    built = [(setting, cases.built(setting, num_workers)) for setting in settings.every(parts)]
    return [(setting, algorithm) for setting, algorithm in built if applies_to(algorithm)]


def pathwise(
    applies_to: AppliesTo = is_mixed,
    *,
    parts: Parts = PARTS,
    plant: Plant = watched.unchanged,
) -> Iterator[Case]:
    """Yield cases with four workers and a few seeds, for claims that hold in every run.

    Args:
        applies_to: predicate that selects algorithms by their declared arguments.
        parts: {label: arguments that are passed to each `build` that takes all of them}.
        plant: plants a bug in each algorithm.
    """
    for setting, _ in cases.subset(every(applies_to, parts=parts)):
        yield _sampled_case(setting, plant)


@_stash.cache
def _sampled_case(setting: Setting, plant: Plant) -> Case:
    problem = cases.sampled_problem(PROBLEM)
    algorithm = plant(settings.build(setting, problem.oracle, problem.num_workers, cases.STEP_SIZE))
    return cases.of_seeds(f"{setting.name} on {PROBLEM}", algorithm, problem, NUM_STEPS, NUM_SEEDS)


@_stash.cache
def on_paths(
    name: str,
    algorithm: Algorithm,
    objective: str,
    *,
    step_size: float = cases.STEP_SIZE,
    max_tosses: int = cases.MAX_TOSSES,
) -> Case:
    """Run an algorithm on one of `objectives`, over all sample paths.

    Args:
        name: name of the setting.
        algorithm: built with `two_samples.oracle` or another oracle on the same data.
        objective: key of `objectives`.
        step_size: α.
        max_tosses: largest number of coin tosses in a run, see `trajectory.every_path`.
    """
    problem = objectives()[objective]
    run = trajectory.every_path(algorithm, {objective: problem}, max_tosses=max_tosses)[objective]
    return Case(f"{name} on {objective}, all {run.num_runs} paths", algorithm, run, problem.constants, step_size)


def objectives() -> Mapping[str, Objective]:
    """Return the objectives of `two_samples`, and "noise_alone": f = 0, whose gradients are pure noise."""
    convex = two_samples.objectives()["convex"]
    # f = 0 is also 1-smooth
    return {
        **two_samples.objectives(),
        "noise_alone": convex._replace(coefficients=convex.coefficients._replace(log_cosh=0.0)),
    }
