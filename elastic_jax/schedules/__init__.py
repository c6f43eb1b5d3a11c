"""Schedules, the order of arrivals: which gradients make up each update, how stale they are, and how long it takes.

A schedule is a pure function with its own state, made from a clock and a rule, or from a recorded table. Each round is
one update: K gradients of some workers, computed at x_s for some s <= t. It does not depend on the samples.
"""

from __future__ import annotations

from elastic_jax.schedules._assigning import RULES as RULES
from elastic_jax.schedules._assigning import Assigned as Assigned
from elastic_jax.schedules._assigning import pure as pure
from elastic_jax.schedules._assigning import random as random
from elastic_jax.schedules._assigning import shuffled as shuffled
from elastic_jax.schedules._assigning import shuffled_once as shuffled_once
from elastic_jax.schedules._groups import Pausing as Pausing
from elastic_jax.schedules._groups import in_groups as in_groups
from elastic_jax.schedules._jobs import Jobs as Jobs
from elastic_jax.schedules._jobs import begin as begin
from elastic_jax.schedules._jobs import begin_one as begin_one
from elastic_jax.schedules._jobs import begin_some as begin_some
from elastic_jax.schedules._jobs import first_done as first_done
from elastic_jax.schedules._jobs import next_done as next_done
from elastic_jax.schedules._jobs import start as start
from elastic_jax.schedules._jobs import wait as wait
from elastic_jax.schedules._recorded import COLUMNS as COLUMNS
from elastic_jax.schedules._recorded import READ as READ
from elastic_jax.schedules._recorded import from_csv as from_csv
from elastic_jax.schedules._recorded import record as record
from elastic_jax.schedules._recorded import replay as replay
from elastic_jax.schedules._rounds import Compensation as Compensation
from elastic_jax.schedules._rounds import gradients as gradients
from elastic_jax.schedules._rounds import keep as keep
from elastic_jax.schedules._rounds import read as read
from elastic_jax.schedules._schedule import Round as Round
from elastic_jax.schedules._schedule import Schedule as Schedule
from elastic_jax.schedules._schedule import check as check
from elastic_jax.schedules._waiting import Present as Present
from elastic_jax.schedules._waiting import Waiting as Waiting
from elastic_jax.schedules._waiting import k_async as k_async
from elastic_jax.schedules._waiting import k_batch_async as k_batch_async
from elastic_jax.schedules._waiting import k_batch_fresh as k_batch_fresh
from elastic_jax.schedules._waiting import k_batch_sync as k_batch_sync
from elastic_jax.schedules._waiting import k_sync as k_sync
from elastic_jax.schedules.growing import Growth as Growth
from elastic_jax.schedules.growing import growth as growth
from elastic_jax.schedules.trees import tree_distances as tree_distances
