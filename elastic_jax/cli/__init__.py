"""The command line, `elastic-jax COMMAND`, with one frozen dataclass for each command.

`elastic-jax --help` lists the commands, such as `train`, `prove` and `reproduce`. The
fields of a command's dataclass are its flags. Its `execute()` prints the result for the
user, and returns the data that `--json FILE` writes.

JAX and the modules that do the work are imported in `execute()`, not at the top of the
files. So `--help` and mistyped flags are answered at once.
"""

from __future__ import annotations

import atexit
import gc
import io
import os
import re
import sys
import traceback
import warnings
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, fields, is_dataclass
from pathlib import Path
from typing import Annotated, Any, get_args

import tyro

import elastic_jax
from elastic_jax._core import huge_pages
from elastic_jax._io import files, texts
from elastic_jax.cli import _help
from elastic_jax.cli._repeated import merge_lists
from elastic_jax.cli.bench import Bench
from elastic_jax.cli.check import Check, New
from elastic_jax.cli.compare import Compare, Plot
from elastic_jax.cli.data import Data
from elastic_jax.cli.flags import Distributed, Engine, quit_with
from elastic_jax.cli.list import List
from elastic_jax.cli.plan import Plan
from elastic_jax.cli.prove import Prove, Tighten
from elastic_jax.cli.reproduce import Reproduce, show_fields
from elastic_jax.cli.sweep import Sweep
from elastic_jax.cli.train import Train

Command = (
    Annotated[List, tyro.conf.subcommand("list")]
    | Annotated[Train, tyro.conf.subcommand("train")]
    | Annotated[Sweep, tyro.conf.subcommand("sweep")]
    | Annotated[Plot, tyro.conf.subcommand("plot")]
    | Annotated[Compare, tyro.conf.subcommand("compare")]
    | Annotated[Plan, tyro.conf.subcommand("plan")]
    | Annotated[New, tyro.conf.subcommand("new")]
    | Annotated[Check, tyro.conf.subcommand("check")]
    | Annotated[Prove, tyro.conf.subcommand("prove")]
    | Annotated[Tighten, tyro.conf.subcommand("tighten")]
    | Annotated[Reproduce, tyro.conf.subcommand("reproduce")]
    | Annotated[Data, tyro.conf.subcommand("data")]
    | Annotated[Bench, tyro.conf.subcommand("bench")]
)


@dataclass(frozen=True)
class CommandLine:
    """A command, or `--version` instead of one."""

    command: Annotated[Command, tyro.conf.arg(name="")]
    version: Annotated[bool, tyro.conf.arg(help_behavior_hint="")] = False
    """show the version and exit"""


PACKAGES = Path(__file__).parents[2]
NAMES = ("elastic_jax", "proofs_check", "experiments")


def start() -> None:
    """Run the command line as a whole process. Other programs should call `main`."""
    is_excluded = {"-h", "--help", "--no-engine", "--dry-run"} & {word.replace("_", "-") for word in sys.argv}
    if sys.argv[1:2] in (["train"], ["sweep"], ["reproduce"]) and not is_excluded:
        huge_pages.restart()
    main()


def main(argv: Sequence[str] | None = None) -> None:
    """Run one command and exit.

    The exit status is 0 on success, 1 if a check failed, 2 for bad input (with one line
    on stderr), 3 if `check` cannot decide, and 130 after an interruption.
    """
    argv = sys.argv[1:] if argv is None else argv
    if isinstance(sys.stdout, io.TextIOWrapper):  # a pipe on Windows cannot encode all letters
        sys.stdout.reconfigure(errors="backslashreplace")
    if "--version" in argv[:1]:  # before parsing, which requires a command
        print(f"elastic-jax {elastic_jax.__version__}")
        sys.exit(0)

    escaped = tuple(map(texts.visible, argv))
    if escaped != tuple(argv):
        _parse(escaped)  # the parser's errors would repeat control characters as they are
    command = _parse(argv).command
    if (merged := merge_lists(command, argv)) != [*argv]:
        command = _parse(merged).command
    from elastic_jax._core import compilation_cache  # imported late, so that --help stays fast

    warnings.formatwarning = _format_warning
    # Only process 0 would write to the cache, and GPU jobs are reported to hang if only some processes find a program.
    # A benchmark would report the time to load a program as the time to compile it.
    if not (isinstance(command, Bench) or (isinstance(command, Distributed) and command.is_multiprocess())):
        compilation_cache.keep_by_default()
    compilation_cache.guard_autotuning()
    _warn_of_two_plugins()
    gc.set_threshold(100_000)  # JAX makes many objects but few cycles; looking for them can take a tenth of a short run
    atexit.register(gc.freeze)  # otherwise Python spends time at exit looking for cycles in JAX's objects
    try:
        _refuse_addresses(command, argv)
        _refuse_large(command)
        for flag in ("json", "html", "markdown"):
            if (file := getattr(command, flag, None)) is not None:
                _check_writable(f"--{flag}", file)

        with command.joined() if isinstance(command, Distributed) else nullcontext(True) as writes:
            with command.switched() if isinstance(command, Engine) else nullcontext():
                result, status = command.execute()
            if command.json is not None and writes:
                _write_json(command.json, texts.as_json(result))
    except FloatingPointError as error:
        _print_error(f"elastic-jax: {error}")
        sys.exit(1)
    except Exception as error:
        message = _describe_user_code_error(error) or _user_message(error, argv)
        if message is None:
            raise
        _print_error(f"elastic-jax: {message}")
        quit_with(2)
    except KeyboardInterrupt as interrupt:
        _print_error(str(interrupt) or "interrupted")
        sys.exit(130)
    sys.exit(status)


