"""Algorithms with one planted bug each, and the law that must notice it: the negative controls of the laws.

Every bug is a wrapper around a correct `build`, so the bug is the only difference from a correct variant.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import algorithms, base, compressors, delays, laws, reads, stacked, topologies
from elastic_jax._methods import options
from elastic_jax.laws import settings
from elastic_jax.laws.cases import Case

VARIANTS = algorithms.variants()
TOP_K = {"compressor": compressors.top_k(0.5)}
MEMORY = {**TOP_K, "error_feedback": True}


Plant = Callable[..., base.Algorithm]
Change = Callable[[Any, Any, base.Info], Any]


class Bug(NamedTuple):
    """A case that a law must reject."""

    case: Case
    law: Callable[[Case], Any]


def _bug(
    name: str,
    law: Callable[[Case], Any],
    variant: str,
    plant: Callable[..., base.Algorithm],
    **arguments: Any,
) -> Bug:
    """Return a bug that calls `plant(build, oracle, **arguments)` instead of the variant's `build`."""
    correct = VARIANTS[variant]

    def build(oracle: Any, *, error_feedback: bool = False, **given: Any) -> base.Algorithm:
        if error_feedback:
            given["error_feedback"] = True
        return plant(correct.build, oracle, **given)

    module = SimpleNamespace(
        build=build,
        State=correct.State,
        SGD_LIMIT=correct.SGD_LIMIT,
        COOPERATIVE=getattr(correct, "COOPERATIVE", ()),
        BITS_BESIDE=getattr(correct, "BITS_BESIDE", 0),
    )
    if hasattr(correct, "BY_LAYERS"):
        module.BY_LAYERS = correct.BY_LAYERS
    return Bug(Case(name, module, arguments), law)


