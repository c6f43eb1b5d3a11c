"""Check how x moves in one step, the updates and memories, and the declared limits.

Each check compares two sides within a step t and returns a `StepComparison`. The checks of
x_t - v_t^i are in the module `views`. The fields of the state are read by the roles
that an invariant gives them; see `elastic_jax.invariants`.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import stacked
from elastic_jax._core import precision
from elastic_jax._methods import stored
from elastic_jax.base import Params, PyTree
from elastic_jax.deadlines import Deadline
from elastic_jax.metrics import Measure
from elastic_jax.routes._route import squared_length, squared_lengths
from proofs_check.live import ledger, rounding, tables
from proofs_check.live.messages import unapplied
from proofs_check.live.rounding import Step, StepComparison

NEAR = 1e-5
"""Tolerance for sums of weights. It covers the rounding of n · (1/n) in any dtype."""


def is_finite(step: Step, *, fields: Sequence[str] = ()) -> StepComparison:
    """Check that x_t, x_{t+1}, the views in used slots and these fields of the new state are finite.

    Large tables are left out: a row reaches x or a view when it is next read.
    """
    state = stored.unwrap_sweep_state(step.new_state)
    most = max(ledger.MOST_ROWS, 2 * len(step.info.workers)) * stacked.num_elements(step.params)
    trees = (getattr(state, name) for name in fields)
    of_state = (rounding.has_finite_rows(step, tree) for tree in trees if stacked.num_elements(tree) <= most)
    of_views = rounding.are_finite(step, step.info.views, step.info.workers)
    of_params = (rounding.are_finite(step, params) for params in (step.params, step.new_params))
    return rounding.worst(of_views, *of_params, *of_state)


def has_weights(
    step: Step,
    *,
    num_workers: int,
    num_rows: int | None,
    can_be_less: bool = False,
    in_a_row: int = 1,
    is_of_present: bool = False,
) -> StepComparison:
    """Check the weights of the updates.

    The weights must not be negative, must be 0 in unused slots, and must have the right
    sum:

    - In a parallel step, with one slot for each of the n workers, the sum is at most
      1/n for each nonzero weight.
    - If x is the mean of r rows, the sum is 1/r for each nonzero weight.
    - In all other steps the sum is 1. It is also 1 if workers leave and return.

    Args:
        step: the step.
        num_workers: the number of workers, n.
        num_rows: r, or None if x is not a mean of rows.
        can_be_less: true if older gradients may have smaller weights, so that the sum
            may be smaller too.
        in_a_row: the number of slots for successive gradients of the same worker. These
            slots have equal weights, and only the first weight enters the sum. All
            slots but the first may be unused.
        is_of_present: true if x is the mean of the workers that are present.
    """
    info = step.info
    is_unused = (info.workers < 0).reshape(-1, in_a_row).at[:, 0].set(False) & (info.weights == 0).reshape(-1, in_a_row)

    def first_of_group(values: Array) -> tuple[Array, Array]:
        """Return the first slot of each group, and whether all used slots match it."""
        groups = values.reshape(-1, in_a_row)
        return groups[:, 0], jnp.all(is_unused | (groups == groups[:, :1]))

    weights, has_equal_weights = first_of_group(info.weights)
    workers, has_same_worker = first_of_group(info.workers)

    is_worker = (workers >= -1) & (workers < num_workers)
    is_zero = weights == 0
    if is_of_present:
        is_right_sum = jnp.abs(jnp.sum(weights) - 1.0) < NEAR
    elif workers.shape[0] == num_workers:
        is_right_sum = jnp.sum(weights) < jnp.sum(~is_zero) / num_workers + NEAR
    else:
        error = jnp.sum(weights) - (1.0 if num_rows is None else jnp.sum(~is_zero) / num_rows)
        is_right_sum = (error if can_be_less else jnp.abs(error)) < NEAR
    is_right = jnp.where(workers < 0, is_zero, (weights >= 0) & is_right_sum)
    return rounding.holds(has_equal_weights & has_same_worker & jnp.all(is_worker & is_right))


def has_shares(step: Step, *, row_weights: tuple[float, ...], field: str) -> StepComparison:
    """Check that each used slot has the worker that `field` names, and that worker's share of the declared weights."""
    info, workers = step.info, getattr(stored.unwrap_sweep_state(step.moment.state), field)
    shares = jnp.asarray(row_weights, info.weights.dtype)[workers]
    is_right = (info.workers == workers) & (jnp.abs(info.weights - shares / jnp.sum(shares)) < NEAR)
    return rounding.holds(jnp.all(jnp.where(info.workers == -1, info.weights == 0, is_right)))


