"""SGD with a server that assigns jobs to workers: the virtual iterate, the bounds and the rates of AsGrad."""

from proofs_check.theory.assignments import (
    blocks as blocks,
    bounded_by_jobs as bounded_by_jobs,
    concurrency as concurrency,
    permutations as permutations,
    random_assignment as random_assignment,
    unequal_speeds as unequal_speeds,
    virtual_iterate as virtual_iterate,
)
