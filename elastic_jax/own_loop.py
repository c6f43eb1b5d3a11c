"""Any variant as an optax optimiser, for a training loop of your own; see docs/own_loop.md.

Its parameters are the stacked views v_t. An update takes the variant's own step, and moves them to the next views:

    s_{t+1} = step(s_t, g_t)            the variant's state, given the gradients at v_t
    update  = v_{t+1} - v_t             v_{t+1} is what the next step will read from s_{t+1}
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array, lax

from elastic_jax import base, optimizers, stacked
from elastic_jax._core import arguments, arrays, pytrees, shardings
from elastic_jax._engine.jax_internals import Tracer
from elastic_jax._methods import given, stored
from elastic_jax.base import Algorithm, Oracle, Params, PyTree
from elastic_jax.metrics import Moment
from elastic_jax.run._start import first_state, init_key, moment_of

_UNEQUAL_ROWS = (
    "the workers do not start from the same parameters, or not from those that `tx.init` got. Initialise or load one "
    "model, with the same key on all devices, and copy it by `tx.replicate(params)` before `tx.init`"
)
_CHANGED_OUTSIDE = (
    "params are not those that the last update of tx gave: they were changed outside it, or it was not applied. A "
    "transformation that is chained around tx, such as weight decay, belongs in `as_optax(..., optimizer=)`; and "
    "params and opt_state must be restored together"
)


class State(NamedTuple):
    """The `opt_state`, a tree of arrays. Read it by the methods of `Transformation`."""

    num_steps: Array
    variant: PyTree
    """The variant's state."""
    workers: Array
    bits_sent: Array
    staleness: Array
    elapsed: Array
    samples: Array
    """float32[2, leaves, k, 64]: some entries of the next views, and of those before."""
    observed: PyTree
    """What the checks of `proofs_check.checked` carry; () without them."""


def as_optax(
    build: Callable[..., Algorithm],
    *,
    key: Array | None = None,
    axis_name: str | None = None,
    check_params: bool = True,
    **build_arguments: Any,
) -> Transformation:
    """Return a method as an optax transformation, whose parameters and gradients are stacked: [k, ...].

    k is the number of workers that are active in a step. Row j of the gradients must be computed at row j of the
    parameters, on a batch of worker `tx.workers(opt_state)[j]`. `update` takes their losses as `value=`, float[k].

    Args:
        build: a preset, or the `build` of any variant.
        key: for delays, compressors and other random choices, as in `run.run`; default `jax.random.key(0)`.
        axis_name: of a `jax.pmap` or `shard_map` with one worker on each device. Parameters, gradients and `value`
            then have no worker axis. Each device receives all gradients, and keeps the state of all workers.
        check_params: whether `update` fails if `params` are not what the last one gave, judged by 64 entries of each
            row of each leaf. Under `jit` that takes a host callback, with which JAX can neither export the program nor
            keep it in its compilation cache.
        **build_arguments: those of `build` except the oracle, such as `num_workers` and `optimizer`.

    Raises:
        ValueError: the method reads the data itself, calls its oracle twice, or computes views from gradients of the
            same step; or it has idle workers, with `axis_name`. If its arguments only fit your own parameters, as
            fragments by name do, `replicate` and `init` raise this.

    Example:
        >>> import jax.numpy as jnp, optax
        >>> import elastic_jax as ej
        >>> tx = ej.as_optax(ej.algorithms.local_sgd.build, num_workers=2, step_size=0.5, period=2)
        >>> params = tx.replicate(jnp.zeros(()))
        >>> opt_state = tx.init(params)
        >>> for t in range(2):
        ...     updates, opt_state = tx.update(params - jnp.array([1.0, 3.0]), opt_state, params)
        ...     params = optax.apply_updates(params, updates)
        ...     print(params, tx.global_params(opt_state))
        [0.5 1.5] 1.0
        [1.5 1.5] 1.5
    """
    arguments.function("build", build, "such as presets.diloco or algorithms.local_sgd.build")
    build = partial(build, **build_arguments)
    with jax.ensure_compile_time_eval():  # tx may be made under `jit`, and outlive it
        key = jax.random.key(0) if key is None else key
        if getattr(key, "dtype", None) == np.uint32:  # an untyped key of older programs
            key = jax.random.wrap_key_data(key)
        arguments.keys("key", key)
        make_key = partial(
            jax.random.wrap_key_data, np.asarray(jax.random.key_data(key)), impl=jax.random.key_impl(key)
        )
        algorithm = arguments.instance("build(oracle, ...)", build(given.oracle), Algorithm, "made by base.bind")

    stepper = _Stepper(build, algorithm, make_key, axis_name, arguments.flag("check_params", check_params))
    # A matrix stands in for the parameters. An optimiser with masks would not fit it, and has no say in a refusal.
    trial = partial(build, optimizer=optax.sgd(0.1)) if build_arguments.get("optimizer") else build
    try:
        replace(stepper, build=trial).needs(jax.ShapeDtypeStruct((8, 8), jnp.float32))
    except given.RefusedError:
        raise
    except Exception:  # other arguments do not fit it
        pass
    return Transformation(stepper.init, stepper.update)


