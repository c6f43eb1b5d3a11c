"""Count the errors of the rules in `proofs_check.live.growth`, on 30 healthy and 30 sick runs.

    python -m tools.growth

None of these runs was used to make the rules. Their labels do not use what the rules read:

- healthy: the exact objective never exceeds 1.5 times its start, and ends below it; on quadratics, the step size is at
  most 0.8 of the limit of stability;
- sick: the exact objective exceeds 3 times its start, or the step size is above that limit, or workers never average.

Candidates that do not earn their label are left out, and the first 30 of each kind count.
"""

import itertools
import warnings
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import numpy as np

from elastic_jax import algorithms, compressors, delays, metrics, problems, run
from elastic_jax.base import Params, Problem
from proofs_check import live
from proofs_check.live import growth

NUM_RUNS = 30
NUM_WORKERS = 6


class Candidate(NamedTuple):
    """A run, and whether it is sick by construction."""

    where: str
    problem: Problem
    start: Params
    variant: str
    arguments: dict[str, Any]
    num_steps: int
    is_unstable: bool = False


def candidates() -> tuple[list[Candidate], list[Candidate]]:
    """Return the runs that are meant to be healthy, and those meant to be sick."""
    key = jax.random.key(101)
    deep = problems.mlp.build(num_workers=NUM_WORKERS, widths=(48, 24), batch_size=4)
    linear = problems.logistic.build(num_workers=NUM_WORKERS, batch_size=4)
    bowl = problems.quadratic.build(num_workers=NUM_WORKERS, dim=20, noise=0.3)
    warm_up = algorithms.variant("synchronous_sgd").build(deep.oracle, num_workers=NUM_WORKERS, step_size=0.1)
    trained = run.run(warm_up, deep.init(key), deep.data, num_steps=1500, key=key, progress=False).model_params
    starts = [("MLP", deep, deep.init(key)), ("trained MLP", deep, trained), ("logistic", linear, linear.init(key))]

    def relaxed(step_size: float, delay: int) -> Iterator[tuple[str, dict[str, Any]]]:
        yield "delayed", {"step_size": step_size, "delays": delays.constant(delay)}
        yield "local", {"step_size": 2 * step_size, "period": 2 * delay}
        yield "k_async", {"step_size": step_size, "num_awaited": 2}
        yield "gossip", {"step_size": 2 * step_size}
        yield (
            "shared_memory",
            {"step_size": step_size / 2, "compressor": compressors.top_k(0.1), "error_feedback": True},
        )

    def with_delay(share: float, delay: int, num_steps: int) -> Candidate:
        limit = 2 * np.sin(np.pi / (4 * delay + 2)) / (bowl.constants.smoothness or 1)
        arguments = {"step_size": float(share * limit), "delays": delays.constant(delay)}
        return Candidate("quadratic", bowl, bowl.init(key), "delayed", arguments, num_steps, share > 1)

    healthy = [with_delay(share, delay, 500) for share in (0.4, 0.8) for delay in (3, 12)]
    for (step_size, delay, num_steps), start in itertools.product(
        [(0.02, 5, 700), (0.01, 12, 150), (0.005, 3, 300)], starts
    ):
        healthy += [Candidate(*start, *method, num_steps) for method in relaxed(step_size, delay)]

    sick = [
        with_delay(share, delay, num_steps)
        for share, num_steps in ((1.02, 900), (1.05, 400), (1.2, 200))
        for delay in (3, 12)
    ]
    sick += [Candidate(*start, "local", {"step_size": 0.03, "period": 10**6}, 500, True) for start in starts]
    for (step_size, delay, num_steps), start in itertools.product(
        [(0.6, 24, 500), (1.5, 10, 300), (4.0, 4, 200)], starts
    ):
        sick += [Candidate(*start, *method, num_steps) for method in relaxed(step_size, delay)]
    return healthy, sick


def judge(candidate: Candidate, seed: int) -> tuple[str, bool]:
    """Return the label of a run, "" if it has none, and whether the rules object to it."""
    _, problem, start, variant, arguments, num_steps, is_unstable = candidate
    algorithm = algorithms.variant(f"{variant}_sgd").build(problem.oracle, num_workers=NUM_WORKERS, **arguments)
    finite = [check for check in live.checks(algorithm, start) if check.id == "finite"]
    measured = {live.NAME: live.metric(finite, 10), "objective": metrics.objective(problem, 5)}
    try:
        result = run.run(
            algorithm,
            start,
            problem.data,
            num_steps=num_steps,
            key=jax.random.key(seed),
            metrics=measured,
            progress=False,
        )
    except run.Diverged:  # that needs no rule
        return "", True

    values = result.history["objective"][1]
    label = ""
    if is_unstable or values.max() > 3 * values[0]:
        label = "sick"
    elif values.max() <= 1.5 * values[0] and values[-1] < values[0]:
        label = "healthy"
    steps, records = result.history[live.NAME]
    losses, updates, distances = (records["sums"][name].astype(float) for name in ("loss", "update_sq", "distance_sq"))
    return label, bool(growth.find_blow_up(steps, losses, updates) or growth.find_growth(steps, distances))


def main() -> None:
    """Print each error, and their numbers."""
    warnings.simplefilter("ignore")
    for meant, runs in zip(("healthy", "sick"), candidates(), strict=True):
        judged = ((candidate, *judge(candidate, seed)) for seed, candidate in enumerate(runs, 1000))
        counted = list(itertools.islice((each for each in judged if each[1] == meant), NUM_RUNS))
        errors = [candidate for candidate, _, objects in counted if objects != (meant == "sick")]
        for error in errors:
            print(
                f"  {error.variant} on {error.where}, α = {error.arguments['step_size']:.3g}, {error.num_steps} steps"
            )
        print(f"{len(errors)} of {len(counted)} {meant} runs are judged wrongly", flush=True)


if __name__ == "__main__":
    main()