def has_ages(step: Step, *, max_delay: int | None) -> StepComparison:
    """Check EC:P8 for ages: 0 <= staleness <= min(t, `max_delay`), in steps.

    Without `max_delay`, the limit is t.
    """
    ages = jnp.where(step.info.workers < 0, 0, step.info.staleness)
    limit = step.num_steps if max_delay is None else jnp.minimum(step.num_steps, max_delay)
    return rounding.holds(jnp.all((ages >= 0) & (ages <= limit)))


def has_few_missing(step: Step, *, most: int) -> StepComparison:
    """Check EC:P8 for counts: at most `most` messages are missing from any view.

    If workers can crash, at most `most` workers may be dead instead.
    """
    counts = step.new_state.counts
    totals = jnp.sum(~counts) if counts.dtype == bool else jnp.sum(counts.reshape(len(counts), -1), axis=1)
    return rounding.holds(jnp.max(totals) <= most)


def moves_by_updates(step: Step, *, has_duals: bool = False) -> StepComparison:
    """Check EC:I1: x_{t+1} - x_t = Σ_k w_k u_k + shift.

    `has_duals` says that the step relies on duals whose sum is 0. Rounding errors
    accumulate in that sum, so the tolerance then grows with the number of steps.
    """
    moved = stacked.subtract(stacked.subtract(step.new_params, step.params), step.info.shift)
    difference = stacked.subtract(moved, _weighted_updates(step))
    drift = step.drift if has_duals else 0.0
    return rounding.close(step, difference, num_terms=step.num_terms, drift=drift)


def is_plain(step: Step) -> StepComparison:
    """Check plain SGD, u = -α g, to a few eps of the largest update.

    The magnitude of x does not affect the tolerance.
    """
    updates, grads = (rounding.only_used(step.info.workers, rows) for rows in (step.info.updates, step.info.grads))
    expected = stacked.scale(-step.step_size, grads)
    return rounding.close(rounding.relative_to(step, updates), stacked.subtract(updates, expected))


def is_by_layers(step: Step, *, deadline: Deadline, chances: np.ndarray | None) -> StepComparison:
    """Check that u = -α g in the layers that a worker reaches before the deadline.

    In all other layers, u must be 0. The reached layers and the duration of the step
    are drawn again from the step's key, and must agree with what the step reports.

    With `chances`, layer l is scaled by n/(|U_l| (1 - p_l)). Here U_l is the set of
    workers that reach the layer, and p_l is the probability that no worker reaches it.

    Args:
        step: the step.
        deadline: the variant's deadline.
        chances: [n, L], the probability that a worker reaches a layer; None if updates
            are not scaled.
    """
    info = step.info
    n = len(info.workers)
    num_layers = len(jax.tree.leaves(step.params))
    depths, seconds = deadline.draw(step.schedule_key, step.num_steps, n, num_layers)

    # back-propagation starts at the last layer, so that a worker of depth d reaches the last d layers
    layers = jnp.arange(num_layers, dtype=jnp.int32)
    is_reached = layers[None] + depths[:, None] >= num_layers
    factors = is_reached.astype(float)  # float64 if the parameters can be
    if chances is not None:
        counts = jnp.maximum(jnp.sum(is_reached, axis=0), 1).astype(float)
        factors = factors * (n / counts * jnp.asarray(1 / (1 - np.prod(1 - chances, axis=0)), float))[None]
    factors = factors[:, np.argsort(step.layer_order())]

    expected = stacked.scale_layers(factors, stacked.scale(-step.step_size, info.grads))
    return rounding.worst(
        rounding.close(rounding.relative_to(step, info.updates), stacked.subtract(info.updates, expected)),
        rounding.holds(info.elapsed == seconds),
    )


def has_learnt(step: Step) -> StepComparison:
    """Check AD:I1: the new dual is the negative gradient, π_{t+1}^i = -g_t^i.

    The tolerance is a few eps of the largest dual.
    """
    error = stacked.add(step.new_state.duals, step.info.grads)
    return rounding.close(rounding.relative_to(step, step.state.duals, step.new_state.duals), error)


def has_balance(step: Step, *, weights: Sequence[float] | None = None) -> StepComparison:
    """Check CM:I1: the workers' corrections cancel.

    The mean of the field `rows` [n, ...] must be 0. If there is a field `other`, the
    mean must instead equal `other` [...], or the mean of `other` [n, ...].

    Both fields are updated in every step, so rounding errors accumulate. Both sides are
    multiplied by α, to compare them in parameter units.
    """

    def compare() -> StepComparison:
        rows = step.new_state.rows
        difference = stacked.worker_mean(rows) if weights is None else stacked.weighted_sum(jnp.asarray(weights), rows)
        other = step.new_state.other
        if jax.tree.leaves(other):
            is_stacked = jax.tree.leaves(other)[0].ndim > jax.tree.leaves(difference)[0].ndim
            difference = stacked.subtract(difference, stacked.worker_mean(other) if is_stacked else other)
        difference = stacked.scale(step.step_size, difference)
        return rounding.close(step, difference, num_terms=step.num_terms, drift=step.drift)

    return tables.audited(step, compare) if tables.is_large(step, "rows") else compare()


