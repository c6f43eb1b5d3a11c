"""Everything that this library uses of JAX beyond its stable API.

JAX does not guarantee `jax.extend`, `jax.experimental`, `jax.interpreters`, most of `jax.core`, or the options of XLA's
compiler. No other file uses them, so a JAX release that changes them requires changes only here.
"""

from __future__ import annotations

import functools
import importlib
import os
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any
from unittest import mock

import jax
from jax.core import Tracer as Tracer
from jax.core import eval_jaxpr as eval_jaxpr
from jax.experimental.multihost_utils import process_allgather as process_allgather
from jax.extend.core import ClosedJaxpr as ClosedJaxpr
from jax.extend.core import Jaxpr as Jaxpr
from jax.extend.core import JaxprEqn as JaxprEqn
from jax.extend.core import Literal as Literal
from jax.extend.core import Var as Var
from jax.extend.core import get_opaque_trace_state as get_opaque_trace_state
from jax.extend.core import jaxprs_in_params as jaxprs_in_params
from jax.extend.core.primitives import conv_general_dilated_p as conv_general_dilated_p
from jax.extend.random import define_prng_impl as define_prng_impl
from jax.interpreters.partial_eval import dce_jaxpr

QUICK = {
    "xla_backend_optimization_level": 0,
    "xla_cpu_use_fusion_emitters": False,
    "xla_cpu_parallel_codegen_split_count": 1,
}
"""Options with which XLA compiles small programs in a third of the time, but to slower code."""
AS_USUAL = {**QUICK, "xla_cpu_use_fusion_emitters": True}
"""The options of `QUICK` that leave the text of a program, with its fusions and copies, as XLA's defaults make it."""


DISABLED = "xla_disable_hlo_passes"


def jit_fast_compile(
    function: Callable[..., Any], *, options: Mapping[str, Any] = QUICK, **jit_options: Any
) -> Callable[..., Any]:
    """Like `jax.jit`, for a program that runs once on few numbers, so that compiling takes longer than running.

    Args:
        function: as `jax.jit` takes it.
        options: of XLA's compiler; those that the installed version does not know, or the user has set, are left out.
        **jit_options: of `jax.jit`.
    """

    @functools.cache
    def compiled() -> Any:
        # determined in the first call, since asking XLA starts the backend, which fixes the number of devices
        return jax.jit(function, compiler_options=with_users_flags(known_options(options)), **jit_options)

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        return compiled()(*args, **kwargs)

    return call


def quick_flags() -> str:
    """Return `QUICK` in the format of the environment variable XLA_FLAGS, for all programs of a process."""
    return " ".join(f"--{name}={str(value).lower()}" for name, value in known_options(QUICK).items())


def for_large_arrays(num_entries: int) -> dict[str, Any]:
    """Return the options that XLA needs for a program in which a device has an array with so many entries.

    One of its passes counts the entries of a matrix-vector product in 32 bits, and aborts the process (JAX 0.10.2).
    """
    return with_users_flags({DISABLED: "gemv-rewriter"}) if num_entries >= 2**31 else {}


def in_place() -> dict[str, Any]:
    """Return the options with which XLA writes a row of a table in place, even if a step also reads the old table.

    By default, XLA copies the whole table unless the new row depends on everything that reads the old one, which a loss
    or a metric is enough to break. With these options it orders the write after the reads.

    A later pass that forgets this order gives wrong results without an error, as that for small loops does. So the
    options are not used on accelerators, whose passes have not been tested with it.
    """
    ordered = known_options({"xla_cpu_copy_insertion_use_region_analysis": True})
    if not ordered or jax.default_backend() != "cpu":
        return {}
    options = with_users_flags({**ordered, DISABLED: "small-while-loop-hoisting"})
    return options if DISABLED in options else {}


