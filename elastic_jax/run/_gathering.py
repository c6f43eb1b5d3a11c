"""Warn when a compressor gathers leaves that are split over a worker's devices."""

from __future__ import annotations

import warnings

import jax
from jax.sharding import Mesh

from elastic_jax import base, compressors, stacked
from elastic_jax._core import descriptions, layouts
from elastic_jax._io import units
from elastic_jax.base import Algorithm, Params
from elastic_jax.compressors.entrywise import LARGE

REMEDY = (
    "To avoid it, use a compressor that works by chunks, such as compressors.chunk_top_k(64) or your own function in "
    'compressors.compressor.scoped("chunk", ...), or one of the library that works leaf by leaf. If your own has only '
    'entrywise operations and reductions, give it gathers="nothing"'
)


def warn_if_compressors_gather(algorithm: Algorithm, params: Params, mesh: Mesh | None) -> None:
    """Warn of each compressor of a variant that makes a device gather many entries."""
    size = layouts.devices_per_worker(mesh)
    if mesh is None or size == 1:
        return

    specs = zip(jax.tree.leaves(params), jax.tree.leaves(layouts.specs(params, mesh)), strict=True)
    leaves = sorted((leaf for leaf, spec in specs if layouts.MODEL_AXIS in spec), key=stacked.num_bytes)
    for name, part in base.hyper_parameters(algorithm).items():
        if not isinstance(part, compressors.Compressor) or part.gathers == "nothing":
            continue
        gathered, what = (leaves[-1:], "every leaf of") if part.gathers == "leaves" else (leaves, "the whole of")
        if stacked.num_elements(gathered) > LARGE:
            num_bytes = 2 * stacked.num_bytes(gathered) * (algorithm.num_workers // layouts.num_groups(mesh))
            warnings.warn(
                f"{name} = {_describe_compressor(part)} cannot work on leaves that are split "
                f"over the {size} devices of a worker, so "
                f"each device gathers {what} a message. With the result, that takes at least "
                f"{units.as_bytes(num_bytes)} of its memory, however many devices share a worker. {REMEDY}",
                stacklevel=4,
            )


def _describe_compressor(compressor: compressors.Compressor) -> str:
    """Return the call that made a compressor, or `encode` if it was built by hand."""
    name, arguments = getattr(compressor, "made_by", None) or ("", {})
    if not name:
        return descriptions.as_text(compressor)
    keywords = [
        f"{argument}={descriptions.as_text(value)}"
        for argument, value in arguments.items()
        if argument == "compress" or not callable(value)
    ]
    return f"{name}({', '.join(keywords)})"
