"""The public interface that programs rely on; as a script, this file adds what the lists lack.

    python tests/offered.py

It consists of the modules that the site's reference documents, the top level of `proofs_check`, the flags of the
command line, and the keys of `--json` that `docs/json.md` names. `offered.txt` keeps what earlier versions offered,
and `offered_tuples.txt` has the items of its named tuples. Each line is a promise, so none is ever removed.
"""

import ast
import dataclasses
import functools
import importlib
import inspect
import re
import sys
import typing
import warnings
from pathlib import Path

from elastic_jax import algorithms

FILE = Path(__file__).with_name("offered.txt")
TUPLES = FILE.with_name("offered_tuples.txt")
JSON = Path(__file__).parents[1] / "docs/json.md"
NONE = inspect.Parameter.empty


@functools.cache
def reference():
    """Return the module that writes the site's reference. Imported late, so that only its users depend on `docs/`."""
    sys.path.append(str(Path(__file__).parents[1] / "docs/_site"))
    return importlib.import_module("reference")


def modules():
    """Yield the names of the modules that the site's reference documents."""
    topics = (name for names in reference().TOPICS.values() for name in names)
    yield from (name if name.startswith("proofs_check") else f"elastic_jax.{name}" for name in topics)
    yield from (module.__name__ for module in algorithms.variants().values())
    yield "proofs_check"


def signature(function):
    """Return a signature such as '(x, *, y=...)', or '' if there is none."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return ""
    shown = [each.replace(annotation=NONE, default=NONE if each.default is NONE else ...) for each in parameters]
    return str(inspect.Signature(shown)).replace("Ellipsis", "...").replace(" = ", "=")


def surface():
    """Return sorted lines such as 'elastic_jax.delays.uniform(max_delay, *, min_delay=...)'."""
    lines = {f"elastic-jax {command} --{flag}" for command, flag in flags()}
    lines.update(f"elastic-jax {command} writes {key}" for command, key in json_keys())
    for name in modules():
        module = importlib.import_module(name)
        lines.add(name)
        inspect.getmembers(module)  # imports what a package offers only on demand
        for attribute in reference().members(module):
            lines.update(described(f"{name}.{attribute}", getattr(module, attribute)))
    return sorted(lines)


def described(name, value):
    """Yield the line for a name and, for a class, one for each public method."""
    yield name + (signature(value) if inspect.isroutine(value) or inspect.isclass(value) else "")
    if inspect.isclass(value):
        for method, function in vars(value).items():
            if inspect.isfunction(function) and not method.startswith("_"):
                yield f"{name}.{method}{signature(function)}"


def values(lines):
    """Yield the names of these lines with their values, even if they have moved, and skip names that were removed."""
    warnings.filterwarnings("ignore", "elastic_jax.* has moved to", DeprecationWarning)
    for name, _ in map(name_and_parameters, lines):
        parts = name.split(".")
        # `from a.b import c` first, since c may also be a module; then `import a.b.c`
        for length in [*range(len(parts) - 1, 0, -1), len(parts)]:
            try:
                home = importlib.import_module(".".join(parts[:length]))
                value = functools.reduce(getattr, parts[length:], home)
            except (ImportError, AttributeError):
                continue
            yield name, value
            break


def flags():
    """Yield (command, flag) for all commands."""
    from elastic_jax import cli

    for annotated in typing.get_args(cli.Command):
        command, subcommand = typing.get_args(annotated)[:2]
        yield from ((subcommand.name, field.name.replace("_", "-")) for field in dataclasses.fields(command))


def json_keys():
    """Yield (command, key) for the documented output of `--json`. A nested key is written 'claims.holds'."""
    row = r"^\| `([^`]+)` \| (?:the same keys and )?`([^`]+)`"
    rows = re.findall(row, JSON.read_text(encoding="utf-8"), re.MULTILINE)
    for command, content in rows:
        around, name = [], ""
        for token in re.findall(r"\w+|[{}]", content):
            if token == "{":
                around.append(name)
            elif token == "}":
                around.pop()
            else:
                name = token
                yield command, ".".join([*around[1:], name])


def lacking(command, written):
    """Return the documented keys that are missing from a command's output. A NAME in capitals stands for any key."""
    known = [key for of, key in json_keys() if of == command]
    assert known, f"no keys of {command!r} are documented"
    return [key for key in known if not _has(written, key.split("."))]