def _after(change: Callable[[Any, Any, base.Info], Any], build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    """Apply `change(state, new_state, info) -> (new_state, info)` after every step."""
    correct = build(oracle, **arguments)

    def step(key: Any, state: Any, data: Any) -> Any:
        return change(state, *correct.step(key, state, data))

    return correct._replace(step=_like(correct.step, step))


def _leaks(_: Any, new: Any, info: base.Info) -> Any:
    lost = stacked.scale(-0.1, new.params)
    return new._replace(params=stacked.add(new.params, lost)), info._replace(shift=lost)


def _like(original: Any, function: Any) -> Any:
    """Return `function` with the keywords that are bound to `original`, since the laws read them."""

    def ignoring(*positional: Any, **keywords: Any) -> Any:
        del keywords
        return function(*positional)

    return partial(ignoring, **original.keywords)


def _view_too_old(build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    arguments["delays"] = delays.constant(arguments["delays"].max_delay + 1)
    return _after(
        lambda _, new, info: (new, info._replace(staleness=jnp.maximum(info.staleness - 1, 0))),
        build,
        oracle,
        **arguments,
    )


def _averages_unpaid(build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    def paid_late(old: Any, new: Any, info: base.Info) -> Any:
        is_late = (old.num_steps > 0) & (old.num_steps % arguments["period"] == 0)
        return new, info._replace(bits_sent=jnp.where(is_late, jnp.full_like(info.bits_sent, 384), 0))

    return _after(paid_late, build, oracle, **arguments)


def _clamped_delay(build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    return build(oracle, **{**arguments, "delays": delays.constant(2)})


def _whole_in_memory(old: Any, new: Any, info: base.Info) -> Any:
    return new._replace(memories=stacked.add(old.memories, info.updates)), info


def _gradient_in_memory(old: Any, new: Any, info: base.Info) -> Any:
    del old
    too_much = jax.tree.map(lambda grad, update: -grad - update, info.grads, info.updates)
    return new._replace(memories=stacked.add(new.memories, too_much)), info


def _loss_denied(old: Any, new: Any, info: base.Info) -> Any:
    del old
    return new, info._replace(updates=stacked.scale(-settings.STEP_SIZE, info.grads))


def _sums(old: Any, new: Any, info: base.Info) -> Any:
    is_due = new.num_steps % 3 == 0
    factor = jnp.where(is_due, float(settings.NUM_WORKERS), 1.0)
    del old
    return new._replace(local_params=stacked.scale(factor, new.local_params)), info


def _not_corrected(build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    correct = build(oracle, **arguments)
    return correct._replace(step=_like(correct.step, build(oracle, is_corrected=False, **arguments).step))


def _uncentred(old: Any, new: Any, info: base.Info) -> Any:
    """Each dual also includes the mean."""
    del old
    return new._replace(duals=stacked.add(new.duals, new.local_params)), info


def _lost_tracking(old: Any, new: Any, info: base.Info) -> Any:
    """The gradient that is subtracted next differs from the one that was added."""
    del old
    return new._replace(old_grads=stacked.scale(0.9, new.old_grads)), info


def _first_layers(old: Any, new: Any, info: base.Info) -> Any:
    """A worker that only reached the last layer is credited with the first one instead."""
    del old
    is_last = jnp.all(info.updates["bias"] == 0, axis=1)
    ones = jnp.where(is_last, 1.0, 0.0)
    mistaken = stacked.scale_layers(jnp.stack([ones, 0.0 * ones], axis=1), stacked.scale(-0.5, info.grads))
    return new, info._replace(updates=stacked.where_rows(is_last, mistaken, info.updates))


def _always_averages(build: Any, oracle: Any, *, period: int, **arguments: Any) -> base.Algorithm:
    del period
    return build(oracle, period=1, **arguments)


def _averages_late(build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    correct = build(oracle, **arguments)

    def step(key: Any, state: Any, data: Any) -> Any:
        new_state, info = correct.step(key, state._replace(num_steps=state.num_steps - 1), data)
        return new_state._replace(num_steps=state.num_steps + 1), info

    return correct._replace(step=_like(correct.step, step))


def _rows_only(old: Any, new: Any, info: base.Info) -> Any:
    """Rows sum to one, but columns do not, since workers 1, 2, ... move halfway to worker 0."""
    n = settings.NUM_WORKERS
    matrix = 0.5 * np.eye(n) + 0.5 * np.eye(n)[[0] * n]
    del old
    return new._replace(local_params=jax.tree.map(lambda leaf: jnp.tensordot(matrix, leaf, 1), new.local_params)), info


def _python_counter(build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    correct = build(oracle, **arguments)
    return correct._replace(
        init=_like(correct.init, lambda key, params: correct.init(key, params)._replace(num_steps=0))
    )


def _float64_inside(old: Any, new: Any, info: base.Info) -> Any:
    del old
    return new._replace(params=jax.tree.map(lambda leaf: leaf.astype(jnp.float64), new.params)), info


def _of_samples(build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    correct = build(oracle, **arguments)

    def step(key: Any, state: Any, data: Any) -> Any:
        return correct.step(base.split_key(key).samples, state, data)

    return correct._replace(step=_like(correct.step, step))


def _of_schedule(build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    correct = build(oracle, **arguments)

    def step(key: Any, state: Any, data: Any) -> Any:
        return correct.step(base.split_key(key).schedule, state, data)

    return correct._replace(step=_like(correct.step, step))


def _as_it_is(build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    return build(oracle, **arguments)


def _looks_at_writes(key: Any, step: Any, writes: Any) -> Any:
    """Hide a write if its first entry is positive."""
    del key, step
    is_unseen = writes["bias"][:, 0] > 0
    return jax.tree.map(
        lambda leaf: jnp.broadcast_to(is_unseen.reshape(-1, *[1] * (leaf.ndim - 1)), leaf.shape), writes
    )


def _bits_of_the_whole(old: Any, new: Any, info: base.Info) -> Any:
    del old
    return new, info._replace(bits_sent=jnp.full_like(info.bits_sent, 8 * stacked.num_bytes(new.params)))


def _bits_of_parameters_alone(old: Any, new: Any, info: base.Info) -> Any:
    del old
    return new, info._replace(bits_sent=jnp.full_like(info.bits_sent, 8 * stacked.num_bytes(settings.params())))


def _thirds_in_half(old: Any, new: Any, info: base.Info) -> Any:
    """Average with weights of one third, rounded to the dtype of the parameters."""
    del old
    rows = jax.tree.map(lambda leaf: jnp.asarray(1 / 3, leaf.dtype) * (leaf + leaf + leaf), new.local_params)
    return new._replace(local_params=rows), info


def _double_step(build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    return build(oracle, **{**arguments, "step_size": 2 * settings.STEP_SIZE})


def _wrong_weights(old: Any, new: Any, info: base.Info) -> Any:
    del old
    return new, info._replace(weights=jnp.ones_like(info.weights))


def _wrong_worker(old: Any, new: Any, info: base.Info) -> Any:
    del old
    return new, info._replace(workers=(info.workers + 1) % settings.NUM_WORKERS)


def _nobody(old: Any, new: Any, info: base.Info) -> Any:
    del old
    return new, info._replace(workers=jnp.full_like(info.workers, -1))


def _all_wait(old: Any, new: Any, info: base.Info) -> Any:
    idle = options.without_idle(info, jnp.zeros_like(info.workers, bool), stacked.worker_mean(old.local_params))
    return new, idle._replace(bits_sent=0 * idle.bits_sent)


def _scaled_bound(factor: float, build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    correct = build(oracle, **arguments)
    return correct._replace(consistency_bound=lambda *given: factor * correct.consistency_bound(*given))


def _hidden_counter(build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    correct = build(oracle, **arguments)

    def step(key: Any, state: Any, data: Any) -> Any:
        return correct.step(jax.random.fold_in(key, next(_COUNTER)), state, data)

    return correct._replace(step=_like(correct.step, step))


def _neighbouring_seeds(build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    return build(_leaking_oracle, **arguments)


@jax.custom_batching.custom_vmap
def _mixed_up(rows: Any) -> Any:
    return rows


@_mixed_up.def_vmap
def _mixed_up_vmapped(axis_size: int, in_batched: Any, rows: Any) -> Any:
    del axis_size, in_batched
    return jnp.roll(rows, 1, axis=0), True


def _leaking_oracle(keys: Any, views: Any, data: Any, workers: Any) -> Any:
    losses, grads = settings.oracle(keys, views, data, workers)
    return losses, jax.tree.map(_mixed_up, grads)


def _in_one_strategy(name: str, spoil: Callable[..., Any], build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    """Call `spoil(oracle, keys, views, data, workers)` if the data select the strategy `name`."""
    position = list(settings.STRATEGIES).index(name)

    def spoiled(keys: Any, views: Any, data: Any, workers: Any) -> Any:
        wrong, right = (each(keys, views, data, workers) for each in (partial(spoil, oracle), oracle))
        return jax.tree.map(partial(jnp.where, data.strategy == position), wrong, right)

    return build(spoiled, **arguments)


def _neighbours_keys(oracle: Any, keys: Any, views: Any, data: Any, workers: Any) -> Any:
    return oracle(keys[np.roll(np.arange(len(workers)), 1)], views, data, workers)


def _last_group_dropped(oracle: Any, keys: Any, views: Any, data: Any, workers: Any) -> Any:
    results = oracle(keys, views, data, workers)
    return jax.tree.map(lambda leaf: leaf.at[len(workers) - len(workers) % 3 :].set(0), results)


class _WithDiagnostics(NamedTuple):
    """A state with an unnecessary copy of everything."""

    state: Any
    copy: Any


def _anchor_of_moved(old: Any, new: Any, info: base.Info) -> Any:
    """The anchor is pulled towards workers that have already been pulled towards it."""
    moved = jax.tree.map(
        lambda rows, one: one + 0.3 * jnp.sum(rows - one[None], 0), new.local_params, old.anchor_params
    )
    is_due = jax.tree.map(lambda a, b: jnp.any(a != b), new.anchor_params, old.anchor_params)
    return new._replace(anchor_params=jax.tree.map(jnp.where, is_due, moved, new.anchor_params)), info


def _shift_untold(old: Any, new: Any, info: base.Info) -> Any:
    del old
    return new, info._replace(shift=stacked.scale(0.0, info.shift))


def _diagnostics(build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    correct = build(oracle, **arguments)

    def init(key: Any, params: Any) -> Any:
        state = correct.init(key, params)
        return _WithDiagnostics(state, jax.tree.map(jnp.copy, state))

    return correct._replace(init=_like(correct.init, init))


_COUNTER = itertools.count()

KEEPS_ALL, FORGETS_STEP_SIZE = partial(_after, _whole_in_memory), partial(_after, _gradient_in_memory)
SUMS, DENIES_LOSS, ROWS_ONLY = (
    partial(_after, _sums),
    partial(_after, _loss_denied),
    partial(_after, _rows_only),
)
ANCHOR_OF_MOVED, UNTOLD = partial(_after, _anchor_of_moved), partial(_after, _shift_untold)
HANDED_ON = partial(_in_one_strategy, "map", _neighbours_keys)
DROPPED = partial(_in_one_strategy, "groups of 3", _last_group_dropped)
IN_FLOAT32 = partial(laws.law_types, dtype=jnp.float32)
UNDECLARED = {"reads": reads.ReadModel(_looks_at_writes, 3)}
LATE = {"delays": delays.constant(3)}
COMPLETE = {"topology": topologies.complete}
LOSES_TRACK = partial(_after, _lost_tracking)


def _gradients_at_x(build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    algorithm = build(oracle, **arguments)

    def step(key: Any, state: Any, data: Any, *, oracle: Any, **bound: Any) -> Any:
        fresh = stacked.broadcast(algorithm.global_params(state), algorithm.num_workers)
        return algorithm.step(key, state, data, oracle=lambda keys, _, *rest: oracle(keys, fresh, *rest))

    return algorithm._replace(step=partial(step, **algorithm.step.keywords))


def _gradients_of_one_worker(build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    return build(lambda keys, views, data, workers: oracle(keys, views, data, 0 * workers), **arguments)


def _averaged_at_once(_: Any, state: Any, info: base.Info) -> Any:
    return state._replace(local_params=stacked.subtract(state.local_params, _centred(state.local_params))), info


def _without_outer_momentum(old: Any, state: Any, info: base.Info) -> Any:
    return state._replace(outer_opt_states=old.outer_opt_states), info


BUGS = [
    _bug("view one step too old", laws.law_ages, "delayed_sgd", _view_too_old, **LATE),
    _bug("view older than marked", laws.law_marks, "delayed_sgd", _view_too_old, **LATE),
    _bug("delay clamped", laws.law_delays, "delayed_sgd", _clamped_delay, **LATE),
    _bug("memory keeps all (step)", laws.law_global_step, "synchronous_sgd", KEEPS_ALL, **MEMORY),
    _bug("memory keeps all (mass)", laws.law_mass, "synchronous_sgd", KEEPS_ALL, **MEMORY),
    _bug("no α in memory (step)", laws.law_global_step, "synchronous_sgd", FORGETS_STEP_SIZE, **MEMORY),
    _bug("no α in memory (mass)", laws.law_mass, "synchronous_sgd", FORGETS_STEP_SIZE, **MEMORY),
    _bug("sum for mean (step)", laws.law_global_step, "local_sgd", SUMS, period=3),
    _bug("sum for mean (mass)", laws.law_mass, "local_sgd", SUMS, period=3),
    _bug("averages every step", laws.law_period, "local_sgd", _always_averages, period=3),
    _bug("averages one step late", laws.law_period, "local_sgd", _averages_late, period=3),
    _bug("corrected, averages every step", laws.law_period, "exact_diffusion_sgd", _always_averages, period=3),
    _bug("sampled, averages every step", laws.law_period, "scaffold_sgd", _always_averages, period=3, num_sampled=2),
    _bug("duals that do not sum to zero", laws.law_global_step, "exact_diffusion_sgd", partial(_after, _uncentred)),
    _bug("trackers that lose a part", laws.law_sgd_limit, "gradient_tracking_sgd", LOSES_TRACK, **COMPLETE),
    _bug("rows sum to one, columns do not", laws.law_global_step, "local_sgd", ROWS_ONLY),
    _bug("anchor of moved workers (step)", laws.law_global_step, "elastic_averaging_sgd", ANCHOR_OF_MOVED),
    _bug("anchor of moved workers (rows)", laws.law_cooperative, "elastic_averaging_sgd", ANCHOR_OF_MOVED),
    _bug("a leak that is reported as a shift", laws.law_rest, "synchronous_sgd", partial(_after, _leaks)),
    _bug("neighbours mixed one step late", laws.law_cooperative, "gossip_sgd", _averages_late),
    _bug("outer momentum untold (step)", laws.law_global_step, "outer_optimizer_sgd", UNTOLD),
    _bug("outer momentum untold (mass)", laws.law_mass, "outer_optimizer_sgd", UNTOLD),
    _bug("Python int in the state", laws.law_types, "synchronous_sgd", _python_counter),
    _bug("float64 in a float32 run", IN_FLOAT32, "synchronous_sgd", partial(_after, _float64_inside)),
    _bug("schedule of the samples", laws.law_oblivious_schedule, "parameter_server_sgd", _of_samples),
    _bug("reads that hide their interest", laws.law_oblivious_schedule, "shared_memory_sgd", _as_it_is, **UNDECLARED),
    _bug("samples of the schedule", laws.law_oblivious_schedule, "parameter_server_sgd", _of_schedule),
    _bug("bits of the whole", laws.law_bits, "synchronous_sgd", partial(_after, _bits_of_the_whole), **TOP_K),
    _bug("bits one step late", laws.law_dependence, "local_sgd", _averages_unpaid, period=3),
    _bug("weights sent for nothing", laws.law_bits, "push_sum_sgd", partial(_after, _bits_of_parameters_alone)),
    _bug("layers uncorrected (updates)", laws.law_updates, "layerwise_straggler_sgd", _not_corrected),
    _bug("layers uncorrected (mass)", laws.law_mass, "layerwise_straggler_sgd", _not_corrected),
    _bug("the first layers first", laws.law_updates, "layerwise_straggler_sgd", partial(_after, _first_layers)),
    _bug("all layers sent", laws.law_bits, "layerwise_straggler_sgd", partial(_after, _bits_of_the_whole)),
    _bug("duals untold", laws.law_global_step, "inexact_admm_sgd", UNTOLD),
    _bug("step size doubled (updates)", laws.law_updates, "synchronous_sgd", _double_step),
    _bug("step size doubled (limit)", laws.law_sgd_limit, "synchronous_sgd", _double_step),
    _bug("step size doubled (mass)", laws.law_mass, "parameter_server_sgd", _double_step),
    _bug("loss of mass denied (step)", laws.law_global_step, "synchronous_sgd", DENIES_LOSS, **TOP_K),
    _bug("loss of mass denied (updates)", laws.law_updates, "synchronous_sgd", DENIES_LOSS, **TOP_K),
    _bug("weights 1 for 1/n", laws.law_global_step, "delayed_sgd", partial(_after, _wrong_weights)),
    _bug("another worker named", laws.law_mass, "parameter_server_sgd", partial(_after, _wrong_worker)),
    _bug(
        "clients wait in the last step, too",
        laws.law_unused_slots,
        "federated_averaging_sgd",
        partial(_after, _all_wait),
        period=(1, 2, 4, 2),
        num_sampled=2,
    ),
    _bug("a contribution of nobody", laws.law_unused_slots, "parameter_server_sgd", partial(_after, _nobody)),
    _bug("bound too small", laws.law_consistency, "local_sgd", partial(_scaled_bound, 0.01)),
    _bug("gradients at x", laws.law_gradients, "delayed_sgd", _gradients_at_x),
    _bug("gradients at x (own loop)", laws.law_own_loop, "delayed_sgd", _gradients_at_x),
    _bug("gradients of worker 0", laws.law_gradients, "synchronous_sgd", _gradients_of_one_worker),
    _bug("averages unpaid (route)", laws.law_route, "local_sgd", partial(_after, _averaged_at_once), period=3),
    _bug("outer momentum lost", laws.law_route, "outer_optimizer_sgd", partial(_after, _without_outer_momentum)),
    _bug("hidden state", laws.law_nothing_hidden, "delayed_sgd", _hidden_counter),
    _bug("seeds that see each other", laws.law_vmaps_over_seeds, "synchronous_sgd", _neighbouring_seeds),
    _bug("the neighbour's key in a loop", laws.law_strategies, "local_sgd", HANDED_ON, period=3),
    _bug("the last group dropped", laws.law_strategies, "synchronous_sgd", DROPPED),
    _bug("weights in half precision", laws.law_half_precision, "local_sgd", partial(_after, _thirds_in_half)),
    _bug("diagnostics in the state", laws.law_bytes, "local_sgd", _diagnostics),
]


def _with_rows(change: Callable[[Any, Any], Any], build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    """Replace the workers' parameters by `change(rows, is_sent)` after every step."""

    def changed(_: Any, state: Any, info: base.Info) -> Any:
        return state._replace(local_params=change(state.local_params, jnp.any(info.bits_sent > 0))), info

    return _after(changed, build, oracle, **arguments)


def _centred(rows: Any) -> Any:
    return jax.tree.map(lambda leaf, mean: leaf - mean[None], rows, stacked.worker_mean(rows))


def _if_sent(change: Callable[[Any], Any]) -> Plant:
    return partial(_with_rows, lambda rows, is_sent: jax.lax.cond(is_sent, change, lambda rows: rows, rows))


def _in_a_loop(rows: Any) -> Any:
    return jax.lax.map(partial(jax.tree.map, jnp.sin), rows)


def _a_little_in_a_loop(rows: Any) -> Any:
    """With 16 workers, this is still less than a second average."""
    return {**rows, "bias": rows["bias"] + _in_a_loop(jnp.tile(rows["bias"], (1, 2)))[:, ::2]}


def _declared(build: Any, oracle: Any, **arguments: Any) -> base.Algorithm:
    return build(oracle, **arguments)._replace(extra_traffic="to be safe")


OF_TRAFFIC = [
    (_bug(name, laws.law_traffic, "local_sgd", plant), message)
    for name, plant, message in (
        ("a second all-reduce", _if_sent(_centred), "receives 3 P in a step"),
        ("a loop over the workers", _if_sent(_in_a_loop), r"P in a step;.* 2 P"),
        ("a small gather", _if_sent(_a_little_in_a_loop), "grows from"),
        ("an average in local steps", partial(_with_rows, lambda rows, _: _centred(rows)), "1.5 P even if"),
        ("a declaration without need", _declared, "'to be safe' is declared"),
    )
]
"""Bugs for the law of traffic, and what it says of them; test_traffic.py tries them."""
