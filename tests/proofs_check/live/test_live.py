"""The live checks, in float32 on a small network: correct runs pass all of them, and each one detects a planted bug."""

from __future__ import annotations

import functools
import json
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from any_optimizer import build_of
from marks import slow_except
from wording import says

from elastic_jax import (
    algorithms,
    barriers,
    base,
    clocks,
    compressors,
    crashes,
    deadlines,
    delays,
    drops,
    members,
    metrics,
    oracles,
    problems,
    reads,
    run,
    shares,
    stacked,
)
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.laws.quick_keys import quick_key
from elastic_jax.problems import quadratic
from proofs_check import live, planted
from proofs_check.live import rounding

NUM_WORKERS = 4
NUM_STEPS = 400
KEYS = jax.random.split(quick_key(7), 4)
PARAMS = {
    "b": jnp.zeros(5, jnp.float32),
    "v": jax.random.normal(KEYS[1], (5, 2), jnp.float32),
    "w": jax.random.normal(KEYS[0], (6, 5), jnp.float32),
}
DATA = jax.random.normal(KEYS[2], (NUM_WORKERS, 8), jnp.float32)


def loss(params: Any, row: Any, key: Any) -> Any:
    """A network with one hidden layer, on noisy inputs."""
    inputs = row[:6] + 0.1 * jax.random.normal(key, (6,), jnp.float32)
    hidden = jnp.tanh(inputs @ params["w"] + params["b"])
    return jnp.sum((hidden @ params["v"] - row[6:]) ** 2)


ORACLE = oracles.from_loss(loss, takes_key=True)
BOWL = oracles.from_loss(lambda params, row: jnp.sum(params["w"] ** 2) + 0 * row[0])
OF_PARTS = {"gradients", "mixing", "all_reduce", "outer_step", "outer_steps", "server_step", "corrected_round"}
"""Checks whose bugs are planted in test_routes.py."""
TOP = {"compressor": compressors.top_k(0.3), "error_feedback": True}


def build(name: str, oracle: base.Oracle = ORACLE, **bound: Any) -> base.Algorithm:
    return algorithms.variant(name).build(oracle, num_workers=NUM_WORKERS, step_size=0.05, **bound)


def no_bug(old: Any, new: Any, info: base.Info) -> Any:
    return new, info


def scale_state(field: str, factor: float) -> Any:
    """Plant a bug that scales a field of the state in every step."""

    def spoil(_: Any, new: Any, info: base.Info) -> Any:
        return new._replace(**{field: stacked.scale(factor, getattr(new, field))}), info

    return spoil


def scale_first_row(field: str) -> Any:
    """Plant a bug that scales a field of the state in every step, for worker 0 alone."""

    def spoil(_: Any, new: Any, info: base.Info) -> Any:
        rows = jax.tree.map(lambda leaf: leaf.at[0].mul(0.99), getattr(new, field))
        return new._replace(**{field: rows}), info

    return spoil


def scale_info(field: str, factor: float) -> Any:
    """Plant a bug that reports a scaled value in `Info`."""

    def spoil(_: Any, new: Any, info: base.Info) -> Any:
        return new, info._replace(**{field: stacked.scale(factor, getattr(info, field))})

    return spoil


def add_staleness(extra: int) -> Any:
    """Plant a bug that reports a wrong staleness, in the first slot alone."""

    def spoil(_: Any, new: Any, info: base.Info) -> Any:
        return new, info._replace(staleness=info.staleness.at[0].add(extra))

    return spoil


def forget_memories(old: Any, new: Any, info: base.Info) -> Any:
    """Do not add the memories of the step before to the new messages."""
    return new._replace(memories=stacked.subtract(new.memories, old.memories)), info


def set_nan(old: Any, new: Any, info: base.Info) -> Any:
    """Set one number of x to NaN in step 9, where it stays."""
    spoiled = new.params["b"].at[2].set(jnp.nan)
    return new._replace(params={**new.params, "b": jnp.where(old.num_steps == 9, spoiled, new.params["b"])}), info


def all_workers_read(old: Any, new: Any, info: base.Info) -> Any:
    return new._replace(snapshots=stacked.broadcast(new.params, NUM_WORKERS)), info


def all_workers_download(old: Any, new: Any, info: base.Info) -> Any:
    return new._replace(downloaded_params=stacked.broadcast(new.params, NUM_WORKERS)), info


def too_many_crashes(old: Any, new: Any, info: base.Info) -> Any:
    return new._replace(is_alive=new.is_alive & (jnp.arange(NUM_WORKERS) > 2)), info


def overcount_missing(old: Any, new: Any, info: base.Info) -> Any:
    return new._replace(num_missing=new.num_missing + 3 * (new.num_missing - old.num_missing)), info


def report_equal_weights(old: Any, new: Any, info: base.Info) -> Any:
    return new, info._replace(weights=jnp.full(NUM_WORKERS, 1 / NUM_WORKERS))


def shrink_other_memories(old: Any, new: Any, info: base.Info) -> Any:
    """Shrink the memories of workers that do not write in this step by a tenth."""
    is_other = (jnp.arange(NUM_WORKERS, dtype=jnp.int32) != info.workers[0]).astype(jnp.float32)
    factors = 1.0 - 0.1 * is_other
    keep = lambda leaf: leaf * factors.reshape(-1, *[1] * (leaf.ndim - 1))  # noqa: E731
    return new._replace(memories=jax.tree.map(keep, new.memories)), info


