"""Compare the two sides of a statement, allowing for rounding in the dtype of the run.

The tolerances are derived, not tuned. One operation rounds its result by at most half
an eps of the result's magnitude.

Let s be the largest magnitude in one leaf of the parameters, taken over all values that
a step stores or sends. In a large table, only the rows that a check uses count. Two
ways to compute the same leaf then differ by at most

    ALLOWANCE · eps · s         eight operations on numbers of up to 4 s, half an eps each
    + 2 · num_terms · eps · s   the sums on both sides: one of m terms with weights w is off by (m / 2) eps s Σ|w|
    + drift                     if a side is updated in every step: the errors of all steps so far

The first two terms do not depend on earlier steps, so the last step of a run is checked
as strictly as the first.

Squared norms are sums over d numbers, computed in blocks. Their relative error is at
most λ √d eps, with λ = 8 (Higham and Mary, A new approach to probabilistic rounding
error analysis, 2019).
"""

from collections.abc import Mapping, Sequence
from functools import reduce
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
from proofs_check.live.ledger import Audit

ALLOWANCE = 16
"""The basic tolerance in eps · s: eight operations, each off by half an eps of 4 s."""

OF_NORMS = 8
"""The factor λ in the tolerance for squared norms.

The relative error of a sum of d squares exceeds λ √d eps with a probability of at most
2 exp(-λ² / 2) = 3e-14.
"""


class Sizes(NamedTuple):
    """The fields of a state that determine the rounding errors of a step."""

    kept: tuple[str, ...] = ()
    """Fields whose values are as large as the parameters."""
    sent: tuple[str, ...] = ()
    """Fields whose values are as large as updates."""
    num_terms: float = 0.0
    """Number of terms in the sums over these fields' rows, each times its total weight."""
    num_memories: int = 0
    """Number of error memories e^i in the sum (1/k) Σ_i e^i, for k active workers."""


NO_FIELDS = Sizes()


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


class Comparison(NamedTuple):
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

    For an equality it is relative to the largest update, and infinite in a step without
    updates. For an inequality it is relative to the bound. For a condition it is 0.
    """


def measure_step(
    moment: Moment,
    largest_grad: Array,
    drift: Array,
    audit: Audit | None = None,
    sizes: Sequence[PyTree] = (),
    fields: Sizes = NO_FIELDS,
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
    """
    info = moment.info
    updates = only_used(info.workers, info.updates)
    grads = only_used(info.workers, info.grads)
    large_fields = frozenset() if audit is None else audit.plan.fields
    kept_trees = _params_like_fields(moment, fields.kept, large_fields)
    stored_trees = [moment.params, moment.new_params, *kept_trees, *sizes]
    if large_fields.intersection(fields.kept) or not kept_trees:
        stored_trees.append(only_used(info.workers, info.views))
    sent_trees = [updates, *_params_like_fields(moment, fields.sent, large_fields)]
    k = len(info.workers)
    num_terms = k + fields.num_terms + fields.num_memories**2 / k
    stored_sizes = largest_in_each(stored_trees)
    sent_sizes = largest_in_each(sent_trees)

    # x and a copy of it are rounded by half an eps each, and so are the sums that are added to them
    step_drift = eps(moment.params) * (_maximum(stored_sizes) + num_terms * _maximum(sent_sizes))
    return Step(
        moment=moment,
        sizes=jax.tree.unflatten(
            jax.tree.structure(moment.params),
            [jnp.maximum(*pair) for pair in zip(stored_sizes, sent_sizes, strict=True)],
        ),
        largest_grad=jnp.maximum(largest_grad, jnp.max(stacked.norms_sq(grads)).astype(jnp.float32)),
        drift=drift + step_drift,
        audit=audit,
        largest_update=_maximum(largest_in_each([updates])),
        num_terms=num_terms,
    )


def relative_to(step: Step, *trees: PyTree) -> Step:
    """Return the step with tolerances relative to the largest magnitude in `trees`."""
    return step._replace(sizes=jax.tree.unflatten(jax.tree.structure(step.sizes), largest_in_each(trees)))


