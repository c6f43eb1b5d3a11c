"""Parse parts that are written as text, on the command line or in a configuration.

For example, 'top_k(0.01)' means `compressors.top_k(0.01)`. The name of the argument
determines the module of the part. The value is a Python literal, or a call of a
constructor in that module. The arguments of a call are again literals, such calls, or
lists of them.

The module's name may precede the constructor, as in 'compressors.top_k(1/64)'. Nothing
else is evaluated, except arithmetic on numbers, and the mask `matrices` in an optimiser:
'adamw(0.001, mask=matrices)' has no weight decay on biases and norms.
"""

import ast
import contextlib
import copy
import importlib
import inspect
import operator
import re
import typing
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import jax
import optax

from elastic_jax import optimizers
from elastic_jax._core import arguments, hints, opt_states
from elastic_jax._core.opt_states import OfUpdates
from elastic_jax._io import assignments as typed, units

PARTS: Mapping[str, str] = {
    "barrier": "elastic_jax.barriers",
    "clock": "elastic_jax.clocks",
    "compensation": "elastic_jax.compensations",
    "compressor": "elastic_jax.compressors",
    "crashes": "elastic_jax.crashes",
    "deadline": "elastic_jax.deadlines",
    "delays": "elastic_jax.delays",
    "drops": "elastic_jax.drops",
    "group_optimizer": "optax",
    "link": "elastic_jax.links",
    "members": "elastic_jax.members",
    "mixing": "elastic_jax.mixings",
    "optimizer": "optax",
    "outer_optimizer": "optax",
    "period": "elastic_jax.periods",
    "quantizer": "elastic_jax.compressors",
    "reads": "elastic_jax.reads",
    "schedule": "elastic_jax.schedules",
    "server_optimizer": "optax",
    "shares": "elastic_jax.shares",
    "topology": "elastic_jax.topologies",
}
"""{name of an argument: module that makes its parts}. Modules are imported on demand."""

KINDS: Mapping[str, str] = {
    "elastic_jax.barriers": "Barrier",
    "elastic_jax.clocks": "Clock",
    "elastic_jax.compensations": "Compensation",
    "elastic_jax.compressors": "Compressor",
    "elastic_jax.crashes": "CrashModel",
    "elastic_jax.deadlines": "Deadline",
    "elastic_jax.delays": "DelayModel",
    "elastic_jax.drops": "DropModel",
    "elastic_jax.links": "Link",
    "elastic_jax.members": "MemberModel",
    "elastic_jax.mixings": "Mixing",
    "elastic_jax.periods": "Period",
    "elastic_jax.reads": "ReadModel",
    "elastic_jax.schedules": "Schedule",
    "elastic_jax.shares": "Shares",
    "elastic_jax.topologies": "Topology",
}
"""{module: its attribute that is the class of its parts}."""

MADE_OF = {"deadline": "clock", "mixing": "topology", "schedule": "clock", "shares": "topology"}
"""Parts that take parts of another kind as arguments."""

GRAPHS = ("mixing", "shares")
"""Parts that may be given as a graph, also under the name `topology`."""

FOR_ANY_NUMBER = ("mixing", "schedule", "shares", "topology")
"""Parts that may be given as a bare constructor.

`build` then calls the constructor with its number of workers.
"""


_MAX_NAMES_SHOWN = 8
"""Largest number of argument names in an error."""
_EXAMPLE = "trace('times.csv')"
"""An example of a part with a string argument."""


_NUM_UPDATES = re.compile(r"\bnum_updates\b")
_EPOCH = re.compile(r"\bepoch\b")
_QUOTIENTS: dict[type, Any] = {ast.Div: operator.truediv}
_ARITHMETIC = {
    **_QUOTIENTS,
    ast.FloorDiv: operator.floordiv,
    ast.Mult: operator.mul,
    ast.Add: operator.add,
    ast.Sub: operator.sub,
}


def _parse_with_count(text: str, num_updates: int, epoch: int = 0) -> Any:
    return _parse_value("optimizer", _EPOCH.sub(str(epoch), _NUM_UPDATES.sub(str(num_updates), text)))


def assignments(texts: Iterable[str], *, flag: str, of: Sequence[Callable[..., Any]] = ()) -> dict[str, Any]:
    """Parse texts like "period=8" and "delays=uniform(4)" into keyword arguments.

    Args:
        texts: texts of the form "name=value". A value is a literal, a bare word (read
            as a string), or a call of a part's constructor.
        flag: the command-line flag that the texts were given to, for errors.
        of: the functions that receive the arguments. Their annotations and defaults
            decide what texts such as "no" and "1e3" mean.
    """
    bound = {}
    written: dict[str, str] = {}
    for text in texts:
        name, value = typed.split(text)
        if value is None or not name.isidentifier():
            raise ValueError(f"{flag} {text!r} cannot be read; it must be NAME=VALUE, e.g. period=8")
        if written.setdefault(name, value) != value:
            raise ValueError(f"{flag} has {name} twice, as {written[name]!r} and as {value!r}; give one of them")
        bound[name] = _parse_typed_value(
            name, value, [kind for function in of for kind in typed.argument_types(function, name)]
        )
    return bound


