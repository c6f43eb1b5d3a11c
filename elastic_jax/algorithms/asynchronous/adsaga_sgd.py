"""ADSAGA: SAGA for finite sums split over machines, each of which stores the last gradients of its functions.

    f(x)      = 1/(n q) Σ_i Σ_j f_{i,j}(x)      machine i has the functions f_{i,1}, ..., f_{i,q}

    i_t       = argmin_i r_t^i                  the machine that finishes next
    v_t       = s_t^{i_t}                       the view: what that machine read at its last arrival
    j_t       uniform in {1, ..., q}            the function that it drew when it read the view
    g_t       = ∇f_{i,j}(v_t)                   `grads`
    h_t       = g_t - a_t^{i,j}                 the message: the change of this gradient
    a^{i,j}   = g_t                             `tables`, at the machine; other entries do not change
    u_t       = -α g_t                          `updates`
    x_{t+1}   = x_t - α (h_t + ū_t)             the global step, at the server: u_t and the `shift` α (a_t^{i,j} - ū_t)
    ū_{t+1}   = ū_t + h_t/(n q)                 `mean_grad`, at the server: the mean of all tables
    s_{t+1}^{i_t} = x_{t+1}                     the machine reads again; the others do not change

View: the parameters at the machine's previous arrival. The other machines have moved x
since.

Global parameters: x_t is stored at the server.

Optimiser: the server has the only optimiser, which uses h + ū as the gradient.
`updates` are computed from g alone.

Limit: with one machine this is SAGA. If that machine has one function, it is SGD,
because ū then equals the table and h + ū equals the gradient.

h uses the table entry at the time of sending. A machine has one job at a time, so no
other message about the same function can be in flight. The entry is therefore still the
same when h arrives, and ū is the mean of the tables at all t.

Source: Glasgow, Wootters, Asynchronous Distributed Optimization with Stochastic Delays,
AISTATS 2022, arXiv 2009.10717 (recalled); for one machine Defazio, Bach,
Lacoste-Julien, SAGA, NeurIPS 2014, arXiv 1407.0202 (recalled).

Departures: any clock can be used. In the source, all machines are equally likely to
arrive next, which corresponds to the exponential clock. Tables start at 0, so nothing
is computed before the first step. j is drawn from the samples' key when the gradient
arrives, because it is not needed earlier.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from elastic_jax import base, clocks, invariants, links, routes, schedules, stacked
from elastic_jax._core import arguments
from elastic_jax._engine.jax_internals import Tracer
from elastic_jax._methods import arrivals, bounds
from elastic_jax.base import (
    Algorithm,
    Constants,
    Corrected,
    Info,
    Late,
    Oracle,
    Params,
    Pooled,
    PyTree,
    Shards,
    Stacked,
    StepSize,
)

_FUNCTION = (1 << 30) + 2
"""The number that is folded into the samples' key to draw j_t.