def is_contracted(step: Step, *, lost: float) -> StepComparison:
    """Check EC:P6: ‖u + α g‖² <= γ ‖α g‖² for the compressed update u = C(-α g).

    This is the case without error feedback, in which the residual of C is lost.
    """
    uncompressed = stacked.scale(-step.step_size, rounding.only_used(step.info.workers, step.info.grads))
    residuals = stacked.subtract(rounding.only_used(step.info.workers, step.info.updates), uncompressed)
    return rounding.at_most(step, squared_lengths(residuals), lost * squared_lengths(uncompressed))


def has_small_memories(step: Step, *, lost: float) -> StepComparison:
    """Check EC:P7: ‖e_{t+1}‖² <= γ ‖e_t + u_t‖² for workers that sent a message.

    The error memories of the other workers must not change.
    """
    workers = step.info.workers
    old = step.state.memories
    new = step.new_state.memories
    all_active = workers.shape[0] == stacked.num_rows(old)
    before, after = (rows if all_active else stacked.take_rows(rows, workers) for rows in (old, new))
    uncompressed_sq = squared_lengths(stacked.add(before, step.info.updates))
    contraction = rounding.at_most(step, squared_lengths(after), lost * uncompressed_sq)
    if all_active:
        return contraction
    others_unchanged = tables.are_stored(step, "memories", workers, partial(stacked.take_row, new))
    return rounding.worst(
        contraction, others_unchanged, tables.were_read(step, "memories", workers, before, workers >= 0)
    )


def has_near_estimates(step: Step, *, lost: float, is_before_mixing: bool) -> StepComparison:
    """Check EC:P6: ‖x^i - x̂_{t+1}^i‖² <= γ ‖x^i - x̂_t^i‖².

    In words, the estimate x̂^i moves towards the parameters x^i of worker i. If the
    estimates are updated before the mixing, x^i stands for x_t^i + u_t^i. Otherwise it
    stands for x_{t+1}^i.
    """
    state = step.state
    new_state = step.new_state
    rows = stacked.add(state.local_params, step.info.updates) if is_before_mixing else new_state.local_params
    after = squared_lengths(stacked.subtract(rows, new_state.estimates))
    before = squared_lengths(stacked.subtract(rows, state.estimates))
    return rounding.at_most(step, after, lost * before, scale=jnp.max(squared_lengths(rows)))


def keeps_mass(step: Step) -> StepComparison:
    """Check EC:I11: no update is lost.

    Let y^i be the parameters with the updates that worker i has received. For every
    worker i, add y^i, the messages in flight to i and the mean error memory. This sum
    must grow by Σ_k w_k u_k.
    """
    before = _params_with_missing(step.state, step.num_steps)
    after = _params_with_missing(step.new_state, step.num_steps + 1)
    lost = jax.tree.map(lambda new, old, update: new - old - update[None], after, before, _weighted_updates(step))
    return rounding.close(step, lost, num_terms=step.num_terms)


def has_mean_of_tables(step: Step) -> StepComparison:
    """Check FS:I1: `mean_grad` is the mean of all gradients in the tables.

    `mean_grad` must also change by the mean change of the tables. If the tables are
    large, the changes are taken from one audit to the next.

    `mean_grad` is updated in every step, so rounding errors accumulate. Each step adds
    at most two eps of the largest gradient.
    """
    state = step.state
    new_state = step.new_state
    n, q = jax.tree.leaves(state.tables)[0].shape[:2]
    max_norm = jnp.sqrt(step.largest_grad)
    step_drift = 2 * rounding.eps(step.params) * max_norm
    close = partial(rounding.close, step._replace(sizes=jax.tree.map(lambda _: max_norm, step.sizes)), num_terms=n * q)
    t = step.num_steps.astype(jnp.float32)

    if step.audit is None or not tables.is_large(step, "tables"):
        changes = stacked.subtract(new_state.tables, state.tables)
        mean_change = stacked.weighted_sum(jnp.full((n, q), 1.0 / (n * q)), changes, num_axes=2)
        moved = stacked.subtract(new_state.mean_grad, state.mean_grad)
        step_comparison = close(stacked.subtract(moved, mean_change))
        return rounding.worst(
            step_comparison, close(ledger.mean_error(state.mean_grad, state.tables), drift=t * step_drift)
        )

    plan, old_ledger, is_due, is_regular = step.audit
    error = jax.lax.cond(
        is_due, partial(ledger.mean_error, new_state.mean_grad, new_state.tables), lambda: old_ledger.mean_error
    )
    change = stacked.subtract(error, stacked.where(old_ledger.is_known, old_ledger.mean_error, error))
    comparison = rounding.worst(close(change, drift=plan.period * step_drift), close(error, drift=(t + 1) * step_drift))
    return rounding.with_note(comparison, "mean_error", stacked.where(is_regular, error, old_ledger.mean_error))