def _parse_typed_value(name: str, text: str, kinds: Sequence[Any]) -> Any:
    """Parse `text` as a value of one of the types `kinds`.

    Python's reading of the text is used if it has such a type. Otherwise the text is
    converted to one of the types, if possible.
    """
    is_word = text.isidentifier() and (str in kinds or text.lower() == "none")
    value = _parse_value("" if is_word else name, text)
    is_list = isinstance(value, tuple | list) and any(typing.get_origin(kind) in typed.LISTS for kind in kinds)
    if value is None or is_list or type(value) in kinds or (type(value) is int and {float, bool} & set(kinds)):
        return value

    if type(value) in (str, int, float, tuple):
        for kind in sorted(kinds, key=lambda kind: kind is str):  # `str` last, since any text is one
            with contextlib.suppress(ValueError):
                return typed.read(text, kind)
    if text.lower() in ("true", "false"):
        return typed.read(text, bool)
    if isinstance(value, str) and set(kinds) - {type(None)} == {bool}:
        raise ValueError(f"{name} = {value!r} cannot be read; it must be true or false")
    return value


def call(function: Callable[..., Any], bound: Mapping[str, Any], *, what: str, **fixed: Any) -> Any:
    """Call `function(**fixed, **bound)`.

    An unknown name raises a `ValueError` that suggests the closest known name.

    Args:
        function: the function to call. Its keyword arguments are the known names.
        bound: the arguments that were given by name.
        what: the name of the object being made, for errors.
        fixed: further arguments. The arguments in `bound` take precedence.
    """
    accepted = inspect.signature(function).parameters
    bound = {accepted_name(name, accepted.keys() - (bound.keys() - {name})): value for name, value in bound.items()}
    for name in bound:
        arguments.one_of(f"argument of {what}", name, accepted)
    takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in accepted.values())
    for name in fixed:
        if name not in accepted and not takes_any:
            raise TypeError(f"`build` of {what} has no argument {name!r}; it must have one")

    bound = {name: value.at() if isinstance(value, OfUpdates) else value for name, value in bound.items()}
    result = function(**{**fixed, **bound})
    if result is None:
        raise TypeError(f"`build` of {what} returns None; it must return what it makes")
    return result


def accepted_name(name: str, accepted: Container[str]) -> str:
    """Return the name under which a function takes an argument, see `GRAPHS`."""
    candidates = (name, *GRAPHS) if name == "topology" else ()
    return next((candidate for candidate in candidates if candidate in accepted), name)


def _parse_value(name: str, text: str) -> Any:
    text = units.quote_quantities(text) if name == "link" else text
    try:
        node = ast.parse(text, mode="eval").body
    except (SyntaxError, ValueError):
        if name in PARTS and re.match(r"\w+\s*\(", text):
            raise ValueError(
                f"{name} = {text!r} cannot be read; it must be a call as in Python, with names of files in quotation "
                f"marks: {_EXAMPLE}"
            ) from None
        return text
    except (RecursionError, MemoryError):
        raise ValueError(f"{name} is nested too deeply to be read: {text[:40]!r}...") from None

    if isinstance(node, ast.Call) and (PARTS.get(name) == "optax" or name == "step_size"):
        if _NUM_UPDATES.search(text) or _EPOCH.search(text):
            return OfUpdates(partial(_parse_with_count, text), takes_epoch=bool(_EPOCH.search(text)))
        return _construct_part(name if name in PARTS else "optimizer", node, text)
    if name in PARTS and (isinstance(node, ast.Call) or _constructor_name(PARTS[name], node)):
        return _construct_part(name, node, text)
    try:
        return _evaluate_literal(node)
    except ValueError:
        return text


def _evaluate_literal(node: ast.expr, operators: Mapping[Any, Any] = _QUOTIENTS) -> Any:
    """Evaluate a Python literal, in which `operators` may join numbers, as in 1/64."""

    class Computed(ast.NodeTransformer):
        def visit_BinOp(self, node: ast.BinOp) -> ast.expr:
            self.generic_visit(node)
            with contextlib.suppress(KeyError, ValueError, TypeError, ArithmeticError):
                left, right = (+ast.literal_eval(side) for side in (node.left, node.right))  # only numbers have a sign
                return ast.Constant(operators[type(node.op)](left, right))
            return node

    return ast.literal_eval(Computed().visit(copy.deepcopy(node)))