Workers fold in their own index, which is smaller.
"""


class State(NamedTuple):
    """State of ADSAGA. Bytes: 4 + 2 * P + O + n * (num_functions * P + P + 12)."""

    num_steps: Array
    """int32[]. Steps taken, one per arrival."""
    params: Pooled[Params]
    """[...], parameter units. x_t, stored at the server."""
    opt_state: Pooled[PyTree]
    """The state of the server's optimiser."""
    mean_grad: Pooled[Params]
    """[...], gradient units. ū_t: the mean of all tables."""
    tables: Corrected[Pooled[Stacked[Params]]]
    """[n, q, ...], gradient units. a_t^{i,j}: the last gradient of each function.

    All entries start at 0.
    """
    snapshots: Late[Pooled[Stacked[Params]]]
    """[n, ...], parameter units. s_t^i: the x each machine read at its last arrival."""
    read_steps: Stacked[Array]
    """int32[n], steps. The step at which each machine last read x."""
    jobs: Stacked[schedules.Jobs]
    """The current job of each machine; `remaining_times` holds r_t^i."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    clock: clocks.Clock,
    link: links.Link,
    num_functions: int,
    num_workers: int,
) -> State:
    """Return the initial state: machines start from `params` [...], and tables at 0."""
    params = arguments.float_params("params", params)
    seconds = links.round_trip_seconds(link, params)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        params=params,
        opt_state=stacked.init_optimizer(optimizer, params, key),
        mean_grad=stacked.zeros(params),
        tables=jax.tree.map(lambda leaf: jnp.zeros((num_workers, num_functions, *leaf.shape), leaf.dtype), params),
        snapshots=stacked.broadcast(params, num_workers),
        read_steps=jnp.zeros(num_workers, jnp.int32),
        jobs=schedules.start(key, clock, num_workers, message_seconds=seconds),
    )


def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    clock: clocks.Clock,
    link: links.Link,
    num_functions: int,
    num_workers: int,
) -> tuple[State, Info]:
    """Process one arrival, following the module's equations in order."""
    keys = base.split_key(key)

    # read: i = argmin r, v = s^i, j
    arrival = arrivals.earliest(state)
    worker = arrival.worker
    views = stacked.take_rows(state.snapshots, arrival.workers)
    function = jax.random.randint(jax.random.fold_in(keys.samples, _FUNCTION), (), 0, num_functions, jnp.int32)

    # compute: g = ∇f_ij(v)
    batch, is_valid = (
        (data, worker >= 0) if num_functions == 1 else _select_example(data, worker, function, num_functions)
    )
    losses, grads = oracle(stacked.worker_keys(keys.samples, arrival.workers), views, batch, arrival.workers)

    # communicate: h = g - a^ij, a^ij = g
    index = worker * num_functions + function
    grad, message, tables = _replace_entry(state.tables, index, stacked.first(grads), is_valid)

    # apply: x = x - α (h + ū), ū = ū + h/(n q)
    apply_optimizer = partial(stacked.update_optimizer, optimizer, params=state.params, loss=losses[0])
    update, opt_state = apply_optimizer(stacked.add(message, state.mean_grad), state.opt_state)
    params = stacked.add(state.params, update)
    mean_grad = stacked.add(state.mean_grad, stacked.scale(1.0 / (num_workers * num_functions), message))

    # read again: s^i = x
    new_state = state._replace(params=params, opt_state=opt_state, mean_grad=mean_grad, tables=tables)
    single_update, _ = apply_optimizer(grad, state.opt_state)
    taken = arrivals.Step(
        params, opt_state, single_update, weight=jnp.ones(()), shift=stacked.subtract(update, single_update)
    )
    info = arrival.info(views, losses, stacked.broadcast(grad, 1), taken)
    return arrival.read_again(keys.schedule, new_state, clock, link), info


def global_params(state: State) -> Params:
    """Return x_t, the server's parameters."""
    return state.params


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    clock: clocks.Clock,
    link: links.Link,
    num_functions: int,
    num_workers: int,
) -> float | None:
    """Return the bound E‖x_t - v_t‖² <= α² c(s)² M².

    s² is the second moment of the staleness, N = n q, and

        c(s) = 3 s - s (s + 1)/N            for s <= N - 1/2: two gradients and a mean per step, minus what cancels;
             = s + N - 1 + 1/(4 N)          for larger s: the table of each function can be subtracted only once.

    The bound is attained for constant staleness. c(√·)² is concave, so the second
    moment that the clock provides is enough.

    The result is None if the clock does not have a closed form, if messages take time
    (which changes the order of arrival), if the optimiser is not SGD with a constant
    step size, or if M is unknown.
    """
    del params
    moment = clock.staleness_second_moment(num_workers)
    if moment == 0:
        return 0.0
    if moment is None or (clock.order != "in turn" and link.takes_time):
        return None
    s = moment**0.5
    total = num_workers * num_functions
    missing = 3 * s - s * (s + 1) / total if s <= total - 0.5 else s + total - 1 + 1 / (4 * total)
    return bounds.of_missing_updates(missing, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    num_functions: int = 1,
    clock: clocks.Clock | None = None,
    link: links.Link | None = None,
) -> Algorithm:
    """ADSAGA with n machines; each arrival is a step.

    Args:
        oracle: the gradient oracle, see `base.Oracle`. It is called with k = 1. For
            q > 1, it receives a `base.Shards` in which each machine has only the
            example of the chosen function, so `batch_size` must be 1.
        num_workers: the number of machines, n >= 1.
        step_size: the step size α > 0 of plain SGD, a float or an optax schedule over
            the steps of the run, in parameter / gradient units; default 0.1. A step
            applies one whole gradient, so compare with a synchronous method at α / n,
            or at equal numbers of gradients.
        optimizer: an optax optimiser that the server uses instead of plain SGD.
        num_functions: the number of functions per machine, q >= 1. For q = 1, the
            function is f_i as given by the oracle, for any data. If the oracle draws
            samples, g is a noisy ∇f_i, and the noise stays in the tables. For q > 1,
            `data` must be a `base.Shards` with q examples per machine, and f_{i,j} is
            the loss of example j.
        clock: a model of compute times from `clocks`; default exponential with mean 1
            second.
        link: a model of the time per message from `links`. Each gradient costs two
            messages with all parameters, one in each direction. By default, messages
            take no time.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range. Errors in the data are raised when a step is
            traced. If the shard sizes are not known by then, a machine whose size is
            not q gets NaN gradients.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import base, clocks, oracles
        >>> from elastic_jax.algorithms import adsaga_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2), batch_size=1)
        >>> data = base.Shards(jnp.array([[1.0, 3.0], [5.0, 7.0]]), jnp.array([2, 2], jnp.int32))
        >>> algorithm = adsaga_sgd.build(
        ...     oracle, num_workers=2, num_functions=2, step_size=0.25, clock=clocks.constant()
        ... )
        >>> state, step = algorithm.init(jax.random.key(0), jnp.zeros(())), jax.jit(algorithm.step)
        >>> for t in range(200):
        ...     state, info = step(jax.random.key(t), state, data)
        >>> print(f"{state.params:.5f} {state.mean_grad:.5f} {state.tables[0]}")
        4.00000 0.00000 [3. 1.]
    """
    num_workers = arguments.worker_count(num_workers)
    num_functions = arguments.positive_integer("num_functions", num_functions)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    clock = clocks.check(clock, num_workers=num_workers)
    link = links.check(link)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        clock=clock,
        link=link,
        num_functions=num_functions,
        step_size=size,
    )


