"""Run one compiled program again with other hyper-parameters, as a line search does."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import keys
from elastic_jax.base import Algorithm, Params, PyTree
from elastic_jax.run._launch import launch
from elastic_jax.run._results import Result
from elastic_jax.run._sweeps import Build, Swept, _swept_algorithm


class Tunable:
    """An algorithm that can be run with new real hyper-parameters without recompiling.

    The hyper-parameters are inputs of its compiled program.
    """

    def __init__(self, build: Build) -> None:
        """Store `build(**point) -> Algorithm`, which must accept traced numbers."""
        self._build = build
        self._algorithm: Algorithm | None = None

    def run(
        self, point: Mapping[str, float], params: Params, data: PyTree, *, init_key: Array, **options: Any
    ) -> Result:
        """Run one seed of `build(**point)` to its end, even if it diverges.

        Args:
            point: the hyper-parameters, {name: number}, with the same names in every
                call.
            params: [...], the starting point.
            data: the data, as in `run.run`.
            init_key: key[], the key for the algorithm's `init`.
            **options: further arguments of `run.run`.
        """
        concrete = self._build(**point)
        if self._algorithm is None:
            self._algorithm = _swept_algorithm(self._build, concrete)._replace(init=self._init)
        dtype = jax.tree.leaves(params)[0].dtype
        numbers = {name: jnp.asarray(value, dtype) for name, value in point.items()}
        options |= {"on_divergence": "continue", "config": point, "has_point_axis": False}
        return launch(self._algorithm, params, data, points=[(numbers, init_key)], described=concrete, **options)

    def _init(self, _: Array, start: PyTree) -> Swept:
        (point, key), params = start
        return Swept(point, self._build(**point).init(keys.unrolled(key), params))
