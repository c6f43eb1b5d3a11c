"""Compare the two sides of a statement, allowing for rounding in the dtype of the run.

The tolerances are derived, not tuned. One operation rounds its result by at most half
an eps of the result's magnitude.

Let s be the size of one entry of the parameters: its largest magnitude in all rows that a
step stores, or the largest magnitude that the step sends in the entry's leaf, if that is
more. Two ways to compute the entry then differ by at most

    ALLOWANCE · eps · s         eight operations on numbers of up to 4 s, half an eps each
    + 2 · num_terms · eps · s   the sums on both sides: one of m terms with weights w is off by (m / 2) eps s Σ|w|
    + drift                     if a side is updated in every step: the errors of all steps so far

The first two terms do not depend on earlier steps, so the last step of a run is checked
as strictly as the first.

Where entries are mixed, as by a rotation, s is the largest size in the leaf; see
`entry_mixing`. So it is in a state with a large table, of which only the rows that a
check uses count.

Squared norms are sums over d numbers, computed in blocks. Their relative error is at
most λ √d eps, with λ = 8 (Higham and Mary, A new approach to probabilistic rounding
error analysis, 2019).

An entry gets the allowance of the largest update in its leaf if that is more than its
own. All entries get the allowance of their leaf's largest where entries are mixed, as
by Muon, PowerSGD or a clipped outer step, and in states with a large table of rows. An
equality's smallest detectable error holds for at least 90 % of the compared entries.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial, reduce
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import base, stacked
from elastic_jax._core import arrays
from elastic_jax._methods import layers
from elastic_jax.base import PyTree
from elastic_jax.metrics import Moment
from elastic_jax.routes._route import squared_lengths
from proofs_check.live import entries, lockstep, magnitudes, places
from proofs_check.live.entries import Block
from proofs_check.live.ledger import Audit
from proofs_check.live.magnitudes import largest_error, max_abs, maximum

ALLOWANCE = 16
"""The basic tolerance in eps · s: eight operations, each off by half an eps of 4 s."""

OF_NORMS = 8
"""The factor λ in the tolerance for squared norms.

The relative error of a sum of d squares exceeds λ √d eps with a probability of at most
2 exp(-λ² / 2) = 3e-14.
"""


HIDDEN_SHARE = 0.1
"""The resolution of an equality holds for all but this share of the compared entries.

By Markov's inequality, at most this share has more than ten times the mean tolerance.
"""
ENTRIES = "entries"
"""The key of a step's `Entries` in `Step.declared`."""
PLACE = "place"
"""The key in `StepComparison.notes` of the first place that violates it; see `places`."""


@dataclass(frozen=True)
class Entries:
    """The entries that the checks of a step compare."""

    blocks: Sequence[Block]
    sizes: Sequence[Array] | None = None
    """The size s of each entry, as float32 blocks; None if the leaves' sizes apply."""
    leaf_sizes: PyTree = None
    """The `Step.sizes` that `sizes` refine. If a check replaces these, `sizes` are void."""
    indices: Sequence[int] | None = None
    """The leaves of the parameters that the step has kept; None for all."""


class RoundingFields(NamedTuple):
    """The fields of a state that determine the rounding errors of a step."""

    kept: tuple[str, ...] = ()
    """Fields whose values are as large as the parameters."""
    sent: tuple[str, ...] = ()
    """Fields whose values are as large as updates."""
    num_terms: float = 0.0
    """Number of terms in the sums over these fields' rows, each times its total weight."""
    num_memories: int = 0
    """Number of error memories e^i in the sum (1/k) Σ_i e^i, for k active workers."""


NO_FIELDS = RoundingFields()


