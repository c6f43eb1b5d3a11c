"""Compare the rounds of a federated job with a method's server.

The server's rule is found by running the method with a period of one step.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from elastic_jax import base
from elastic_jax.base import Algorithm
from proofs_check.implementations.exchanges import differences, simulation, updates, words
from proofs_check.implementations.exchanges.description import Description, fit
from proofs_check.implementations.exchanges.differences import ExchangeFindings
from proofs_check.implementations.exchanges.recordings import Rounds

NUM_CLIENTS = 3
"""Number of clients with which the method's server is simulated."""


def compare(
    description: Description,
    job: Rounds,
    algorithm: Algorithm,
    build: Callable[..., Algorithm],
    arguments: dict[str, Any],
) -> ExchangeFindings:
    """Compare the job's server results with the method's. `algorithm` is `build` applied to `arguments`."""
    bound = base.hyper_parameters(algorithm)
    if arguments.get("worker_weights") is not None:
        weights = np.array(bound["worker_weights"], float)
        if np.ptp(weights) and not all(job.clients):
            return ExchangeFindings(
                doubts=["the job does not name its clients, so they cannot be given `worker_weights`"]
            )
        by, rows = (
            "with `worker_weights`",
            [weights[each or slice(len(job.sizes[r]))] for r, each in enumerate(job.clients)],
        )
    elif "worker_weights" in bound and "worker_weights" not in arguments:
        by, rows = "weighted by size", job.sizes
    else:
        by, rows = "with equal weights", [np.ones(len(sizes)) for sizes in job.sizes]
    shares = [row / row.sum() if row.sum() else np.full(len(row), 1 / len(row)) for row in rows]

    of_clients = dict.fromkeys(arguments.keys() & {"worker_weights", "num_sampled", "first_exchange"})
    server = partial(build, **arguments | of_clients | ({"period": 1} if "period" in bound else {}))
    on_few = partial(server, num_workers=NUM_CLIENTS)
    simulated = simulation.simulate(on_few, NUM_CLIENTS, ["parameters"], description.num_steps + 1)
    method = fit(simulated.take(0, len(simulated.rows)))
    group = method.parameters[0]
    if not group.steps or not group.is_equal.all():
        raise ValueError(f"{algorithm.name} cannot be compared with rounds: no server combines its models")

    if group.unexplained:
        outcome = _replay(description, job, partial(server, num_workers=1), shares)
    else:
        outcome = differences.between_rounds(description, job, group, shares)
        if outcome.differences:
            rule = words.describe_group(group, method.job).partition(", ")[2]
            outcome.lines.append(f"The method's server: {rule}, {by}.")
    for r, sizes in enumerate(job.sizes if arguments.get("num_sampled") else ()):
        if len(sizes) != arguments["num_sampled"]:
            outcome.differences.append((r, f"{len(sizes)} clients take part, not {arguments['num_sampled']}"))
    if not (outcome.differences or outcome.doubts or outcome.has_seen_exchange):
        outcome.doubts.append("no round changes the server's model")
    return replace(outcome, unchecked=[*outcome.unchecked, "what the clients do in a round"])


def _replay(
    description: Description, job: Rounds, server: Callable[..., Algorithm], shares: list[np.ndarray]
) -> ExchangeFindings:
    """Replay the clients' mean change as the update of a single client."""
    num_rounds = description.num_steps
    if job.lacks_starts or job.jumps:
        return ExchangeFindings(
            doubts=["no fit describes the method, and a replay needs every round's start and result"]
        )

    def read(r: int) -> tuple[np.ndarray, np.ndarray]:
        if r == num_rounds:
            result = job.rows(r - 1)[1:2]
            return result, 0 * result
        rows = job.rows(r)
        return rows[:1], rows[:1] - shares[r] @ rows[2:]

    outcome = updates.replay(description, server, read, num_rounds + 1)
    return replace(outcome, differences=[(max(r - 1, 0), text) for r, text in outcome.differences])