def report_first_layer(old: Any, new: Any, info: base.Info) -> Any:
    """Report an update of the first layer for all workers, even if they did not reach it."""
    return new, info._replace(updates={**info.updates, "b": -0.05 * info.grads["b"]})


def keep_old_tables(old: Any, new: Any, info: base.Info) -> Any:
    """Update the mean of the tables, but not the tables."""
    return new._replace(tables=old.tables), info


def keep_old_push_weights(old: Any, new: Any, info: base.Info) -> Any:
    """Push the parameters, but not their weights."""
    return new._replace(push_weights=old.push_weights), info


SETTINGS: dict[str, tuple[base.Algorithm, dict[str, tuple[Any, str]]]] = {
    "synchronous": (
        build("synchronous_sgd"),
        {
            "NaN in x": (set_nan, "finite"),
            "wrong weights": (scale_info("weights", 1.001), "weights"),
            "updates with the wrong sign": (scale_info("updates", -1.0), "EC:I1"),
            "wrong updates": (scale_info("updates", 1.001), "EC:I1"),
            "wrong gradients": (scale_info("grads", 1.001), "updates"),
            "wrong views": (scale_info("views", 1.0001), "EC:I2"),
            "staleness above the number of steps": (add_staleness(40), "EC:P8"),
        },
    ),
    "top k with memories": (
        build("synchronous_sgd", **TOP),
        {
            "memories with the wrong sign": (scale_state("memories", -1.0), "EC:I1"),
            "memories not added back": (forget_memories, "EC:I1"),
            "memories doubled": (scale_state("memories", 2.0), "EC:P7"),
            "wrong views": (scale_info("views", 1.0001), "EC:I7"),
        },
    ),
    "top k": (
        build("synchronous_sgd", compressor=compressors.top_k(0.3)),
        {"updates with the wrong sign": (scale_info("updates", -1.0), "EC:P6")},
    ),
    "delayed": (
        build("delayed_sgd", delays=delays.uniform(3)),
        {
            "staleness too small": (add_staleness(-1), "EC:P8"),
            "staleness too large": (add_staleness(1), "EC:I2"),
            "views beyond the bound": (scale_info("views", 3.0), "EC:P4"),
            "views beyond the missed updates": (scale_info("views", 1.01), "EC:P11"),
            "other delays than drawn": (add_staleness(1), "route"),
        },
    ),
    "stages of a pipeline": (
        build("pipeline_sgd", prediction=1.0, leaf_order="names"),
        {
            "wrong staleness": (add_staleness(1), "PL:I1"),
            "wrong views": (scale_info("views", 1.001), "PL:I1"),
            "predicted from other parameters": (scale_state("older_params", 0.999), "PL:I1"),
        },
    ),
    "server": (
        build("parameter_server_sgd", clock=clocks.exponential()),
        {
            "all workers read in every step": (all_workers_read, "EC:I2"),
            "weights of a parallel step": (scale_info("weights", 0.25), "weights"),
        },
    ),
    "the first K workers, stopped": (
        build("k_sync_sgd", num_awaited=2),
        {
            "wrong views": (scale_info("views", 1.01), "EC:I2"),
            "weights of a parallel step": (scale_info("weights", 0.5), "weights"),
        },
    ),
    "the first K gradients, stopped": (
        build("k_batch_sync_sgd", num_awaited=2),
        {"wrong views": (scale_info("views", 1.01), "EC:I2"), "wrong staleness": (add_staleness(1), "EC:I2")},
    ),
    "the first K workers": (
        build("k_async_sgd", num_awaited=2, clock=clocks.gamma(2.0)),
        {
            "all workers read in every step": (all_workers_read, "EC:I2"),
            "stored views shrink": (scale_state("snapshots", 0.999), "EC:I2"),
            "wrong staleness": (add_staleness(1), "EC:I2"),
        },
    ),
    "the first K gradients": (
        build("k_batch_async_sgd", num_awaited=3, staleness_compensation=0.01),
        {
            "all workers read in every step": (all_workers_read, "EC:I2"),
            "weights too large": (scale_info("weights", 3.0), "weights"),
            "wrong seconds": (scale_info("elapsed", 1.01), "EC:I2"),
            "wrong staleness": (add_staleness(1), "EC:I2"),
        },
    ),
    "smaller steps for late gradients": (
        build("delay_adaptive_sgd", threshold=2),
        {
            "all workers read in every step": (all_workers_read, "EC:I2"),
            "wrong staleness": (add_staleness(1), "EC:I2"),
            "weights doubled": (scale_info("weights", 2.0), "weights"),
        },
    ),
    "late gradients are discarded": (
        build("ringmaster_sgd", threshold=2, stops=True),
        {
            "all workers read in every step": (all_workers_read, "EC:I2"),
            "wrong staleness": (add_staleness(1), "EC:I2"),
            "weights doubled": (scale_info("weights", 2.0), "weights"),
        },
    ),
    "gradient tables": (
        build("adsaga_sgd"),
        {
            "all workers read in every step": (all_workers_read, "EC:I2"),
            "wrong staleness": (add_staleness(1), "EC:I2"),
            "missing shift": (scale_info("shift", 0.0), "EC:I1"),
            "the stored mean shrinks": (scale_state("mean_grad", 0.999), "FS:I1"),
            "tables are not updated": (keep_old_tables, "FS:I1"),
        },
    ),
    "the first B gradients": (
        build("rennala_sgd", batch_size=3),
        {"wrong views": (scale_info("views", 1.01), "EC:I2"), "wrong staleness": (add_staleness(1), "EC:I2")},
    ),
    "K grows as the loss falls": (
        build("adasync_sgd", num_awaited=2, window=5.0),
        {
            "all workers read in every step": (all_workers_read, "EC:I2"),
            "wrong staleness": (add_staleness(1), "EC:I2"),
            "missing shift": (scale_info("shift", 0.0), "EC:I1"),
        },
    ),
    "local steps and a buffer": (
        build("fedbuff_sgd", num_awaited=2, local_steps=3),
        {
            "all workers read in every step": (all_workers_download, "EC:I2"),
            "wrong local steps": (scale_info("views", 1.01), "EC:I2"),
            "wrong staleness": (add_staleness(1), "EC:I2"),
            "weights too large": (scale_info("weights", 2.0), "weights"),
        },
    ),
    "different numbers of local steps": (
        build("fedbuff_sgd", local_steps=(3, 1, 2, 2)),
        {
            "wrong local steps": (scale_info("views", 1.01), "EC:I2"),
            "weights too large": (scale_info("weights", 2.0), "weights"),
        },
    ),
    "shuffled jobs": (
        build("scheduled_sgd"),
        {
            "stored views shrink": (scale_state("snapshots", 0.999), "EC:I2"),
            "wrong staleness": (add_staleness(1), "EC:I2"),
        },
    ),
    "shared memory": (
        build("shared_memory_sgd", reads=reads.ages(3), **TOP),
        {
            "stored writes shrink": (scale_state("writes", 0.99), "EC:I9"),
            "memories of inactive workers shrink": (shrink_other_memories, "EC:P7"),
            "wrong views": (scale_info("views", 1.0001), "EC:I9"),
        },
    ),
    "shared memory, uncompressed": (
        build("shared_memory_sgd", reads=reads.ages(3)),
        {"stored writes shrink": (scale_state("writes", 0.99), "EC:I6")},
    ),
    "local": (
        build("local_sgd", period=4),
        {
            "stored parameters shrink": (scale_state("local_params", 0.9999), "EC:I1"),
            "wrong views": (scale_info("views", 1.0001), "EC:I11"),
        },
    ),
    "local, weighted": (
        build("local_sgd", period=2, worker_weights=(1.0, 2.0, 3.0, 4.0), num_sampled=3),
        {
            "stored parameters shrink": (scale_state("local_params", 0.9999), "EC:I1"),
            "equal weights": (report_equal_weights, "EC:I11"),
        },
    ),
    "sampled workers": (
        build("federated_averaging_sgd", period=2, num_sampled=2),
        {
            "stored parameters shrink": (scale_state("local_params", 0.9999), "EC:I1"),
            "wrong weights": (scale_info("weights", 0.5), "weights"),
        },
    ),
    "anchored": (
        build("elastic_averaging_sgd", period=2),
        {
            "the anchor shrinks": (scale_state("anchor_params", 0.999), "EC:I1"),
            "wrong views": (scale_info("views", 1.01), "EC:I11"),
        },
    ),
    "anchored, asynchronous": (
        build("asynchronous_elastic_averaging_sgd", period=2),
        {
            "the anchor shrinks": (scale_state("anchor_params", 0.999), "EC:I1"),
            "wrong weights": (scale_info("weights", 5.0), "weights"),
        },
    ),
    "auxiliary rows": (
        build("cooperative_sgd", num_auxiliary=2, period=2),
        {
            "auxiliary rows shrink": (scale_state("auxiliary_params", 0.999), "EC:I1"),
            "wrong views": (scale_info("views", 1.01), "EC:I11"),
        },
    ),
    "overlap": (
        build("overlap_local_sgd", period=2, anchor_decay=0.5),
        {
            "wrong momentum": (scale_info("shift", 1.1), "EC:I1"),
            "the anchor shrinks": (scale_state("anchor_params", 0.999), "EC:I1"),
        },
    ),
    "averages one round late": (
        build("cocod_sgd", period=2),
        {
            "stored parameters shrink": (scale_state("local_params", 0.9999), "EC:I1"),
        },
    ),
    "outer optimiser": (
        build("outer_optimizer_sgd", period=2, num_fragments=2, overlap=1, merge=0.5),
        {"missing momentum": (scale_info("shift", 0.0), "EC:I1"), "wrong views": (scale_info("views", 1.01), "EC:I11")},
    ),
    "gossip": (
        build("gossip_sgd"),
        {
            "stored parameters shrink": (scale_state("local_params", 0.9999), "EC:I1"),
            "wrong views": (scale_info("views", 1.01), "EC:I11"),
        },
    ),
    "a swarm": (
        build("swarm_sgd", local_steps=3),
        {
            "stored parameters shrink": (scale_state("local_params", 0.9999), "EC:I1"),
            "weights of a single step": (scale_info("weights", 2.0), "weights"),
            "wrong views": (scale_info("views", 1.01), "EC:I11"),
        },
    ),
    "a parallel swarm, random numbers of steps": (
        build("swarm_sgd", distribution="geometric", parallel=True, mode="non_blocking"),
        {"stored parameters shrink": (scale_state("local_params", 0.9999), "EC:I1")},
    ),
    "a swarm, random numbers of steps": (
        build("swarm_sgd", distribution="geometric", local_steps=3),
        {
            "stored parameters shrink": (scale_state("local_params", 0.9999), "EC:I1"),
            "wrong views": (scale_info("views", 1.01), "EC:I11"),
        },
    ),
    "a swarm with 4 bits": (
        build("swarm_sgd", quantizer=compressors.lattice(16), local_steps=1),
        {
            "missing quantisation errors": (scale_info("shift", 0.0), "EC:I1"),
            "wrong views": (scale_info("views", 1.01), "EC:I11"),
        },
    ),
    "a lagged swarm": (
        build("swarm_sgd", mode="lagged"),
        {"missing shift": (scale_info("shift", 0.0), "EC:I1")},
    ),
    "asynchronous gossip": (
        build("asynchronous_gossip_sgd"),
        {
            "stored parameters shrink": (scale_state("local_params", 0.9999), "EC:I1"),
            "stored views shrink": (scale_state("read_params", 0.999), "EC:I11"),
            "wrong views": (scale_info("views", 1.01), "EC:I11"),
        },
    ),
    "estimates": (
        build("choco_sgd", compressor=compressors.top_k(0.3)),
        {
            "stored parameters shrink": (scale_state("local_params", 0.9999), "EC:I1"),
            "wrong views": (scale_info("views", 1.01), "EC:I11"),
            "estimates shrink": (scale_state("estimates", 0.5), "EC:P6"),
            "wrong gradients": (scale_info("grads", 1.001), "updates"),
        },
    ),
    "estimates, mixing first": (
        build("choco_sgd", compressor=compressors.top_k(0.3), quantize_first=False),
        {"estimates shrink": (scale_state("estimates", 0.5), "EC:P6")},
    ),
    "push-sum": (
        build("push_sum_sgd", shares=shares.random_peers),
        {
            "stored parameters shrink": (scale_state("pushed_params", 0.9999), "EC:I1"),
            "push weights are not updated": (keep_old_push_weights, "PS:I1"),
            "push weights shrink": (scale_state("push_weights", 0.999), "PS:I1"),
            "wrong views": (scale_info("views", 1.001), "PS:I1"),
        },
    ),
    "push-sum, late messages": (
        build("push_sum_sgd", delay=2),
        {
            "messages in flight shrink": (scale_state("messages", 0.999), "EC:I1"),
            "weights in flight shrink": (scale_state("message_weights", 0.999), "PS:I1"),
            "push weights are not updated": (keep_old_push_weights, "PS:I1"),
        },
    ),
    "duals with sum 0": (
        build("exact_diffusion_sgd"),
        {
            "one dual or control shrinks": (scale_first_row("duals"), "CM:I1"),
            "stored parameters shrink": (scale_state("local_params", 0.9999), "EC:I1"),
        },
    ),
    "duals with two bits": (
        build("lead_sgd", compressor=compressors.qsgd(2)),
        {"one dual or control shrinks": (scale_first_row("duals"), "CM:I1")},
    ),
    "trackers": (
        build("gradient_tracking_sgd"),
        {
            "one tracker shrinks": (scale_first_row("trackers"), "CM:I1"),
            "one stored gradient shrinks": (scale_first_row("old_grads"), "CM:I1"),
        },
    ),
    "controls": (
        build("scaffold_sgd", period=2, num_sampled=3),
        {
            "one dual or control shrinks": (scale_first_row("controls"), "CM:I1"),
            "the stored mean shrinks": (scale_state("mean_control", 0.99), "CM:I1"),
        },
    ),
    "drops": (
        build("lossy_sgd", drops=drops.random(0.4)),
        {
            "pending messages halved": (scale_state("pendings", 0.5), "EC:I11"),
            "pending messages too large": (scale_state("pendings", 1.02), "EC:I5"),
        },
    ),
    "drops with stand-ins": (
        build("lossy_sgd", drops=drops.random(0.4), substitute=True),
        {"stand-ins shrink": (scale_state("stand_ins", 0.99), "EC:I3")},
    ),
    "permanent drops": (
        build("lossy_sgd", drops=drops.random(0.4), piggyback=False, max_missing=5),
        {
            "received parameters grow": (scale_state("received_params", 1.0001), "EC:I2"),
            "missing messages overcounted": (overcount_missing, "EC:P8"),
        },
    ),
    "crashes": (
        build("crash_sgd", crashes=crashes.random(1, rate=0.2)),
        {
            "stored parameters shrink": (scale_state("received_params", 0.9999), "EC:I4"),
            "too many crashes": (too_many_crashes, "EC:P8"),
        },
    ),
    "crashes with stand-ins": (
        build("crash_sgd", crashes=crashes.random(1, rate=0.2), substitute=True),
        {"stored parameters shrink": (scale_state("received_params", 0.9999), "EC:I3")},
    ),
    "workers that leave and return": (
        build("local_sgd", period=3, members=members.random(4, 2), worker_weights=(1, 2, 3, 4)),
        {
            "weights of absent workers": (report_equal_weights, "weights"),
            "wrong views": (scale_info("views", 1.001), "EC:I11"),
            "stored parameters shrink": (scale_state("local_params", 0.9999), "EC:I1"),
        },
    ),
    "messages with memories and stand-ins": (
        build("asynchronous_sgd", delays=delays.uniform(2), substitute=True, **TOP),
        {
            "memories with the wrong sign": (scale_state("memories", -1.0), "EC:I11"),
            "messages shrink": (scale_state("messages", 0.95), "EC:I11"),
            "received parameters shrink": (scale_state("received_params", 0.9999), "EC:I11"),
            "wrong views": (scale_info("views", 1.001), "EC:I8"),
        },
    ),
    "barrier": (
        build("elastic_scheduling_sgd", barrier=barriers.number(0.5), substitute=True),
        {"received parameters shrink": (scale_state("received_params", 0.9999), "EC:I3")},
    ),
    "a deadline": (
        build("layerwise_straggler_sgd", deadline=deadlines.after(0.5)),
        {
            "an update for an unreached layer": (report_first_layer, "updates"),
            "wrong updates": (scale_info("updates", 1.001), "updates"),
            "wrong seconds": (scale_info("elapsed", 1.01), "updates"),
            "wrong views": (scale_info("views", 1.01), "EC:I2"),
        },
    ),
    "a deadline, uncorrected": (
        build("layerwise_straggler_sgd", is_corrected=False),
        {
            "an update for an unreached layer": (report_first_layer, "EC:I1"),
            "wrong gradients": (scale_info("grads", 1.001), "updates"),
        },
    ),
    "duals": (
        build("inexact_admm_sgd", rho=0.0),
        {
            "duals shrink": (scale_state("duals", 0.999), "AD:I1"),
            "missing duals in the shift": (scale_info("shift", 0.0), "EC:I1"),
            "wrong views": (scale_info("views", 1.01), "EC:I2"),
        },
    ),
    "duals with second moments": (
        build("inexact_admm_sgd", weight_decay=0.1, worker_weights=(1.0, 2.0, 3.0, 4.0)),
        {
            "wrong duals in the shift": (scale_info("shift", 1.01), "EC:I1"),
            "wrong gradients": (scale_info("grads", 1.001), "updates"),
            "equal weights": (report_equal_weights, "EC:I1"),
        },
    ),
    "barrier over layers": (
        build("elastic_scheduling_sgd", barrier=barriers.own_norm_sum(0.5)),
        {"received parameters shrink": (scale_state("received_params", 0.9999), "EC:I10")},
    ),
}