def _has(value, path):
    if not path or value is None:
        return True
    if isinstance(value, list):
        return all(_has(each, path) for each in value)
    if path[0].isupper():
        return all(_has(each, path[1:]) for each in value.values())
    return path[0] in value and _has(value[path[0]], path[1:])


def name_and_parameters(line):
    """Parse a line into ('elastic_jax.f', [(name, kind, has default)]).

    Without a signature the second entry is None.
    """
    name, bracket, rest = line.partition("(")
    if not bracket:
        return name, None
    given = ast.parse(f"def f({rest}: ...").body[0].args
    positional = [*given.posonlyargs, *given.args]
    with_default = len(positional) - len(given.defaults)
    found = [(each.arg, "positional", number >= with_default) for number, each in enumerate(positional)]
    found += [
        (each.arg, "keyword", default is not None)
        for each, default in zip(given.kwonlyargs, given.kw_defaults, strict=True)
    ]
    return name, found + [(each.arg, "rest", True) for each in (given.vararg, given.kwarg) if each]


def broken(old, new):
    """Describe what would break in a program written against the lines `old` if it ran with `new`."""
    now = dict(map(name_and_parameters, new))
    for name, parameters in map(name_and_parameters, old):
        if name not in now:
            yield f"{name} is gone"
        elif parameters is not None:
            yield from (f"{name}: {change}" for change in changes(parameters, now[name]))


def changes(old, new):
    """Describe the calls that the old parameters allow and the new ones do not."""
    if new is None:
        yield "it can no longer be called"
        return
    found = {name: (kind, has_default) for name, kind, has_default in new}
    takes_any = any(kind == "rest" for _, kind, _ in new)
    for name, kind, has_default in old:
        if name not in found:
            if not takes_any:
                yield f"{name} is gone"
        elif kind == "positional" and found[name][0] == "keyword":
            yield f"{name} must be given by name"
        elif has_default and not found[name][1]:
            yield f"{name} has lost its default"
    order = [[name for name, kind, _ in each if kind == "positional"] for each in (old, new)]
    if order[1][: len(order[0])] != order[0] and set(order[0]) <= set(order[1]):
        yield f"positional arguments have another order: {order[1]}"
    known = {name for name, _, _ in old}
    yield from (f"{name} is new and has no default" for name, kind, has in new if name not in known and not has)


def unlisted_tuples(lines, listed):
    """Return a line with the items of each named tuple that is among `lines`, but under no name among `listed`."""
    kinds = {value: name for name, value in values(lines) if inspect.isclass(value) and hasattr(value, "_fields")}
    known = {value for _, value in values(listed)}
    return sorted(f"{name}({', '.join(kind._fields)})" for kind, name in kinds.items() if kind not in known)


def changed_tuples(lines):
    """Return the lines, such as 'a.Pair(x, y)', whose named tuple is gone or has other items today."""
    items = {name: getattr(value, "_fields", ()) for name, value in values(lines)}
    return sorted(set(lines) - {f"{name}({', '.join(fields)})" for name, fields in items.items()})


def missing(old):
    """Describe what would break today in a program written against the lines `old`."""
    today = [line for line in surface() if line.startswith("elastic-jax ")]
    return list(broken(old, [*today, *(next(described(*named)) for named in values(old))]))


def unlisted(names_file=FILE, tuples_file=TUPLES):
    """Return {file: the lines that it lacks}."""
    names, tuples = (file.read_text(encoding="utf-8").splitlines() for file in (names_file, tuples_file))
    today = surface()
    return {names_file: sorted({*today} - {*names}), tuples_file: unlisted_tuples([*names, *today], tuples)}


def add(lines_by_file):
    """Add lines to their files, and print them."""
    for file, lines in lines_by_file.items():
        listed = file.read_text(encoding="utf-8").splitlines()
        file.write_text("".join(f"{line}\n" for line in sorted([*listed, *lines])), encoding="utf-8")
        for line in lines:
            print(f"{file.name} now promises {line}")


if __name__ == "__main__":
    add(unlisted())
