"""Define a check, and keep its running record during a run.

The record holds the worst step so far and the first step that violated the check.
`start`, `update` and `read` are the three functions of the running metric that carries
all records from step to step.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import base, stacked
from elastic_jax._core import pytrees, skips
from elastic_jax._methods import stored, view_gaps
from elastic_jax._methods.roles import ByRole, marked
from elastic_jax.base import PyTree
from elastic_jax.metrics import Moment
from elastic_jax.routes._following import open_accounts
from elastic_jax.routes._route import squared_lengths
from proofs_check import cases
from proofs_check.live import entries, gradients, graphs, lockstep, optimizers, places, rounding, routed, sums, tables
from proofs_check.live.entry_mixing import Model
from proofs_check.live.ledger import Plan, TableLedger
from proofs_check.live.rounding import Step, StepComparison
from proofs_check.live.variant import Variant


class Check(NamedTuple):
    """A check that is made in every step, or that is skipped for a stated reason."""

    id: str
    what: str
    """The claim that is checked."""
    measure: Callable[[Step], StepComparison] | None = None
    """The function that compares both sides in a step; None if the check is skipped."""
    reason: str = ""
    """Why the check is skipped."""
    plan: Plan | None = None
    """The large tables of the variant, if it has any."""
    num_workers: int = 1
    """The number of workers, n."""

    @property
    def label(self) -> str:
        """The key of this check in carried records, measurements and run folders.

        It consists of letters, digits and underscores.
        """
        return _as_label(f"{self.id} {self.what}")


@dataclass(frozen=True, eq=False)
class Measure:
    """The `measure` of a built-in check.

    It calls a comparison with the arguments and the state fields of a variant.
    """

    compare: Callable[[Step], StepComparison]
    variant: Variant
    roles: Mapping[str, str | None] | None = None
    """{role: field}, if the comparison reads the fields of the states by their roles."""
    declaration: Any = None
    """The invariant or the equations that the comparison tests, if any."""
    namesakes: tuple[Callable[[Step], StepComparison], ...] = ()
    """The measures of other checks with the same label, which share this one's record."""

    def __call__(self, step: Step) -> StepComparison:
        """Compare both sides in one step."""
        comparison = self._compare(step)
        if not self.namesakes:
            return comparison
        return rounding.worst(comparison, *(measure(step) for measure in self.namesakes))

    def _compare(self, step: Step) -> StepComparison:
        # a resumed run keeps the order of the layers that it began with, which the checks could not know
        run_arguments = {} if step.algorithm is None else cases.declared(step.algorithm)
        layer_arguments: dict[str, Any] = {
            name: run_arguments[name] for name in ("leaf_order", "leaf_delays") if name in run_arguments
        }
        if self.roles is not None:
            states = (stored.unwrap_sweep_state(state) for state in (step.state, step.new_state))
            state, new_state = (ByRole(state, self.roles) for state in states)
            step = step._replace(moment=step.moment._replace(state=state, new_state=new_state))
        return self.compare(step._replace(declared={**self.variant.declared, **layer_arguments, **step.declared}))


def needs_route(measure: Any) -> bool:
    """Return whether a check's `measure` needs the results of `routed.advance`."""
    return _function_of(measure) in (routed.follows_route, routed.is_within_accounts)


def needs_key(measure: Any) -> bool:
    """Return whether a check's `measure` needs the key of the step.

    Such a check is left out for a `Moment` without a key. So are the checks for which
    `needs_route` is true.
    """
    retraced = gradients.are_at_views, optimizers.carries_states
    return _function_of(measure) in (routed.follows_equations, graphs.match_matrices, *retraced)


def _function_of(measure: Any) -> Any:
    compare = getattr(measure, "compare", None)
    return getattr(compare, "func", compare)


def variant_of(measures: Iterable[Any]) -> Variant | None:
    """Return the variant for which these `measure` functions were made.

    The result is None if the user wrote all of them.
    """
    return next((measure.variant for measure in measures if isinstance(measure, Measure)), None)


def is_made(check: Check, carried: Mapping[str, PyTree]) -> bool:
    """Return whether a run really makes a check for which it has a record.

    A run without `SUMS` does not follow the route, so it makes no check that needs the
    route. If such a run has a record EC:P4, that record is not about the route's bound.
    """
    return check.measure is not None and (SUMS in carried or not needs_route(check.measure))