def is_bounded(step: Step, *, bound: float, has_drift: bool) -> StepComparison:
    """Check EC:X1: ‖x_t - v_t^i‖² <= `bound` · max ‖g‖².

    The maximum is over the run so far. `bound` is the variant's α² B² for M = 1.
    """
    claimed = jnp.sqrt(bound * step.largest_grad)
    # The claim is carried in float32, and rounded six times by half an eps. The allowance of float64 parameters would
    # not cover that if the bound is attained.
    eps = float(np.finfo(np.float32).eps)
    slack = 3 * eps * claimed if rounding.eps(step.params) < eps else 0.0
    # a bound of 0 cannot be the unit of a violation
    return is_within(step, claimed, claimed if bound else longest_update(step), has_drift=has_drift, slack=slack)


def longest_update(step: Step) -> Array:
    """Return the largest ‖u‖ of the step, float32[]."""
    squares = rounding.only_used(step.info.workers, squared_lengths(step.info.updates))
    return jnp.sqrt(jnp.max(squares).astype(jnp.float32))


def is_within(step: Step, claimed: Array, unit: Array, *, has_drift: bool, slack: Any = 0.0) -> StepComparison:
    """Check that ‖x_t - v_t^i‖ <= `claimed`, up to a few eps of ‖x_t‖.

    Args:
        step: the step.
        claimed: float[] or float[k], the bound, in parameter units.
        unit: float[], the length to which the resolution is relative.
        has_drift: true if x and v are sums that are updated separately in every step.
            Rounding errors then accumulate in each of the d coordinates.
        slack: an allowance for further rounding errors, in parameter units.
    """
    params = step.params
    distances = jnp.where(step.info.workers < 0, 0, squared_lengths(step.info.views, params))

    norm = jnp.sqrt(squared_length(params).astype(jnp.float32))
    slack += rounding.ALLOWANCE * rounding.eps(params) * (norm + claimed)
    if has_drift:
        slack += stacked.num_elements(params) ** 0.5 * step.drift
    if step.audit is not None and step.audit.plan.has_mean:  # roundings since the last audit are missing in x_t
        sizes = [leaf.size * size**2 for leaf, size in zip(*map(jax.tree.leaves, (params, step.sizes)), strict=True)]
        slack += step.audit.plan.period * rounding.eps(params) * jnp.sqrt(sum(sizes))

    comparison = rounding.at_most(step, distances, jnp.broadcast_to((claimed + slack) ** 2, distances.shape))
    return comparison._replace(resolution=comparison.resolution + (jnp.max(slack) / unit).astype(jnp.float32))


def descends(step: Step, *, objective: Measure, smoothness: float) -> StepComparison:
    """Check EC:P1, the descent lemma, with f evaluated on all training data.

    The lemma says f(x_{t+1}) - f(x_t) - ⟨∇f(x_t), x_{t+1} - x_t⟩ <= (L/2)
    ‖x_{t+1} - x_t‖².
    """

    def f(params: Params) -> Array:
        with precision.model(None):  # the lemma is about x, and not about its rounded copy
            return jnp.asarray(objective(step.moment._replace(params=params)))

    moved = stacked.subtract(step.new_params, step.params)
    with jax.default_matmul_precision("highest"):  # by default accelerators round the factors of products
        value, slope = jax.value_and_grad(f)(step.params)
        new_value = f(step.new_params)
    change = new_value - value - stacked.vdot(slope, moved)
    scale = rounding.ALLOWANCE * (jnp.abs(value) + jnp.abs(new_value))
    return rounding.at_most(step, change, smoothness / 2 * squared_length(moved), scale=scale)


def _weighted_updates(step: Step) -> PyTree:
    """Σ_k w_k u_k, the weighted sum of the updates of this step: [...]."""
    return stacked.weighted_sum(step.info.weights, rounding.only_used(step.info.workers, step.info.updates))


def _params_with_missing(state: Any, t: Array) -> PyTree:
    """Return y^i plus all that worker i is still missing, for each i: [n, ...].

    A worker is missing either its pending messages, or the messages in flight to it and
    the mean of the error memories.
    """
    if jax.tree.leaves(state.pendings):
        return stacked.add(state.received_params, jax.vmap(stacked.worker_mean)(state.pendings))
    shares = jnp.where(state.due_steps >= t, 1.0 / state.due_steps.shape[1], 0.0)
    return stacked.add(state.received_params, unapplied(state, shares))