def checked(algorithm: base.Algorithm, checks: Any, bugs: list[Any], params: Any = PARAMS, data: Any = DATA) -> Any:
    """Return a function from the number of a bug to the verdicts on a run with it; 0 is no bug.

    A single program is compiled for all bugs.
    """
    measure = live.metric(checks).measure
    branches = [no_bug, *bugs]

    def step(carry: Any, t: Any, number: Any) -> Any:
        state, carried = carry
        key = base.step_key(quick_key(11), t)
        new_state, info = algorithm.step(key, state, data)
        new_state, info = jax.lax.switch(number, branches, state, new_state, info)
        moment = metrics.Moment(
            num_steps=t,
            params=algorithm.global_params(state),
            new_params=algorithm.global_params(new_state),
            info=info,
            state=state,
            new_state=new_state,
            data=data,
            key=key,
        )
        return (new_state, measure.update(carried, moment)), None

    def whole_run(number: Any) -> Any:
        start = algorithm.init(quick_key(0), params), measure.start()
        return jax.lax.scan(partial(step, number=number), start, jnp.arange(NUM_STEPS, dtype=jnp.int32))[0][1]

    compiled = jit_fast_compile(whole_run)
    return lambda number: live.verdicts(checks, jax.tree.map(lambda leaf: np.asarray(leaf)[None], compiled(number)))


