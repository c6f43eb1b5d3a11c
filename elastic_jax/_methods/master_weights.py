"""Train a half-precision model with a state in float32.

An update below half the spacing of a weight would round away: in bfloat16, 1 + 0.003 = 1.
So the state accumulates in float32, and only what the model sees is rounded:

    g_t = g(round(v_t), ξ_t)

Source: Micikevicius et al., Mixed Precision Training, ICLR 2018, arXiv 1710.03740 (recalled).
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import lru_cache, partial
from typing import Any, cast

import jax

from elastic_jax._core import precision
from elastic_jax.base import Algorithm, Params


def are_needed(algorithm: Algorithm, params: Params) -> bool:
    """Return whether the state of a run from `params` [...] is wider than they are."""
    return not algorithm.pure_half_precision and any(map(precision.is_half, jax.tree.leaves(params)))


def kept(algorithm: Algorithm, params: Params) -> Algorithm:
    """Return the algorithm with a state in float32. Only the shapes and dtypes of `params` [...] matter."""
    if not are_needed(algorithm, params):
        return algorithm
    leaves, treedef = jax.tree.flatten(params)
    shapes = tuple(jax.ShapeDtypeStruct(leaf.shape, leaf.dtype) for leaf in leaves)
    return _kept(algorithm, precision.Model(treedef, shapes))


def of_model(algorithm: Algorithm) -> AbstractContextManager[None]:
    """Return the context in which `precision` knows the model of an algorithm from `kept`."""
    return cast(AbstractContextManager[None], precision.model(getattr(algorithm.step, "model", None)))


@lru_cache(maxsize=32)  # the same functions, so that JAX finds their programs again
def _kept(algorithm: Algorithm, model: precision.Model) -> Algorithm:
    return algorithm._replace(init=_Init.of(algorithm.init, model), step=_WithModel.of(algorithm.step, model))


class _WithModel(partial[Any]):
    """A function that is traced within `precision.model`. It shows the keywords that are bound to it."""

    model: precision.Model

    @classmethod
    def of(cls, function: Callable[..., Any], model: precision.Model) -> Callable[..., Any]:
        wrapped = cls(function)  # Python merges a `partial` of a `partial`
        wrapped.model = model
        return wrapped

    def __call__(self, /, *args: Any, **keywords: Any) -> Any:
        with precision.model(self.model):
            return super().__call__(*args, **keywords)


class _Init(_WithModel):
    def __call__(self, /, *args: Any, **keywords: Any) -> Any:
        return super().__call__(*precision.widened(args), **keywords)