def _constructor_name(module: str, node: ast.expr) -> str | None:
    """Return a constructor's bare name: "top_k" for `top_k` or `compressors.top_k`."""
    if isinstance(node, ast.Name):
        return node.id
    if not isinstance(node, ast.Attribute):
        return None
    prefixes = ("optax", "optax.contrib", "contrib") if module == "optax" else (module, module.rpartition(".")[2])
    return node.attr if ast.unparse(node.value) in prefixes else None


def constructors_in(module_name: str) -> dict[str, Any]:
    """Return {name: function} for the functions of a module in `PARTS` that make parts."""
    module = importlib.import_module(module_name)
    if module is optax:
        own = {"delayed_nesterov": optimizers.delayed_nesterov, "federated": optimizers.federated}
        namespace = {**vars(optax.contrib), **vars(optax), **own}
    else:
        namespace = vars(module)

    def makes_part(value: Any) -> bool:
        if module is optax:
            return inspect.isfunction(value) or value is optax.MultiSteps
        return inspect.isfunction(value) and hints.of_result(value) == (namespace[KINDS[module_name]],)

    public = {name: value for name, value in namespace.items() if not name.startswith(("check", "_"))}
    return {name: value for name, value in public.items() if makes_part(value)}


def _construct_part(name: str, node: ast.expr, text: str) -> Any:
    is_optax = PARTS[name] == "optax"
    constructors = constructors_in(PARTS[name])
    if name in GRAPHS:
        constructors = constructors_in(PARTS["topology"]) | constructors
    function = _constructor_name(PARTS[name], node.func if isinstance(node, ast.Call) else node)
    if function is None:
        example = "adam" if is_optax else next(iter(constructors))
        raise ValueError(f"{name} = {text!r} cannot be read; it must be a call such as {example}(...)")
    kind = "a function of optax, such as adam(0.001)" if is_optax else ""
    constructor = constructors[arguments.one_of(name, function, list(constructors), kind=kind)]
    if not isinstance(node, ast.Call) and name in FOR_ANY_NUMBER:
        return importlib.import_module(PARTS["topology"])._squarest_torus if function == "torus" else constructor

    positional = [_evaluate_argument(name, argument, text) for argument in getattr(node, "args", [])]
    keywords = {
        keyword.arg: _evaluate_argument(name, keyword.value, text)
        for keyword in getattr(node, "keywords", [])
        if keyword.arg
    }
    try:
        inspect.signature(constructor).bind(*positional, **keywords)
    except TypeError as error:
        raise ValueError(f"{name} = {text!r} does not fit {_call(constructor)}: {error}") from error
    if not is_optax:
        return constructor(*positional, **keywords)

    try:
        part = constructor(*positional, **keywords)
    except (TypeError, ValueError) as error:
        raise ValueError(f"{name} = {text!r} does not make an optimiser: {error}") from error
    if isinstance(part, optax.MultiSteps):
        part = arguments.optimizer(name, part)
    if hasattr(part, "update") and not _names_parameters(node):  # optax checks some arguments only then
        try:
            opt_states.check(part, jax.ShapeDtypeStruct((2, 2), "float32"))
        except TypeError as error:
            raise ValueError(f"{name} = {text!r} does not make an optimiser that can be used: {error}") from error
    return part


def _names_parameters(node: ast.expr) -> bool:
    """Return whether a call has a mask by name, which fits only the real parameters."""
    keys = (key for each in ast.walk(node) if isinstance(each, ast.Dict) for key in each.keys)
    return any(isinstance(key, ast.Constant) and isinstance(key.value, str) for key in keys)


def _matrices(params: Any) -> Any:
    """Return the mask of the leaves with at least two axes: no biases or norms."""
    return jax.tree.map(lambda leaf: leaf.ndim > 1, params)


def _evaluate_argument(name: str, node: ast.expr, text: str) -> Any:
    if PARTS[name] == "optax" and isinstance(node, ast.Name) and node.id == "matrices":
        return _matrices
    if isinstance(node, ast.Call):
        return _construct_part(MADE_OF.get(name, name), node, text)
    if isinstance(node, ast.List | ast.Tuple) and any(isinstance(item, ast.Call) for item in node.elts):
        return [_evaluate_argument(name, item, text) for item in node.elts]
    try:
        return _evaluate_literal(node, _ARITHMETIC)
    except ValueError as error:
        source = ast.get_source_segment(text, node) or ast.unparse(node)
        raise ValueError(
            f"{name} = {text!r} cannot be read; its arguments must be numbers, strings, lists or parts of its kind, "
            f"and strings have quotation marks: {source!r}"
        ) from error


def _call(function: Callable[..., Any]) -> str:
    """Return a function's signature with only the names of its arguments.

    With types and defaults, the signature could be longer than a line.
    """
    names = list(inspect.signature(function).parameters)
    if len(names) > _MAX_NAMES_SHOWN:
        names[_MAX_NAMES_SHOWN:] = [f"and {len(names) - _MAX_NAMES_SHOWN} more"]
    return f"{function.__name__}({', '.join(names)})"
