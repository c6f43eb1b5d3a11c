"""Estimates the operations, memory and seconds of a program on an accelerator from its jaxpr, without running it.

    cost = costs.of(jax.make_jaxpr(step)(*shapes), shapes)
    seconds = cost.seconds(costs.ACCELERATORS["h100"])

Loops are counted with their number of iterations; XLA's own `cost_analysis` counts one. Neighbouring elementwise
operations count as one, since XLA fuses them.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from elastic_jax._engine.jax_internals import ClosedJaxpr, Jaxpr, JaxprEqn, Literal, Var
from elastic_jax._engine.jaxprs import jaxprs_in_params

UTILISATION = 0.3
"""Assumed fraction of the peak rate that matrix products reach."""
SECONDS_TO_BEGIN = LAUNCH_OVERHEAD = 5e-6
"""Assumed minimum duration of an operation."""


class Accelerator(NamedTuple):
    """Published figures of an accelerator, for dense matrices."""

    name: str
    platform: str
    """The platform that JAX lowers for: "cuda" or "tpu"."""
    flops: float
    """Per second, for float32 products at JAX's default precision: TF32 on GPUs, one pass of bfloat16 on TPUs."""
    flops_bfloat16: float
    """Per second, for products in bfloat16."""
    bandwidth: float
    """Bytes per second between memory and processor."""
    memory: float
    """Bytes of memory."""

    @property
    def usable_memory(self) -> float:
        """Return the bytes that JAX takes: of a GPU 75 %, or the share in $XLA_PYTHON_CLIENT_MEM_FRACTION."""
        if self.platform != "cuda":
            return self.memory
        name = next((name for name in _SHARES if os.environ.get(name)), _SHARES[-1])
        if not re.fullmatch(r"0?\.0*[1-9]\d*|1(\.0*)?", share := os.environ.get(name) or "0.75"):
            raise ValueError(f"${name} = {share} is out of range; it must be a number in (0, 1]")
        return float(share) * self.memory


_SHARES = "XLA_CLIENT_MEM_FRACTION", "XLA_PYTHON_CLIENT_MEM_FRACTION"


ACCELERATORS = {
    "a100": Accelerator("NVIDIA A100 SXM, 80 GB", "cuda", 156e12, 312e12, 2.039e12, 80e9),
    "h100": Accelerator("NVIDIA H100 SXM, 80 GB", "cuda", 495e12, 989e12, 3.35e12, 80e9),
    "h200": Accelerator("NVIDIA H200 SXM, 141 GB", "cuda", 495e12, 989e12, 4.8e12, 141e9),
    "tpu-v5e": Accelerator("TPU v5e, one chip", "tpu", 197e12, 197e12, 0.819e12, 16e9),
    "tpu-v6e": Accelerator("TPU v6e, one chip", "tpu", 918e12, 918e12, 1.638e12, 32e9),
}
"""Sources: docs.cloud.google.com/tpu/docs for TPUs; for GPUs, glennklockwood.com/garden/processors, which lists
NVIDIA's figures, and openmetal.io for the memory of the H200."""


_FIGURE = re.compile(r"(\d*\.?\d+) *([MGTP])(i?)(B/s|B|FLOPS?|FLOP/s)", re.IGNORECASE)


def accelerator(text: str) -> Accelerator:
    """Return an accelerator by its key in `ACCELERATORS`, or by its figures in any order.

    Args:
        text: e.g. "a100", "24GB,80TFLOPS" or "32GiB,275TFLOPS,1.2TB/s,tpu". The rate is that of float32 products at
            JAX's default precision, and is also taken for bfloat16. Without a bandwidth, it moves as many bytes for
            each operation as an A100. It is a GPU unless "tpu" is among the figures.

    Raises:
        ValueError: naming the text and the forms that it may have.

    Example:
        >>> from elastic_jax import costs
        >>> costs.accelerator("24GB,80TFLOPS").usable_memory
        18000000000.0
    """
    if text.lower() in ACCELERATORS:
        return ACCELERATORS[text.lower()]
    parts = [part.strip() for part in text.split(",")]
    kinds = {part.lower() for part in parts} & {"gpu", "tpu"}
    figures = {
        found[4].upper()[:3]: float(found[1]) * (1024 if found[3] else 1000) ** (2 + "MGTP".index(found[2].upper()))
        for found in filter(None, map(_FIGURE.fullmatch, parts))
    }
    if len(figures) + bool(kinds) != len(parts) or not figures.keys() >= {"B", "FLO"} or not all(figures.values()):
        raise ValueError(
            f"accelerator = {text!r} is not known; it must be one of {', '.join(ACCELERATORS)}, or a memory and a rate "
            "above 0, such as 24GB,80TFLOPS, which a bandwidth and a kind may follow: 24GB,80TFLOPS,1000GB/s,tpu"
        )
    memory, rate, like = figures["B"], figures["FLO"], ACCELERATORS["a100"]
    bandwidth = figures.get("B/S", rate * like.bandwidth / like.flops)
    kind, platform = ("TPU", "tpu") if "tpu" in kinds else ("GPU", "cuda")
    name = f"{kind} with {memory / 1e9:.3g} GB, {rate / 1e12:.4g} TFLOPS, {bandwidth / 1e9:.0f} GB/s"
    return Accelerator(name + " (assumed)" * ("B/S" not in figures), platform, rate, rate, bandwidth, memory)


