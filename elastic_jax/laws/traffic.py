"""The traffic in the loop of `run.run`, compared with the messages of the method.

The loop is compiled for virtual CPU devices, however many devices JAX has, and never
run. Traffic is what a device receives from the devices of other workers. Its unit is
the device's share of one set of parameters.

With 65,792 parameters on 4, 16 and 4 x 2 devices, and apart from 0.05 units:

- If the method has steps in which it sends nothing, no traffic is in every step. This
  is not asked if the active workers change from step to step, since their parameters
  must travel to where gradients are computed.
- Traffic grows with the number of workers no faster than an all-reduce does, or than
  the number of messages that a worker sends.
- A step costs at most one dense average, 2 units, for each message of a worker. Control
  variates, a warm-up and absent workers may each cost one more. If only some workers
  are active, a step may cost one average for each of their messages, but at least two,
  times the sets of parameters that the state holds for each worker.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.sharding import AxisType, Mesh

from elastic_jax import base, devices, metrics, oracles, stacked
from elastic_jax._core import layouts
from elastic_jax._engine import collectives
from elastic_jax._engine.jax_internals import spare_cpu_devices
from elastic_jax._engine.xla import QUICK, jit_fast_compile, known_options
from elastic_jax._methods import roles
from elastic_jax.laws.cases import PARTS, Case, of_module
from elastic_jax.laws.quick_keys import quick_key
from elastic_jax.laws.runs import DoesNotApply
from elastic_jax.members import MemberModel
from elastic_jax.run._footprint import compile_loop

PARAMS = {"bias": jax.ShapeDtypeStruct((256,), np.float32), "weight": jax.ShapeDtypeStruct((2, 128, 256), np.float32)}
"""The test model, with the same tree structure as in the other laws.