@functools.cache
def judge_of(name: str) -> Any:
    """Return `checked` for a setting with all its bugs."""
    algorithm, bugs = SETTINGS[name]
    return checked(algorithm, live.checks(algorithm, PARAMS), [bug for bug, _ in bugs.values()])


def variant(name: str) -> str:
    """Return the registered name of the variant in a setting."""
    return SETTINGS[name][0].step.func.__module__.split(".")[-1]  # type: ignore[attr-defined]


# a variant without a setting of its own is checked with its default arguments
SETTINGS |= {name: (build(name), {}) for name in algorithms.variants() if name not in set(map(variant, SETTINGS))}
FIRST = {variant(name): name for name in reversed(SETTINGS)}


@pytest.mark.parametrize("name", slow_except(SETTINGS, "synchronous", "delayed"))
def test_correct_runs_pass_all_checks_and_each_bug_is_noticed(name: str) -> None:
    """Checks that are not skipped test every step. Each bug violates the check whose id is given with it."""
    judge = judge_of(name)
    correct = [verdict for verdict in judge(0) if verdict.verdict != "skipped"]
    assert {verdict.verdict for verdict in correct} == {"holds"}, correct
    assert {verdict.num_steps for verdict in correct} == {NUM_STEPS}
    assert live.exit_status(correct) == 0
    for number, (bug, (_, id)) in enumerate(SETTINGS[name][1].items()):
        violated = {verdict.id for verdict in judge(number + 1) if verdict.verdict == "violated"}
        assert id in violated, (bug, violated)