class Cost(NamedTuple):
    """The cost of a program, independent of the accelerator; on a mesh, that of all devices together."""

    flops: float = 0.0
    """Floating-point operations, except products in bfloat16."""
    flops_bfloat16: float = 0.0
    num_bytes: float = 0.0
    """Bytes read and written."""
    num_operations: float = 0.0
    """Number of operations after fusion; devices begin theirs at the same time, so they count once."""
    memory: float = 0.0
    """Peak memory in bytes, without the arguments."""
    is_complete: bool = True
    """False if a loop that gets more than integers was counted once, because its length depends on computed values."""

    def times(self, number: float) -> Cost:
        """Return the cost of repeating the program, which needs no more memory."""
        return self._replace(
            flops=number * self.flops,
            flops_bfloat16=number * self.flops_bfloat16,
            num_bytes=number * self.num_bytes,
            num_operations=number * self.num_operations,
        )

    def then(self, other: Cost) -> Cost:
        """Return the cost of running the two programs one after the other."""
        return Cost(
            flops=self.flops + other.flops,
            flops_bfloat16=self.flops_bfloat16 + other.flops_bfloat16,
            num_bytes=self.num_bytes + other.num_bytes,
            num_operations=self.num_operations + other.num_operations,
            memory=max(self.memory, other.memory),
            is_complete=self.is_complete and other.is_complete,
        )

    def seconds(self, accelerator: Accelerator, num_devices: int = 1) -> float:
        """Return the expected duration, with `UTILISATION` and `LAUNCH_OVERHEAD`.

        Several devices are taken to share the work evenly, and to need no time for their traffic.
        """
        products = self.flops / accelerator.flops + self.flops_bfloat16 / accelerator.flops_bfloat16
        work = products / UTILISATION + self.num_bytes / accelerator.bandwidth
        return work / num_devices + self.num_operations * LAUNCH_OVERHEAD


def of(program: ClosedJaxpr, args: Sequence[Any] = ()) -> Cost:
    """Return the cost of a program; the values of its flat arguments `args` can determine the length of loops."""
    known = {
        variable: float(np.asarray(arg).mean())
        for variable, arg in zip(program.jaxpr.invars, args, strict=False)
        if _has_plain_numbers(arg)
    }
    return _of_jaxpr(program.jaxpr, known)


def clear() -> None:
    """Clear the cache of programs, which also holds their constants."""
    _of_known_jaxpr.cache_clear()


def _has_plain_numbers(arg: Any) -> bool:
    """Return whether an argument can determine loop lengths; examples and labels cannot, and differ in each run."""
    if isinstance(arg, int):  # includes bool
        return True
    dtype = getattr(arg, "dtype", None)
    if not isinstance(dtype, np.dtype) or dtype.kind not in "biu" or not hasattr(arg, "__array__"):
        return False
    return 0 < arg.size <= (1e7 if dtype.kind == "b" else 1e4)


Known = Mapping[Var, float]
"""Means of integer and boolean arrays, if they follow from the arguments."""

