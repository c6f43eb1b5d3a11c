"""The documented interface: the modules of the reference, the flags of commands, and the keys of `--json`."""

import dataclasses
import functools
import importlib
import re
import sys
import typing
from pathlib import Path

from elastic_jax import algorithms

JSON = Path(__file__).parents[1] / "docs/json.md"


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