def violations(algorithm: base.Algorithm, ids: Any, bugs: list[Any], params: Any) -> list[set[str]]:
    """Return which of these checks fail in 24 steps of a quadratic: without a bug, and with each one.

    Without records, the other checks and the network, the program compiles much faster than that of `checked`.
    """
    checks = [check for check in live.checks(algorithm, params) if check.id in ids]
    assert {check.id for check in checks if check.measure} == set(ids)

    def oracle(keys: Any, views: Any, data: Any, workers: Any) -> Any:
        return data[workers, 0], jax.tree.map(lambda leaf: leaf - data[workers, :3], views)

    def step(number: Any, carry: Any, t: Any) -> Any:
        (state, x, *so_far), key = carry, base.step_key(KEYS[3], t)
        new_state, info = jax.lax.switch(
            number, [no_bug, *bugs], state, *algorithm.step(key, state, DATA, oracle=oracle)
        )
        new_x = algorithm.global_params(new_state)
        seen = rounding.measure_step(metrics.Moment(t, x, new_x, info, state, new_state, DATA, key), *so_far)
        return (new_state, new_x, seen.largest_grad, seen.drift), [check.measure(seen)[:2] for check in checks]

    @jit_fast_compile
    def compare(number: Any) -> Any:
        start = algorithm.init(KEYS[3], params), params, np.float32(0), np.float32(0)
        return jax.lax.scan(partial(step, number), start, np.arange(24, dtype=np.int32))[1]

    runs = (zip(checks, jax.device_get(compare(number)), strict=True) for number in range(1 + len(bugs)))
    return [{check.id for check, (ratios, counts) in each if not np.all(ratios[counts] <= 1)} for each in runs]


