"""Checks for variants in which nonlinear worker optimisers change the method."""

from __future__ import annotations

import contextlib
import warnings
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax

from elastic_jax import _engine, base
from elastic_jax._core import arguments
from elastic_jax.base import Algorithm, Params

STALE = "data_parallel_sgd, or, with stale gradients, parameter_server_sgd or k_async_sgd"
"""Alternatives for variants whose gradients are late."""


def checked(
    algorithm: Algorithm, optimizer: optax.GradientTransformation, is_meant: bool, instead: str = "data_parallel_sgd"
) -> Algorithm:
    """Refuse workers' optimisers that do not act like a single one, unless that `is_meant`."""
    if arguments.flag("own_optimizers", is_meant):
        return algorithm
    text = (
        f"{algorithm.name} gives each worker its own optimiser and averages "
        "their updates. This optimiser is not linear in the gradients (like Adam, clipping or Muon), so that is not "
        "data-parallel training, and can be much worse if the workers' data differ. For one optimiser on the mean "
        f"gradient, use {instead}; if one for each worker is meant, pass own_optimizers=True"
    )
    return _report_if_nonlinear(algorithm, optimizer, text, is_refused=True)


def check_fixed_point(algorithm: Algorithm, optimizer: optax.GradientTransformation) -> Algorithm:
    """Warn if the optimiser moves the fixed point of a method that corrects updates.

    Such a method comes to rest where the workers' updates cancel. With a linear
    optimiser, the workers' gradients cancel at that point too.
    """
    text = (
        f"the correction of {algorithm.name} is derived for plain SGD. This optimiser is not linear in the gradients "
        "(like Adam, clipping or Muon), which can move the fixed point away from the optimum if the workers' data "
        "differ. Use SGD, with or without momentum; or gradient_tracking_sgd, which corrects before its optimiser"
    )
    return _report_if_nonlinear(algorithm, optimizer, text, is_refused=False)


def _report_if_nonlinear(
    algorithm: Algorithm, optimizer: optax.GradientTransformation, text: str, *, is_refused: bool
) -> Algorithm:
    """Refuse an optimiser that is not linear in the gradients, or warn of it once; return the algorithm.

    The optimiser is first tried on a single matrix. An optimiser that treats leaves by
    name or shape may be nonlinear only on the real parameters, so `init` tries again.
    """
    is_plain_sgd = base.hyper_parameters(algorithm).get("step_size") is not None
    if is_plain_sgd or algorithm.num_workers == 1:
        return algorithm

    bound: Any = algorithm.init
    init = _Init(bound.func, **bound.keywords)
    init.optimizer = optimizer
    init.text = text
    init.is_refused = is_refused
    init.check(jax.ShapeDtypeStruct((2, 2), jnp.float32), stacklevel=5)
    return algorithm._replace(init=init)


class _Init(partial[Any]):
    """An algorithm's `init` that checks the optimiser, unless it has warned already."""

    optimizer: optax.GradientTransformation
    text: str
    is_refused: bool

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        state = super().__call__(*args, **kwargs)
        self.check(kwargs["params"] if "params" in kwargs else args[1], stacklevel=3)
        return state

    def check(self, params: Params, *, stacklevel: int) -> None:
        is_linear = True
        with contextlib.suppress(Exception):  # it needs other parameters; `init` reports those that do not fit
            is_linear = not self.text or _engine.linearity.is_linear(self.optimizer, params)
        if not is_linear and self.is_refused:
            raise ValueError(self.text)
        if not is_linear:
            text = self.text
            self.text = ""
            warnings.warn(text, arguments.ObjectiveWarning, stacklevel=stacklevel)
