"""Schedules: the order in which gradients arrive at a server.

A schedule decides which gradients make up each update, how stale they are, and how long
the update takes. It is a pure function with its own state, and does not depend on the
samples. Make one from a clock and a rule, or from a recorded table.

Each round of a schedule is one update. A round consists of K gradients from some
workers, each computed at x_s for some s <= t.
"""

from __future__ import annotations

from elastic_jax.schedules._assigning import (
    RULES as RULES,
    Assigned as Assigned,
    pure as pure,
    random as random,
    shuffled as shuffled,
    shuffled_once as shuffled_once,
)
from elastic_jax.schedules._groups import (
    Pausing as Pausing,
    in_groups as in_groups,
)
from elastic_jax.schedules._jobs import (
    Jobs as Jobs,
    begin as begin,
    begin_one as begin_one,
    begin_some as begin_some,
    first_done as first_done,
    next_done as next_done,
    start as start,
    wait as wait,
)
from elastic_jax.schedules._recorded import (
    COLUMNS as COLUMNS,
    READ as READ,
    from_csv as from_csv,
    record as record,
    replay as replay,
)
from elastic_jax.schedules._rounds import (
    Compensation as Compensation,
    gradients as gradients,
    keep as keep,
    read as read,
)
from elastic_jax.schedules._schedule import (
    Round as Round,
    Schedule as Schedule,
    check as check,
)
from elastic_jax.schedules._waiting import (
    Present as Present,
    Waiting as Waiting,
    k_async as k_async,
    k_batch_async as k_batch_async,
    k_batch_fresh as k_batch_fresh,
    k_batch_sync as k_batch_sync,
    k_sync as k_sync,
)
from elastic_jax.schedules.growing import (
    Growth as Growth,
    growth as growth,
)
from elastic_jax.schedules.trees import tree_distances as tree_distances