VECTOR = np.float32([1, -2, 0.5])
OF_SOME_VARIANTS = {
    "top k with memories": "EC:I7 EC:P7",
    "top k": "EC:P6",
    "stages of a pipeline": "PL:I1",
    "gradient tables": "FS:I1 EC:I2",
    "the first K gradients": "EC:I2",
    "different numbers of local steps": "EC:I2",
    "auxiliary rows": "EC:I11",
    "shared memory": "EC:I9 EC:P7",
    "anchored": "EC:I11",
    "estimates": "EC:P6",
    "push-sum, late messages": "PS:I1",
    "trackers": "CM:I1",
    "drops with stand-ins": "EC:I3 EC:I11",
    "permanent drops": "EC:I2 EC:P8",
    "crashes": "EC:I4 EC:P8",
    "workers that leave and return": "EC:I11",
    "messages with memories and stand-ins": "EC:I8 EC:I11",
    "barrier": "EC:I3",
    "barrier over layers": "EC:I10",
    "a deadline": "updates",
    "duals": "AD:I1",
}
"""{setting: checks that the synchronous and the delayed setting do not have}."""


@pytest.mark.parametrize("name", OF_SOME_VARIANTS)
def test_a_check_alone_passes_a_correct_run_and_notices_its_bugs(name: str) -> None:
    (algorithm, all_bugs), ids = SETTINGS[name], OF_SOME_VARIANTS[name].split()
    bugs = {bug: id for bug, id in all_bugs.values() if id in ids}
    has_layers = "leaf_order" in base.hyper_parameters(algorithm) or "PL:I1" in ids
    correct, *wrong = violations(algorithm, ids, list(bugs), {"b": VECTOR, "w": -VECTOR} if has_layers else VECTOR)
    assert not correct
    assert {id in violated for id, violated in zip(bugs.values(), wrong, strict=True)} == {True}


@pytest.mark.parametrize(
    ("name", "given"),
    [
        ("federated_averaging_sgd", {"num_sampled": 2, "proximal": 0.5, "opt_states_at_joining": "reset"}),
        ("local_sgd", {"num_sampled": 2, "opt_states_at_averaging": "reset"}),
        (
            "local_sgd",
            {
                "members": members.random(4, 2),
                "min_members": 2,
                "opt_states_at_return": "copied",
                "opt_states_at_averaging": "averaged",
            },
        ),
    ],
)
def test_the_states_of_optimisers_are_checked(name: str, given: dict[str, Any]) -> None:
    algorithm = algorithms.variant(name).build(
        ORACLE, num_workers=NUM_WORKERS, optimizer=optax.sgd(0.05, 0.9), period=2, **given
    )
    assert violations(algorithm, ["optimizers"], [scale_state("opt_states", 0.99)], VECTOR) == [set(), {"optimizers"}]


