"""Collect everything that this library uses from JAX beyond its stable API.

JAX does not guarantee `jax.extend`, `jax.experimental`, `jax.interpreters`, or most of
`jax.core`. No other file uses these modules. If a release removes a name, this file can
still be imported: a function is looked up when it is called, and a class is taken from
a traced example.
"""

from __future__ import annotations

import functools
import importlib
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any
from unittest import mock

import jax
import numpy as np

HOMES = {
    **dict.fromkeys(("Tracer", "eval_jaxpr"), "jax.core"),
    **dict.fromkeys(
        ("ClosedJaxpr", "Jaxpr", "JaxprEqn", "Literal", "Var", "get_opaque_trace_state"), "jax.extend.core"
    ),
    "dce_jaxpr": "jax.interpreters.partial_eval",
    "define_prng_impl": "jax.extend.random",
    "get_topology_desc": "jax.experimental.topologies",
    "process_allgather": "jax.experimental.multihost_utils",
}
"""{name: module of JAX}."""


def find(name: str) -> Any:
    """Look up a name in `HOMES`, or raise a `NotImplementedError` if JAX lacks it."""
    try:
        return getattr(importlib.import_module(HOMES[name]), name)
    except (ImportError, AttributeError) as error:
        raise NotImplementedError(f"JAX {jax.__version__} does not have {HOMES[name]}.{name}") from error


def _lazy_function(name: str) -> Callable[..., Any]:
    return lambda *args, **keywords: find(name)(*args, **keywords)


def _find_class(name: str) -> type:
    try:
        return find(name)
    except NotImplementedError:
        tracers: list[Any] = []
        closed = jax.make_jaxpr(lambda x: tracers.append(x) or jax.lax.add(x, np.int32(1)))(np.int32(0))  # type: ignore[func-returns-value]
        equation = closed.jaxpr.eqns[0]
        variable, literal = equation.invars
        examples = {
            "ClosedJaxpr": closed,
            "Jaxpr": closed.jaxpr,
            "JaxprEqn": equation,
            "Literal": literal,
            "Var": variable,
        }
        return type(tracers[0]).__mro__[1] if name == "Tracer" else type(examples[name])


if TYPE_CHECKING:
    from jax.core import (
        Tracer as Tracer,
        eval_jaxpr as eval_jaxpr,
    )
    from jax.experimental.multihost_utils import process_allgather as process_allgather
    from jax.experimental.topologies import get_topology_desc as get_topology_desc
    from jax.extend.core import (
        ClosedJaxpr as ClosedJaxpr,
        Jaxpr as Jaxpr,
        JaxprEqn as JaxprEqn,
        Literal as Literal,
        Var as Var,
        get_opaque_trace_state as get_opaque_trace_state,
    )
    from jax.extend.random import define_prng_impl as define_prng_impl
    from jax.interpreters.partial_eval import dce_jaxpr as dce_jaxpr
else:
    globals().update({name: (_find_class if name[0].isupper() else _lazy_function)(name) for name in HOMES})

COLLECTIVE = re.compile(r" (all-reduce|all-gather|all-to-all|collective-permute|reduce-scatter)(-start)?\(")
"""An operation in which devices communicate, in the text of a compiled program."""


@functools.cache
def compile_collectives_again() -> None:
    """From now on, recompile cached CPU programs that have several collectives.

    XLA runs the collectives in the same order on all devices, but a program from JAX's
    persistent cache has lost a part of that order (JAX 0.10.2). Devices can then wait
    for each other in different operations, until XLA aborts the process. JAX does not
    have an option that excludes a program from its cache, so this function makes it
    ignore such entries.
    """
    try:
        from jax._src import compilation_cache

        read = compilation_cache.get_executable_and_time
    except (ImportError, AttributeError):  # meshes must work with such a release, too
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


@contextmanager
def intercept_calls(answer: Callable[..., Sequence[Any] | None]) -> Iterator[None]:
    """Within this context, call `answer` instead of running a program.

    `answer(name, program, flat arguments, run)` returns the flat results, which it may
    get by calling `run()`. If it returns None, the program runs, now and in all further
    calls with arguments of the same types.

    A program that is called inside another program counts as part of the outer one. The
    caches of compiled programs are cleared before and after the context.

    Raises:
        NotImplementedError: the installed JAX does not allow programs to be
            intercepted.
    """
    from jax._src import pjit  # imported here, so that a release without it breaks only this function

    attribute = "_pjit_call_impl_python"
    run = getattr(pjit, attribute, None)
    if run is None:
        raise NotImplementedError(f"JAX {jax.__version__} does not allow programs to be intercepted before they run")

    def intercept(*args: Any, jaxpr: ClosedJaxpr, name: str, **options: Any) -> Any:
        def run_now() -> Any:
            return run(*args, jaxpr=jaxpr, name=name, **options)

        results = answer(name, jaxpr, args, lambda: run_now()[0]) if _is_intercepted.get() else run_now()[0]
        if results is None:
            return run_now()
        return results, None, None, []  # without an executable, JAX comes here again in the next call

    jax.clear_caches()
    try:
        with mock.patch.object(pjit, attribute, intercept):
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


def only_on_one_device(flag: jax.Array) -> jax.Array:
    """Return `flag`, bool[...], in a program for one device, and False in any other.

    Tracing does not show the number of devices, which `out_shardings` or a later
    operation may decide. If the installed JAX does not tell it when the program is
    lowered, all its devices count.
    """
    try:
        primitive = _one_device_primitive()
    except (ImportError, AttributeError):
        return flag & (jax.device_count() == 1)
    result: jax.Array = primitive.bind(flag)
    return result


@functools.cache
def _one_device_primitive() -> Any:
    from jax.extend.core import Primitive  # imported here, so that a release without them breaks only this function
    from jax.interpreters import batching, mlir

    def lower(context: Any, flag: Any) -> Any:
        axes = context.module_context.axis_context
        num_devices = axes.mesh.size if hasattr(axes, "mesh") else getattr(axes, "num_devices", jax.device_count())
        return mlir.lower_fun(lambda flag: flag & (num_devices == 1), multiple_results=False)(context, flag)

    primitive = Primitive("only_on_one_device")
    primitive.def_impl(lambda flag: flag)
    primitive.def_abstract_eval(lambda flag: flag)
    batching.defvectorized(primitive)
    mlir.register_lowering(primitive, lower)
    return primitive


def sparse_product(rows: tuple[jax.Array, jax.Array, jax.Array], dense: jax.Array) -> jax.Array:
    """Return A @ dense, [r, k], for `dense` [c, k].

    `rows` is A in compressed sparse row form: SciPy's (data, indices, indptr).
    """
    from jax.experimental.sparse import BCSR  # slow to import and rarely needed

    return BCSR(rows, shape=(len(rows[2]) - 1, len(dense))) @ dense
