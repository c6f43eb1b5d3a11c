"""The checks of a run, and their running records: the worst step of each so far, and the first that violated it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import stacked
from elastic_jax.base import PyTree
from elastic_jax.metrics import Moment
from proofs_check.live import rounding, tables
from proofs_check.live.ledger import Plan
from proofs_check.live.rounding import Comparison, Step


class Check(NamedTuple):
    """A check that is made in every step, or the reason why it is skipped."""

    id: str
    what: str
    """The claim that is checked."""
    measure: Callable[[Step], Comparison] | None = None
    """None if it is skipped."""
    reason: str = ""
    """Why it is skipped."""
    plan: Plan | None = None
    """The large tables of the variant, if it has any."""
    num_workers: int = 1
    """n."""

    @property
    def label(self) -> str:
        """The key of this check in carried records, measurements and run folders: letters, digits and underscores."""
        return _as_label(f"{self.id} {self.what}")


def _as_label(text: str) -> str:
    return "".join(letter if letter.isalnum() else "_" for letter in text if letter.isascii())


def labels_among(checks: Sequence[Check], labels: Iterable[str]) -> list[str | None]:
    """Return the label of each check among those of a run: its own, else one of its id that another version worded."""
    known = list(dict.fromkeys(labels))
    others = [label for label in known if all(label != check.label for check in checks)]

    def find(check: Check) -> str | None:
        if check.label in known:
            return check.label
        label = next((label for label in others if label.startswith(_as_label(f"{check.id} "))), None)
        return label and others.pop(others.index(label))

    return [find(check) for check in checks]


class Record(NamedTuple):
    """The running record of one check."""

    worst: Array
    """float32[]. The largest ratio so far; stays NaN after the first NaN."""
    worst_step: Array
    """int32[]. The step with that ratio; -1 before the first comparison."""
    first_violated: Array
    """int32[]. The first step with a ratio above 1, or NaN; -1 if there is none."""
    num_steps: Array
    """int32[]. Steps in which the comparison could have failed."""


Measures = Mapping[str, Callable[[Step], Comparison] | None]
"""{label: measure}; None for a check that an earlier version began, whose record stays as it is."""


NAME = "proofs"
LEDGER = "ledger"
"""The key of what is carried about large tables; it is saved in checkpoints, but not recorded in measurements."""


DISTANCES, RESOLUTIONS = "distances_sq", "resolutions"
"""Keys of what a summary needs: the largest ‖x - v‖² of each worker since the measurement before, -1 if it was not
active; and the finest `Comparison.resolution` of each check. A run that an earlier version began has neither."""
MOST_WORKERS = 32
"""Largest number of entries of `DISTANCES`; the last one also stands for all further workers."""


def start_with_summary(*, num_workers: int, measures: Measures, plan: Plan | None = None) -> dict[str, PyTree]:
    """Return `start` with `DISTANCES` and `RESOLUTIONS`."""
    return start(measures=measures, plan=plan) | {
        DISTANCES: jnp.full(min(num_workers, MOST_WORKERS), -1, jnp.float32),
        RESOLUTIONS: {label: jnp.full((), jnp.inf, jnp.float32) for label in measures},
    }


def start(*, measures: Measures, plan: Plan | None = None) -> dict[str, PyTree]:
    """Return the records before the first step. Each has its own arrays, so that all buffers can be donated."""
    shapes = {} if plan is None else {LEDGER: jax.eval_shape(partial(tables.ledger_of, plan), plan.state)}
    return {
        **jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, leaf.dtype), shapes),
        "largest_grad": jnp.zeros((), jnp.float32),
        "drift": jnp.zeros((), jnp.float32),
        **{
            label: Record(
                worst=jnp.zeros((), jnp.float32),
                worst_step=jnp.full((), -1, jnp.int32),
                first_violated=jnp.full((), -1, jnp.int32),
                num_steps=jnp.zeros((), jnp.int32),
            )
            for label in measures
        },
    }


def begun(carried: dict[str, PyTree], state: PyTree, *, plan: Plan) -> dict[str, PyTree]:
    """Return what `start` made with the ledger of the first state, so that the first step is checked like any other."""
    return {**carried, LEDGER: jax.jit(partial(tables.ledger_of, plan))(state)}


def update(
    carried: dict[str, PyTree], moment: Moment, *, measures: Measures, plan: Plan | None = None, every: int = 1
) -> dict[str, PyTree]:
    """Return the records after one more step, which `moment` describes."""
    so_far = carried["largest_grad"], carried["drift"]
    if plan is None:
        step, ledger = rounding.measure_step(moment, *so_far), None
    else:
        step, ledger = tables.measure_step(plan, carried[LEDGER], moment, *so_far)
    found = {label: measure(step) for label, measure in measures.items() if measure is not None}
    new = {**carried, "largest_grad": step.largest_grad, "drift": step.drift}
    new |= {label: _updated(carried[label], comparison, moment.num_steps) for label, comparison in found.items()}
    if DISTANCES in carried:
        new[DISTANCES] = _farthest(jnp.where((moment.num_steps - 1) % every == 0, -1, carried[DISTANCES]), step)
        finest = {label: jnp.where(each.is_measured, each.resolution, jnp.inf) for label, each in found.items()}
        new[RESOLUTIONS] = jax.tree.map(jnp.fmin, carried[RESOLUTIONS], carried[RESOLUTIONS] | finest)
    if ledger is not None:
        notes = {name: note for comparison in found.values() for name, note in comparison.notes.items()}
        fingerprints = {name: notes.get(name, old) for name, old in ledger.fingerprints.items()}
        new[LEDGER] = ledger._replace(fingerprints=fingerprints, mean_error=notes.get("mean_error", ledger.mean_error))
    return new


def _farthest(so_far: Array, step: Step) -> Array:
    """Return the largest ‖x - v‖² of each worker, including this step: float32[w] -> float32[w]."""
    distances = stacked.distances_sq(step.info.views, step.params).astype(jnp.float32)
    is_own = jnp.minimum(step.info.workers, len(so_far) - 1)[None] == jnp.arange(len(so_far), dtype=jnp.int32)[:, None]
    return jnp.maximum(so_far, jnp.max(jnp.where(is_own, distances[None], -1), axis=1))


def read(carried: dict[str, PyTree]) -> dict[str, PyTree]:
    """Return what a measurement records."""
    return {name: value for name, value in carried.items() if name != LEDGER}


def _updated(record: Record, comparison: Comparison, num_steps: Array) -> Record:
    is_worse = comparison.is_measured & ~(comparison.ratio <= record.worst) & ~jnp.isnan(record.worst)
    is_worse = is_worse | (comparison.is_measured & (record.worst_step < 0))
    is_violated = comparison.is_measured & ~(comparison.ratio <= 1) & (record.first_violated < 0)
    return Record(
        worst=jnp.where(is_worse, comparison.ratio, record.worst),
        worst_step=jnp.where(is_worse, num_steps, record.worst_step),
        first_violated=jnp.where(is_violated, num_steps, record.first_violated),
        num_steps=record.num_steps + comparison.is_measured.astype(jnp.int32),
    )
