"""Estimate a program's operations, memory and seconds on an accelerator.

The estimate is made from the program's jaxpr, without running it.

    cost = costs.of(jax.make_jaxpr(step)(*shapes), shapes)
    seconds = cost.seconds(costs.ACCELERATORS["h100"])

A loop is counted with its number of iterations, whereas XLA's own `cost_analysis`
counts one iteration. Neighbouring elementwise operations count as one operation, since
XLA fuses them.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from elastic_jax._engine import jaxpr_cost
from elastic_jax._engine.jax_internals import ClosedJaxpr
from elastic_jax._engine.jaxpr_cost import (
    clear as clear,
)

UTILISATION = 0.7
"""Fraction of the peak rate that matrix products reach, apart from their memory traffic."""
LAUNCH_OVERHEAD = 1.2e-6
"""Seconds that each operation adds. Both figures are fitted to twelve steps on an H200."""


class Accelerator(NamedTuple):
    """Published figures of an accelerator, for dense matrices."""

    name: str
    platform: str
    """The platform that JAX lowers for: "cuda" or "tpu"."""
    flops: float
    """Operations per second for float32 products at JAX's default precision.

    That precision is TF32 on GPUs, and one pass of bfloat16 on TPUs.
    """
    flops_bfloat16: float
    """Operations per second for products in bfloat16."""
    bandwidth: float
    """Bytes per second between memory and processor."""
    memory: float
    """Bytes of memory."""

    @property
    def usable_memory(self) -> float:
        """Return the bytes of memory that JAX takes.

        On a GPU, JAX takes 75 %, or the share in $XLA_CLIENT_MEM_FRACTION.
        """
        if self.platform != "cuda":
            return self.memory
        name = next(filter(os.environ.get, _MEMORY_FRACTION_VARIABLES), _MEMORY_FRACTION_VARIABLES[-1])
        share = os.environ.get(name) or "0.75"
        if not re.fullmatch(r"0?\.0*[1-9]\d*|1(\.0*)?", share):
            raise ValueError(f"${name} = {share} is out of range; it must be a number in (0, 1]")
        return float(share) * self.memory


_MEMORY_FRACTION_VARIABLES = "XLA_CLIENT_MEM_FRACTION", "XLA_PYTHON_CLIENT_MEM_FRACTION"


ACCELERATORS = {
    "a100": Accelerator("NVIDIA A100 SXM, 80 GB", "cuda", 156e12, 312e12, 2.039e12, 80e9),
    "h100": Accelerator("NVIDIA H100 SXM, 80 GB", "cuda", 495e12, 989e12, 3.35e12, 80e9),
    "h200": Accelerator("NVIDIA H200 SXM, 141 GB", "cuda", 495e12, 989e12, 4.8e12, 141e9),
    "tpu-v5e": Accelerator("TPU v5e, one chip", "tpu", 197e12, 197e12, 0.819e12, 16e9),
    "tpu-v6e": Accelerator("TPU v6e, one chip", "tpu", 918e12, 918e12, 1.638e12, 32e9),
}
"""The known accelerators by name.

Sources: docs.cloud.google.com/tpu/docs for TPUs; for GPUs,
glennklockwood.com/garden/processors, which lists NVIDIA's figures, and openmetal.io for
the memory of the H200.
"""


_FIGURE = re.compile(r"(\d*\.?\d+) *([MGTP])(i?)(B/s|B|FLOPS?|FLOP/s)", re.IGNORECASE)


def accelerator(text: str) -> Accelerator:
    """Return an accelerator by its key in `ACCELERATORS`, or by its figures.

    Args:
        text: a key such as "a100", or figures in any order, such as "24GB,80TFLOPS" or
            "32GiB,275TFLOPS,1.2TB/s,tpu". The rate is for float32 products at JAX's
            default precision, and is also used for bfloat16. Without a bandwidth, the
            accelerator moves as many bytes per operation as an A100. It is a GPU unless
            "tpu" is among the figures.

    Raises:
        ValueError: the text is not understood. The message lists the accepted forms.

    Example:
        >>> from elastic_jax import costs
        >>> costs.accelerator("24GB,80TFLOPS").usable_memory
        18000000000.0
    """
    if text.lower() in ACCELERATORS:
        return ACCELERATORS[text.lower()]

    parts = [part.strip() for part in text.split(",")]
    kinds = {part.lower() for part in parts} & {"gpu", "tpu"}
    figures = {}
    for match in filter(None, map(_FIGURE.fullmatch, parts)):
        number, prefix, binary, unit = match.groups()
        scale = (1024 if binary else 1000) ** (2 + "MGTP".index(prefix.upper()))
        figures[unit.upper()[:3]] = float(number) * scale
    if len(figures) + bool(kinds) != len(parts) or not figures.keys() >= {"B", "FLO"} or not all(figures.values()):
        raise ValueError(
            f"accelerator = {text!r} is not known; it must be one of {', '.join(ACCELERATORS)}, or a memory and a rate "
            "above 0, such as 24GB,80TFLOPS, which a bandwidth and a kind may follow: 24GB,80TFLOPS,1000GB/s,tpu"
        )

    memory = figures["B"]
    rate = figures["FLO"]
    a100 = ACCELERATORS["a100"]
    bandwidth = figures.get("B/S", rate * a100.bandwidth / a100.flops)
    kind, platform = ("TPU", "tpu") if "tpu" in kinds else ("GPU", "cuda")
    name = f"{kind} with {memory / 1e9:.3g} GB, {rate / 1e12:.4g} TFLOPS, {bandwidth / 1e9:.0f} GB/s"
    if "B/S" not in figures:
        name += " (assumed)"
    return Accelerator(name, platform, rate, rate, bandwidth, memory)


class Cost(jaxpr_cost.Cost):
    """The cost of a program, independent of the accelerator.

    On a mesh, the cost is the total over all devices. The fields are `flops`,
    `flops_bfloat16`, `num_bytes`, `num_operations`, `memory` and `is_complete`. The
    method `times` repeats a program, and `then` appends another program.
    """

    __slots__ = ()

    def seconds(self, accelerator: Accelerator, num_devices: int = 1) -> float:
        """Return the expected duration, assuming `UTILISATION` and `LAUNCH_OVERHEAD`.

        Several devices are assumed to share the work evenly, and to need no time for
        their traffic.
        """
        products = self.flops / accelerator.flops + self.flops_bfloat16 / accelerator.flops_bfloat16
        work = products / UTILISATION + self.num_bytes / accelerator.bandwidth
        return work / num_devices + self.num_operations * LAUNCH_OVERHEAD


def of(program: ClosedJaxpr, args: Sequence[Any] = ()) -> Cost:
    """Return the cost of a program.

    The values of its flat arguments `args` can determine the length of its loops.
    """
    return Cost(*jaxpr_cost.program_cost(program, args))
