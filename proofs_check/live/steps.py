"""Checks of one step, except for those of the views: how x moves, its updates and memories, and declared limits.

Each function compares two sides within a step t and returns a `Comparison`. `views` checks x_t - v_t^i. Fields
of the state are read by the roles that an invariant gives them; see `elastic_jax.invariants`.
"""

from functools import partial, reduce
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import stacked
from elastic_jax.base import Params, PyTree
from elastic_jax.deadlines import Deadline
from elastic_jax.metrics import Measure
from proofs_check.live import ledger, rounding, tables
from proofs_check.live.messages import unapplied
from proofs_check.live.rounding import Comparison, Step

NEAR = 1e-5
"""Tolerance for sums of weights, enough for rounding of n · (1/n) in any dtype."""


def is_finite(step: Step) -> Comparison:
    """x_t, x_{t+1} and the views in used slots are finite."""
    trees = step.params, step.new_params, rounding.only_used(step.info.workers, step.info.views)
    return rounding.holds(reduce(jnp.logical_and, [jnp.all(jnp.isfinite(leaf)) for leaf in jax.tree.leaves(trees)]))


def has_weights(
    step: Step,
    *,
    num_workers: int,
    num_rows: int | None,
    can_be_less: bool = False,
    in_a_row: int = 1,
    is_of_present: bool = False,
) -> Comparison:
    """The weights of the updates are not negative, 0 in unused slots, and have the right sum.

    - In a parallel step, with one slot for each of the n workers, the sum is at most 1/n for each nonzero weight.
    - If x is the mean of r rows, the sum is 1/r for each nonzero weight.
    - In all other steps the sum is 1, and also if workers leave and return.

    Args:
        step: the step.
        num_workers: n.
        num_rows: r, or None if x is not a mean of rows.
        can_be_less: older gradients may have smaller weights, so that sums may be smaller, too.
        in_a_row: slots for successive gradients of the same worker. They have equal weights, of which only the first
            enters the sum, and all but the first may be unused.
        is_of_present: x is the mean of the workers that are present.
    """
    info = step.info
    is_unused = (info.workers < 0).reshape(-1, in_a_row).at[:, 0].set(False) & (info.weights == 0).reshape(-1, in_a_row)

    def first_of_group(values: Array) -> tuple[Array, Array]:
        """Return the first of every `in_a_row` slots, and whether all other used slots equal theirs."""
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


def has_ages(step: Step, *, max_delay: int | None) -> Comparison:
    """EC:P8 for ages. 0 <= staleness <= min(t, `max_delay`), in steps; without `max_delay` the limit is t."""
    ages = jnp.where(step.info.workers < 0, 0, step.info.staleness)
    limit = step.num_steps if max_delay is None else jnp.minimum(step.num_steps, max_delay)
    return rounding.holds(jnp.all((ages >= 0) & (ages <= limit)))


def has_few_missing(step: Step, *, most: int) -> Comparison:
    """EC:P8 for counts. At most `most` messages are missing from any view or, where workers crash, `most` are dead."""
    counts = step.new_state.counts
    totals = jnp.sum(~counts) if counts.dtype == bool else jnp.sum(counts.reshape(len(counts), -1), axis=1)
    return rounding.holds(jnp.max(totals) <= most)


def moves_by_updates(step: Step, *, has_duals: bool = False) -> Comparison:
    """EC:I1. x_{t+1} - x_t = Σ_k w_k u_k + shift.

    With `has_duals` the step relies on duals whose sum is 0. Rounding errors accumulate in that sum, so that the
    tolerance grows with the number of steps.
    """
    moved = stacked.subtract(stacked.subtract(step.new_params, step.params), step.info.shift)
    difference = stacked.subtract(moved, _weighted_updates(step))
    drift = step.drift if has_duals else 0.0
    return rounding.close(step, difference, num_terms=step.num_terms, drift=drift)


def is_plain(step: Step) -> Comparison:
    """Plain SGD, u = -α g, to a few eps of the largest update. The size of x does not matter here."""
    updates, grads = (rounding.only_used(step.info.workers, rows) for rows in (step.info.updates, step.info.grads))
    expected = stacked.scale(-step.step_size, grads)
    return rounding.close(rounding.relative_to(step, updates), stacked.subtract(updates, expected))