class Transformation(optax.GradientTransformationExtraArgs):
    """The result of `as_optax`. Its methods also read an `opt_state` of `nnx.Optimizer`, or one replicated for pmap."""

    @property
    def algorithm(self) -> Algorithm:
        """The method with its arguments."""
        return self._stepper.algorithm

    def replicate(self, params: Params) -> PyTree:
        """Return the first views, or k copies of another tree, such as batch statistics: [...] -> [k, ...]."""
        stepper = self._stepper
        return stacked.broadcast(params, stepper.traced.get("num_rows") or stepper.needs(params).num_rows)

    def workers(self, opt_state: PyTree) -> Array:
        """Return whose batches the next step needs, int32[k]. The gradient of a row with -1 is ignored."""
        return self._field(opt_state, "workers")

    def global_params(self, opt_state: PyTree) -> Params:
        """Return x_t, [...]: the mean of the workers, or the server's parameters, or a virtual iterate."""
        return _read(_global_params, self.algorithm, self._field(opt_state, "variant"))

    def model_params(self, opt_state: PyTree) -> Params:
        """Return the parameters to evaluate, [...], as `run.Result.model_params` does."""
        return _read(_model_params, self.algorithm, self._field(opt_state, "variant"))

    def stored_params(self, opt_state: PyTree) -> Params:
        """Return the parameters to export, [...], as `run.Result.stored_params` does."""
        return _read(_stored_params, self.algorithm, self._field(opt_state, "variant"))

    def bits_sent(self, opt_state: PyTree) -> Array:
        """Return the bits that the worker of each row sent in the last step, float32[k]."""
        return self._field(opt_state, "bits_sent")

    def staleness(self, opt_state: PyTree) -> Array:
        """Return the age of each view of the last step, int32[k], in steps."""
        return self._field(opt_state, "staleness")

    def elapsed(self, opt_state: PyTree) -> Array:
        """Return the simulated seconds of the last step, float32[]; see `base.Info.elapsed`."""
        return self._field(opt_state, "elapsed")

    @property
    def _stepper(self) -> _Stepper:
        return self.init.__self__  # type: ignore[attr-defined, no-any-return]

    def _field(self, opt_state: PyTree, name: str) -> Any:
        state = _without_variables(opt_state)
        if not isinstance(state, State):
            raise TypeError(
                f"opt_state is a {type(state).__name__}; it must be the state of tx itself. Transformations that are "
                "chained around tx see all workers as one model, and belong in `as_optax(..., optimizer=)`"
            )
        value = getattr(state, name)
        if np.ndim(state.num_steps):  # each device has the same state
            return _read(_first_copy, self.algorithm, value)
        return jnp.array(value) if isinstance(value, Array) else value  # a copy outlives a donated state