class Step(NamedTuple):
    """One step of a run, as the checks see it.

    A `Step` holds the magnitudes of the step's values, and the quantities that the
    checks accumulate over the run. The fields of its `Moment`, such as `state`, are
    available as attributes. So are the variant's declared arguments, such as
    `step_size`.
    """

    moment: Moment
    sizes: PyTree
    """The largest magnitude in x_t, x_{t+1}, both states and the updates.

    There is one float32[] for each leaf of the parameters.
    """
    largest_grad: Array
    """float32[], squared gradient units. The largest ‖g‖² so far, this step included."""
    drift: Array
    """float32[], parameter units. A bound on the rounding error accumulated so far.

    It applies to a sum that is updated in every step.
    """
    declared: Mapping[str, Any] = {}
    """The arguments bound in the variant's functions, plus what `routed.advance` adds."""
    audit: Audit | None = None
    """The ledger of the large tables, or None if there are none; see `tables`."""
    largest_update: Any = np.float32(0)
    """float32[], parameter units. The largest magnitude in the updates of this step."""
    num_terms: float = 0.0
    """Number of terms in the sums for x_t, a view and the updates.

    Each count is multiplied by the total weight of its sum.
    """

    def __getattr__(self, name: str) -> Any:
        if name in Moment._fields:
            return getattr(self.moment, name)
        if name in self.declared:
            return self.declared[name]
        raise AttributeError(name)

    def layer_order(self) -> list[int]:
        """Return the indices of the leaves, from the first layer to the last.

        Without the argument `leaf_order`, the leaves keep their order in the tree.
        """
        return layers.order(
            self.declared.get("oracle"), self.params, self.data, self.declared.get("leaf_order", "names")
        )

    @property
    def schedule_key(self) -> Array:
        """The key with which the schedule of this step can be drawn again."""
        return base.split_key(self.key).schedule


class StepComparison(NamedTuple):
    """The result of comparing two sides of a statement in one step."""

    ratio: Array
    """float32[]. The statement is violated if this ratio is above 1 or NaN.

    For an equality, it is the difference of the two sides divided by the tolerance. For
    an inequality, it is the measured value divided by the claimed bound.
    """
    is_measured: Array
    """bool[]. True if the comparison could have failed.

    It is False if values are not finite, or if both sides are zero.
    """
    notes: Mapping[str, PyTree] = {}
    """Side results of the comparison, by name.

    The ledger takes new fingerprints and `mean_error` from here. The key `shift` tells
    the sums that the step's shift was compared.
    """
    resolution: Any = np.float32(0)
    """float32[]. The smallest violation that the comparison would notice.

    For an equality it holds for most entries, see `HIDDEN_SHARE`. It is relative to the
    largest update, and infinite in a step without updates. For an inequality it is
    relative to the bound. For a condition it is 0.
    """


def measure_step(
    moment: Moment,
    largest_grad: Array,
    drift: Array,
    audit: Audit | None = None,
    sizes: Sequence[PyTree] = (),
    fields: RoundingFields = NO_FIELDS,
    blocks: Sequence[Block] | None = None,
    *,
    is_entrywise: bool = False,
    bounds_drift: bool = False,
) -> Step:
    """Return the `Step` for a moment, with the magnitudes that tolerances depend on.

    Args:
        moment: the moment of the step.
        largest_grad: float32[], the `largest_grad` of the previous `Step`, or 0.
        drift: float32[], the `drift` of the previous `Step`, or 0.
        audit: names the large tables, which are not read. The views and `sizes` are
            used instead.
        sizes: the magnitudes of further values, each with one float32[] for every leaf
            of the parameters.
        fields: the fields of the state whose magnitudes count.
        blocks: the entries to compare; by default all.
        is_entrywise: true if the step does not mix entries, so that each has its own size.
        bounds_drift: true if a bound on whole views needs the drift. Otherwise the drift
            is that of the compared entries.
    """
    info = moment.info
    updates = only_used(info.workers, info.updates)
    large_fields = frozenset() if audit is None else audit.plan.fields
    kept_trees = _params_like_fields(moment, fields.kept, large_fields)
    stored_trees = [moment.params, moment.new_params, *kept_trees, *sizes]
    if large_fields.intersection(fields.kept) or not kept_trees:
        stored_trees.append(only_used(info.workers, info.views))
    sent_trees = [updates, *_params_like_fields(moment, fields.sent, large_fields)]
    k = len(info.workers)
    num_terms = k + fields.num_terms + fields.num_memories**2 / k
    stored_sizes = magnitudes.of_leaves(stored_trees)
    sent_sizes = magnitudes.of_leaves(sent_trees)

    leaf_sizes = jax.tree.unflatten(
        jax.tree.structure(moment.params), [jnp.maximum(*pair) for pair in zip(stored_sizes, sent_sizes, strict=True)]
    )

    blocks = entries.blocks_of(jax.tree.leaves(moment.params)) if blocks is None else blocks
    compared = Entries(blocks)
    if is_entrywise:
        stored, sent = (
            [magnitudes.of_entries(block, trees) for block in blocks] for trees in (stored_trees, sent_trees)
        )
        pairs = zip(blocks, stored, sent, strict=True)
        entry_sizes = [magnitudes.larger(kept, block.largest_of_leaf(moved)) for block, kept, moved in pairs]
        compared = Entries(blocks, entry_sizes, leaf_sizes)
        if not bounds_drift:
            stored_sizes, sent_sizes = ([jnp.max(part) for part in parts] for parts in (stored, sent))

    # x and a copy of it are rounded by half an eps each, and so are the sums that are added to them
    step_drift = eps(moment.params) * (maximum(stored_sizes) + num_terms * maximum(sent_sizes))
    grads_sq = only_used(info.workers, squared_lengths(info.grads))
    return Step(
        moment=moment,
        sizes=leaf_sizes,
        largest_grad=jnp.maximum(largest_grad, jnp.max(grads_sq).astype(jnp.float32)),
        drift=drift + step_drift,
        declared={ENTRIES: compared},
        audit=audit,
        largest_update=maximum([jnp.max(magnitudes.of_entries(block, [updates])) for block in blocks]),
        num_terms=num_terms,
    )


