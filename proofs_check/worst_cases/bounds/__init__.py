"""Search for the worst cases of the bounds that variants declare.

`instances.statement` turns the bound of a setting into a statement.
`search.best(kind, setting)` searches for the gradients or the noise, and the schedule,
for which ‖x_t - v_t^i‖² comes closest to the bound. If the variant is linear in its
gradients, `ledger` gives the worst gradients for each schedule, and `exact` compares
schedules. `verdicts.judged` gives the verdict on an instance. The worst cases of the
library's own variants are saved in `FOUND`, and `hardest` runs them as additional cases
whenever statements are proved.

Settings whose bound is an average over random schedules are excluded, because a single schedule can exceed it.

All runs have d = 4 parameters and start at x_0 = 0. For a bound in M, the search varies
every gradient of 4 workers over 40 steps, with norms of at most M = 1. For a bound in
σ, it varies a diagonal quadratic with L = 1 and the direction of a noise ± b, for 2
workers over 5 steps or 3 workers over 3; the expectation is over all signs. Random
schedules are drawn 192 times.

A ratio is "exact" if it matches an upper limit. The gradients' weights give one if the
traced program reads no random key and is linear in x_0 and the gradients, all
coordinates have the same weights, and the distances do not depend on x_0. So there is
none with random schedules, top-k, clipping, steps that read the loss, or noise.
"""

from proofs_check import kinds as kinds
from proofs_check.worst_cases import ledger as ledger
from proofs_check.worst_cases.bounds import (
    exact as exact,
    instances as instances,
    search as search,
)
from proofs_check.worst_cases.bounds.instances import (
    FOUND as FOUND,
)