@partial(jax.jit, static_argnums=(0, 1))
def _read(read: Callable[[Algorithm, PyTree], PyTree], algorithm: Algorithm, state: PyTree) -> PyTree:
    return shardings.call(lambda state: jax.tree.map(jnp.array, read(algorithm, state)), state)


def _first_copy(_: Algorithm, copies: PyTree) -> PyTree:
    return stacked.first(copies)


def _global_params(algorithm: Algorithm, state: PyTree) -> Params:
    return algorithm.global_params(state)


def _model_params(algorithm: Algorithm, state: PyTree) -> Params:
    return optimizers.evaluation_params(stored.model(state, algorithm.global_params(state)), state)


def _stored_params(algorithm: Algorithm, state: PyTree) -> Params:
    return stored.params(state, algorithm.global_params(state), axis=0)


class _Observer(Protocol):
    def start(self, state: PyTree) -> PyTree: ...
    def update(self, observed: PyTree, moment: Moment) -> PyTree: ...


@dataclass(frozen=True, eq=False)
class _Stepper:
    """The functions `init` and `update` of a `Transformation`."""

    build: Callable[[Oracle], Algorithm]
    algorithm: Algorithm
    make_key: Callable[[], Array]
    """Returns the key; an array would be tied to its devices."""
    axis_name: str | None
    check_params: bool
    observer: _Observer | None = None
    traced: dict[str, int] = field(default_factory=dict)
    """k, once any parameters have shown it."""

    def needs(self, params: Params) -> given.Needs:
        """Return what a step needs for parameters [...]."""
        needs = _trace_needs(self.build, *pytrees.as_hashable(params))
        n = self.algorithm.num_workers
        if self.axis_name is not None and needs.num_rows != n:
            reason = f"with axis_name, all {n} workers must be active in a step, and not {needs.num_rows}; leave it out"
            raise given.RefusedError(self.algorithm, reason)
        self.traced["num_rows"] = needs.num_rows
        return needs

    def init(self, params: PyTree) -> State:
        """Return the state for the first views."""
        params = arguments.float_params("params", _without_variables(params), is_copied=False)
        start = partial(shardings.call, self._start)
        if self.axis_name is not None:
            return jax.jit(start)(params)  # type: ignore[no-any-return]

        self._check_worker_axis(params)
        are_equal = jax.jit(partial(shardings.call, _has_equal_rows))(params)
        if not isinstance(are_equal, Tracer) and not are_equal:  # otherwise the first update notices it
            raise ValueError(_UNEQUAL_ROWS)
        layout = shardings.like_rows(jax.eval_shape(start, params), params)
        return jax.jit(partial(start, out=layout))(params)  # type: ignore[no-any-return]

    def update(
        self, grads: PyTree, state: State, params: PyTree = None, *, value: Any = None, **extra_args: Any
    ) -> tuple[PyTree, State]:
        """Return the updates that lead to the next views, and the next state."""
        del extra_args
        if params is None:
            raise ValueError("params is None; call tx.update(grads, opt_state, params)")
        inputs = *_without_variables((grads, state, params)), value
        is_traced = any(isinstance(leaf, Tracer) for leaf in jax.tree.leaves(inputs))
        updates, new_state, is_changed = _advance(self, is_traced, *inputs)
        if self.check_params and not isinstance(is_changed, Tracer):
            _refuse_changed(is_changed, state.num_steps)
        return jax.tree.unflatten(jax.tree.structure(params), jax.tree.leaves(updates)), new_state

    def advance(
        self, is_traced: bool, grads: PyTree, state: State, params: PyTree, losses: Any
    ) -> tuple[PyTree, State, Array]:
        """Return the updates, the next state, and whether `params` differ from the views of this step."""
        t = state.num_steps
        k = len(state.workers)
        key = base.step_key(self.make_key(), t)
        x = jax.eval_shape(self.algorithm.global_params, state.variant)
        data = self._gather(grads, losses, params, x)
        old, observed = _unpack((state.variant, state.observed), jax.eval_shape(self._begin, x))

        if self.observer:  # checks use the views: unless they are read before the step, XLA copies a large table
            old_views, data = stacked._once((given.read(self.algorithm, key, old, k)[0], data), old)
        variant, info = self.algorithm.step(key, old, data)
        views, workers = given.read(self.algorithm, base.step_key(self.make_key(), t + 1), variant, k)
        own_views = views if self.axis_name is None else pytrees.take(views, lax.axis_index(self.axis_name))
        updates = stacked.subtract(stacked.wide(own_views), params)  # wide, so that half precision hits the views

        if self.observer:
            moment = moment_of(self.algorithm, t, data, key, old, variant, info._replace(views=old_views))
            observed = self.observer.update(observed, moment)
        variant, observed = _pack((variant, observed), params)
        samples = jnp.stack([_sample(views), state.samples[0]])
        new_state = State(t + 1, variant, workers, info.bits_sent, info.staleness, info.elapsed, samples, observed)

        is_changed = self._differ(params, state.samples)
        if self.check_params and is_traced:  # unlike other callbacks, a pure one does not slow down each call
            refuse = partial(
                jax.pure_callback, _refuse_changed, jax.ShapeDtypeStruct((), bool), vmap_method="sequential"
            )
            is_changed |= lax.cond(is_changed, lambda: refuse(is_changed, t), lambda: False)
        if self.check_params:  # this also makes XLA read the parameters before it overwrites them, without a copy
            updates = jax.tree.map(lambda leaf: jnp.where(is_changed, jnp.nan, leaf), updates)
        return updates, new_state, is_changed

    def _differ(self, params: PyTree, samples: Array) -> Array:
        """Return whether `params` differ from the views by more than the rounding of p + (v - p), and of v itself."""
        if self.axis_name is None:
            found = _sample(params)
        else:  # of all devices, since one that began with other parameters has a state that fits them
            own = _sample(pytrees.batch_of_one(params))
            found = lax.all_gather(own, self.axis_name, axis=1, tiled=True, to="invarying")
        eps = np.float32([jnp.finfo(leaf.dtype).eps for leaf in jax.tree.leaves(params)]) + np.float32(2**-19)
        tiny = np.float32([jnp.finfo(leaf.dtype).tiny for leaf in jax.tree.leaves(params)])  # less is flushed to 0
        allowed = eps * jnp.abs(samples).max(axis=(0, 2, 3)) + np.maximum(tiny, 2**-126)
        return jnp.any(jnp.abs(found - samples[0]).max(axis=(1, 2)) > allowed)

    def _start(self, params: PyTree) -> State:
        first = params if self.axis_name else stacked.first(params)
        k = self.needs(first).num_rows
        variant, observed = self._begin(first)
        views, workers = given.read(self.algorithm, base.step_key(self.make_key(), 0), variant, k)
        last_step = jnp.zeros(k, jnp.float32), jnp.zeros(k, jnp.int32), jnp.float32(0)
        variant, observed = _pack((variant, observed), params)
        return State(jnp.int32(0), variant, workers, *last_step, jnp.stack([_sample(views)] * 2), observed)

    def _begin(self, params: Params) -> tuple[PyTree, PyTree]:
        key = self.make_key()
        variant = first_state(self.algorithm, key, init_key(key), params)
        return variant, self.observer.start(variant) if self.observer else ()

    def _check_worker_axis(self, params: PyTree) -> None:
        lengths = {leaf.shape[:1] for leaf in jax.tree.leaves(params)}
        is_stacked = len(lengths) == 1 and lengths != {()}
        if not is_stacked or lengths != {(self.needs(jax.tree.map(_shape_of_row, params)).num_rows,)}:
            raise ValueError(
                f"params = {arguments.describe(params)}; every leaf must have a first axis with one row for each "
                "active worker: pass `tx.replicate(params)`, or give `axis_name=` for one worker on each device"
            )

    def _gather(self, grads: PyTree, losses: Any, params: PyTree, x: Params) -> given.Gradients:
        """Check the arguments of `update`, and return the losses and gradients of all workers."""
        k, uses_losses = self.needs(x)
        views = x if self.axis_name else jax.eval_shape(partial(stacked.broadcast, num_workers=k), x)
        hint = "With axis_name, a device has its own worker's, without a worker axis"
        if self.axis_name is None:
            hint = "Each active worker has a row: use `jax.vmap(jax.grad(loss))(params, batches)`, and do not average"
        try:
            arguments.like("params", params, views, "views")
            arguments.like("grads", grads, views, "views", has_dtypes=False)
        except TypeError as error:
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
        return lax.all_gather(given.Gradients(losses, grads), self.axis_name, to="invarying")  # type: ignore[no-any-return]


