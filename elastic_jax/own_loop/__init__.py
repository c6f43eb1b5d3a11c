"""Use any variant as an optax optimiser in your own training loop.

The parameters that your loop holds are the workers' stacked views v_t. Each update
takes one step of the variant, and moves these parameters to the next views:

    s_{t+1} = step(s_t, g_t)            the variant's state, given the gradients at v_t
    update  = v_{t+1} - v_t             v_{t+1} is what the next step will read from s_{t+1}

See docs/own_loop.md for a guide.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from elastic_jax import devices, optimizers, stacked
from elastic_jax._core import arguments, precision, shardings, tied
from elastic_jax._engine.jax_internals import Tracer
from elastic_jax._methods import given, idle_training, master_weights, stored
from elastic_jax._migrations.loops import upgraded as upgraded
from elastic_jax.base import Algorithm, Params, PyTree
from elastic_jax.own_loop import _state
from elastic_jax.own_loop._state import State as State
from elastic_jax.own_loop._stepping import Stepper


def as_optax(
    build: Callable[..., Algorithm],
    *,
    key: Array | None = None,
    axis_name: str | None = None,
    check_params: bool = True,
    pure_half_precision: bool = False,
    **build_arguments: Any,
) -> Transformation:
    """Turn a distributed method into an optax transformation for your own training loop.

    Parameters and gradients are stacked: every leaf has shape [k, ...], where k is the
    number of workers that are active in a step. Use `tx.replicate` to stack your
    initial parameters.

    In each step, compute row j of the gradients at row j of the parameters, on a batch
    of worker `tx.workers(opt_state)[j]`. `update` takes the workers' losses as
    `value=`, float[k].

    Args:
        build: a preset, or the `build` of any variant.
        key: the random key for delays, compressors and other random choices, as in
            `run.run`. Default `jax.random.key(0)`.
        axis_name: the axis name of a `jax.pmap` or `shard_map` that has one worker on
            each device. Parameters, gradients and `value` then have no worker axis.
            Each device receives all gradients, and keeps the state of all workers.
        check_params: whether `update` fails if `params` are not the result of the
            previous update. The check compares 64 entries of each row of each leaf.
            Under `jit` the check needs a host callback, so JAX can neither export the
            program nor keep it in the compilation cache. A program for several devices
            cannot fail safely, so it logs the error and returns NaN updates.
        pure_half_precision: keep the state of a bfloat16 or float16 model in those dtypes,
            in which small updates round away. By default the state is float32, and your
            loop holds the rounded views.
        **build_arguments: the arguments of `build` except the oracle, such as
            `num_workers` and `optimizer`.

    Raises:
        ValueError: the method reads the data itself, calls its oracle twice, or
            computes views from gradients of the same step. With `axis_name`, a method
            with idle workers is refused too. If the method's arguments fit only your
            own parameters, as fragments chosen by name do, `replicate` and `init` raise
            the error instead. `update` raises it for a state that was made for another
            number of workers, and `init` if the method would reset `optax.MultiSteps`
            between two of its updates.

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
            jax.random.wrap_key_data, jax.device_get(jax.random.key_data(key)), impl=jax.random.key_impl(key)
        )
        algorithm = arguments.instance("build(oracle, ...)", build(given.oracle), Algorithm, "made by base.bind")
    if arguments.flag("pure_half_precision", pure_half_precision):
        algorithm = algorithm._replace(pure_half_precision=True)

    stepper = Stepper(build, algorithm, make_key, axis_name, arguments.flag("check_params", check_params))
    # Trace a step on one matrix. An optimiser with masks would not fit it, and does not affect a refusal.
    trial = partial(build, optimizer=optax.sgd(0.1)) if build_arguments.get("optimizer") else build
    try:
        replace(stepper, build=trial).needs(jax.ShapeDtypeStruct((8, 8), jnp.float32))
    except given.RefusedError:
        raise
    except Exception:  # other arguments do not fit it
        pass
    return Transformation(stepper.init, stepper.update)


class Transformation(optax.GradientTransformationExtraArgs):
    """The optax transformation that `as_optax` returns, with methods to read its state.

    The methods also accept the state of wrappers around the transformation, such as
    `optax.MultiSteps` and `optax.apply_if_finite`, the `opt_state` of an `nnx.Optimizer`,
    and an `opt_state` that is replicated for pmap.

    Outside `jit`, the three methods that return parameters warn as `run.run` does after
    its last step: if a schedule has ended early, or if the optimiser keeps skipping.
    Each warning is given once.
    """

    @property
    def algorithm(self) -> Algorithm:
        """The `Algorithm` behind this transformation, with its arguments bound."""
        return self._stepper.algorithm

    def replicate(self, params: Params) -> PyTree:
        """Stack k copies of a tree: [...] -> [k, ...].

        Use this method to turn initial parameters into the first views, or to copy
        another tree, such as batch statistics.
        """
        tied.refuse_tied(params)
        stepper = self._stepper
        return stacked.broadcast(params, stepper.traced.get("num_rows") or stepper.needs(params).num_rows)

    def workers(self, opt_state: PyTree) -> Array:
        """Return the workers whose batches the next step needs, int32[k].

        The gradient of a row whose worker is -1 is ignored.
        """
        return self._field(opt_state, "workers")

    def global_params(self, opt_state: PyTree) -> Params:
        """Return the global parameters x_t, [...].

        Depending on the method, x_t is the mean over workers, the server's parameters,
        or a virtual iterate.
        """
        return self._read_params(_global_params, opt_state)

    def model_params(self, opt_state: PyTree) -> Params:
        """Return the parameters to evaluate, [...], like `run.Result.model_params`."""
        return self._read_params(_model_params, opt_state)

    def stored_params(self, opt_state: PyTree) -> Params:
        """Return the parameters to export, [...], like `run.Result.stored_params`."""
        return self._read_params(_stored_params, opt_state)

    def bits_sent(self, opt_state: PyTree) -> Array:
        """Return the bits that each row's worker sent in the last step, float32[k]."""
        return self._field(opt_state, "bits_sent")

    def staleness(self, opt_state: PyTree) -> Array:
        """Return the age of each view of the last step, int32[k], in steps."""
        return self._field(opt_state, "staleness")

    def elapsed(self, opt_state: PyTree) -> Array:
        """Return the simulated seconds that the last step took, float32[].

        See `base.Info.elapsed`.
        """
        return self._field(opt_state, "elapsed")

    @property
    def _stepper(self) -> Stepper:
        return cast(Any, self.init).__self__

    def _read_params(self, read: Callable[[Algorithm, PyTree], Params], opt_state: PyTree) -> Params:
        variant = self._field(opt_state, "variant")
        params = _read(read, self.algorithm, variant)
        with master_weights.of_model(self._stepper.traced.get("algorithm", self.algorithm)):
            params = precision.rounded(params)
        if any(isinstance(leaf, Tracer) for leaf in jax.tree.leaves(params)):
            return params

        state = _state.find(opt_state)
        num_steps = int(np.max(devices.gather(state.num_steps)))
        warn = partial(self._stepper.warn_once, stacklevel=3)
        warn("skips", idle_training.skip_warnings(variant, num_steps))
        warn("schedule", idle_training.schedule_warnings(self.algorithm, variant, num_steps))
        return params

    def _field(self, opt_state: PyTree, name: str) -> Any:
        state = _state.find(opt_state)
        if np.ndim(state.num_steps) and self._stepper.axis_name is None:
            raise ValueError("opt_state holds several runs; select one, or read all by `jax.vmap` of this method")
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
