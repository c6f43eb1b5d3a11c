"""Choose the options of XLA's compiler that the library sets.

JAX does not guarantee these options, so an option that XLA does not know is left out.
"""

import functools
import os
import shlex
from collections.abc import Callable, Mapping
from importlib import metadata
from pathlib import Path
from typing import Any

import jax
import numpy as np
from jax import lax

from elastic_jax._core import platforms
from elastic_jax._engine.jax_internals import not_intercepted

QUICK = {
    "xla_backend_optimization_level": 0,
    "xla_cpu_use_fusion_emitters": False,
    "xla_cpu_parallel_codegen_split_count": 1,
}
"""Options that compile small programs in a third of the time, but to slower code."""
AS_USUAL = {**QUICK, "xla_cpu_use_fusion_emitters": True}
"""Like `QUICK`, but the text of a program stays as with XLA's defaults.

That includes the program's fusions and copies.
"""
WITHOUT_A_GPU = {
    "xla_backend_optimization_level": 0,
    "xla_gpu_disable_gpuasm_optimizations": True,
    "xla_gpu_enable_triton_gemm": False,
}
"""Options for a GPU program that is only analysed.

Its machine code does not matter, and Triton's tiles cannot be tuned.
"""

DISABLED = "xla_disable_hlo_passes"
SMALL_LOOPS = "small-while-loop-hoisting"
TESTED = ("0.10.0", "0.10.2", "0.12.1")
"""Versions of jaxlib in which `in_place_options` passed on hundreds of random loops."""


def jit_fast_compile(
    function: Callable[..., Any], *, options: Mapping[str, Any] = QUICK, **jit_options: Any
) -> Callable[..., Any]:
    """Like `jax.jit`, for a program that takes longer to compile than to run.

    Use it for a program that runs once, on few numbers.

    Args:
        function: the function to compile, as for `jax.jit`.
        options: options of XLA's compiler. An option is left out if the installed
            version does not know it, or if the user has set it.
        **jit_options: arguments of `jax.jit`.
    """

    @functools.cache
    def jit_once() -> Any:
        # determined in the first call, since asking XLA starts the backend, which fixes the number of devices
        return jax.jit(function, compiler_options=with_users_flags(known_options(options)), **jit_options)

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        return jit_once()(*args, **kwargs)

    return call


def quick_flags() -> str:
    """Return `QUICK` in the format of XLA_FLAGS, which applies to a whole process."""
    return " ".join(f"--{name}={str(value).lower()}" for name, value in known_options(QUICK).items())


def large_array_options(num_entries: int) -> dict[str, Any]:
    """Return the options that XLA needs if a device has an array with `num_entries`.

    One pass of XLA counts the entries of a matrix-vector product in 32 bits, and aborts
    the process if there are too many (JAX 0.10.2).
    """
    return with_users_flags({DISABLED: "gemv-rewriter"}) if num_entries >= 2**31 else {}


def in_place_options() -> dict[str, Any]:
    """Return the options with which XLA writes a row of a table in place.

    They work even if a step also reads the old table. By default, XLA copies the whole
    table unless the new row depends on everything that reads the old table. A loss or a
    metric is enough to break that condition. With these options, XLA orders the write
    after the reads.

    The library's variants avoid the copy by using `stacked`. A server that reads its
    table of 256 × 100,000 numbers without `stacked` gains a factor of 200.

    A later pass that forgets this order gives wrong results without an error. The pass
    for small loops does so, and is turned off. For the same reason, the options are not
    used on accelerators, whose passes have not been tested with them. With a version of
    jaxlib that is not in `TESTED`, they are used only if `keeps_order` passes.
    """
    ordered = known_options({"xla_cpu_copy_insertion_use_region_analysis": True})
    if not ordered or not platforms.is_cpu():
        return {}
    options = with_users_flags({**ordered, DISABLED: SMALL_LOOPS})
    is_safe = DISABLED in options and (metadata.version("jaxlib") in TESTED or keeps_order(tuple(options.items())))
    return options if is_safe else {}


@functools.cache
def keeps_order(options: tuple[tuple[str, Any], ...]) -> bool:
    """Return whether a small loop still reads the old value that a step overwrites."""

    def step(t: Any, carry: Any) -> Any:
        old, total = carry
        new = old + 1
        return new, lax.fori_loop(0, t + 1, lambda i, total: total + new[i % 3] - old[i % 3], total)

    steps = jax.jit(lambda carry, n: lax.fori_loop(0, n, step, carry), donate_argnums=0, compiler_options=dict(options))
    start = jax.device_put((np.zeros(3, np.float32), np.float32(0)))
    with not_intercepted():  # also in a dry run
        return bool(steps(start, 4)[1] == 1 + 2 + 3 + 4)


def _users_flags() -> list[tuple[str, str]]:
    """Return the names and values in XLA_FLAGS."""
    text = os.environ.get("XLA_FLAGS", "").strip()
    if text and not text.startswith("-") and os.path.isfile(text):  # XLA reads the flags from this file
        text = Path(text).read_text(encoding="utf-8")
    return [flag.lstrip("-").partition("=")[::2] for flag in shlex.split(text)]


def is_deterministic() -> bool:
    """Return whether XLA_FLAGS asks a GPU for the same bits in every run."""
    flags = dict(_users_flags())
    names = "xla_gpu_deterministic_ops", "xla_gpu_exclude_nondeterministic_ops"
    return any(flags.get(name, "false").lower() not in ("false", "0") for name in names)


def with_users_flags(options: Mapping[str, Any]) -> dict[str, Any]:
    """Adjust the options so that they override nothing in XLA_FLAGS.

    The lists of disabled passes are joined. Any other option that the user has set is
    left out.
    """
    flags = _users_flags()
    names = {name for name, _ in flags}
    merged = {name: value for name, value in options.items() if name not in names and name != DISABLED}
    if DISABLED in options and "xla_enable_hlo_passes_only" not in names:  # XLA refuses to have both
        merged[DISABLED] = ",".join(
            [*(value for name, value in flags if name == DISABLED and value), options[DISABLED]]
        )
    return merged


def known_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that the installed XLA supports. This starts the backend."""
    return {name: value for name, value in options.items() if _is_known(name, value)}


@functools.cache
def _is_known(name: str, value: Any) -> bool:
    """Test an option by compiling with it, since XLA does not list its options."""
    try:
        jax.jit(lambda: 0, compiler_options={name: value}).lower().compile()
    except jax.errors.JaxRuntimeError as error:
        if "No such compile option" in str(error) or "is not a valid enum value" in str(error):
            return False
        raise
    return True
