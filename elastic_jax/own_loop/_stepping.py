"""The functions `init` and `update` of `as_optax`."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
from jax import Array, lax

from elastic_jax import base, stacked
from elastic_jax._core import arguments, pytrees, shardings, tied
from elastic_jax._engine.jax_internals import Tracer
from elastic_jax._methods import given, idle_training, master_weights
from elastic_jax._methods.start import first_state, init_key
from elastic_jax.base import Algorithm, Info, Oracle, Params, PyTree
from elastic_jax.own_loop import _samples, _slips, _state, _wrappers
from elastic_jax.own_loop._state import State, without_variables


class Step(NamedTuple):
    """One step of the variant, as an observer sees it."""

    num_steps: Array
    """int32[]. The number t of steps before this one."""
    data: PyTree
    key: Array
    state: PyTree
    new_state: PyTree
    info: Info


class Observer(Protocol):
    """Keeps records of all steps, which are stored in `State.observed`."""

    def start(self, state: PyTree) -> PyTree:
        """Return the records before step 0, given the variant's first state."""

    def update(self, observed: PyTree, step: Step) -> PyTree:
        """Return the records with one more step."""

    def read_ahead(self, observed: PyTree, state: PyTree, views: PyTree) -> Array | None:
        """Return True, bool[], computed from what `update` will read of the old state.

        A step that depends on this value can overwrite the state in place. Otherwise XLA
        copies the state. The result is None if the copy is not worth avoiding.
        """