def entries_of(step: Step) -> Entries:
    """Return the entries that a step compares; all of them, if it does not say."""
    compared: Entries = step.declared.get(ENTRIES) or Entries(entries.blocks_of(jax.tree.leaves(step.params)))
    return compared if compared.leaf_sizes is step.sizes else replace(compared, sizes=None)


def with_entries(step: Step, compared: Entries) -> Step:
    """Return the step with other entries, whose sizes refine `step.sizes`."""
    return step._replace(declared={**step.declared, ENTRIES: replace(compared, leaf_sizes=step.sizes)})


def relative_to(step: Step, *trees: PyTree) -> Step:
    """Return the step with tolerances relative to each leaf's largest magnitude in `trees`."""
    return step._replace(sizes=jax.tree.unflatten(jax.tree.structure(step.sizes), magnitudes.of_leaves(trees)))


def including(step: Step, *trees: PyTree) -> Step:
    """Return the step with tolerances that also cover the magnitudes in `trees`."""
    compared = entries_of(step)
    if compared.sizes is not None and trees:
        pairs = zip(compared.blocks, compared.sizes, strict=True)
        compared = replace(
            compared, sizes=[magnitudes.larger(sizes, magnitudes.of_entries(block, trees)) for block, sizes in pairs]
        )
    return with_entries(relative_to(step, step.sizes, *trees), compared)


def as_mixed_in(step: Step, tree: PyTree) -> Step:
    """Return the step with the sizes of the leaves, if computing `tree` mixes entries."""
    compared = entries_of(step)
    if compared.sizes is None:
        return step
    of_leaves = [block.spread(jax.tree.leaves(step.sizes)) for block in compared.blocks]
    return with_entries(step, replace(compared, sizes=lockstep.unless_mixed(tree, compared.sizes, of_leaves)))


def of_leaves(step: Step, indices: Sequence[int]) -> Step:
    """Return the step for comparisons of only these leaves, which are given as a list."""
    sizes = jax.tree.leaves(step.sizes)
    compared = entries_of(step)
    if len(indices) < len(sizes):
        leaves = jax.tree.leaves(step.params)
        blocks = entries.blocks_of(
            [leaves[index] for index in indices],
            is_sampled=any(max(block.strides) > 1 for block in compared.blocks),
            is_split=any(block.is_split for block in compared.blocks),
        )
        compared = Entries(blocks, indices=indices)
    return with_entries(step._replace(sizes=[sizes[index] for index in indices]), compared)