def close(step: Step, difference: PyTree, *, num_terms: float = 0.0, drift: Array | float = 0.0) -> Comparison:
    """Check an equality: in every leaf, rounding must explain the difference.

    Args:
        step: the step.
        difference: [...] or [k, ...], one side minus the other, with the same leaves as
            the parameters.
        num_terms: `step.num_terms` if a side sums over workers, messages or steps,
            otherwise 0.
        drift: parameter units. `step.drift` if a side is updated from step to step,
            otherwise 0.
    """
    leaves = jax.tree.leaves(difference)
    sizes = jax.tree.leaves(step.sizes)
    residuals = [_max_abs(leaf) for leaf in leaves]
    allowed = []
    for leaf, size in zip(leaves, sizes, strict=True):
        limits = jnp.finfo(leaf.dtype)
        relative = (ALLOWANCE + 2 * num_terms) * float(limits.eps)
        allowed.append(relative * size + drift + 1e3 * float(limits.tiny))

    # the limit of a float64 leaf that is 0, as in a layer that no worker reached, is 0 in float32
    ratios = [jnp.where(residual == 0, 0, residual / limit) for residual, limit in zip(residuals, allowed, strict=True)]
    is_measured = jnp.isfinite(_maximum(sizes)) & ~((_maximum(sizes) == 0) & (_maximum(residuals) == 0))
    resolution = jnp.where(step.largest_update > 0, _maximum(allowed) / step.largest_update, jnp.inf)
    return Comparison(_maximum(ratios), is_measured, resolution=resolution.astype(jnp.float32))


def at_most(step: Step, measured: Array, claimed: Array, *, scale: Array | float = 0.0) -> Comparison:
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
    return Comparison(jnp.max(ratios), is_finite & jnp.any((measured != 0) | (claimed != 0)), {}, np.float32(relative))


def same(actual: PyTree, expected: PyTree, *sources: PyTree, num_terms: int = 0, params: PyTree = ()) -> Comparison:
    """Compare any two trees: integers exactly, floats up to rounding, keys not at all.

    Args:
        actual: a tree of arrays.
        expected: a tree whose leaves can be broadcast to the leaves of `actual`.
        sources: the trees from which `expected` was computed. Rounding is relative to
            the largest finite magnitude in a leaf.
        num_terms: the number of terms in the sums of that computation.
        params: the parameters, if the computation was only as precise as their dtype.
    """
    ratios = [jnp.zeros((), jnp.float32)]
    resolution = 0.0
    for leaf, expected_leaf, *source_leaves in zip(*map(jax.tree.leaves, (actual, expected, *sources)), strict=True):
        if arrays.has_key_dtype(leaf):
            continue
        target = jnp.asarray(expected_leaf).astype(leaf.dtype)
        errors: Any = jnp.inf
        if arrays.has_float_dtype(leaf):
            size = _maximum(
                [_max_abs(jnp.where(jnp.isfinite(values), values, 0)) for values in (target, *source_leaves)]
            )
            tiny = max(float(jnp.finfo(dtype).tiny) for dtype in (leaf.dtype, jnp.float32))
            relative = (ALLOWANCE + 2 * num_terms) * eps((leaf, size, params))
            resolution = max(resolution, relative)
            allowed = relative * size + 1e3 * tiny
            errors = jnp.where(jnp.isnan(target), 0, leaf - target).astype(jnp.float32) / allowed
        ratios.append(_max_abs(jnp.where(leaf == target, 0, errors)))
    return Comparison(_maximum(ratios), jnp.ones((), bool), resolution=np.float32(resolution))


def holds(is_so: Array) -> Comparison:
    """Turn a condition, bool[], into a comparison: ratio 0 if true, else infinity."""
    return Comparison(jnp.where(is_so, 0.0, jnp.inf).astype(jnp.float32), jnp.ones((), bool))


def worst(*comparisons: Comparison) -> Comparison:
    """Combine comparisons that must all hold.

    The result has the largest ratio among the comparisons that could have failed. The
    ratio is NaN if one of these ratios is NaN.
    """
    ratios = [jnp.where(comparison.is_measured, comparison.ratio, 0.0) for comparison in comparisons]
    notes = {name: note for comparison in comparisons for name, note in comparison.notes.items()}
    is_measured = reduce(jnp.logical_or, [comparison.is_measured for comparison in comparisons])
    return Comparison(
        _maximum(ratios), is_measured, notes, _maximum([comparison.resolution for comparison in comparisons])
    )


def best(*comparisons: Comparison) -> Comparison:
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


def largest_in_each(trees: Sequence[PyTree]) -> list[Array]:
    """Return the largest magnitude in any of the trees, for each leaf of the parameters."""
    leaves = [[_max_abs(leaf) for leaf in jax.tree.leaves(tree)] for tree in trees]
    return [_maximum(list(sizes)) for sizes in zip(*leaves, strict=True)]


def _max_abs(leaf: Array) -> Array:
    return jnp.max(jnp.abs(leaf), initial=0).astype(jnp.float32)


def _maximum(numbers: list[Array]) -> Array:
    return reduce(jnp.maximum, numbers)


def eps(params: PyTree) -> float:
    """Return the largest eps of the dtypes of `params`: 1.2e-7 for float32."""
    return max(float(jnp.finfo(jnp.result_type(leaf)).eps) for leaf in jax.tree.leaves(params))