def _as_label(text: str) -> str:
    return "".join(letter if letter.isalnum() else "_" for letter in text if letter.isascii())


def labels_among(checks: Sequence[Check], labels: Iterable[str]) -> list[str | None]:
    """Return the label under which a run stores each check, or None if it has none.

    Normally this is the check's own label. If another version of the library worded the
    claim differently, it is an unmatched label with the same id.
    """
    run_labels = list(dict.fromkeys(labels))
    unmatched = [label for label in run_labels if all(label != check.label for check in checks)]

    def match_label(check: Check) -> str | None:
        if check.label in run_labels:
            return check.label
        label = next((label for label in unmatched if label.startswith(_as_label(f"{check.id} "))), None)
        if label:
            unmatched.remove(label)  # several checks can have the same id
        return label

    return [match_label(check) for check in checks]


class Record(NamedTuple):
    """The running record of one check."""

    worst: Array
    """float32[]. The largest ratio so far. It stays NaN after the first NaN."""
    worst_step: Array
    """int32[]. The step with that ratio; -1 before the first comparison."""
    first_violated: Array
    """int32[]. The first step whose ratio was above 1 or NaN; -1 if there is none."""
    num_steps: Array
    """int32[]. Number of steps in which the comparison could have failed."""


Measures = Mapping[str, Callable[[Step], StepComparison] | None]
"""{label: measure} for the checks of a run.

The measure is None for a check that an earlier version of the library began and that is
no longer made. The record of such a check stays unchanged.
"""


NAME = "proofs"
LEDGER = "ledger"
"""Key of the ledger, the summary of the large tables.

The ledger is saved in checkpoints, but not recorded in measurements.
"""


DISTANCES = "distances_sq"
"""Key of each worker's largest ‖x - v‖² since the previous measurement.

The value is -1 for a worker that was not active.
"""
RESOLUTIONS = "resolutions"
"""Key of each check's finest `StepComparison.resolution`.

Runs of earlier versions have neither this key nor `DISTANCES`.
"""
MOST_WORKERS = 32
"""Maximum length of `DISTANCES`. The last entry also covers all further workers."""


SUMS = "sums"
"""Key of the sums that `sums.NAMES` lists.

Runs of version 0.3 have neither this key nor `ACCOUNTS`.
"""
ACCOUNTS = "accounts"
"""Key of a route's accounts. Like the ledger, they are not recorded in measurements."""
PLACES = "places"
"""Key of the place of each check's first violation, in the order of the sorted labels.

Runs of version 0.5 do not have it.
"""
TURNS = "turns"
"""Key of the number of steps in which the sample of a large model has moved; see `entries`.

In runs that do not have it, the sample is fixed.
"""


def start_with_summary(
    *,
    num_workers: int,
    measures: Measures,
    plan: Plan | None = None,
    variant: Variant | None = None,
    sum_names: Iterable[str] = sums.NAMES,
    has_places: bool = False,
    has_turns: bool = False,
) -> dict[str, PyTree]:
    """Return the result of `start`, extended by `DISTANCES` and `RESOLUTIONS`.

    With a `variant`, it also has `SUMS`, and `ACCOUNTS` if a check needs the route.
    """
    carried: dict[str, PyTree] = {
        DISTANCES: jnp.full(min(num_workers, MOST_WORKERS), -1, jnp.float32),
        RESOLUTIONS: {label: jnp.full((), jnp.inf, jnp.float32) for label in measures},
    }
    if has_places:
        carried[PLACES] = jnp.full(len(measures), places.NOWHERE, jnp.int32)
    if has_turns:
        carried[TURNS] = jnp.zeros((), jnp.int32)
    if variant is not None:
        carried[SUMS] = {name: jnp.zeros(()) for name in sum_names}
        if any(map(needs_route, measures.values())):
            carried[ACCOUNTS] = tuple(open_accounts(variant.route, variant.algorithm, variant.params) for _ in range(2))
    return start(measures=measures, plan=plan, has_route=ACCOUNTS in carried) | carried


