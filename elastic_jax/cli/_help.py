"""Format `--help`, with commands grouped by their use and flags by their topic.

The parser cannot make such groups.
"""

from __future__ import annotations

import inspect
import shutil
import textwrap
from dataclasses import MISSING, Field, fields
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin, get_type_hints

import tyro

from elastic_jax._reports import field_docs
from elastic_jax.cli.flags import Distributed

OptionalFile = Annotated[Path | None, tyro.conf.arg(metavar="FILE")]
"""The type of a flag that names a file, which `--help` shows as FILE."""

OVERVIEW = """usage: elastic-jax COMMAND ...; elastic-jax COMMAND --help; elastic-jax --version

Reproduce a paper:  elastic-jax reproduce SwarmSGD
  reproduce  run a paper's experiments, or list them
  data       list and download data sets

Verify the theory:  elastic-jax prove EC:E2
  prove      test inequalities numerically, the library's or yours
  tighten    search for the worst case of an inequality

Extend the library:  elastic-jax new my_sgd; elastic-jax check ./my_sgd.py
  new        write a method, problem or inequality to start from
  check      test your method's code, or a run of another framework

Train and compare:  elastic-jax train --algorithm local_sgd --problem mlp
  list       list the methods
  train      train with one method; --prove tests the theory on this run
  sweep      tune methods, and compare them at their best
  plot       draw a stored run or experiment
  compare    compare stored runs in a figure and a table
  plan       predict the run time on your cluster, without training
  bench      time steps against hand-written loops"""
GROUPS = {
    "measurements": ("measure", "measure_every", "details", "all_entries", "no_engine"),
    "simulated time": ("clock", "link", "latency", "calibrate", "bits_per_number", "buffer_bytes"),
    "files and figures": (
        "run_dir",
        "checkpoint_every",
        "on_change",
        "root",
        "regression",
        "figure",
        "log",
        "style",
        "font",
        "json",
    ),
    "devices and clusters": (*(field.name for field in fields(Distributed)), "dry_run", "accelerator"),
}
"""The flags that come after the usual ones."""


def format_help(name: str, command: type) -> str:
    """Return the help of a command, which is a dataclass of its flags."""
    hints = get_type_hints(command, include_extras=True)
    docs = field_docs.read_docstrings(command)
    entries = {
        field.name: _format_flag(field, hints[field.name], docs.get(field.name, "")) for field in fields(command)
    }
    grouped = sum(GROUPS.values(), ())
    usual = [flag for flag in entries if flag not in grouped]
    usual.sort(key=lambda flag: entries[flag].startswith("  -"))  # positional arguments first

    parts = [f"usage: elastic-jax {name} ...", *map(_wrap, inspect.cleandoc(command.__doc__ or "").split("\n\n"))]
    for title, flags in {"usual arguments": usual, **GROUPS}.items():
        if group_entries := [entries[flag] for flag in flags if flag in entries]:
            parts.append("\n".join([f"{title}:", *group_entries]))
    return "\n\n".join(parts)


def _format_flag(field: Field[Any], kind: Any, text: str) -> str:
    notes = getattr(kind, "__metadata__", ())
    overrides = {key: metavar for note in notes for key in ("metavar", "help") if (metavar := getattr(note, key, None))}
    if notes:
        kind = kind.__origin__

    value_type = next((argument for argument in get_args(kind) if not isinstance(argument, str)), kind)
    metavar = "|".join(get_args(value_type)) if get_origin(value_type) is Literal else value_type.__name__.upper()
    name = field.name.replace("_", "-")
    ellipsis = " ..." if get_origin(kind) is tuple else ""
    if tyro.conf.Positional in notes:
        head = overrides.get("metavar", field.name.upper() + ellipsis)
    elif kind is bool:
        head = f"--no-{name}" if field.default else f"--{name}"
    else:
        head = f"--{name} {overrides.get('metavar', metavar + ellipsis)}"

    default = " ".join(map(str, field.default)) if isinstance(field.default, tuple) else field.default
    text = overrides.get("help", text)
    if default is MISSING:
        text += " (required)"
    elif kind is not bool and default not in (None, ""):
        text += f" (default: {default})"
    return f"  {head}\n{_wrap(text, ' ' * 6)}"


def _wrap(text: str, indent: str = "") -> str:
    width = max(40, min(shutil.get_terminal_size().columns, 120) - len(indent))
    return textwrap.indent(textwrap.fill(text, width, break_on_hyphens=False, break_long_words=False), indent)