def is_by_layers(step: Step, *, deadline: Deadline, chances: np.ndarray | None) -> Comparison:
    """In layers that a worker reaches before the deadline u = -α g, in all others u = 0.

    Reached layers and the seconds of the step are drawn again from its key, and must agree. With `chances`, layer l is
    scaled by n/(|U_l| (1 - p_l)), for the workers U_l that reach it and the probability p_l that none does.

    Args:
        step: the step.
        deadline: of the variant.
        chances: [n, L], the probability that a worker reaches a layer; None if updates are not scaled.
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


def has_learnt(step: Step) -> Comparison:
    """AD:I1. The new dual is the negative gradient, π_{t+1}^i = -g_t^i, to a few eps of the largest dual."""
    error = stacked.add(step.new_state.duals, step.info.grads)
    return rounding.close(rounding.relative_to(step, step.state.duals, step.new_state.duals), error)


def has_balance(step: Step) -> Comparison:
    """CM:I1. The workers' corrections cancel: the mean of `rows` [n, ...] is 0, or that of `other`, [...] or [n, ...].

    Both fields are updated in every step, so that rounding errors accumulate. The sides are multiplied by α, to compare
    them in parameter units.
    """

    def compare() -> Comparison:
        difference = stacked.worker_mean(step.new_state.rows)
        other = step.new_state.other
        if jax.tree.leaves(other):
            is_stacked = jax.tree.leaves(other)[0].ndim > jax.tree.leaves(difference)[0].ndim
            difference = stacked.subtract(difference, stacked.worker_mean(other) if is_stacked else other)
        difference = stacked.scale(step.step_size, difference)
        return rounding.close(step, difference, num_terms=step.num_terms, drift=step.drift)

    return tables.audited(step, compare) if tables.is_large(step, "rows") else compare()


def is_contracted(step: Step, *, lost: float) -> Comparison:
    """EC:P6. ‖u + α g‖² <= γ ‖α g‖² for u = C(-α g), without error feedback: what C leaves out is lost."""
    uncompressed = stacked.scale(-step.step_size, rounding.only_used(step.info.workers, step.info.grads))
    residuals = stacked.subtract(rounding.only_used(step.info.workers, step.info.updates), uncompressed)
    return rounding.at_most(step, stacked.norms_sq(residuals), lost * stacked.norms_sq(uncompressed))


def has_small_memories(step: Step, *, lost: float) -> Comparison:
    """EC:P7. ‖e_{t+1}‖² <= γ ‖e_t + u_t‖² for workers that sent a message; the memories of the others do not change."""
    workers = step.info.workers
    old = step.state.memories
    new = step.new_state.memories
    all_active = workers.shape[0] == stacked.num_rows(old)
    before, after = (rows if all_active else stacked.take_rows(rows, workers) for rows in (old, new))
    uncompressed_sq = stacked.norms_sq(stacked.add(before, step.info.updates))
    contraction = rounding.at_most(step, stacked.norms_sq(after), lost * uncompressed_sq)
    if all_active:
        return contraction
    others_unchanged = tables.are_stored(step, "memories", workers, partial(stacked.take_row, new))
    return rounding.worst(
        contraction, others_unchanged, tables.were_read(step, "memories", workers, before, workers >= 0)
    )


def has_near_estimates(step: Step, *, lost: float, is_before_mixing: bool) -> Comparison:
    """EC:P6. ‖x^i - x̂_{t+1}^i‖² <= γ ‖x^i - x̂_t^i‖²: an estimate x̂^i moves towards the parameters of worker i.

    If estimates are updated before the mixing, x^i stands for x_t^i + u_t^i, otherwise for x_{t+1}^i.
    """
    state = step.state
    new_state = step.new_state
    rows = stacked.add(state.local_params, step.info.updates) if is_before_mixing else new_state.local_params
    after = stacked.norms_sq(stacked.subtract(rows, new_state.estimates))
    before = stacked.norms_sq(stacked.subtract(rows, state.estimates))
    return rounding.at_most(step, after, lost * before, scale=jnp.max(stacked.norms_sq(rows)))


def keeps_mass(step: Step) -> Comparison:
    """EC:I11. No update is lost: for every worker i, y^i + messages in flight to i + mean memory grows by Σ_k w_k u_k.

    y^i are the parameters with the updates that i has received.
    """
    before = _params_with_missing(step.state, step.num_steps)
    after = _params_with_missing(step.new_state, step.num_steps + 1)
    lost = jax.tree.map(lambda new, old, update: new - old - update[None], after, before, _weighted_updates(step))
    return rounding.close(step, lost, num_terms=step.num_terms)


def has_mean_of_tables(step: Step) -> Comparison:
    """FS:I1. `mean_grad` is the mean of all gradients in the tables, and changes by the mean change of the tables.

    It is updated in every step, so that rounding errors accumulate: at most two eps of the largest gradient per step.
    If the tables are large, the changes are those from one audit to the next.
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
    return comparison._replace(notes={"mean_error": stacked.where(is_regular, error, old_ledger.mean_error)})


