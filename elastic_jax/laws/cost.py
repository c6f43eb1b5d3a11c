"""The law of cost: the work of a step, compared with what the method needs.

The work is the bytes and operations of a step in the loop of `run.run`. The loop is
compiled for one CPU device, with the fusions that users get, and is never run.

Work is counted in *passes*. A pass moves the bytes of one set of parameters, or takes
one operation per parameter. The test model is so large that a few scalars do not count.
The passes that each further worker adds therefore measure the term of n times the model
size.

With 65,536 parameters and a loss that works entry by entry, the law allows:

- from 64 to 1,024 workers, 0.1 passes for each further worker and gradient. Copying a
  worker's row takes 2. If all workers are active, work may also grow with the number of
  their messages, as with a dense mixing;
- from a longest delay of 8 to 256, 0.1 passes for each further step of delay and
  gradient;
- with 1,024 mostly idle workers and 6 parameters, 512 operations for each worker in
  every step. That is enough for a few random numbers, but not for sorting all workers;
- for 4 seeds in one batch, 1.5 times the work of 4 single runs.

The first two limits hold for what every step does, for the step in which every
condition takes its most expensive branch, and for what is done once in a chunk. They
are also checked with the metrics of the distance and of `elastic-jax train`. A metric
that reads x may cost the sum over all workers or messages that `Unmixed`, `Undelivered`
and `Pushed` declare.

Without `at_scale`, `check` compares only 8 and 64 workers, and only warns.
docs/declarations.md says what to do if a variant exceeds the limits. On a CPU, `run.run`
lets XLA order writes after reads, which removes copies that your own `lax.scan` keeps.

A loop whose length is known only at run time counts as one pass through its body.
Compilers for accelerators may fuse and copy differently.

The law does not cover `build`. For example, `adasync_sgd.build` integrates n order
statistics if workers have different speeds, which takes minutes or more for 1,000
workers.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import base, delays, keys, metrics, oracles, reads, stacked
from elastic_jax._core.tracing import traced_once
from elastic_jax._engine import hlo_cost
from elastic_jax._engine.xla import AS_USUAL, known_options
from elastic_jax._methods import view_gaps
from elastic_jax.laws import traffic
from elastic_jax.laws.cases import Case
from elastic_jax.laws.runs import DoesNotApply
from elastic_jax.run import _seeds
from elastic_jax.run._footprint import compile_loop

PARAMS = {"bias": jax.ShapeDtypeStruct((2**15,), np.float32), "weight": jax.ShapeDtypeStruct((2, 128, 128), np.float32)}
"""The test model, with the same tree structure as in the other laws.

Its two leaves have equal size, so that a fault in either leaf shows.
"""
TINY = {"bias": jax.ShapeDtypeStruct((2,), np.float32), "weight": jax.ShapeDtypeStruct((2, 2), np.float32)}
"""A model so small that only the scalars of the workers count."""
WORKERS = 64, 1024
"""The numbers of workers that are compared."""
DELAYS = 8, 256
"""The longest delays that are compared."""
GLANCE = 8, 64
"""Worker counts at which even a Python loop over workers compiles in seconds."""
SMALL = 0.1
"""The passes per gradient that each further worker, or step of delay, may add.

For comparison, copying its row adds 2.
"""
SCALARS = 512
"""The operations that an idle worker may cost in every step.