def close(
    step: Step, difference: PyTree, *, num_terms: float = 0.0, drift: Array | float = 0.0, workers: Any = None
) -> StepComparison:
    """Check an equality: in every compared entry, rounding must explain the difference.

    Args:
        step: the step.
        difference: [...] or [k, ...], one side minus the other, with the same leaves as
            the parameters. A leaf may also be reduced to its largest magnitude.
        num_terms: `step.num_terms` if a side sums over workers, messages or steps,
            otherwise 0.
        drift: parameter units. `step.drift` if a side is updated from step to step,
            otherwise 0.
        workers: int32[k], the worker of each row, or () if the rows are not workers'. By
            default the rows are the slots of the step.
    """
    leaves = jax.tree.leaves(difference)
    compared = entries_of(step)
    has_entries = all(block.fits(leaves) for block in compared.blocks)
    if not has_entries:
        leaves = [largest_error(leaf).astype(leaf.dtype) for leaf in leaves]
        compared = Entries(entries.blocks_of(leaves), indices=compared.indices)
    sizes = compared.sizes or [block.spread(jax.tree.leaves(step.sizes)) for block in compared.blocks]
    workers = _slots(step) if workers is None else workers

    located, largest_sizes, limits, totals = [], [], [], []
    for block, size in zip(compared.blocks, sizes, strict=True):
        errors = block.gather(leaves)
        relative = (ALLOWANCE + 2 * num_terms) * eps(errors)
        # the limit of a float64 entry that is 0, as in a layer that no worker reached, would be 0 in float32
        absolute = drift + max(1e3 * float(jnp.finfo(errors.dtype).tiny), float(np.finfo(np.float32).tiny))
        located.append(_locate(block, errors, relative * size + absolute, workers, compared.indices))

        size = block.without_padding(jnp.broadcast_to(size, errors.shape[errors.ndim - len(block.axes) :]))
        largest_sizes.append(jnp.max(size))
        limits.append(relative * largest_sizes[-1] + absolute)
        totals.append(relative * jnp.sum(size) + absolute * block.size)

    comparison = worst(holds(np.True_), *located)
    limit = maximum(limits)
    if has_entries:
        num_entries = max(1, sum(block.size for block in compared.blocks))
        limit = jnp.minimum(limit, sum(totals) / float(num_entries * HIDDEN_SHARE))
    largest = maximum(largest_sizes)
    is_finite = jnp.isfinite(largest) & ~jnp.isnan(limit)
    return comparison._replace(
        is_measured=is_finite & ~((largest == 0) & (comparison.ratio == 0)),
        resolution=jnp.where(step.largest_update > 0, limit / step.largest_update, jnp.inf).astype(jnp.float32),
    )


def _locate(
    block: Block, errors: Array, allowed: Array, workers: Any, indices: Sequence[int] | None = None
) -> StepComparison:
    """Compare the errors in a block with their tolerances. `indices` is as in `Entries`."""
    ratios = errors.astype(jnp.float32) / jnp.broadcast_to(allowed, errors.shape)
    leaves = block.leaf_of_entry if indices is None else np.array(indices)[block.leaf_of_entry]
    has_rows = errors.ndim > len(block.axes) and len(errors) == len(workers)
    ratio, place = places.first_violation(ratios, leaves, workers if has_rows else ())
    return StepComparison(ratio, jnp.ones((), bool), {PLACE: place})


def has_finite_rows(step: Step, field: PyTree) -> StepComparison:
    """Check all entries of a field's trees that are like the parameters, with any leading axes."""
    sums = [
        jnp.sum(magnitudes.zero_sums(block, leaves)[0])
        for (leaves,) in _split_subtrees(step, field)[0]
        for block in entries_of(step).blocks
    ]
    return holds(jnp.asarray(sum(sums) == 0))


def are_finite(step: Step, tree: PyTree, workers: Any = ()) -> StepComparison:
    """Check that all entries of a tree like the parameters are finite, without sampling.

    With `workers`, int32[k], the tree is [k, ...], and unused slots are ignored.
    """
    leaves = jax.tree.leaves(tree)
    comparisons = []
    for block in entries_of(step).blocks:
        sums, indices = magnitudes.zero_sums(block, leaves)
        ratio, place = places.first_violation(only_used(workers, sums) if len(workers) else sums, indices, workers)
        comparisons.append(with_note(holds(ratio == 0), PLACE, place))
    return worst(holds(np.True_), *comparisons)