def start(*, measures: Measures, plan: Plan | None = None, has_route: bool = False) -> dict[str, PyTree]:
    """Return the records before the first step.

    Each record has its own arrays, so that all buffers can be donated.
    """
    shapes = {}
    if plan is not None:
        shapes[LEDGER] = jax.eval_shape(partial(tables.ledger_of, plan, has_route=has_route), plan.state)
    return {
        **pytrees.zeros(shapes),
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
    """Add the ledger of the initial state to the result of `start`.

    With that ledger, the first step is checked like any other step.
    """
    return {**carried, LEDGER: jax.jit(partial(tables.ledger_of, plan, has_route=ACCOUNTS in carried))(state)}


def update(
    carried: dict[str, PyTree],
    moment: Moment,
    *,
    measures: Measures,
    plan: Plan | None = None,
    every: int = 1,
    variant: Variant | None = None,
) -> dict[str, PyTree]:
    """Return the records after one more step, which `moment` describes.

    A step that was skipped as a whole, see `_core.skips`, is not checked.
    """
    t = moment.num_steps
    check = partial(_check_step, carried, t=t, measures=measures, plan=plan, every=every, variant=variant)
    if not skips.can_skip(moment.state):
        return check(moment)

    # the method's own count of steps leaves out skipped ones, and so does the record of finiteness
    num_taken = next((carried[label].num_steps for label in measures if label.startswith("finite_")), t)
    new = check(moment._replace(num_steps=num_taken))
    # a skipped overflow says nothing about the gradients that were used
    new["largest_grad"] = jnp.where(jnp.isfinite(new["largest_grad"]), new["largest_grad"], carried["largest_grad"])
    return dict(stacked.where(skips.is_skipped_step(moment.info), _start_window(carried, t, every), new))


def _start_window(carried: dict[str, PyTree], t: Array, every: int) -> dict[str, PyTree]:
    """Return the records with empty sums and distances if step t follows a measurement."""
    is_after_measurement = (t - 1) % every == 0
    empty = {SUMS: 0, DISTANCES: -1}
    return carried | {
        name: jax.tree.map(partial(jnp.where, is_after_measurement, value), carried[name])
        for name, value in empty.items()
        if name in carried
    }


def _check_step(
    carried: dict[str, PyTree],
    moment: Moment,
    *,
    t: Array,
    measures: Measures,
    plan: Plan | None,
    every: int,
    variant: Variant | None,
) -> dict[str, PyTree]:
    """Return the records after the run's step t."""
    carried = _start_window(carried, t, every)
    checked = variant_of(measures.values())
    num_workers = checked.algorithm.num_workers if checked else 1
    is_sampled = checked is not None and checked.is_sampled
    turn = carried.get(TURNS, 0)
    blocks, model = layout_of(moment.params, moment.state, num_workers, is_sampled=is_sampled, turn=turn)

    def check_step() -> dict[str, PyTree]:
        accumulated = carried["largest_grad"], carried["drift"]
        fields = rounding.NO_FIELDS if checked is None else checked.sizes
        if plan is not None:
            step, ledger = tables.measure_step(plan, carried[LEDGER], moment, *accumulated, fields, blocks)
            return _record_step(carried, step, ledger, measures, t, variant)

        is_entrywise = checked is not None and not gradients.mixes_entries(moment, checked.algorithm, model)
        has_own_checks = any(measure and not isinstance(measure, Measure) for measure in measures.values())
        bounds_drift = checked is None or has_own_checks or view_gaps.UNDELIVERED in checked.reasons
        if checked is not None and TURNS in carried:  # entries drift while they are not in the sample
            bounds_drift |= bool(checked.invariants.first("same_mean") or marked(checked.state, base.Learnt))
        step = rounding.measure_step(
            moment, *accumulated, None, (), fields, blocks, is_entrywise=is_entrywise, bounds_drift=bounds_drift
        )
        return _record_step(carried, step, None, measures, t, variant)

    return dict(lockstep.evaluate(check_step, blocks, model))


def layout_of(
    params: PyTree, state: PyTree, num_workers: int, *, is_sampled: bool, turn: Any = 0
) -> tuple[Sequence[entries.Block], Model]:
    """Return the arguments of `lockstep.evaluate` for the parameters of this state."""
    leaves = jax.tree.leaves(params)
    blocks = entries.blocks_of(leaves, is_sampled=is_sampled, is_split=entries.is_split(params, state), turn=turn)
    return blocks, Model(leaves, num_workers)


def _record_step(
    carried: dict[str, PyTree],
    step: Step,
    ledger: TableLedger | None,
    measures: Measures,
    t: Array,
    variant: Variant | None,
) -> dict[str, PyTree]:
    """Make the comparisons of a step, and return the records after it."""
    moment = step.moment
    new = {**carried, "largest_grad": step.largest_grad, "drift": step.drift}
    if TURNS in carried:
        new[TURNS] = carried[TURNS] + 1

    has_flow = ACCOUNTS in carried and moment.key is not None
    if variant is not None and has_flow:
        step, new[ACCOUNTS] = routed.advance(step, variant, carried[ACCOUNTS])

    # a user's check may mix entries, so it gets all of them, with the sizes of the leaves
    whole = rounding.with_entries(step, rounding.Entries(layout_of(step.params, step.state, 1, is_sampled=False)[0]))
    comparisons = {
        label: measure(step if isinstance(measure, Measure) else whole)
        for label, measure in measures.items()
        if measure and (has_flow or not needs_route(measure)) and (moment.key is not None or not needs_key(measure))
    }
    new |= {label: _update_record(carried[label], comparison, t) for label, comparison in comparisons.items()}
    notes = {name: note for comparison in comparisons.values() for name, note in comparison.notes.items()}

    if PLACES in carried:
        found = [_new_place(carried[label], comparisons.get(label)) for label in sorted(measures)]
        new[PLACES] = jnp.minimum(carried[PLACES], jnp.array(found, jnp.int32))

    if variant is not None:
        terms = sums.of_step(step, variant, is_shift_checked="shift" in notes)
        new[SUMS] = {name: old + terms[name] for name, old in carried[SUMS].items()}

    if DISTANCES in carried:
        new[DISTANCES] = _update_max_distances(carried[DISTANCES], step)
        finest = {
            label: jnp.where(comparison.is_measured, comparison.resolution, jnp.inf)
            for label, comparison in comparisons.items()
        }
        new[RESOLUTIONS] = jax.tree.map(jnp.fmin, carried[RESOLUTIONS], carried[RESOLUTIONS] | finest)

    if ledger is not None:
        fingerprints = {name: notes.get(name, old) for name, old in ledger.fingerprints.items()}
        new[LEDGER] = ledger._replace(fingerprints=fingerprints, mean_error=notes.get("mean_error", ledger.mean_error))
    return new


def _new_place(record: Record, comparison: StepComparison | None) -> Any:
    """Return the place of a check's first violation if it is in this step, int32[]."""
    if comparison is None or rounding.PLACE not in comparison.notes:
        return places.NOWHERE
    is_first = comparison.is_measured & ~(comparison.ratio <= 1) & (record.first_violated < 0)
    return jnp.where(is_first, comparison.notes[rounding.PLACE], places.NOWHERE)


def place_of(values: Mapping[str, PyTree], label: str | None) -> np.ndarray | None:
    """Return the places of a check in carried or measured values; None if they have none."""
    return np.asarray(values[PLACES])[..., sorted(values[RESOLUTIONS]).index(label)] if PLACES in values else None


def _update_max_distances(previous: Array, step: Step) -> Array:
    """Update each worker's largest ‖x - v‖² with this step: float32[w] -> float32[w]."""
    distances = squared_lengths(step.info.views, step.params).astype(jnp.float32)
    is_worker_slot = (
        jnp.minimum(step.info.workers, len(previous) - 1)[None] == jnp.arange(len(previous), dtype=jnp.int32)[:, None]
    )
    return jnp.maximum(previous, jnp.max(jnp.where(is_worker_slot, distances[None], -1), axis=1))


def read(carried: dict[str, PyTree]) -> dict[str, PyTree]:
    """Return the carried values that a measurement records."""
    return {name: value for name, value in carried.items() if name not in (LEDGER, ACCOUNTS)}


def _update_record(record: Record, comparison: StepComparison, num_steps: Array) -> Record:
    # unlike a > b, ~(a <= b) is true for NaN
    is_worse = comparison.is_measured & ~(comparison.ratio <= record.worst) & ~jnp.isnan(record.worst)
    is_worse |= comparison.is_measured & (record.worst_step < 0)
    is_violated = comparison.is_measured & ~(comparison.ratio <= 1) & (record.first_violated < 0)
    return Record(
        worst=jnp.where(is_worse, comparison.ratio, record.worst),
        worst_step=jnp.where(is_worse, num_steps, record.worst_step),
        first_violated=jnp.where(is_violated, num_steps, record.first_violated),
        num_steps=record.num_steps + comparison.is_measured.astype(jnp.int32),
    )
