"""Check tables and ring buffers, at a cost that does not grow with their size.

A small table is compared in full, before and after every step. For a large table (see
`ledger.MOST_ROWS`), the checks read only the new state, because XLA could not write a
row in place if the old table were still needed. The ledger replaces the old table:

- A row's fingerprint is taken when the row is written. The row is compared with its
  fingerprint when it is used, when its turn comes (one row per step), and after the
  last step of a run.
- Sums over all rows are computed in audits, every `Plan.period` steps and after the
  last step. If x_t is such a sum, the ledger's x_t moves between audits as `Info`
  reports. So an audit checks all steps since the previous audit.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.custom_batching import custom_vmap

from elastic_jax import base, stacked
from elastic_jax._methods import stored
from elastic_jax._methods.roles import field_name, marked
from elastic_jax.base import Params, PyTree
from elastic_jax.metrics import Moment
from proofs_check.live import ledger, magnitudes, rounding
from proofs_check.live.entries import Block
from proofs_check.live.ledger import Audit, Plan, TableLedger
from proofs_check.live.rounding import NO_FIELDS, RoundingFields, Step, StepComparison


def ledger_of(plan: Plan, state: PyTree, has_route: bool = False) -> TableLedger:
    """Compute the ledger of a state from all its rows."""
    fields = {*plan.written, *(plan.of_route if has_route else ())}
    fingerprints = {
        ledger.name(field, rows): lax.map(ledger.fingerprint, ledger.leaves(state, field, rows))
        for field in fields
        for rows in {leaf.shape[0] for leaf in jax.tree.leaves(getattr(state, field, ()))}
    }
    params, sizes = _global_params_and_sizes(plan, state) if plan.has_mean else ((), [])
    error = ledger.mean_error(*(getattr(state, field) for field in plan.averaged)) if plan.averaged else ()
    return TableLedger(jnp.ones((), bool), fingerprints, params, sizes, error)


def _global_params_and_sizes(plan: Plan, state: PyTree) -> tuple[Params, list[Array]]:
    """Return x, and each leaf's largest magnitude in the tables that sum to x."""
    sizes = magnitudes.of_leaves([getattr(state, field) for field in plan.summed])
    return stacked.wide(plan.algorithm.global_params(state)), sizes


@custom_vmap
def _in_any_seed(is_so: Array) -> Array:
    """Return `is_so`, bool[]; under `vmap`, whether it is true for any seed.

    With a batched condition, `cond` would compute both branches.
    """
    return is_so


_in_any_seed.def_vmap(lambda _size, _is_batched, is_so: (_in_any_seed(jnp.any(is_so)), False))


def measure_step(
    plan: Plan,
    old: TableLedger,
    moment: Moment,
    largest_grad: Array,
    drift: Array,
    fields: RoundingFields = NO_FIELDS,
    blocks: Sequence[Block] | None = None,
) -> tuple[Step, TableLedger]:
    """Measure a step like `rounding.measure_step`, without reading large tables.

    Also return the new ledger, which holds x_{t+1} if it carries x.
    """
    info = moment.info
    new = old._replace(is_known=jnp.ones((), bool))
    is_regular = ((moment.num_steps + 1) % plan.period == 0) | _in_any_seed(~old.is_known)
    audit = Audit(plan, old, is_regular | _is_last(moment), is_regular)
    if not plan.has_mean:
        return rounding.measure_step(moment, largest_grad, drift, audit, (), fields, blocks), new

    updates = stacked.wide(rounding.only_used(info.workers, info.updates))
    move = stacked.add(stacked.weighted_sum(info.weights, updates), info.shift)
    expected = stacked.add(old.params, move)
    new_params, sizes = lax.cond(
        audit.is_due, partial(_global_params_and_sizes, plan, moment.new_state), lambda: (expected, old.sizes)
    )
    params = stacked.where(old.is_known, old.params, stacked.subtract(new_params, move))
    moment = moment._replace(params=stacked.like(params, info.views), new_params=stacked.like(new_params, info.views))
    step = rounding.measure_step(moment, largest_grad, drift, audit, [sizes, old.sizes], fields, blocks)
    next_params, next_sizes = stacked.where(is_regular, (new_params, sizes), (expected, jax.tree.leaves(step.sizes)))
    return step, new._replace(params=next_params, sizes=next_sizes)


def _is_last(moment: Moment) -> Array | bool:
    return False if moment.is_last is None else moment.is_last


def is_large(step: Step, field: str) -> bool:
    """Return whether a field of the state, given by its role, is a large table."""
    if step.audit is None:
        return False
    return field_name(step.state, field) in {*step.audit.plan.fields, *step.audit.plan.of_route}


def workers_of(step: Step, field: str) -> Any:
    """Return the worker of each row of a field, or () if its rows are not workers'."""
    state = stored.unwrap_sweep_state(getattr(step.state, "whole_state", step.state))
    rows = getattr(step.state, field)
    if field_name(step.state, field) not in marked(state, base.Stacked) or not jax.tree.leaves(rows):
        return ()
    return np.arange(stacked.num_rows(rows), dtype=np.int32)


def audited(step: Step, measure: Callable[[], StepComparison]) -> StepComparison:
    """Make a comparison only in the steps that have an audit.

    The steps in between count as measured, because their errors remain in the sums.
    """
    assert step.audit is not None
    return lax.cond(step.audit.is_due, measure, lambda: rounding.close(step, stacked.zeros(step.sizes)))