@lru_cache(maxsize=32)
def _trace_needs(build: Callable[[Oracle], Algorithm], structure: Any, leaves: Any) -> given.Needs:
    return given.trace_needs(build, jax.tree.unflatten(structure, leaves))


@partial(jax.jit, static_argnums=(0, 1), inline=True)  # so that a loop without `jit` is fast, too
def _advance(stepper: _Stepper, is_traced: bool, grads: PyTree, state: State, params: PyTree, losses: Any) -> Any:
    out = shardings.in_types((params, state, state.num_steps))
    return shardings.call(partial(stepper.advance, is_traced), grads, state, params, losses, out=out)


def _pack(tree: PyTree, params: PyTree) -> PyTree:
    """Return a tree that can be saved: flax refuses typed keys, and orbax empty arrays, unless `params` have some."""
    keeps_empty = not all(leaf.size for leaf in jax.tree.leaves(params))
    tree = jax.tree.map(lambda leaf: jax.random.key_data(leaf) if arrays.has_key_dtype(leaf) else leaf, tree)
    return jax.tree.map(lambda leaf: leaf if leaf.size or keeps_empty else jnp.zeros((), leaf.dtype), tree)


def _unpack(tree: PyTree, shapes: PyTree) -> PyTree:
    def restore(leaf: Array, shape: Any) -> Array:
        if arrays.has_key_dtype(shape):
            return jax.random.wrap_key_data(leaf, impl=jax.random.key_impl(jnp.zeros((), shape.dtype)))
        return leaf if shape.size else jnp.zeros(shape.shape, shape.dtype)

    return jax.tree.map(restore, tree, shapes)