@pytest.mark.slow
def test_every_check_has_a_bug_that_violates_it() -> None:
    """The tests above plant these bugs. The test of the descent lemma has the one for EC:P1."""
    made = {check.id for algorithm, _ in SETTINGS.values() for check in live.checks(algorithm, PARAMS) if check.measure}
    assert made <= {id for _, bugs in SETTINGS.values() for _, id in bugs.values()} | {"EC:P1", "optimizers"} | OF_PARTS


def test_a_bug_in_a_later_step_is_reported_with_that_step() -> None:
    """Other checks do not count steps in which x is NaN."""
    assert next(iter(SETTINGS["synchronous"][1])) == "NaN in x"
    judge = judge_of("synchronous")
    verdicts = {verdict.id: verdict for verdict in judge(1)}
    assert verdicts["finite"].first_violated == 9
    assert verdicts["EC:I1"].verdict == "holds"
    assert verdicts["EC:I1"].num_steps == 9


@pytest.mark.slow
def test_every_registered_variant_is_checked() -> None:
    """For each one, there is a check of the difference between x and its views."""
    assert set(FIRST) == set(algorithms.variants())
    for algorithm, _ in SETTINGS.values():
        assert all(check.measure for check in live.checks(algorithm, PARAMS) if check.id.startswith("EC:I"))


@pytest.mark.slow
def test_reads_older_than_declared_and_a_bound_that_is_too_small_are_noticed() -> None:
    """Runs are compared with the declared arguments, not with the state alone."""
    algorithm = planted.older_reads(build("shared_memory_sgd", reads=reads.ages(2)))
    bound: Any = algorithm.consistency_bound
    small = partial(_scaled, function=bound.func, factor=1e-3, **bound.keywords)
    algorithm = algorithm._replace(consistency_bound=small)
    judge = checked(algorithm, live.checks(algorithm, PARAMS), [])
    assert {"EC:I6", "EC:P4"} <= {verdict.id for verdict in judge(0) if verdict.verdict == "violated"}


@pytest.mark.slow
def test_rounding_errors_from_large_values_are_allowed_after_x_has_become_small() -> None:
    """While x shrinks by ten orders of magnitude, its copies still differ by the rounding errors of the first steps."""
    algorithm = build("lossy_sgd", BOWL, drops=drops.random(0.4))
    params = {"w": 1e4 * PARAMS["w"]}
    judge = checked(algorithm, live.checks(algorithm, params), [], params)
    assert {verdict.verdict for verdict in judge(0)} == {"holds", "skipped"}


def _scaled(constants: Any, params: Any, *, function: Any, factor: float, **bound: Any) -> float | None:
    value = function(constants, params, **bound)
    return None if value is None else factor * value


def test_the_descent_lemma_is_checked_if_the_smoothness_is_known() -> None:
    """A hundredth of L violates it. Without L it is skipped, with the reason."""
    problem = problems.problem("log_cosh").build(num_workers=NUM_WORKERS)
    params = jax.tree.map(lambda leaf: leaf.astype(jnp.float32), problem.init(quick_key(0)))
    algorithm = algorithms.variant("synchronous_sgd").build(problem.oracle, num_workers=NUM_WORKERS, step_size=0.5)
    smoothness = problem.constants.smoothness
    assert smoothness is not None
    for factor, verdict in ((1.0, "holds"), (0.01, "violated")):
        wrong = problem._replace(constants=problem.constants._replace(smoothness=factor * smoothness))
        checks = live.checks(algorithm, params, wrong)
        verdicts = {each.id: each.verdict for each in checked(algorithm, checks, [], params, problem.data)(0)}
        assert verdicts["EC:P1"] == verdict
    unknown = problem._replace(constants=base.Constants())
    skipped = {check.id: check for check in live.checks(algorithm, params, unknown)}["EC:P1"]
    assert skipped.measure is None
    assert "smoothness" in skipped.reason


def test_the_constant_is_measured_with_a_constant_step_size_alone() -> None:
    """B is the largest distance / α = 0.05; another optimiser or a schedule does not have a constant α."""
    import optax

    distances_sq, values = np.array([[0.01, 0.0], [0.04, 0.01]]), {"largest_grad": np.array([4.0, 9.0])}
    late = live.constant(build("delayed_sgd", delays=delays.constant(2)), PARAMS, distances_sq, values)
    assert "measured 4 " in late
    assert "promised 6, with M = max ‖g‖ = 3." in late
    of_seeds = {"largest_grad": np.array([[1.0, 4.0], [4.0, 9.0]])}
    assert live.constant(build("delayed_sgd", delays=delays.constant(2)), PARAMS, distances_sq[None], of_seeds) == late
    assert says(live.constant(build("parameter_server_sgd"), PARAMS, distances_sq, values), "not promised: … average")
    for chosen in ({"optimizer": optax.adam(0.1)}, {"step_size": optax.linear_schedule(0.1, 0.0, 10)}):
        algorithm = build_of(algorithms.delayed_sgd)(ORACLE, num_workers=NUM_WORKERS, **chosen)
        assert live.constant(algorithm, PARAMS, distances_sq, values) == ""