It has so many entries that compressors work in a loop and leaves are split.
"""
METRICS = {"losses": metrics.metric(lambda moment: moment.info.losses, 1)}
"""A metric with one value per worker, whose buffer must not move between devices."""
FEW, MANY = 4, 16
"""The numbers of workers, each on its own device, whose traffic is compared."""
SMALL = 0.05
"""The amount of traffic that is ignored, to allow for losses, indices and norms."""
NUM_STEPS = 64
"""Number of steps in which the messages of a method are counted."""


class Sent(NamedTuple):
    """The messages of a method, according to `Info`."""

    messages: float
    """The largest number of messages from one worker in one step, at least 1.

    A compressed message counts like a dense message.
    """
    pauses: bool
    """True if no worker sends in some steps, after which the same workers continue."""
    num_active: int
    """k, the number of workers that are active in a step."""
    are_all_active: bool
    """True if every worker takes every step, unless it has left."""
    total: float
    """Largest number of messages of all workers in one step."""


class Measured(NamedTuple):
    """The traffic of a case on one mesh."""

    where: str
    """The workers and devices, in words."""
    num_groups: int
    algorithm: base.Algorithm
    sent: Sent
    always: float
    dearest: float


def faults(case: Case) -> Iterator[tuple[str, str | None]]:
    """Yield each way in which a case exchanges too much.

    Each fault comes with the reason that the algorithm declares, if any.

    Raises:
        DoesNotApply: the case cannot be split over devices, or this JAX cannot make
            further devices.
    """
    few = measure(case, FEW, FEW)
    many = measure(case, MANY, MANY)
    if few is None:
        raise DoesNotApply(f"with these arguments, the state of {FEW} workers cannot be split over devices")

    for measured in filter(None, (few, many, measure(case, FEW, FEW, 2))):
        receives = f"{measured.where}, a device receives"
        reason = measured.algorithm.extra_traffic
        # Workers that are active now and then must travel to where their gradients are computed.
        if measured.sent.pauses and measured.sent.num_active % measured.num_groups == 0 and measured.always > SMALL:
            yield (
                f"{receives} {measured.always:.3g} P even if the method sends nothing; exchange in a `lax.cond`",
                reason,
            )
        allowed = 2 * _num_averages(case, measured)
        if measured.dearest > allowed + SMALL:
            yield (
                f"{receives} {measured.dearest:.3g} P in a step; the method's messages explain {allowed:.3g} P",
                reason,
            )

    if many is not None:
        all_reduce_growth = (1 - 1 / many.num_groups) / (1 - 1 / few.num_groups)
        message_growth = max(_num_averages(case, many) / _num_averages(case, few), 1)
        if many.dearest > all_reduce_growth * message_growth * few.dearest + SMALL:
            what = f"grows from {few.dearest:.3g} P with {FEW} workers to {many.dearest:.3g} P with {MANY}"
            yield f"what a device receives {what}, faster than the method's messages", many.algorithm.extra_traffic


def declared(name: str, module: Any) -> Iterator[tuple[Case, str]]:
    """Yield the simplest cases in which a variant declares extra traffic, with the reasons.

    Each case is also tried with momentum.
    """
    for case in of_module(name, module):
        momentum = {"optimizer": PARTS["optimizer"]["momentum"], **case.arguments}
        label = f"{case.name[:-1]}, " if case.arguments else f"{name}("
        for candidate in (case, Case(f"{label}optimizer=momentum)", module, momentum)):
            if candidate.refusal() is None and (reason := candidate.build().extra_traffic):
                yield candidate, reason
                if case.is_default:
                    return
                break


def _num_averages(case: Case, measured: Measured) -> float:
    """Return the number of dense averages that a step may cost: one per message.

    Each average is less than 2 P.
    """
    sent = measured.sent
    if sent.are_all_active:
        # Controls have an average of their own. So do a warm-up and absent workers: a program does not show whether
        # these are due in the same step as the others.
        has_members = bool(roles.parts(case.arguments, MemberModel))
        num_extra = case.has_mark(base.Learnt) + bool(case.invariants.warmup_steps) + has_members
        return (sent.messages + num_extra) * sent.num_active / measured.num_groups

    # All devices get the messages of the few active workers, and may need each of their rows of the state.
    state = jax.eval_shape(measured.algorithm.init, jax.random.key(0), PARAMS)
    num_rows = stacked.num_bytes(state) // (measured.algorithm.num_workers * stacked.num_bytes(PARAMS))
    return max(2, sent.num_active * sent.messages) * max(1, num_rows)


def measure(case: Case, num_workers: int, num_groups: int, devices_per_worker: int = 1) -> Measured | None:
    """Return the traffic on `num_groups` groups of devices.

    Fewer groups are used if the state has fewer rows.

    Returns:
        None if the case is for another number of workers, or its state cannot be split.
    """
    mesh = _mesh(num_groups, devices_per_worker)
    try:
        algorithm = case.build(oracles.from_loss(_loss, mesh=mesh), num_workers=num_workers)
        devices.shardings(jax.eval_shape(algorithm.init, jax.random.key(0), PARAMS), mesh)
    except ValueError:
        return measure(case, num_workers, num_groups // 2, devices_per_worker) if num_groups > 2 else None

    data = jax.ShapeDtypeStruct((num_workers, 2), np.float32)
    loop = compile_loop(algorithm, PARAMS, data, mesh=mesh, metrics=METRICS, options=known_options(QUICK))
    received = collectives.traffic(loop.as_text() or "", mesh.size, devices_per_worker).between_workers
    always, dearest = np.array(received) * devices_per_worker / stacked.num_bytes(PARAMS)
    where = f"with {num_workers} workers on {' x '.join(map(str, mesh.devices.shape))} devices"
    return Measured(where, num_groups, algorithm, _cached_messages(case, num_workers), always, dearest)


def _mesh(num_groups: int, devices_per_worker: int) -> Mesh:
    try:
        spare = np.array(spare_cpu_devices(MANY)[: num_groups * devices_per_worker])
    except NotImplementedError as error:
        raise DoesNotApply(str(error)) from error
    grid = spare.reshape(num_groups, -1) if devices_per_worker > 1 else spare
    return Mesh(grid, (layouts.AXIS, layouts.MODEL_AXIS)[: grid.ndim], axis_types=(AxisType.Auto,) * grid.ndim)


def _loss(params: base.Params, batch: Array) -> Array:
    """Return a loss whose gradient needs no traffic, however its inputs are split."""
    return jnp.mean(batch) * sum(jnp.sum(jnp.cos(leaf)) for leaf in jax.tree.leaves(params))


@functools.lru_cache(maxsize=4)
def _cached_messages(case: Case, num_workers: int) -> Sent:
    return sent(case, num_workers, PARAMS)


def sent(case: Case, num_workers: int, shapes: base.Params) -> Sent:
    """Return the messages in a run of a case with parameters of these shapes."""
    algorithm = case.build(oracles.from_loss(_loss), num_workers=num_workers)

    def simulate(key: Array, data: Array) -> tuple[Array, Array]:
        def step(state: Any, t: Array) -> tuple[Any, tuple[Array, Array]]:
            state, info = algorithm.step(base.step_key(key, t), state, data)
            return state, (info.bits_sent, info.workers)

        params = jax.tree.map(jnp.ones_like, shapes)
        return lax.scan(step, algorithm.init(key, params), jnp.arange(NUM_STEPS))[1]

    data = np.linspace(1, 2, 2 * num_workers, dtype=np.float32).reshape(-1, 2)
    bits, workers = map(np.asarray, jit_fast_compile(simulate)(quick_key(0), data))

    dense_bits = 8 * stacked.num_bytes(shapes)
    message_bits = algorithm.message_bits or case.message_compressors[0].bits
    messages = bits / np.where(bits % dense_bits == 0, dense_bits, message_bits(shapes))  # a warm-up is not compressed

    k = workers.shape[1]
    are_all_active = k == num_workers and bool(np.all((workers == np.arange(k)) | (workers < 0)))
    is_silent = bits[:-1].sum(axis=1) == 0
    pauses = is_silent.any() and (are_all_active or np.array_equal(workers[:-1][is_silent], workers[1:][is_silent]))
    return Sent(max(float(messages.max()), 1.0), bool(pauses), k, are_all_active, float(messages.sum(axis=1).max()))