def _shape_of_row(leaf: Array) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(leaf.shape[1:], leaf.dtype)


def _has_equal_rows(rows: PyTree) -> Array:
    return ~jnp.any(jnp.stack([jnp.any(jnp.abs(leaf - leaf[:1]) > 0) for leaf in jax.tree.leaves(rows)]))


def _sample(rows: PyTree) -> Array:
    """Return 64 entries of each row of each leaf, float32[leaves, k, 64]; to compare all would copy the views."""

    def of_leaf(leaf: Array) -> Array:
        size = math.prod(leaf.shape[1:])
        if size <= 1:
            return jnp.zeros((len(leaf), 64), leaf.dtype) + leaf.reshape(len(leaf), size).sum(axis=1, keepdims=True)
        # multiples of the golden ratio, unlike a stride, do not stay in one column
        places = np.arange(64) % size if size <= 64 else (np.arange(64) * 0.618034 % 1 * size).astype(int)
        return leaf[:, *np.unravel_index(places, leaf.shape[1:])]

    return jnp.stack([of_leaf(leaf).astype(jnp.float32) for leaf in jax.tree.leaves(rows)])


def _refuse_changed(is_changed: Array, num_steps: Array) -> Array:
    if is_changed:
        raise ValueError(f"in step {num_steps}, {_CHANGED_OUTSIDE}" if num_steps else _UNEQUAL_ROWS)
    return is_changed


def _without_variables(tree: PyTree) -> PyTree:
    """Return the tree with the arrays of nnx's variables in their place, as `nnx.Optimizer` passes it to `update`."""
    variable = getattr(sys.modules.get("flax.nnx"), "Variable", ())
    is_variable = lambda node: isinstance(node, variable)  # noqa: E731
    return jax.tree.map(lambda node: node.get_value() if is_variable(node) else node, tree, is_leaf=is_variable)