def is_mean(step: Step, mean: Callable[[PyTree], Params]) -> StepComparison:
    """Check that x equals `mean(state)`, a sum over workers.

    The check is made before every step, or only in audits if the table is large.
    """

    def compare(params: Params, state: PyTree) -> StepComparison:
        return rounding.close(step, stacked.subtract(params, mean(state)), num_terms=step.num_terms)

    if step.audit is None or not step.audit.plan.has_mean:
        return compare(step.params, step.state)
    return audited(step, partial(compare, step.new_params, step.new_state))


def were_read(step: Step, field: str, indices: Array, rows: PyTree, is_used: Array | None = None) -> StepComparison:
    """Check that `rows` [k, ...] are the rows that a table held before the step.

    Args:
        step: the step.
        field: the field of the state that holds the table, [r, ...].
        indices: int32[k], the indices of the rows. An index that is out of range
            violates the check.
        rows: a tree like the parameters. If the leaves have ring buffers of different
            lengths, pass the leaves of one length, and None for the other leaves.
        is_used: bool[k], the rows to compare. By default, all rows are compared.
    """
    step, num_rows, leaves = _select_leaves(step, field, rows)
    is_used = jnp.ones(indices.shape, bool) if is_used is None else is_used
    table = ledger.leaves(step.state, field, num_rows)
    if not is_large(step, field):
        difference = stacked.subtract(leaves, stacked.take_rows(table, indices))
        return rounding.close(step, stacked.only_rows(is_used, difference))

    assert step.audit is not None
    old_ledger = step.audit.ledger
    fingerprints = jax.vmap(ledger.fingerprint)(
        [row.astype(leaf.dtype) for row, leaf in zip(leaves, table, strict=True)]
    )
    written = old_ledger.fingerprints[ledger.name(field_name(step.state, field), num_rows)][indices]
    is_same = (fingerprints == written) | ~old_ledger.is_known
    return rounding.holds(jnp.all(~is_used | (is_same & (indices >= 0) & (indices < num_rows))))


def are_stored(
    step: Step, field: str, indices: Array, row: Callable[[Array], PyTree], *, is_ring: bool = False
) -> StepComparison:
    """Check that the step writes these rows of a table, and changes no other row.

    Args:
        step: the step.
        field: the field of the state that holds the table, [r, ...].
        indices: int32[m], the indices of the rows that are written; -1 for no row.
        row: `row(index int32[]) -> [...]`, the value that is written at an index. It is
            a tree like `rows` in `were_read`.
        is_ring: true if steps write one row after the other. A row's turn to be checked
            then comes just before it is overwritten.
    """
    step, num_rows, _ = _select_leaves(step, field, jax.eval_shape(row, indices[0]))
    old, new = (ledger.leaves(state, field, num_rows) for state in (step.state, step.new_state))
    all_rows = jnp.arange(num_rows, dtype=jnp.int32)
    is_written = jnp.zeros(num_rows, bool).at[jnp.where(indices < 0, num_rows, indices)].set(True, mode="drop")
    if not is_large(step, field):
        expected = stacked.where_rows(is_written, stacked.like(jax.tree.leaves(jax.vmap(row)(all_rows)), old), old)
        return rounding.close(step, stacked.subtract(new, expected), workers=workers_of(step, field))

    def visit_next_row(carry: tuple[Array, Array, list[Array]]) -> tuple[Array, Array, list[Array]]:
        is_pending, fingerprints, errors = carry
        index = jnp.argmax(is_pending).astype(jnp.int32)
        written = stacked.take_row(new, index)
        errors = lax.cond(
            is_written[index],
            lambda: list(map(_worse, errors, stacked.subtract(written, jax.tree.leaves(row(index))))),
            lambda: errors,
        )
        # fingerprint the stored bits: XLA may round the expected row differently wherever it computes it
        return is_pending.at[index].set(False), fingerprints.at[index].set(ledger.fingerprint(written)), errors

    assert step.audit is not None
    name = ledger.name(field_name(step.state, field), num_rows)
    old_ledger = step.audit.ledger
    turn = (indices[0] + 1 if is_ring else step.num_steps) % num_rows
    is_visited = is_written | (all_rows == turn) | _is_last(step.moment) | ~old_ledger.is_known
    start = is_visited, old_ledger.fingerprints[name], stacked.zeros(step.sizes)
    _, new_fingerprints, errors = lax.while_loop(lambda carry: jnp.any(carry[0]), visit_next_row, start)

    is_intact = jnp.all(is_written | (new_fingerprints == old_ledger.fingerprints[name])) | ~old_ledger.is_known
    written = rounding.close(step, [error.astype(leaf.dtype) for error, leaf in zip(errors, new, strict=True)])
    return rounding.with_note(rounding.worst(written, rounding.holds(is_intact)), name, new_fingerprints)


def _worse(error: Array, differences: Array) -> Array:
    return jnp.maximum(error, magnitudes.largest_error(differences))


def _select_leaves(step: Step, field: str, rows: PyTree) -> tuple[Step, int, Sequence[Array]]:
    """Restrict a step to the leaves of `rows` that are not None.

    Return the step with only these leaves' sizes, the length of their table, and the
    leaves themselves.
    """
    structure: Any = jax.tree.structure(step.sizes)
    indices = [index for index, leaf in enumerate(structure.flatten_up_to(rows)) if leaf is not None]
    table = jax.tree.leaves(getattr(step.state, field))
    return rounding.of_leaves(step, indices), table[indices[0]].shape[0], jax.tree.leaves(rows)