def at_most(step: Step, measured: Array, claimed: Array, *, scale: Array | float = 0.0) -> StepComparison:
    """Check that `measured` <= `claimed` in every element, up to rounding.

    The two arrays hold squared norms or function values.

    Args:
        step: the step. The number of parameters and their dtypes determine the rounding
            error of a sum over the parameters.
        measured: float[...], the left side.
        claimed: float[...], the right side.
        scale: the magnitude of the terms, if terms cancel in one of the sides.
    """
    relative = OF_NORMS * stacked.num_elements(step.params) ** 0.5 * eps(step.params)
    tiny = max(float(jnp.finfo(leaf.dtype).tiny) for leaf in jax.tree.leaves(step.params))
    with jax.numpy_dtype_promotion("standard"):
        allowed = claimed + relative * (jnp.abs(claimed) + scale) + 1e3 * tiny
        ratios = jnp.where(measured <= 0, 0.0, measured / allowed).astype(jnp.float32)
    is_finite = jnp.all(jnp.isfinite(allowed))
    is_measured = is_finite & jnp.any((measured != 0) | (claimed != 0))
    workers = _slots(step)
    ratio, place = places.first_violation(ratios, places.NO_LEAF, workers if ratios.shape == (len(workers),) else ())
    return StepComparison(ratio, is_measured, {PLACE: place}, np.float32(relative))


def _slots(step: Step) -> Any:
    """Return the worker in each slot of a step, int32[k]."""
    return step.info.workers if hasattr(step.moment, "info") else ()


def same(
    actual: PyTree,
    expected: PyTree,
    *sources: PyTree,
    num_terms: int = 0,
    params: PyTree = (),
    step: Step | None = None,
    workers: Any = (),
) -> StepComparison:
    """Compare any two trees: integers exactly, floats up to rounding, keys not at all.

    Args:
        actual: a tree of arrays.
        expected: a tree whose leaves can be broadcast to the leaves of `actual`.
        sources: the trees from which `expected` was computed. Rounding is relative to
            the largest finite magnitude in a leaf.
        num_terms: the number of terms in the sums of that computation.
        params: the parameters, if the computation was only as precise as their dtype.
        step: with it, subtrees like the parameters are compared in the step's entries.
        workers: int32[k], the worker of each row, if the rows are workers'.
    """
    subtrees, leaves = _split_subtrees(step, actual, expected, *sources)
    comparisons = [holds(jnp.array(True))]
    for block in entries_of(step).blocks if step else ():
        for trees in subtrees:
            errors, finite = _errors_and_operands(*map(block.gather, trees))
            size = block.largest_of_leaf(magnitudes.over_rows(block, finite))
            relative, allowed = _tolerance(errors.dtype, size, num_terms, params)
            comparisons.append(_locate(block, errors, allowed, workers)._replace(resolution=relative))

    for leaf, expected_leaf, *source_leaves in leaves:
        if arrays.has_float_dtype(leaf):
            errors, finite = _errors_and_operands(leaf, expected_leaf, *source_leaves)
            relative, allowed = _tolerance(errors.dtype, max_abs(*finite), num_terms, params)
            comparisons.append(StepComparison(largest_error(errors) / allowed, jnp.ones((), bool), resolution=relative))
        elif not arrays.has_key_dtype(leaf):
            comparisons.append(holds(jnp.all(leaf == jnp.asarray(expected_leaf).astype(leaf.dtype))))
    return worst(*comparisons)


def _errors_and_operands(actual: Array, expected: Any, *sources: Array) -> tuple[Array, list[Array]]:
    """Return |actual - expected|, and the expected and source values that are finite."""
    target = jnp.asarray(expected).astype(actual.dtype)
    errors = jnp.where(jnp.isnan(target) | (actual == target), 0, jnp.abs(actual - target))
    return errors, [jnp.where(jnp.isfinite(values), values, 0) for values in (target, *sources)]