@dataclass(frozen=True, eq=False)
class Stepper:
    """The functions `init` and `update` of a `Transformation`."""

    build: Callable[[Oracle], Algorithm]
    algorithm: Algorithm
    make_key: Callable[[], Array]
    """A function that returns the key. A stored array would be tied to its devices."""
    axis_name: str | None
    check_params: bool
    observer: Observer | None = None
    traced: dict[str, Any] = field(default_factory=dict)
    """What is known once a step has been traced: the number of rows k, and the algorithm for the model."""
    warned: set[str] = field(default_factory=set)
    """The topics of the warnings that were given."""

    def needs(self, params: Params) -> given.Needs:
        """Return what a step needs for parameters [...]."""
        needs = _trace_needs(self.build, *pytrees.as_hashable(params))
        n = self.algorithm.num_workers
        if self.axis_name is not None and needs.num_rows != n:
            reason = f"with axis_name, all {n} workers must be active in a step, and not {needs.num_rows}; leave it out"
            raise given.RefusedError(self.algorithm, reason)
        self.traced["num_rows"] = needs.num_rows
        return needs

    def algorithm_for(self, params: Params) -> Algorithm:
        """Return the algorithm that steps a model with the shapes and dtypes of `params` [...]."""
        algorithm = master_weights.kept(self.algorithm, params)
        if self.traced.setdefault("algorithm", algorithm) is not algorithm:
            self.traced["algorithm"] = self.algorithm  # a state does not say which of several models it is for
        return algorithm

    def warn_once(self, topic: str, reasons: Iterable[str], *, stacklevel: int) -> None:
        """Warn of the first reason, unless this transformation has warned of `topic`."""
        if topic not in self.warned and (reason := next(iter(reasons), None)):
            self.warned.add(topic)
            warnings.warn(reason, UserWarning, stacklevel=stacklevel + 1)

    def init(self, params: PyTree) -> State:
        """Return the state for the first views."""
        params = arguments.float_params("params", without_variables(params), is_copied=False)
        start = partial(shardings.call, self._start)
        if self.axis_name is not None:
            tied.refuse_tied(params)
            idle_training.refuse_lost_accumulation(self.algorithm, params)
            return jax.jit(start)(params)

        self._check_worker_axis(params)
        idle_training.refuse_lost_accumulation(self.algorithm, pytrees.row_shapes(params))
        are_equal = jax.jit(partial(shardings.call, _slips.has_equal_rows))(params)
        if not isinstance(are_equal, Tracer) and not are_equal:  # otherwise the first update notices it
            raise ValueError(_slips.UNEQUAL_ROWS)
        layout = shardings.like_rows(jax.eval_shape(start, params), params)
        return jax.jit(partial(start, out=layout))(params)

    def update(
        self, grads: PyTree, state: State, params: PyTree = None, *, value: Any = None, **extra_args: Any
    ) -> tuple[PyTree, State]:
        """Return the updates that lead to the next views, and the next state."""
        del extra_args
        if params is None:
            raise ValueError("params is None; call tx.update(grads, opt_state, params)")
        if len(jax.tree.leaves(params)) > len(jax.tree.leaves(grads)):
            params = _trained_part(grads, params)
        inputs = *without_variables((grads, state, params)), value
        wrappers = _wrappers.around_caller()
        if wrappers.skip_by_gradient and self.axis_name is not None:
            self.warn_once("devices", [_wrappers.DIVERGING_DEVICES], stacklevel=2)

        is_traced = any(wrappers) or any(isinstance(leaf, Tracer) for leaf in jax.tree.leaves(inputs))
        updates, new_state, is_changed = _advance(self, is_traced, *inputs)
        if wrappers.need_dtypes_of_grads:
            updates = stacked.like(updates, inputs[0])
        if self.check_params and not isinstance(is_changed, Tracer):
            _slips.refuse_changed(is_changed, state.num_steps)
        return jax.tree.unflatten(jax.tree.structure(params), jax.tree.leaves(updates)), new_state

    def advance(
        self, is_traced: bool, grads: PyTree, state: State, params: PyTree, losses: Any
    ) -> tuple[PyTree, State, Array]:
        """Return the updates, the next state, and whether `params` were changed.

        `params` count as changed if they differ from the views of this step.
        """
        t = state.num_steps
        k = len(state.workers)
        key = base.step_key(self.make_key(), t)
        x = self._check_state(state, params)
        algorithm = self.algorithm_for(x)
        data = self._gather(grads, losses, params, x)
        old, observed = _state.unpack((state.variant, state.observed), jax.eval_shape(self._begin, x))

        if self.observer:  # checks use the views: unless they are read before the step, XLA copies a large table
            old_views, data = stacked._once((given.read(algorithm, key, old, k)[0], data), old)
            if (is_read := self.observer.read_ahead(observed, old, old_views)) is not None:
                data = data._replace(grads=stacked.where(is_read, data.grads, stacked.zeros(data.grads, is_wide=False)))
        variant, info = algorithm.step(key, old, data)
        views, workers = given.read(algorithm, base.step_key(self.make_key(), t + 1), variant, k)
        views = stacked.like(views, params)
        own_views = views if self.axis_name is None else pytrees.take(views, lax.axis_index(self.axis_name))
        updates = stacked.subtract(stacked.wide(own_views), params)  # wide, so that half precision hits the views

        if self.observer:
            observed = self.observer.update(observed, Step(t, data, key, old, variant, info._replace(views=old_views)))
        variant, observed = _state.pack((variant, observed), params)
        samples = _samples.advance(state.samples, views)
        new_state = State(t + 1, variant, workers, info.bits_sent, info.staleness, info.elapsed, samples, observed)

        is_changed = _slips.differ(params, state.samples, self.axis_name)
        if self.check_params:
            updates = _slips.spoil_if(is_changed, updates, t, reports=is_traced)
        return updates, new_state, is_changed

    def _start(self, params: PyTree) -> State:
        first = params if self.axis_name else stacked.first(params)
        k = self.needs(first).num_rows
        variant, observed = self._begin(first)
        views, workers = given.read(self.algorithm_for(first), base.step_key(self.make_key(), 0), variant, k)
        last_step = jnp.zeros(k, jnp.float32), jnp.zeros(k, jnp.int32), jnp.float32(0)
        variant, observed = _state.pack((variant, observed), params)
        return State(jnp.int32(0), variant, workers, *last_step, _samples.start(views), observed)

    def _begin(self, params: Params) -> tuple[PyTree, PyTree]:
        variant = self._first_variant(params)
        return variant, self.observer.start(variant) if self.observer else ()

    def _first_variant(self, params: Params) -> PyTree:
        key = self.make_key()
        return first_state(self.algorithm_for(params), key, init_key(key), params)

    def _check_state(self, state: State, params: PyTree) -> Params:
        """Check that `state` fits this transformation, and return the shapes of the model."""
        try:
            x = jax.eval_shape(self.algorithm.global_params, state.variant)
        except (TypeError, ValueError):  # such as a weighted mean over another number of workers
            x = pytrees.shapes(params) if self.axis_name else pytrees.row_shapes(params)
        if not self.algorithm.pure_half_precision:
            x = _state.in_dtypes_of_model(x, params)
        variant = jax.eval_shape(lambda x: _state.pack(self._first_variant(x), x), x)
        _state.check_fits(state, variant, self.needs(x).num_rows, self.algorithm.num_workers)
        return x

    def _check_worker_axis(self, params: PyTree) -> None:
        lengths = {leaf.shape[:1] for leaf in jax.tree.leaves(params)}
        is_stacked = len(lengths) == 1 and lengths != {()}
        if not is_stacked or lengths != {(self.needs(pytrees.row_shapes(params)).num_rows,)}:
            raise ValueError(
                f"params = {arguments.describe(params)}; every leaf must have a first axis with one row for each "
                "active worker: pass `tx.replicate(params)`, or give `axis_name=` for one worker on each device. "
                "A wrapper that reshapes the parameters, such as `optax.flatten`, belongs in `optimizer=`"
            )

    def _gather(self, grads: PyTree, losses: Any, params: PyTree, x: Params) -> given.Gradients:
        """Check the arguments of `update`; return all workers' losses and gradients."""
        k, uses_losses = self.needs(x)
        views = x if self.axis_name else jax.eval_shape(partial(stacked.broadcast, num_workers=k), x)
        hint = "With axis_name, a device has its own worker's, without a worker axis"
        if self.axis_name is None:
            hint = "Each active worker has a row: use `jax.vmap(jax.grad(loss))(params, batches)`, and do not average"
        try:
            arguments.like("params", params, views, "views", has_dtypes=False)
            arguments.like("grads", grads, views, "views", has_dtypes=False)
        except TypeError as error:
            raise ValueError(f"{error}. {hint}") from None
        try:
            arguments.like("params", params, views, "views")
        except TypeError as error:
            hint = "Updates are at least float32; apply them by `optax.apply_updates`, which keeps the dtypes"
            raise ValueError(f"{error}. {hint}") from None

        shape = () if self.axis_name else (k,)
        if losses is None and uses_losses:
            raise ValueError(
                f"{self.algorithm.name} with these arguments needs each worker's loss, float{list(shape)}: call "
                "tx.update(grads, opt_state, params, value=losses)"
            )
        losses = jnp.zeros(shape, jnp.float32) if losses is None else arguments.floats("value", losses, shape)
        if self.axis_name is None:
            return given.Gradients(losses, grads)

        if (size := lax.axis_size(self.axis_name)) != k:
            raise ValueError(f"axis_name = {self.axis_name!r} has {size} devices; it must have num_workers = {k}")
        return lax.all_gather(given.Gradients(losses, grads), self.axis_name, to="invarying")


@lru_cache(maxsize=32)
def _trace_needs(build: Callable[[Oracle], Algorithm], structure: Any, leaves: Any) -> given.Needs:
    return given.trace_needs(build, jax.tree.unflatten(structure, leaves))


@partial(jax.jit, static_argnums=(0, 1), inline=True)  # so that a loop without `jit` is fast, too
def _advance(stepper: Stepper, is_traced: bool, grads: PyTree, state: State, params: PyTree, losses: Any) -> Any:
    out = shardings.in_types((params, state, state.num_steps))
    return shardings.call(partial(stepper.advance, is_traced), grads, state, params, losses, out=out)


def _trained_part(grads: PyTree, params: PyTree) -> PyTree:
    """Return `params` with None wherever `grads` has None, as for a model of Equinox."""
    try:
        return jax.tree.map(lambda grad, leaf: None if grad is None else leaf, grads, params, is_leaf=_is_none)
    except ValueError:  # the trees differ in more, which `update` reports
        return params


def _is_none(node: Any) -> bool:
    return node is None