def _parse(argv: Sequence[str]) -> CommandLine:
    """Parse the command line; exit after `--help`."""
    try:
        try:
            if {"-h", "--help"} & {*argv}:
                _show_help(argv)
            return tyro.cli(
                CommandLine,
                prog="elastic-jax",
                description="Distributed SGD as pure JAX functions, with numerical checks of its theory.",
                args=argv,
                config=(tyro.conf.OmitSubcommandPrefixes, tyro.conf.FlagCreatePairsOff),
            )
        finally:
            print(end="", flush=True)  # a closed pipe raises here; a missing stdout does not
    except BrokenPipeError:  # the help was piped to `head` or a pager that has exited
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # else Python reports the error again at exit
        sys.exit(0)


def _show_help(argv: Sequence[str]) -> None:
    """Print the help and exit, except for `data`.

    `data` has subcommands, so its help is left to the parser.
    """
    commands = {kind.__name__.lower(): kind for kind, _ in map(get_args, get_args(Command)) if kind is not Data}
    if argv[0] == "reproduce":
        show_fields([word for word in argv[1:] if word not in ("-h", "--help")])
    if argv[0] in (*commands, "-h", "--help"):
        print(_help.format_help(argv[0], commands[argv[0]]) if argv[0] in commands else _help.OVERVIEW)
        sys.exit(0)


_NOT_PATHS = ("label", "columns", "drop", "metric", "reach", "coordinator")
"""Flags whose text may look like an address."""


def _refuse_addresses(command: Any, argv: Sequence[str]) -> None:
    """Raise a `ValueError` if a flag has an address instead of a path.

    This is checked before the command creates anything.
    """
    words = [word.partition("=")[2] if word.startswith("--") else word for word in argv]
    as_typed = {Path(word): word for word in words}  # a Path has lost the second slash of gs://
    for field in fields(command):
        values = getattr(command, field.name)
        flag = f"--{field.name.replace('_', '-')}"
        name = flag if any(word.partition("=")[0] == flag for word in argv) else field.name
        for value in values if isinstance(values, tuple) else (values,):
            if is_dataclass(value):
                _refuse_addresses(value, argv)
            elif isinstance(value, Path):
                files.check_local(name, as_typed.get(value, value))
            elif isinstance(command, Reproduce) and field.name == "name":  # it may be the address of a paper
                continue
            elif isinstance(value, str) and field.name not in _NOT_PATHS:
                files.check_local(name, value)


def _warn_of_two_plugins() -> None:
    """Warn if two plugins compete for the GPU; JAX loads them in no fixed order."""
    from importlib import metadata  # imported late, so that --help stays fast

    if all(any(metadata.distributions(name=f"jax-cuda{version}-pjrt")) for version in (12, 13)):
        warnings.warn(
            "JAX's plugins for CUDA 12 and 13 are both installed, and either may get the GPU. Remove one of them, "
            "e.g. with pip uninstall jax-cuda12-plugin jax-cuda12-pjrt",
            stacklevel=1,
        )