def _tolerance(dtype: Any, size: Array, num_terms: int, params: PyTree) -> tuple[Any, Array]:
    """Return the relative and the absolute tolerance of `same`."""
    tiny = max(float(jnp.finfo(each).tiny) for each in (dtype, jnp.float32))
    relative = (ALLOWANCE + 2 * num_terms) * max(float(jnp.finfo(dtype).eps), eps((size, params)))
    return np.float32(relative), relative * size + 1e3 * tiny


def _split_subtrees(step: Step | None, *trees: PyTree) -> tuple[list[Any], list[Any]]:
    """Split trees with corresponding leaves into subtrees like the parameters, and the rest.

    Returns:
        For each such subtree, its leaves in each tree; and for each other leaf, the leaf
        in each tree.
    """
    columns = list(zip(*map(jax.tree.leaves, trees), strict=True))
    if step is None:
        return [], columns

    is_like_params = partial(entries.is_like, step.params)

    def fits(leaves: Sequence[Any]) -> bool:
        are_floats = all(isinstance(leaf, Array) and arrays.has_float_dtype(leaf) for leaf in leaves)
        return are_floats and all(block.fits(leaves) for block in entries_of(step).blocks)

    subtrees, others = [], []
    remaining = iter(columns)
    for node in jax.tree.leaves(trees[0], is_leaf=is_like_params):
        own = [next(remaining) for _ in jax.tree.leaves(node)]
        versions = list(zip(*own, strict=True))
        if is_like_params(node) and all(map(fits, versions)):
            subtrees.append(versions)
        else:
            others += own
    return subtrees, others


def holds(is_so: Array | np.bool_) -> StepComparison:
    """Turn a condition, bool[], into a comparison: ratio 0 if true, else infinity."""
    return StepComparison(jnp.where(is_so, 0.0, jnp.inf).astype(jnp.float32), jnp.ones((), bool))


def with_note(comparison: StepComparison, name: str, note: PyTree = ()) -> StepComparison:
    """Return the comparison with one more entry in its `notes`."""
    return comparison._replace(notes={**comparison.notes, name: note})


def worst(*comparisons: StepComparison) -> StepComparison:
    """Combine comparisons that must all hold.

    The result has the largest ratio among the comparisons that could have failed. The
    ratio is NaN if one of these ratios is NaN.
    """
    ratios = [jnp.where(comparison.is_measured, comparison.ratio, 0.0) for comparison in comparisons]
    notes = {name: note for comparison in comparisons for name, note in comparison.notes.items()}
    if PLACE in notes:
        located = [comparison for comparison in comparisons if PLACE in comparison.notes]
        notes[PLACE] = reduce(
            jnp.minimum, [jnp.where(each.is_measured, each.notes[PLACE], places.NOWHERE) for each in located]
        )
    is_measured = reduce(jnp.logical_or, [comparison.is_measured for comparison in comparisons])
    return StepComparison(
        maximum(ratios), is_measured, notes, maximum([comparison.resolution for comparison in comparisons])
    )


def best(*comparisons: StepComparison) -> StepComparison:
    """Combine comparisons of which at least one must hold.

    The result is the first comparison, with the smallest of all the ratios.
    """
    return comparisons[0]._replace(ratio=reduce(jnp.fmin, [comparison.ratio for comparison in comparisons]))


def only_used(workers: Array, rows: PyTree) -> PyTree:
    """Zero the rows of unused slots, which are undefined: [k, ...] -> [k, ...]."""
    return stacked.only_rows(workers >= 0, rows)


def _params_like_fields(moment: Moment, names: Sequence[str], excluded: frozenset[str]) -> list[PyTree]:
    """Return the named fields of both states that are trees like the parameters."""
    names = [name for name in names if name not in excluded]
    structure: Any = jax.tree.structure(moment.params)
    fields = [getattr(state, name, ()) for state in (moment.state, moment.new_state) for name in names]
    return [field for field in fields if jax.tree.structure(field) == structure]


def eps(params: PyTree) -> float:
    """Return the largest eps of the dtypes of `params`: 1.2e-7 for float32."""
    return max(float(jnp.finfo(jnp.result_type(leaf)).eps) for leaf in jax.tree.leaves(params))