SGD_LIMIT: Mapping[str, Any] = {"num_workers": 1}

ROUTE = routes.server.on("snapshots", "read_steps", "jobs")
INVARIANTS = (invariants.mean_of_tables("mean_grad", "tables"), invariants.carried_states("opt_state"))


def _replace_entry(tables: PyTree, index: Array, grad: PyTree, is_valid: Array) -> tuple[PyTree, PyTree, PyTree]:
    """Return g, g - a^ij, and the tables with a^ij = g, for `index` = i q + j.

    g is NaN unless `is_valid`.
    """
    entries = jax.tree.map(lambda leaf: jax.lax.collapse(leaf, 0, 2), tables)
    grad = stacked.where(is_valid, grad, stacked.scale(jnp.nan, grad))
    old, entries = stacked.swap_row(entries, index, grad)
    change = stacked.subtract(grad, old)
    return grad, change, jax.tree.map(lambda leaf, table: leaf.reshape(table.shape), entries, tables)


def _select_example(data: PyTree, worker: Array, function: Array, num_functions: int) -> tuple[Shards, Array]:
    """Return shards that hold only example `function`, int32[], of each machine.

    Also return whether the active machine has exactly q examples, bool[].
    """
    if not isinstance(data, Shards):  # the message omits the values, which may be gigabytes
        raise TypeError(
            f"num_functions = {num_functions} needs a base.Shards with one example per function, but data is a "
            f"{type(data).__name__}; for other data it must be 1"
        )
    sizes = data.sizes
    lengths = {jnp.shape(leaf)[1:2] for leaf in jax.tree.leaves(data.examples)}
    # the sizes are unknown under jit, and no process knows all of them if there are several
    is_known = not isinstance(sizes, Tracer) and getattr(sizes, "is_fully_addressable", True)
    distinct_sizes = np.unique(np.asarray(sizes)).tolist() if is_known else [num_functions]
    if lengths != {(num_functions,)} or distinct_sizes != [num_functions]:
        size_text = f"and sizes {distinct_sizes}" if is_known else "whatever their sizes"
        raise ValueError(
            f"num_functions = {num_functions} does not fit examples {arguments.describe(data.examples)} {size_text}; "
            f"every machine must have one example per function, leaves [n, {num_functions}, ...]"
        )
    examples = jax.tree.map(lambda leaf: jax.lax.dynamic_slice_in_dim(leaf, function, 1, axis=1), data.examples)
    selected = data._replace(examples=examples, sizes=jnp.ones_like(sizes))  # keeps any frozen weights
    return selected, stacked.take_row(sizes, worker) == num_functions