def is_bounded(step: Step, *, bound: float, has_drift: bool) -> Comparison:
    """EC:X1. ‖x_t - v_t^i‖² <= `bound` · max ‖g‖² over the run so far, with the variant's α² B² for M = 1."""
    claimed = jnp.sqrt(bound * step.largest_grad)
    # a bound of 0 cannot be the unit of a violation
    return is_within(step, claimed, claimed if bound else longest_update(step), has_drift=has_drift)


def longest_update(step: Step) -> Array:
    """Return the largest ‖u‖ of the step, float32[]."""
    squares = rounding.only_used(step.info.workers, stacked.norms_sq(step.info.updates))
    return jnp.sqrt(jnp.max(squares).astype(jnp.float32))


def is_within(step: Step, claimed: Array, unit: Array, *, has_drift: bool, slack: Any = 0.0) -> Comparison:
    """‖x_t - v_t^i‖ <= `claimed`, up to rounding: a few eps of ‖x_t‖.

    Args:
        step: the step.
        claimed: float[] or float[k], parameter units.
        unit: float[], the length to which the resolution is relative.
        has_drift: x and v are sums that are updated separately, in every step, so that errors accumulate in each of
            the d numbers.
        slack: parameter units, further errors of rounding.
    """
    params = step.params
    distances = jnp.where(step.info.workers < 0, 0, stacked.distances_sq(step.info.views, params))

    norm = jnp.sqrt(stacked.norm_sq(params).astype(jnp.float32))
    slack += rounding.ALLOWANCE * rounding.eps(params) * (norm + claimed)
    if has_drift:
        slack += stacked.num_elements(params) ** 0.5 * step.drift
    if step.audit is not None and step.audit.plan.has_mean:  # roundings since the last audit are missing in x_t
        sizes = [leaf.size * size**2 for leaf, size in zip(*map(jax.tree.leaves, (params, step.sizes)), strict=True)]
        slack += step.audit.plan.period * rounding.eps(params) * jnp.sqrt(sum(sizes))

    comparison = rounding.at_most(step, distances, jnp.broadcast_to((claimed + slack) ** 2, distances.shape))
    return comparison._replace(resolution=comparison.resolution + (jnp.max(slack) / unit).astype(jnp.float32))


def descends(step: Step, *, objective: Measure, smoothness: float) -> Comparison:
    """EC:P1. f(x_{t+1}) - f(x_t) - ⟨∇f(x_t), x_{t+1} - x_t⟩ <= (L/2) ‖x_{t+1} - x_t‖², for f on all training data."""

    def f(params: Params) -> Array:
        return jnp.asarray(objective(step.moment._replace(params=params)))

    moved = stacked.subtract(step.new_params, step.params)
    with jax.default_matmul_precision("highest"):  # by default accelerators round the factors of products
        value, slope = jax.value_and_grad(f)(step.params)
        new_value = f(step.new_params)
    change = new_value - value - stacked.vdot(slope, moved)
    scale = rounding.ALLOWANCE * (jnp.abs(value) + jnp.abs(new_value))
    return rounding.at_most(step, change, smoothness / 2 * stacked.norm_sq(moved), scale=scale)


def _weighted_updates(step: Step) -> PyTree:
    """Σ_k w_k u_k, the weighted sum of the updates of this step: [...]."""
    return stacked.weighted_sum(step.info.weights, rounding.only_used(step.info.workers, step.info.updates))


def _params_with_missing(state: Any, t: Array) -> PyTree:
    """For each worker i, y^i + pending messages or those in flight to i + the mean of the memories: [n, ...]."""
    if jax.tree.leaves(state.pendings):
        return stacked.add(state.received_params, jax.vmap(stacked.worker_mean)(state.pendings))
    shares = jnp.where(state.due_steps >= t, 1.0 / state.due_steps.shape[1], 0.0)
    return stacked.add(state.received_params, unapplied(state, shares))
