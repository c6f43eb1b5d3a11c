"""Without `--num-devices`, `train` gives a large step on a CPU one device for each core.

XLA shares single operations between the threads of one device, which leaves cores idle.
JAX fixes its devices before a step can be counted, so they are requested first, and the
run then uses all of them or one. A stored run repeats both choices.

The run stays on one device with several seeds, `--no-engine`, a user's own variant or
objective, packed shards, a chosen `strategy`, too little memory, or a step whose
gradients do not divide over the cores. Programs for several devices are mostly compiled
again at each start, which can outweigh the gain in a very short run.
"""

import os
from collections.abc import Mapping
from typing import Any

import jax
from jax.sharding import Mesh

from elastic_jax import _engine, base, costs, devices, oracles
from elastic_jax._core import cpus, descriptions, limits, platforms
from elastic_jax.run._storage.run_records import CPU_DEVICES


def request_devices(num_workers: int, num_seeds: int, stored: Mapping[str, Any] | None) -> dict[str, Any]:
    """Request the devices that the run may use; return the entry for its record, or {}.

    Args:
        num_workers: the number of workers.
        num_seeds: the number of runs.
        stored: the record of the run, if it has begun.
    """
    if stored is not None:
        number = (stored.get("config") or {}).get(CPU_DEVICES, {}).get("requested", 1)
    elif num_seeds == 1 and _engine.is_on():  # seeds already share the cores
        is_set = jax.config.values["jax_num_cpu_devices"] > 0 or "device_count" in os.environ.get("XLA_FLAGS", "")
        number = 1 if is_set else cpus.num_useful_devices(num_workers)
    else:
        number = 1
    if number == 1:
        return {}
    try:
        devices.request_cpu_devices(number)
    except (RuntimeError, ValueError):  # JAX has started, or there is no room for the threads
        return {}
    return {CPU_DEVICES: {"requested": number}}


def choose_mesh(
    algorithm: base.Algorithm, params: base.Params, problem: base.Problem, stored: Mapping[str, Any] | None
) -> Mesh | None:
    """Return a mesh of all CPU devices if the run is to use them, and say why."""
    if not platforms.is_default_cpu() or algorithm.num_workers % jax.device_count():
        return None
    if stored is not None:
        return devices.make_mesh() if stored["num_devices"] else None

    # A user's own step or objective need not work on a mesh, and packed shards would be padded.
    is_known = all(map(descriptions.is_ours, (algorithm.step, problem.objective, problem.evaluate)))
    is_auto = oracles._is_library_oracle(problem.oracle) and problem.oracle.keywords["strategy"] == "auto"
    if not (is_known and is_auto and type(problem.data) is base.Shards):
        return None
    key = jax.random.key(0)
    with _engine.switched(False):  # so that all workers' arrays count, as if they were computed at once
        trace = jax.make_jaxpr(algorithm.step, return_shape=True)
        program, (_, info) = trace(key, jax.eval_shape(algorithm.init, key, params), problem.data)
    cost = costs.of(program)
    flops = cost.flops + cost.flops_bfloat16
    fits = limits.has_room_for_devices(cost.memory * jax.device_count() / len(info.workers))
    if flops < cpus.LARGE_STEP_FLOPS or len(info.workers) % jax.device_count() or program.effects or not fits:
        return None
    print(f"A step has {flops:.1e} operations, so {jax.device_count()} cores get a device each; see --num-devices")
    return devices.make_mesh()