def test_checks_that_do_not_apply_are_skipped_with_the_reason() -> None:
    """With another optimiser, a random compressor or an unknown field in the state, they never pass."""
    import optax

    adaptive = build_of(algorithms.synchronous_sgd)(ORACLE, num_workers=NUM_WORKERS, optimizer=optax.adam(0.1))
    checks = {check.id: check for check in live.checks(adaptive, PARAMS)}
    assert checks["updates"].measure is None
    assert "optimiser" in checks["updates"].reason
    random = build("synchronous_sgd", compressor=compressors.random_k(0.5), error_feedback=True)
    checks = {check.id: check for check in live.checks(random, PARAMS)}
    assert checks["EC:P7"].measure is None
    assert checks["EC:P4"].what == live.routed.BOUND
    assert "expectation" in checks["EC:P7"].reason
    unknown = build("scaffnew_sgd")
    unknown = unknown._replace(init=partial(_with_velocities, init=unknown.init), variant=__name__)
    checks = {check.id: check for check in live.checks(unknown, PARAMS)}
    assert checks["EC:I"].measure is None
    assert "velocities" in checks["EC:I"].reason


class _State(NamedTuple):
    history: Any
    velocities: Any


def _with_velocities(key: Any, params: Any, *, init: Any) -> Any:
    return _State(init(key, params).local_params, params)


@pytest.mark.slow
def test_a_run_makes_the_checks_and_reports_violations_immediately(tmp_path: Any) -> None:
    """This works with chunks, several seeds and a resumed run. Each violation is reported once, during the run."""
    algorithm = planted.scaled_local_params(build("local_sgd", BOWL, period=4), factor=0.99)
    params = {"w": PARAMS["w"]}
    checks, texts = live.checks(algorithm, params), list[str]()
    start = partial(
        run.run,
        algorithm,
        params,
        DATA,
        key=quick_key(1),
        seeds=2,
        metrics={live.NAME: live.metric(checks, 5)},
        watch=live.Watch(checks, texts.append),
        run_dir=tmp_path,
        progress=False,
    )
    start(num_steps=4)
    assert any(text.startswith("EC:I1 is violated at step 0") for text in texts)
    verdicts = live.verdicts(checks, start(num_steps=12, chunk=4).history[live.NAME][1])
    assert {each.num_steps for each in verdicts if each.verdict != "skipped"} == {12}
    assert live.exit_status(verdicts) == 1
    assert len(texts) == len(set(texts)) == sum(each.verdict == "violated" for each in verdicts)
    assert json.loads(json.dumps(live.as_json(verdicts)))[0]["id"] == "finite"
    assert live.table(verdicts).row_count == len(verdicts)


# The right side of the convergence theorem for a run of the library follows from what the run has measured.

N, DIM, STEP_SIZE = 4, 10, 0.1
PROBLEM = quadratic.build(num_workers=N, dim=DIM, centre_spread=0.3)


def measured(name: str, num_steps: int = 100, **given: Any) -> tuple[Any, live.Bound]:
    given = {"step_size": STEP_SIZE, **given}
    algorithm = build_of(algorithms.variant(name))(PROBLEM.oracle, num_workers=N, **given)
    wanted = {
        live.TERMS: live.rate_terms(20),
        "grad_variance": metrics.grad_variance(20),
        "curvature": metrics.curvature(PROBLEM, 50),
        "objective": metrics.objective(PROBLEM, 50),
        "grad_norm_sq": metrics.grad_norm_sq(PROBLEM, 1),
        "distances_sq": metrics.consistency_distance_sq(1),
    }
    settings: dict[str, Any] = {"key": jax.random.key(0), "seeds": 3, "metrics": wanted, "progress": False}
    history = run.run(algorithm, jnp.full(DIM, 2.0), PROBLEM.data, num_steps=num_steps, **settings).history
    return history, live.rate(algorithm, history)


def test_the_bound_is_that_of_the_theorem_for_all_steps_before_the_last() -> None:
    """It averages over seeds, and holds here."""
    history, bound = measured("local_sgd", period=4)
    values, variance = history["objective"][1].mean(0), history["grad_variance"][1][:, -1, 0].mean()
    distance_sq, largest = history["distances_sq"][1][:, :-1].mean(), history["curvature"][1].max()
    gain = 2 * (values[0] - values[-1]) / (STEP_SIZE * 99)
    expected = gain + largest**2 * distance_sq + STEP_SIZE * largest * variance / N
    assert bound.claimed == pytest.approx(expected, rel=1e-6)
    assert bound.measured is not None
    assert 0 < bound.measured < expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "given", "reason"),
    [
        ("synchronous_sgd", {"step_size": None, "optimizer": optax.adam(0.1)}, "not SGD"),
        ("outer_optimizer_sgd", {"period": 5}, "not always move"),
        ("parameter_server_sgd", {}, "not always move"),
        ("synchronous_sgd", {"step_size": 1.5}, "α = 1.5 is above 1/L"),
    ],
)
def test_a_bound_is_skipped_with_the_reason(name: str, given: dict[str, Any], reason: str) -> None:
    """The theorem is about plain SGD with α <= 1/L."""
    bound = measured(name, 20, **given)[1]
    assert bound.claimed is None
    assert says(bound.reason, reason)