UNFUSED = (
    "dot_general",
    "conv_general_dilated",
    "gather",
    "scatter",
    "sort",
    "top_k",
    "approx_top_k",
    "reduce_",
    "cum",
    "arg",
    "concatenate",
    "fft",
    "cholesky",
    "dynamic_update_slice",
    "triangular_solve",
    "eigh",
    "eig",
    "qr",
    "svd",
    "lu",
    "select_and_",
    "rng_bit_generator",
    "all_",
    "psum",
    "ppermute",
    "scan",
    "while",
    "cond",
    "shard_map",
)
"""Prefixes of operations that XLA does not fuse with the operation that reads their result."""
KEEPS_MEANS = ("convert_element_type", "broadcast_in_dim", "reshape", "squeeze", "copy", "copy_p")


def _of_jaxpr(jaxpr: Jaxpr, given: Known) -> Cost:
    """Add up the equations in order; an array takes memory until it is last read."""
    return _of_known_jaxpr(jaxpr, tuple(given.items()))


@lru_cache(maxsize=4096)  # the same inner programs are visited many times
def _of_known_jaxpr(jaxpr: Jaxpr, given: tuple[tuple[Var, float], ...]) -> Cost:
    known, total, live, peak = dict(given), Cost(), 0.0, 0.0
    last_read = {
        variable: number
        for number, equation in enumerate(jaxpr.eqns)
        for variable in equation.invars
        if isinstance(variable, Var)
    }
    last_read |= {variable: len(jaxpr.eqns) for variable in jaxpr.outvars if isinstance(variable, Var)}
    is_read_whole = {variable for variable in jaxpr.outvars if isinstance(variable, Var)}
    for equation in jaxpr.eqns:
        if not _is_fused(equation):
            is_read_whole.update(variable for variable in equation.invars if isinstance(variable, Var))
    ends: dict[int, float] = {}
    for number, equation in enumerate(jaxpr.eqns):
        is_written = not _is_fused(equation) or any(variable in is_read_whole for variable in equation.outvars)
        cost = _of_equation(equation, known, is_written=is_written)
        peak = max(peak, live + cost.memory)
        if is_written:
            for variable in equation.outvars:
                live += _num_bytes(variable)
                last = last_read.get(variable, number)
                ends[last] = ends.get(last, 0.0) + _num_bytes(variable)
        total, peak = total.then(cost), max(peak, live)
        live -= ends.pop(number, 0.0)
        _infer_means(equation, known)
    return total._replace(memory=peak)


def _of_equation(equation: JaxprEqn, known: Known, *, is_written: bool) -> Cost:
    name, params = equation.primitive.name, equation.params
    inner = list(jaxprs_in_params(params))
    if name == "scan":
        # inputs are constants, carried values and rows; only rows have one more axis outside than inside
        invars, (body,) = equation.invars, inner
        num_rows = sum(len(_shape(a)) > len(_shape(b)) for a, b in zip(invars, body.invars, strict=True))
        num_carried = sum(len(_shape(a)) == len(_shape(b)) for a, b in zip(equation.outvars, body.outvars, strict=True))
        num_consts = len(invars) - num_rows - num_carried
        named = [*invars[:num_consts], *[None] * num_carried, *invars[len(invars) - num_rows :]]
        return _of_jaxpr(body, _known_inputs(body, named, known)).times(params["length"])
    if name == "while":
        return _of_while(equation, known)
    if name == "cond":
        branches = [_of_jaxpr(branch, _known_inputs(branch, equation.invars[1:], known)) for branch in inner]
        chance = known.get(equation.invars[0]) if isinstance(equation.invars[0], Var) else None
        if chance is None or len(branches) != 2:
            return max(branches, key=lambda branch: (branch.flops + branch.flops_bfloat16, branch.num_bytes))
        return branches[0].times(1 - chance).then(branches[1].times(chance))
    if name == "shard_map":  # shapes inside are divided only over the manual axes, not over those left to XLA
        axes = params.get("newly_manual_axes") or params["manual_axes"]  # the name depends on the version of JAX
        number = math.prod(params["mesh"].shape[axis] for axis in axes)
        own = _of_jaxpr(inner[0], {})
        return own.times(number)._replace(num_operations=own.num_operations, memory=number * own.memory)
    if _is_call(equation):
        return _of_jaxpr(inner[0], _known_inputs(inner[0], equation.invars, known))
    return _of_operation(equation, is_written=is_written)


