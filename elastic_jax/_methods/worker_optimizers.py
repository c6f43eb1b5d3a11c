"""The warning of variants that have one optimiser for each worker, where readers of their source expect one in all."""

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
    """Warn once if the optimiser is not linear in the gradients, unless that `is_meant`; return the algorithm.

    The optimiser is tried on a matrix. One that treats leaves by their names or shapes may show its nature only on the
    real parameters, so `init` tries again.
    """
    is_plain_sgd = base.hyper_parameters(algorithm).get("step_size") is not None
    if arguments.flag("own_optimizers", is_meant) or is_plain_sgd or algorithm.num_workers == 1:
        return algorithm

    bound: Any = algorithm.init
    init = _Init(bound.func, **bound.keywords)
    init.optimizer = optimizer
    init.text = (
        f"{algorithm.name} gives each worker its own optimiser and averages "
        "their updates. This optimiser is not linear in the gradients (like Adam, clipping or Muon), so that is not "
        "data-parallel training, and can be much worse if the workers' data differ. For one optimiser on the mean "
        f"gradient, use {instead}; if one for each worker is meant, pass own_optimizers=True"
    )
    init.check(jax.ShapeDtypeStruct((2, 2), jnp.float32), stacklevel=4)
    return algorithm._replace(init=init)


class _Init(partial[Any]):
    """The `init` of an algorithm, which warns if it has not done so yet."""

    optimizer: optax.GradientTransformation
    text: str

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        state = super().__call__(*args, **kwargs)
        self.check(kwargs["params"] if "params" in kwargs else args[1], stacklevel=3)
        return state

    def check(self, params: Params, *, stacklevel: int) -> None:
        is_linear = True
        with contextlib.suppress(Exception):  # it needs other parameters; `init` reports those that do not fit
            is_linear = not self.text or _engine.linearity.is_linear(self.optimizer, params)
        if not is_linear:
            text = self.text
            self.text = ""
            warnings.warn(text, UserWarning, stacklevel=stacklevel)
