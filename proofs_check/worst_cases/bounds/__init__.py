"""Search for the worst cases of the bounds that variants declare.

`instances.statement` turns the bound of a setting into a statement.
`search.best(kind, setting)` searches for the gradients or the noise, and the schedule,
for which ‖x_t - v_t^i‖² comes closest to the bound. If the variant is linear in its
gradients, `ledger` gives the worst gradients for each schedule, and `exact` compares
schedules. `verdicts.judged` gives the verdict on an instance. The worst cases of the
library's own variants are saved in `FOUND`, and `hardest` runs them as additional cases
whenever statements are proved.

Settings whose bound is an average over random schedules are excluded, because a single schedule can exceed it.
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
    hardest as hardest,
)