def _of_while(equation: JaxprEqn, known: Known) -> Cost:
    """Count the iterations of a `lax.fori_loop` by its limits, and any other loop as one iteration."""
    params = equation.params
    condition, body = params["cond_jaxpr"].jaxpr, params["body_jaxpr"].jaxpr
    num_condition, num_body = params["cond_nconsts"], params["body_nconsts"]
    carry = equation.invars[num_condition + num_body :]
    num_iterations = None
    if [equation.primitive.name for equation in condition.eqns] == ["lt"]:
        means = _known_inputs(condition, [*equation.invars[:num_condition], *carry], known)
        begin, end = (_mean(operand, means) for operand in condition.eqns[0].invars)
        num_iterations = None if begin is None or end is None else max(0.0, end - begin)
    own = [*equation.invars[num_condition : num_condition + num_body], *[None] * len(carry)]
    iteration = _of_jaxpr(body, _known_inputs(body, own, known))
    if num_iterations is not None:
        return iteration.times(num_iterations)
    # a search among integers, as for the participants of a round, does not compute with the model
    kinds = {getattr(getattr(each.aval, "dtype", None), "kind", None) for each in equation.invars}
    return iteration if kinds <= {"i", "u"} else iteration._replace(is_complete=False)


def _of_operation(equation: JaxprEqn, *, is_written: bool) -> Cost:
    name, shapes = equation.primitive.name, [_shape(each) for each in equation.invars]
    written = sum(map(_num_bytes, equation.outvars))
    flops = float(math.prod(_shape(equation.outvars[0]))) if equation.outvars else 0.0
    if name == "dot_general":
        (contracted, _), _ = equation.params["dimension_numbers"]
        flops *= 2 * math.prod(shapes[0][axis] for axis in contracted)
    elif name == "conv_general_dilated":
        order, kernel = equation.params["dimension_numbers"].rhs_spec, shapes[1]
        flops *= 2 * math.prod(kernel) / kernel[order[0]]
    elif name.startswith(("reduce_", "arg")):
        flops = float(math.prod(shapes[0]))
    if name in ("gather", "dynamic_slice") or _is_fused(equation):
        touched = 2 * written
    elif name.startswith("scatter") or name == "dynamic_update_slice":
        touched = 2 * _num_bytes(equation.invars[2 if name.startswith("scatter") else 1])
    else:
        touched = written + sum(map(_num_bytes, equation.invars))
    cost = Cost(flops, 0.0, touched if is_written else 0.0, float(is_written))
    is_half = name in ("dot_general", "conv_general_dilated") and _itemsize(equation.invars[0]) == 2
    return cost._replace(flops=0.0, flops_bfloat16=flops) if is_half else cost


def _is_fused(equation: JaxprEqn) -> bool:
    """Return whether XLA fuses an operation into the one that reads its result."""
    if _is_call(equation):
        return all(map(_is_fused, next(iter(jaxprs_in_params(equation.params))).eqns))
    return not equation.primitive.name.startswith(UNFUSED)


def _is_call(equation: JaxprEqn) -> bool:
    """Return whether an equation calls another program, such as a function under `jax.jit`."""
    is_other = equation.primitive.name.startswith(UNFUSED)
    return not is_other and any(True for _ in jaxprs_in_params(equation.params))


def _infer_means(equation: JaxprEqn, known: dict[Var, float]) -> None:
    name, means = equation.primitive.name, [_mean(each, known) for each in equation.invars]
    if not means or any(mean is None for mean in means):
        return
    first, *others = (float(mean) for mean in means if mean is not None)
    if name in KEEPS_MEANS:
        known[equation.outvars[0]] = first
    elif name in ("add", "sub") and len(others) == 1:
        known[equation.outvars[0]] = first + others[0] if name == "add" else first - others[0]


def _mean(value: Any, known: Known) -> float | None:
    if isinstance(value, Literal):
        return float(value.val) if np.ndim(value.val) == 0 and np.asarray(value.val).dtype.kind in "biu" else None
    return known.get(value)


def _known_inputs(jaxpr: Jaxpr, outer: Sequence[Any], known: Known) -> dict[Var, float]:
    """Return the known means of the arguments of an inner program."""
    pairs = (
        (own, None if each is None else _mean(each, known)) for own, each in zip(jaxpr.invars, outer, strict=False)
    )
    return {own: mean for own, mean in pairs if mean is not None}


def _num_bytes(value: Any) -> float:
    return float(math.prod(_shape(value))) * _itemsize(value)


def _shape(value: Any) -> tuple[int, ...]:
    return getattr(value.aval, "shape", ())


def _itemsize(value: Any) -> int:
    return getattr(getattr(value.aval, "dtype", None), "itemsize", 4)
