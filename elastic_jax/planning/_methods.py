"""The methods of a plan: variants with their arguments, checked before simulating."""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax

from elastic_jax import algorithms, base, links
from elastic_jax._core import arguments, by_name, descriptions
from elastic_jax._metrics import timing
from elastic_jax.base import Algorithm, Params
from elastic_jax.clocks import Clock
from elastic_jax.periods import Period
from elastic_jax.planning import _simulation
from elastic_jax.planning._horizon import MOST_PERIOD, constructor_arguments
from elastic_jax.planning._simulation import Case, oracle

REPLACED = ("oracle", "num_workers", "clock", "link")
"""Arguments of a variant that the plan itself supplies."""
_MOST_VECTORS = 1024
_MATRIX = 4096
"""Side of a typical layer of a large model."""


class Method(NamedTuple):
    """A variant with its arguments."""

    name: str
    build: Any
    num_workers: int
    bound: Mapping[str, Any]

    def takes(self, argument: str) -> bool:
        """Return whether `build` has this argument."""
        return argument in inspect.signature(self.build).parameters

    def make(self, case: Case) -> Algorithm:
        """Build the algorithm.

        An algorithm with its own times gets the clock and the link of this cluster.
        """
        algorithm = self._build(case)
        holder = timing.find_clock_argument(algorithm)
        if holder is None or self.takes("clock"):
            return algorithm
        part = base.hyper_parameters(self._build(case._replace(link=links.link())))[holder]  # a link would alter it
        if not self.takes(holder) or constructor_arguments(part).get("clock", "recorded") is not None:
            raise ValueError(
                f"{self.name} has its clock in {holder}=, which a plan cannot replace; leave that clock out, or "
                "measure the time in a run, with metrics.total_seconds"
            )
        return self._replace(bound={**self.bound, holder: with_clock(part, case.clock)})._build(case)

    def _build(self, case: Case) -> Algorithm:
        fixed = {name: value for name, value in case._asdict().items() if self.takes(name)}
        fixed |= {"oracle": oracle, "num_workers": self.num_workers}
        if self.takes("leaf_order"):  # shapes do not show the forward pass
            fixed["leaf_order"] = "names"
        return by_name.call(self.build, self.bound, what=self.name, **fixed)


def with_clock(part: Any, clock: Clock | None) -> Any:
    """Make a schedule or a deadline again, with another clock."""
    module, _, constructor = part.made_by[0].rpartition(".")
    return getattr(importlib.import_module(f"elastic_jax.{module}"), constructor)(
        **{**constructor_arguments(part), "clock": clock}
    )


def configure_methods(
    variants: Sequence[str],
    *,
    num_workers: int,
    periods: Sequence[int] | Mapping[str, Sequence[int]],
    bound: Mapping[str, Any],
) -> list[Method]:
    """Return a method for each variant and each of its periods.

    A method gets the arguments in `bound` that its variant takes.
    """
    defaults = [Method(name, algorithms.variant(name).build, num_workers, {}) for name in dict.fromkeys(variants)]
    bound = check_bound(bound, defaults)
    configured = []
    for method in defaults:
        accepted = {name: value for name, value in bound.items() if method.takes(name)}
        tried = list(periods.get(method.name, ()) if isinstance(periods, Mapping) else periods)
        if tried and method.takes("period"):
            configured += [method._replace(bound=accepted | {"period": period}) for period in tried]
        else:
            configured.append(method._replace(bound=accepted))
        if tried and "period" in accepted:
            raise ValueError(f"period = {accepted['period']!r} is given besides the periods {tried}; give one of them")

    for method in configured:
        for name, value in method.bound.items():
            if name.endswith("period") and isinstance(value, int):
                arguments.integer(name, value, low=1, high=MOST_PERIOD)
    return configured


def check_bound(bound: Mapping[str, Any], among: Sequence[Method]) -> dict[str, Any]:
    """Return the arguments in `bound`.

    An argument that no method takes, or that the plan supplies itself, raises a `ValueError`.
    """
    known = sorted({name for method in among for name in inspect.signature(method.build).parameters})
    for name in bound:
        if name in REPLACED:
            raise ValueError(f"{name} is an input of the whole plan; it must not be an argument of its methods")
        arguments.one_of("argument of these variants", name, known)
    return dict(bound)


def period_of(algorithm: Algorithm) -> int:
    """Return the period H: the largest if workers have their own, and 1 if none."""
    period = base.hyper_parameters(algorithm).get("period", 1)
    if isinstance(period, Period):
        raise ValueError(f"period = {descriptions.as_text(period)} changes during the run; plan each period by itself")
    return period if isinstance(period, int) else int(max(period))


def as_vectors(algorithm: Algorithm, vector: jax.ShapeDtypeStruct) -> tuple[Params, tuple[str, ...]]:
    """Return shapes for a model of which only the size is known.

    The second result holds remarks on what these shapes assume.
    """
    bound = base.hyper_parameters(algorithm)
    remarks = []
    bits = algorithm.message_bits or getattr(bound.get("compressor"), "bits", None)
    if bits is not None and vector.size > _MATRIX**2 // 16:
        matrix = jax.ShapeDtypeStruct((_MATRIX, _MATRIX), vector.dtype)
        ratio = (bits(vector) / vector.size) / (bits(matrix) / matrix.size)
        if not 2 / 3 < ratio < 3 / 2:
            remarks.append(
                f"Its messages depend on the layers, and the model was taken for one vector: that sends {ratio:,.1f} "
                f"times the bits of {_MATRIX} × {_MATRIX} matrices. Give the model itself."
            )

    num_vectors = bound.get("num_fragments", 1) if bound.get("fragments") is None else 1
    if 1 < num_vectors <= min(vector.size, _MOST_VECTORS):
        remarks.append(f"Its {num_vectors} fragments were taken to be of equal size.")
    else:
        num_vectors = 1
    try:
        if vector.size > 2**30:
            _simulation.num_active(algorithm, _split_evenly(vector, num_vectors))
    except OverflowError:  # indices of a compressor are int32
        num_vectors *= -(-vector.size // (num_vectors * 2**30))
        if num_vectors > _MOST_VECTORS:
            raise ValueError(
                f"num_parameters = {vector.size} is out of range for these messages; it must be at most "
                f"{_MOST_VECTORS * 2**30}"
            ) from None
        remarks.append(f"The model was cut into {num_vectors} vectors, since one is too long for its compressor.")
    return _split_evenly(vector, num_vectors), tuple(remarks)


def _split_evenly(vector: jax.ShapeDtypeStruct, num_vectors: int) -> Params:
    parts = [
        jax.ShapeDtypeStruct(((vector.size + index) // num_vectors,), vector.dtype) for index in range(num_vectors)
    ]
    return parts if num_vectors > 1 else vector