For comparison, a random number takes about 120.
"""
NUM_SEEDS = 4
OF_SEEDS = 1.5
"""The most that `NUM_SEEDS` vmapped seeds may cost, relative to separate runs."""
LATE: Mapping[str, Callable[[int], Any]] = {
    "delays": delays.uniform,
    "reads": reads.whole,
    "leaf_delays": int,
    "delay": int,
}
"""{parameter of `build`: function from the longest delay to the parameter's value}."""
SUMMED = {view_gaps.UNMIXED, view_gaps.UNDELIVERED, view_gaps.PUSHED}
"""Marks which declare that x_t is a sum over all workers or messages in flight.

A metric may cost as much as that sum, but no more.
"""
WHEN = {"always": "every step", "dearest": "the most expensive step", "once": "every chunk of steps"}
ADVICE = (
    "Read and write only the rows of the active workers, with `stacked.take_rows` and `put_rows`; pass these rows "
    "through a `lax.cond`, not their table; keep a running sum instead of adding up a table; draw or compute what is "
    "seldom due inside a `lax.cond`. If the method needs this work, say why: base.bind(..., extra_cost=...)"
)

Metrics = Callable[[base.Algorithm, base.Params], Mapping[str, metrics.Metric]]


def _view_metrics(*_: Any) -> Mapping[str, metrics.Metric]:
    return {"distance": metrics.consistency_distance_sq(1), "constant": metrics.consistency_constant(100)}


def _train_metrics(*_: Any) -> Mapping[str, metrics.Metric]:
    factories = (
        metrics.loss,
        metrics.consistency_distance_sq,
        metrics.staleness,
        metrics.total_gradients,
        metrics.total_bits,
        metrics.total_seconds,
    )
    objective = metrics.metric(lambda moment: _loss(moment.params, moment.data), 100)
    return {make.__name__: make(10) for make in factories} | {"objective": objective}


METRICS: Mapping[str, Metrics] = {
    "metrics of the views in every step": _view_metrics,
    "the metrics of `elastic-jax train`": _train_metrics,
}


class Fault(NamedTuple):
    """A way in which a case costs too much."""

    what: str
    """The figures and the most expensive kernel, in words."""
    reason: str | None
    """The reason that the algorithm declares, if it excuses this fault."""


class Measured(NamedTuple):
    """The work of a case at one size."""

    algorithm: base.Algorithm
    work: hlo_cost.Work
    num_active: int
    """k, the number of gradients in a step."""

    def passes(self, when: str) -> np.ndarray:
        """Return float[2]: passes in bytes and operations. `when` is a key of `WHEN`."""
        per_pass = stacked.num_bytes(PARAMS), stacked.num_elements(PARAMS)
        return np.array(hlo_cost.total(self.work[[*WHEN].index(when)])) / per_pass

    def kernel(self, when: str, kind: int) -> str:
        """Return the kernel with the most bytes (kind 0) or operations (kind 1)."""
        return str(max(self.work[[*WHEN].index(when)], key=lambda kernel: kernel.cost[kind]).what)


def faults(case: Case) -> Iterator[Fault]:
    """Yield each way in which the steps of a case cost too much.

    The cost is also measured with metrics, for a variant's defaults and wherever few
    workers are active. The reason is that any reader of a table may cause XLA to copy
    the table.

    Raises:
        DoesNotApply: the case is for another number of workers.
    """
    yield from of_workers(case)
    yield from of_delays(case)
    are_few_active = num_active(case, WORKERS[1]) < WORKERS[0]
    if are_few_active:
        yield from of_scalars(case)
    if case.is_default or are_few_active:
        for label, measured in METRICS.items():
            for fault in of_metrics(case, measured):
                yield fault._replace(what=f"with {label}, {fault.what}")
    yield from of_seeds(case)


def at_a_glance(case: Case) -> Fault | None:
    """Return a fault if steps with few active workers pass over all workers' rows.

    This check uses sizes that compile quickly.
    """
    if num_active(case, GLANCE[0]) != num_active(case, GLANCE[1]):
        return None
    return next(_growth_faults(functools.partial(measure, case), GLANCE, "{} workers", ("always",)), None)


def of_workers(case: Case, measured: Metrics | None = None, whens: tuple[str, ...] = (*WHEN,)) -> list[Fault]:
    """Return the faults in which the work per gradient or message grows with n."""
    growth = functools.partial(_growth_faults, lambda n: measure(case, n, measured), WORKERS, "{} workers", whens)
    worker_faults = list(growth())
    if worker_faults and not worker_faults[0].reason and all(num_active(case, n) == n for n in WORKERS):
        # A dense mixing has n² messages. To count them takes a run, so this is left until it matters.
        return list(growth([max(n, traffic.sent(case, n, TINY).total) for n in WORKERS]))
    return worker_faults


def of_delays(case: Case, measured: Metrics | None = None, whens: tuple[str, ...] = (*WHEN,)) -> list[Fault]:
    """Return the faults in which the work grows with the longest delay."""

    def measure_with_delay(name: str, delay: int) -> Measured:
        delayed_case = Case(case.name, case.module, {**case.arguments, name: LATE[name](delay)})
        if refusal := delayed_case.refusal():
            raise DoesNotApply(refusal)
        return measure(delayed_case, case.num_workers, measured)

    delay_faults: list[Fault] = []
    for name in inspect.signature(case.module.build).parameters:
        if name in LATE and name not in case.arguments:
            with contextlib.suppress(DoesNotApply):
                delay_faults += _growth_faults(
                    functools.partial(measure_with_delay, name), DELAYS, f"`{name}` up to {{}}", whens
                )
    return delay_faults


def of_metrics(case: Case, measured: Metrics) -> list[Fault]:
    """Return the faults of a run with metrics.

    A step in which a rare metric is due may cost what that metric needs.
    """
    whens = "always", "once"
    return of_workers(case, measured, whens) + of_delays(case, measured, whens)


def of_scalars(case: Case) -> list[Fault]:
    """Return a fault if idle workers cost too much in every step.

    They cost too much if each takes more than a few scalars, or if they are sorted.
    """
    n = WORKERS[1]
    tiny = measure(case, n, is_tiny=True)
    workers = f"{n} workers, of which {tiny.num_active} compute"
    reason = tiny.algorithm.extra_cost
    operations_per_worker = hlo_cost.total(tiny.work.always).num_operations / n
    if operations_per_worker > SCALARS:
        what = f"every step takes {operations_per_worker:.0f} operations for each of {workers}"
        return [Fault(f"{what}; most in {tiny.kernel('always', 1)}", reason)]

    # the comparisons of a sort are made one by one, so they take far longer than their number says
    return [
        Fault(f"every step sorts {workers}, in {kernel}", reason)
        for kernel, cost in tiny.work.always
        if kernel.startswith("sort") and cost.num_operations >= n
    ]


def of_seeds(case: Case, strategy: str = "auto") -> list[Fault]:
    """Return a fault if a step of several seeds costs more than separate steps.

    `strategy` is the `seed_strategy` of the run.
    """
    n = WORKERS[1]
    single = measure(case, n)
    if strategy == "auto":
        with jax.enable_x64(False):
            strategy = _seeds.plan(single.algorithm, _key(), PARAMS, _data_shape(n), seeds=NUM_SEEDS).strategy
    if strategy == "loop":
        return []

    vmapped = measure(case, n, seeds=NUM_SEEDS)
    # under `vmap` a slice becomes a gather, which XLA fuses less: that may add a copy of each active row
    ratios = vmapped.passes("always") / (NUM_SEEDS * (single.passes("always") + 2 * single.num_active))
    if ratios.max() <= OF_SEEDS:
        return []
    what = f"every step of {NUM_SEEDS} seeds costs {ratios.max():.3g} times as much as in separate runs"
    return [Fault(f"{what}; most in {vmapped.kernel('always', int(ratios.argmax()))}", None)]


def _growth_faults(
    measure_at: Callable[[int], Measured],
    sizes: tuple[int, int],
    size_template: str,
    whens: tuple[str, ...],
    shares: Sequence[float] = (),
) -> Iterator[Fault]:
    """Yield the faults in which the passes grow from the first size to the second.

    The passes are first divided by `shares`, or by k.
    """
    measure_at = functools.cache(measure_at)
    allowed = SMALL * (sizes[1] - sizes[0])

    def passes_per_share(index: int, when: str) -> np.ndarray:
        measured = measure_at(sizes[index])
        return measured.passes(when) / (shares[index] if shares else measured.num_active)

    for when in whens:
        # if all the work is less than the growth that is allowed, the smaller loop need not be compiled
        if passes_per_share(1, when).max() <= allowed:
            continue
        increase = passes_per_share(1, when) - passes_per_share(0, when)
        if increase.max() > allowed:
            small, large = map(measure_at, sizes)
            kind = int(increase.argmax())
            before, after = (measured.passes(when)[kind] / measured.num_active for measured in (small, large))
            amount = f"takes {after:.0f} operations a parameter" if kind else f"moves {after:.0f} sets of parameters"
            what = (
                f"{WHEN[when]} {amount} for each gradient with {size_template.format(sizes[1])}, but {before:.0f} with"
            )
            yield Fault(f"{what} {sizes[0]}; most in {large.kernel(when, kind)}", large.algorithm.extra_cost)
            return


def measure(
    case: Case, num_workers: int, measured: Metrics | None = None, *, is_tiny: bool = False, seeds: int | None = None
) -> Measured:
    """Return the work of a run's loop for the model `PARAMS`, or `TINY` if `is_tiny`.

    `seeds` are computed under `vmap`.

    Raises:
        DoesNotApply: the case is for another number of workers.
    """
    return _measure(case, num_workers, measured, is_tiny, seeds)


@functools.lru_cache(maxsize=8)
def _measure(case: Case, num_workers: int, measured: Metrics | None, is_tiny: bool, seeds: int | None) -> Measured:
    algorithm = _build_algorithm(case, num_workers)
    params = TINY if is_tiny else PARAMS
    with jax.enable_x64(False):  # as users run it
        if measured in METRICS.values() and view_gaps.find_reasons(algorithm) & SUMMED:
            algorithm = algorithm._replace(global_params=functools.partial(_zero_global_params, algorithm))
        run_metrics = measured(algorithm, params) if measured else None
        loop = compile_loop(
            algorithm,
            params,
            _data_shape(num_workers),
            metrics=run_metrics,
            options=known_options(AS_USUAL),
            seeds=seeds,
        )
    return Measured(algorithm, hlo_cost.loop_work(loop.as_text() or ""), num_active(case, num_workers))


def _zero_global_params(algorithm: base.Algorithm, state: base.PyTree) -> base.Params:
    """Return zeros instead of x, to leave out the sum over workers.

    A metric is allowed to cost that sum.
    """
    return stacked.zeros(jax.eval_shape(algorithm.global_params, state))


def num_active(case: Case, num_workers: int) -> int:
    """Return k, the number of gradients in a step."""
    algorithm = _build_algorithm(case, num_workers)
    with jax.enable_x64(False):
        state = jax.eval_shape(algorithm.init, _key(), PARAMS)
        return int(jax.eval_shape(traced_once(algorithm), _key(), state, _data_shape(num_workers))[1].workers.size)


@functools.lru_cache(maxsize=8)
def _build_algorithm(case: Case, num_workers: int) -> base.Algorithm:
    try:
        with jax.enable_x64(False):
            algorithm = case.build(oracles.from_loss(_loss), num_workers=num_workers)
            jax.eval_shape(algorithm.init, _key(), PARAMS)
    except ValueError as error:
        raise DoesNotApply(f"these arguments are not for {num_workers} workers: {error}") from error
    return algorithm


def _key() -> Array:
    return keys.unrolled(jax.random.key(0))


def _data_shape(num_workers: int) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct((num_workers, 2), np.float32)


def _loss(params: base.Params, batch: Array) -> Array:
    """Return an elementwise loss, so that XLA can fuse a view's read into its uses."""
    return sum((jnp.sum(jnp.square(leaf - jnp.mean(batch))) for leaf in jax.tree.leaves(params)), jnp.float32(0))