def _refuse_large(command: Any) -> None:
    """Refuse too many workers and too long periods, before JAX is imported.

    The import alone can take two seconds.
    """
    from elastic_jax._core import limits

    is_plan = isinstance(command, Plan)
    max_period = limits.MOST_PLANNED_STEPS if is_plan else limits.LARGEST
    max_workers = limits.MOST_PLANNED_WORKERS if is_plan else limits.MOST_IN_STEP
    maxima = {"--num-workers": max_workers, "period": max_period, "global_period": max_period}
    assignments = [f"--num-workers={getattr(command, 'num_workers', '')}", *getattr(command, "set", ())]
    if is_plan:
        assignments += [f"period={period}" for period in command.period.split(",")]
    for assignment in assignments:
        name, _, text = assignment.partition("=")
        if name in maxima and re.fullmatch(r"[0-9]{1,100}", text) and int(text) > maxima[name]:
            raise ValueError(f"{name} = {text} is out of range; it must be an integer in [1, {maxima[name]}]")


def _check_writable(flag: str, file: Path) -> None:
    """Check the output file first, so that hours of work are not lost to a mistyped path."""
    if file.is_dir():
        raise ValueError(f"{flag} {file} is a folder; it must be a file to write")
    file.parent.mkdir(parents=True, exist_ok=True)
    if not os.access(file if file.exists() else file.parent, os.W_OK):
        raise ValueError(f"{flag} {file} cannot be written: permission denied")


def _write_json(file: Path, text: str) -> None:
    try:
        file.write_text(text, encoding="utf-8")
    except OSError as error:
        raise OSError(f"--json {file} cannot be written: {error.strerror}") from error


_default_format_warning = warnings.formatwarning


def _format_warning(message: Warning | str, category: type[Warning], *args: Any, **kwargs: Any) -> str:
    """Format a warning, without its line of code if it is a `UserWarning`."""
    if category is UserWarning:
        return f"warning: {texts.visible(message)}\n"
    return texts.visible(_default_format_warning(message, category, *args, **kwargs))


def _print_error(text: str) -> None:
    print(texts.visible(text), file=sys.stderr)


def _describe_user_code_error(error: Exception) -> str | None:
    """Describe an error in a user's own `build` or `load`, or else return None.

    The description includes the user's lines of code that led to the error.
    """
    libraries = (sys.prefix, sys.base_prefix, "<", *(f"{PACKAGES / name}{os.sep}" for name in NAMES))
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if not frame.filename.startswith(libraries)]
    if os.environ.get("ELASTIC_JAX_TRACEBACK") or not {"build", "load"} & {frame.name for frame in frames}:
        return None
    lines = dict.fromkeys(f"{Path(frame.filename).name}, line {frame.lineno}: {frame.line}" for frame in frames)
    message = _user_message(error) or f"{type(error).__name__}: {error}"
    return f"{message} ({'; '.join(lines)})"


def _user_message(error: BaseException, argv: Sequence[str] = ()) -> str | None:
    """Return the line that tells the user what is wrong.

    The result is None for a bug, whose traceback should be shown.
    """
    is_expected = isinstance(error, ValueError | TypeError | OSError | ImportError | MemoryError | RuntimeError)
    if os.environ.get("ELASTIC_JAX_TRACEBACK") or not is_expected:
        return None
    if isinstance(error, OSError) and error.strerror:
        return f"{error.strerror}: {error.filename}" if error.filename else error.strerror
    if isinstance(error, MemoryError) or re.match(r"RESOURCE_EXHAUSTED|INTERNAL.*Out of memory", str(error)):  # XLA's
        return _describe_out_of_memory(error, argv)
    frame = traceback.extract_tb(error.__traceback__)[-1]
    if any(Path(frame.filename).is_relative_to(PACKAGES / name) for name in NAMES):
        return str(error)
    return None


def _describe_out_of_memory(error: BaseException, argv: Sequence[str]) -> str:
    """Describe the command's large numbers, the failed allocation and the limit."""
    from elastic_jax._core import limits

    flag = ""
    large = []
    for word in argv:
        if word.startswith("--"):
            flag = word
        if re.search(r"(?<![\w.])\d{4}", word):
            large.append(word if word == flag else f"{flag} {word}")
    memory = limits.host_memory() if isinstance(error, MemoryError) else limits.device_memory()

    message = "not enough memory"
    if large:
        message += f" for {', '.join(large)}"
    if reason := str(error).partition("\n")[0].rstrip("."):
        message += f": {reason}"
    return f"{message}; the limit is {memory}"