def with_users_flags(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options so that they override nothing in XLA_FLAGS: disabled passes are joined, others left out."""
    text = os.environ.get("XLA_FLAGS", "").strip()
    if text and not text.startswith("-") and os.path.isfile(text):  # XLA reads the flags from this file
        text = Path(text).read_text(encoding="utf-8")
    flags = [flag.lstrip("-").partition("=")[::2] for flag in shlex.split(text)]
    names = {name for name, _ in flags}
    kept = {name: value for name, value in options.items() if name not in names and name != DISABLED}
    if DISABLED in options and "xla_enable_hlo_passes_only" not in names:  # XLA refuses to have both
        kept[DISABLED] = ",".join([*(value for name, value in flags if name == DISABLED and value), options[DISABLED]])
    return kept


def known_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of XLA's compiler options that the installed version supports; this starts the backend."""
    return {name: value for name, value in options.items() if _is_known(name, value)}


@functools.cache
def _is_known(name: str, value: Any) -> bool:
    """Test an option by compiling with it, since XLA does not list its options."""
    try:
        jax.jit(lambda: 0, compiler_options={name: value}).lower().compile()
    except jax.errors.JaxRuntimeError as error:
        if "No such compile option" in str(error):
            return False
        raise
    return True


COLLECTIVE = re.compile(r" (all-reduce|all-gather|all-to-all|collective-permute|reduce-scatter)(-start)?\(")
"""An operation in which devices communicate, in the text of a compiled program."""


@functools.cache
def compile_collectives_again() -> None:
    """From now on, ignore entries of JAX's persistent cache in which CPU devices communicate in several operations.

    XLA runs these operations in the same order on all devices, but a program from the cache has lost a part of that
    order (JAX 0.10.2). Devices can then wait for each other in different operations, until XLA aborts the process. JAX
    does not have an option that excludes a program from its cache.
    """
    from jax._src import compilation_cache  # imported here, so that a release without it breaks only this function

    read = getattr(compilation_cache, "get_executable_and_time", None)
    if read is None:  # meshes must work with such a release, too
        return

    @functools.wraps(read)
    def read_unless_unordered(*args: Any, **kwargs: Any) -> Any:
        program, seconds = read(*args, **kwargs)
        return (None, None) if program is not None and _may_deadlock(program) else (program, seconds)

    compilation_cache.get_executable_and_time = read_unless_unordered


def _may_deadlock(program: Any) -> bool:
    devices = program.local_devices()
    if any(device.platform != "cpu" for device in devices) or (len(devices) == 1 and jax.process_count() == 1):
        return False
    return sum(len(COLLECTIVE.findall(module.to_string())) for module in program.hlo_modules()) > 1


@functools.cache
def spare_cpu_devices(number: int) -> list[Any]:
    """Return CPU devices besides those that JAX has started with, to compile programs for.

    Raises:
        NotImplementedError: the installed JAX cannot make them.
    """
    try:
        # imported here, so that a release without it breaks only this function
        return list(importlib.import_module("jaxlib.xla_client").make_cpu_client(num_devices=number).devices())
    except (ImportError, AttributeError, TypeError) as error:
        raise NotImplementedError(f"JAX {jax.__version__} cannot make further virtual devices") from error


def equations(jaxpr: Jaxpr) -> Iterator[JaxprEqn]:
    """Yield the equations of a program, each followed by those nested in it."""
    for equation in jaxpr.eqns:
        yield equation
        for inner in jaxprs_in_params(equation.params):
            yield from equations(inner)


def selects_among_kinds(program: Jaxpr) -> bool:
    """Return whether `lax.select` gets keys of two generators, which JAX notices only when it lowers the program."""
    choices: list[Any] = [each.invars[1:] for each in equations(program) if each.primitive.name == "select_n"]
    return any(len({case.aval.dtype for case in cases}) > 1 for cases in choices)


def called_program(equation: JaxprEqn) -> Any:
    """Return the closed jaxpr that an equation merely calls with its operands; None for any other equation."""
    is_call = equation.primitive.name in ("jit", "pjit", "closed_call", "custom_jvp_call", "custom_vjp_call")
    return equation.params.get("jaxpr", equation.params.get("call_jaxpr")) if is_call else None


def parts_of_scan(equation: JaxprEqn) -> tuple[slice, slice, slice]:
    """Return where the constants, the carry and the rows are among the operands of a scan."""
    if "ft_in" in equation.params:  # since JAX 0.11
        num_constants, num_carried, _ = map(len, equation.params["ft_in"].unpack())
    else:
        num_constants, num_carried = equation.params["num_consts"], equation.params["num_carry"]
    return slice(num_constants), slice(num_constants, end := num_constants + num_carried), slice(end, None)


def random_function(equation: JaxprEqn) -> str | None:
    """Return the name of the jitted function in `jax.random` that an equation calls; None for any other equation."""
    inner = called_program(equation)
    is_own = inner is not None and re.search(r"jax[/\\]_src[/\\]random", inner.jaxpr.debug_info.func_src_info or "")
    return equation.params.get("name") if is_own else None


def callers(equation: JaxprEqn, package: str) -> set[str]:
    """Return the names of a package's functions that were running when an equation was traced."""
    frames = getattr(equation.source_info.traceback, "frames", ())
    return {frame.function_name for frame in frames if re.search(rf"[/\\]{package}[/\\]", frame.file_name)}


def without_dead_code(closed: ClosedJaxpr) -> ClosedJaxpr:
    """Return a program with the same arguments, and only the equations that its results need."""
    program, _ = dce_jaxpr(closed.jaxpr, [True] * len(closed.out_avals), instantiate=True)
    return ClosedJaxpr(program, closed.consts)


def pruned(function: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Return `function` without the operations that its result does not need.

    JAX does not remove them from the body of a `while_loop`, and XLA does not remove all from a conditional in it.
    """

    def call(given: Any) -> Any:
        closed, shapes = jax.make_jaxpr(function, return_shape=True)(given)
        needed = without_dead_code(closed)
        results = eval_jaxpr(needed.jaxpr, needed.consts, *jax.tree.leaves(given))
        return jax.tree.unflatten(jax.tree.structure(shapes), results)

    return call


def needed_part(closed: ClosedJaxpr, num_wanted: int) -> tuple[ClosedJaxpr, list[bool], list[bool]]:
    """Reduce the body of a loop, (carry, others) -> carry, to what the first entries of the carry need in any pass.

    Returns:
        The program, and which entries of the carry and of the other arguments it still has.
    """
    size = len(closed.out_avals)
    is_needed, num_others = [place < num_wanted for place in range(size)], len(closed.in_avals) - size
    while True:
        program, is_read = dce_jaxpr(closed.jaxpr, is_needed, instantiate=is_needed + [False] * num_others)
        if is_read[:size] == is_needed:
            return ClosedJaxpr(program, closed.consts), is_needed, is_read[size:]
        is_needed = is_read[:size]


def bind(equation: JaxprEqn, operands: Sequence[Any]) -> list[Any]:
    """Return the results of an equation's operation on other operands."""
    with equation.ctx.manager:
        results = equation.primitive.bind(*operands, **equation.primitive.get_bind_params(equation.params))
    return list(results) if equation.primitive.multiple_results else [results]


@contextmanager
def intercept_calls(answer: Callable[..., Sequence[Any] | None]) -> Iterator[None]:
    """Within this context, call `answer(name, program, flat arguments, run)` instead of running a program.

    It returns the flat results, which may be those of `run()`; or None, which runs the program, now and in all further
    calls with arguments of the same types. Programs called inside another one are part of it. The caches of compiled
    programs are cleared before and after.

    Raises:
        NotImplementedError: the installed JAX does not allow programs to be intercepted.
    """
    from jax._src import pjit  # imported here, so that a release without it breaks only this function

    place = "_pjit_call_impl_python"
    run = getattr(pjit, place, None)
    if run is None:
        raise NotImplementedError(f"JAX {jax.__version__} does not allow programs to be intercepted before they run")

    def instead(*args: Any, jaxpr: ClosedJaxpr, name: str, **options: Any) -> Any:
        def run_now() -> Any:
            return run(*args, jaxpr=jaxpr, name=name, **options)

        results = answer(name, jaxpr, args, lambda: run_now()[0]) if _is_intercepted.get() else run_now()[0]
        if results is None:
            return run_now()
        return results, None, None, []  # without an executable, JAX comes here again in the next call

    jax.clear_caches()
    try:
        with mock.patch.object(pjit, place, instead):
            yield
    finally:
        jax.clear_caches()


_is_intercepted = ContextVar("is_intercepted", default=True)


@contextmanager
def not_intercepted() -> Iterator[None]:
    """Within this context, programs run in spite of `intercept_calls`."""
    token = _is_intercepted.set(False)
    try:
        yield
    finally:
        _is_intercepted.reset(token)


def sparse_product(rows: tuple[jax.Array, jax.Array, jax.Array], dense: jax.Array) -> jax.Array:
    """Return A @ dense, [r, k], for dense [c, k] and A as compressed sparse rows: (data, indices, indptr) of SciPy."""
    from jax.experimental.sparse import BCSR  # slow to import and rarely needed

    product: jax.Array = BCSR(rows, shape=(len(rows[2]) - 1, len(dense))) @ dense
    return product
