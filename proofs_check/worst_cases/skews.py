"""Try other probabilities for a problem's skewed noise, and simplify a counterexample so it can be checked by hand.

Gradient ascent cannot move p across a discontinuity, such as that of a sign function.
It also ends at a p with many digits, and with noise whose direction depends on x even
if the counterexample does not need that.
"""

import numpy as np

from elastic_jax._core import pytrees
from proofs_check import claims
from proofs_check.own import evaluation, facts, functions
from proofs_check.own.statements import Method, Statement
from proofs_check.worst_cases import Found, ascent, saved, scans

ROUND = (0.4, 0.3, 0.25, *(digit / 10**power for power in range(1, 7) for digit in (2, 1, 0.5)))
"""Round probabilities to try for the rarer value, in decreasing order."""
KEPT = 0.9
"""A simpler counterexample is chosen if it keeps this fraction of the largest excess."""


def simplified(statement: Statement, method: Method, found: Found) -> Found | None:
    """Return the problem with the simplest noise that violates the claim about as much, or else with the worst p.

    Return None if the statement is not searched with skewed noise, or if no other noise is better.
    """
    if statement.rarest is None:
        return None
    method = method if found.delays is None else saved.with_delays(method, found.delays)
    member = found.member
    p = float(member.function.probability)
    rarer = min(p, 1 - p)
    tried = [q for q in (*ROUND, float(f"{rarer:.2g}"), rarer) if q >= statement.rarest]

    noises = [member.noise]
    if member.noise.ndim == 2:
        constant = np.zeros_like(member.noise)  # of the same shape, so that nothing is compiled again
        with claims.as_numpy():
            constant[0] = functions.noises(member, member.start[None])[0]
        noises.insert(0, constant)  # type: ignore[arg-type]
    candidates = [
        member._replace(function=member.function._replace(probability=q), noise=vectors if p < 0.5 else -vectors)
        for vectors in noises
        for q in tried
    ]
    batch = pytrees.stack_on_host([*candidates, member])

    paths = evaluation.paths_of(statement, method)._replace(batch=1)
    ratios = scans.measure(statement, method, found.family, batch, paths, np.full(len(batch.start), found.seed))
    ratios = np.where(facts.counting(statement, method), ratios, -np.inf).reshape(len(ratios), -1).max(axis=1)
    largest = ratios.max()
    chosen = int(np.argmax(ratios >= min(largest, 1 + KEPT * (largest - 1))))
    if chosen == len(candidates):
        return None
    result = ascent.measured(statement, method, found.family, scans.rows(batch, chosen), found.seed)
    return None if isinstance(result, str) else found._replace(ratio=result.ratio, member=result.member)
