"""Make the live checks in your own training loop.

Wrap the result of `elastic_jax.as_optax` in `checked`, train as before, and call
`Checked.summary` for the report.

The length of the loop is not known in advance, so the history of the checks has a fixed
number of rows. Row 0 holds step 0, and row j covers the steps (j - 1) w + 1, ..., j w.
When all rows are full, the window width w doubles.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core import arguments, arrays, opt_states, pytrees
from elastic_jax.base import Algorithm, PyTree
from elastic_jax.own_loop import Transformation, _observing
from elastic_jax.routes._route import squared_length, squared_lengths
from elastic_jax.run._start import init_metric_carry, moment_of
from proofs_check import live
from proofs_check.live import carried, entries, lockstep, magnitudes, summary
from proofs_check.live.answer import MeasuredRun

NUM_WINDOWS = 128
UNSEEN = (
    "Your loop computes the gradients, so the checks cannot see where: each must be taken at its row of the "
    "parameters, on a batch of its worker."
)


def checked(tx: Transformation, *, all_entries: bool = False) -> Checked:
    """Add the checks of `train --prove` to a transformation from `as_optax`.

    The returned transformation gives the same updates as `tx`, and checks every step.
    Call its `summary` with the optimiser state to get the report. Pass the losses to
    `update` as `value=`, so that `summary` notices a loss that blows up.

    Args:
        tx: the transformation to check.
        all_entries: compare every entry of a large model instead of a sample; see
            `live.checks`. The state does not record this choice, so keep it when you resume.
    """
    arguments.instance("tx", tx, Transformation, "made by elastic_jax.as_optax")
    observer = _Observer(tx.algorithm, arguments.flag("all_entries", all_entries))
    return _observing.attach(observer, tx, Checked)


class Checked(Transformation):
    """A transformation that checks every update. `checked` returns it."""

    def summary(self, opt_state: PyTree) -> live.Summary:
        """Return the report of `train --prove` on all steps so far.

        Call this method outside `jit`.

        Raises:
            ValueError: no step has been taken with checks.
        """
        observer, observed, num_steps, state, params = _observing.read(self, opt_state)
        if not (num_steps and observed):
            raise ValueError(
                "no checked steps are in opt_state; it must come from `init` and `update` of the checked tx"
            )

        width = 1 << ((max(num_steps - 1, 1) - 1) // NUM_WINDOWS).bit_length()
        steps = np.append(np.arange(0, num_steps - 1, width), num_steps - 1)
        records, windows = jax.device_get((carried.read(observed["records"]), observed["windows"]))
        values = pytrees.batch_of_one(records) | pytrees.take(windows, slice(len(steps)))

        all_entries = cast(_Observer, observer).all_entries
        checks = _checks(self.algorithm, params, all_entries)
        measured = MeasuredRun(state, params, {live.NAME: (steps, values)}, num_steps)
        limits = [UNSEEN, *_describe_outer_skips(opt_state)]
        if any(check.plan for check in checks):
            limits.append("Idle rows of large tables are checked in turn, so recent damage to one may not show yet.")
        verdicts = live.verdicts(checks, values)
        return summary.of_measured(self.algorithm, params, measured, verdicts, limits=limits, all_entries=all_entries)


def _describe_outer_skips(opt_state: PyTree) -> Iterator[str]:
    """Yield how many steps `optax.apply_if_finite` around the transformation has skipped."""
    wrappers = _observing.states_of_wrappers(opt_state)
    if num_skipped := sum(int(jnp.max(total)) for total in opt_states.leaves_in(wrappers, "total_notfinite")):
        steps = "step" if num_skipped == 1 else "steps"
        yield f"`apply_if_finite` around tx skipped {num_skipped} further {steps}, which the method never saw."


def _checks(algorithm: Algorithm, params: PyTree, all_entries: bool) -> list[live.Check]:
    return [
        live.Check(check.id, check.what, reason="your loop computes them") if check.id == "gradients" else check
        for check in live.checks(algorithm, pytrees.shapes(params), all_entries=all_entries)
    ]


@dataclass(frozen=True)
class _Observer:
    algorithm: Algorithm
    all_entries: bool = False

    def start(self, state: PyTree) -> PyTree:
        records = init_metric_carry(self._metric(state), self.algorithm, state)
        rows = jax.tree.map(lambda leaf: jnp.repeat(leaf[None], NUM_WINDOWS + 1, axis=0), _of_step(records))
        return {"records": records, "windows": rows}

    def update(self, observed: PyTree, step: _observing.Step) -> PyTree:
        moment = moment_of(self.algorithm, *step)
        records = self._metric(moment.state).measure.update(observed["records"], moment)
        windows = {
            name: jax.tree.map(
                lambda rows, value, name=name: _add(rows, value, moment.num_steps, is_sum=name == carried.SUMS),
                observed["windows"][name],
                values,
            )
            for name, values in _of_step(records).items()
        }
        return {"records": records, "windows": windows}

    def read_ahead(self, observed: PyTree, state: PyTree, views: PyTree) -> Array | None:
        params = self.algorithm.global_params(state)
        if self.all_entries or not entries.is_sampled(params):
            return None
        turn = observed["records"].get(carried.TURNS, 0)
        blocks, model = carried.layout_of(params, state, self.algorithm.num_workers, is_sampled=True, turn=turn)
        is_read: Array = lockstep.evaluate(partial(_read_state, blocks, state, params, views), blocks, model)
        return is_read

    def _metric(self, state: PyTree) -> Any:
        params = jax.eval_shape(self.algorithm.global_params, state)
        return live.metric(_checks(self.algorithm, params, self.all_entries))


def _read_state(blocks: Sequence[entries.Block], state: PyTree, params: PyTree, views: PyTree) -> Array:
    """Return True, bool[], computed from all that the checks read of a state before its step.

    XLA merges these reads with the checks' own.
    """
    is_like_params = partial(entries.is_like, params)
    nodes = [*jax.tree.leaves(state, is_leaf=is_like_params), params]
    trees = [jax.tree.leaves(node) for node in nodes if is_like_params(node)]
    reads = [squared_lengths(views, params), squared_length(params)]
    for block in blocks:
        reads += [magnitudes.zero_sums(block, jax.tree.leaves(tree))[0] for tree in (views, params)]
        reads += [block.gather(leaves) for leaves in trees if block.fits(leaves) and arrays.has_float_dtype(leaves[0])]
    return jnp.logical_not(sum(map(magnitudes.zero_sum, reads)) > 0)


def _of_step(records: dict[str, PyTree]) -> dict[str, PyTree]:
    return {name: records[name] for name in (carried.SUMS, carried.DISTANCES, "largest_grad")}


def _add(rows: Array, value: Array, t: Array, *, is_sum: bool) -> Array:
    """Return the rows with the value of step t in its window, as a sum or a maximum."""
    combine = jnp.add if is_sum else jnp.maximum
    earlier = jnp.maximum(t - 1, 0)
    num_doublings = 32 - jax.lax.clz(earlier // NUM_WINDOWS)
    is_full = (num_doublings > 0) & (earlier == NUM_WINDOWS << jnp.maximum(num_doublings - 1, 0))
    pairs = combine(rows[1::2], rows[2::2])
    rows = jnp.where(is_full, rows.at[1 : 1 + len(pairs)].set(pairs), rows)

    row = jnp.where(t == 0, 0, 1 + (earlier >> num_doublings))
    is_first = earlier % (1 << num_doublings) == 0
    return rows.at[row].set(jnp.where(is_first, value, combine(rows[row], value)))
