"""The command line: `elastic-jax list | train | prove | tighten | reproduce | data | bench`.

Each command is a frozen dataclass of its flags. Its `execute()` prints the result for people and returns what
`--json FILE` writes. JAX and the modules that do the work are imported in `execute()`, not at the top of the files, so
that `--help` and mistyped flags are answered at once.

# Values in JSON files

------------------------------------  ----------------------------------------------------------------------------------
key                                   values
------------------------------------  ----------------------------------------------------------------------------------
`id` of a statement                   its source and label, such as "EC:I1" for the global step, or the name of your own
                                      file
`memory_bytes`, `fits` of             the most that one device needs, and whether the accelerator has that much; `flops`
  `--dry-run`                         are those of all devices
`compiler` of `--dry-run`             whose figures the memory of runs is: "gpu", "cpu", or null for an estimate from
                                      traced programs
`on_mesh` of `--dry-run`              bytes of one device in the largest run of this name that has a mesh, or null. It
                                      holds the sum of `state_bytes` (all seeds and points), `start_bytes` (initial
                                      parameters, unless they are donated) and `loop_bytes`; the other four are what it
                                      receives in a step
`kind`                                "equality", "upper", "lower" or "tight"
`verdict` of `prove`                  "holds", "violated", "undecided", "vacuous" or "skipped"; the last one means that
                                      a hypothesis does not hold, see `hypotheses`
`covers` of `prove`                   for your own statement the sizes that were tried, such as "T = 8, n = 1, d = 4";
                                      otherwise ""
`step_size` of `check`                the largest stable step size on x²/2 with default arguments, and its ratio to that
                                      of synchronous SGD; null with a `reason` if it is not defined
`noise` of `check run.npz`            estimates of σ² and ζ² with intervals of 95 %, from `num_pairs` pairs of steps;
                                      null with a `reason` if the run does not allow them
`warnings` of `check run.npz`         a list of sentences, each with a likely cause of a misleading result and its
                                      remedy, such as gradients that were recorded after they were averaged; they do not
                                      change the exit status
`bounds`                              the right sides of theorems for this run (`claimed`), and the left sides
                                      (`measured`), null if an array is missing. `conditions` are assumptions that a
                                      single run cannot show. If `claimed` is null, `reason` says why. `train --prove`
                                      needs `--measure curvature grad_variance` for them
`verdict` of                          "exceeded", "undecided", "attained", "not refuted" or "skipped"
  `tighten ./my_theorem.py`
`is_exact` of                         true if no function of the class has a larger ratio, up to the precision of the
  `tighten ./my_theorem.py`           solver
`is_estimate` of                      true if `ratio` is from a sample of runs
  `tighten ./my_theorem.py`
`limit` of `tighten ./my_theorem.py`  a checked upper limit of the ratio for all problems that `covers` describes, or
                                      null
`covers` of                           T, n, the dimensions, the smallest and the largest value of `scaled` that were
  `tighten ./my_theorem.py`           tried (or null), and the schedules in words; null if nothing was searched
`not_exact` of                        a list of all reasons why `ratio` is not known to be the largest
  `tighten ./my_theorem.py`
`remarks` of                          a list of sentences, such as that a compressor's fraction means something else in
  `tighten ./my_theorem.py`           this dimension
`beside` of                           for a file without `DIMENSION`, a counterexample in another dimension, with the
  `tighten ./my_theorem.py`           keys of a method and its own `file`; or null. It does not change the exit status
`file` of `tighten ./my_theorem.py`   the saved worst case of the method, or null
`not_applicable` of                   `{WAY: REASON}` for each way of searching that could not be used
  `tighten ./my_theorem.py`
`grad_norm_sq`, `value` of `stalls`   ‖∇f‖² and f (f − f* without an `objective`) at `point`; all keys but `method`,
                                      `reason` and `seconds` are null if no stall was found
`radius`, `num_runs` of `stalls`      starts up to this distance from `start` stall as well; the number of starts that
                                      were run
`num_repeats` of `stalls`             how often a new run from `start` repeats the cycle, at most 50, if it starts in
                                      the cycle
`verdict` of `check`                  "holds", "broken" or "does not apply"
`verdict` of                          "stalls", "undecided", "not found" or "skipped"
  `tighten ./my_theorem.py --stalls`
`is_tight` of `tighten`               true if the verdict is "attained"
`largest_tree_distance`,              the number of gradients that x_t has and a view misses, or the reverse if that is
  `mean_tree_distance` of `tighten`   more; over the steps of the instance's schedule. Null if a step has several
                                      gradients, or if gradients have different weights
`statement` in `proofs`               the `id` of the statement that is checked. It is the `id` of the check, except for
                                      the bound of the variant, whose check EC:P4 is about EC:X1 (declared bound)
`worst` in `proofs`                   the largest ratio over the `num_steps` steps checked: of a residual to the
                                      possible rounding error, or of the measured to the claimed value
`worst_step` in `proofs`              the step with this ratio
`first_violated` in `proofs`          the first step with a ratio above 1, or null
`value` in `after` of `compare`       the metric after the amount; null if the run ended before, diverged, or did not
                                      measure it
`is_rough` in `reach` and `after` of  true if the goal was reached, or the amount spent, between measurements that are
  `compare`                           far apart, so that the numbers are interpolated roughly
`between` of `compare`, and in        the steps of these two measurements; null if the numbers are not rough
  `to_loss` of `plan`
`remarks` of `compare`, and in        a list of warnings, each to follow the run's name, such as "has measured only 100
  `to_loss` of `plan`                 of its 500 steps"
`reason` in `to_loss` of `plan`       why `steps` is null, such as "diverged at step 12"; otherwise null
`band` in `to_loss` of `plan`         the ends of the 95 % confidence interval of `steps` over seeds; null with one
                                      seed, and for rough numbers
`num_seeds`, `num_diverged` of        the number of runs at a point, and of those whose last value is not finite
  `sweep`
`ties` of `sweep`                     the points that are not known to be worse than the best one
`bits` etc. in `reach` of `compare`   `{value, low, high}` until the goal was reached; `value` is null if the run did
                                      not reach it, and the whole entry if it was not measured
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
from elastic_jax._io import files, texts
from elastic_jax.cli import _help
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


def main(argv: Sequence[str] | None = None) -> None:
    """Run one command and exit: 0 done, 1 a check failed, 2 bad input (one line on stderr), 130 interrupted."""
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
    from elastic_jax._core import compilation_cache  # imported late, so that --help stays fast

    warnings.formatwarning = _format_warning
    # Only process 0 would write to the cache, and GPU jobs are reported to hang if only some processes find a program.
    # A benchmark would report the time to load a program as the time to compile it.
    if not (isinstance(command, Bench) or (isinstance(command, Distributed) and command.is_multiprocess())):
        compilation_cache.keep_by_default()
    gc.set_threshold(100_000)  # JAX makes many objects but few cycles; looking for them can take a tenth of a short run
    atexit.register(gc.freeze)  # otherwise Python spends time at exit looking for cycles in JAX's objects
    try:
        _refuse_addresses(command, argv)
        _warn_if_repeated(command, argv)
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
    """Print the help and exit; that of `data`, which has commands of its own, is left to the parser."""
    commands = {kind.__name__.lower(): kind for kind, _ in map(get_args, get_args(Command)) if kind is not Data}
    if argv[0] == "reproduce":
        show_fields([word for word in argv[1:] if word not in ("-h", "--help")])
    if argv[0] in (*commands, "-h", "--help"):
        print(_help.format_help(argv[0], commands[argv[0]]) if argv[0] in commands else _help.OVERVIEW)
        sys.exit(0)


_NOT_PATHS = ("label", "columns", "metric", "reach", "coordinator")
"""Flags whose text may look like an address."""


def _refuse_addresses(command: Any, argv: Sequence[str]) -> None:
    """Raise a `ValueError` if a flag has an address instead of a path, before the command creates anything."""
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


def _warn_if_repeated(command: Any, argv: Sequence[str]) -> None:
    """Warn if a list is repeated, since the parser keeps only its last values."""
    for flag in ("--set", "--runs", "--period") if isinstance(command, Plan) else ("--set", "--problem-set"):
        if sum(word.partition("=")[0] == flag for word in argv) > 1:
            warnings.warn(f"{flag} is given twice, and only the last one counts", UserWarning, stacklevel=1)


def _refuse_large(command: Any) -> None:
    """Refuse too many workers and too long periods before JAX is imported, which can take two seconds by itself."""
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
    """Return a warning for users without the line of code that gave it; others keep it."""
    if category is UserWarning:
        return f"warning: {texts.visible(message)}\n"
    return texts.visible(_default_format_warning(message, category, *args, **kwargs))


def _print_error(text: str) -> None:
    print(texts.visible(text), file=sys.stderr)


def _describe_user_code_error(error: Exception) -> str | None:
    """Return an error of a user's own `build` or `load` with the user's lines that led to it; None for any other."""
    libraries = (sys.prefix, sys.base_prefix, "<", *(f"{PACKAGES / name}{os.sep}" for name in NAMES))
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if not frame.filename.startswith(libraries)]
    if os.environ.get("ELASTIC_JAX_TRACEBACK") or not {"build", "load"} & {frame.name for frame in frames}:
        return None
    lines = dict.fromkeys(f"{Path(frame.filename).name}, line {frame.lineno}: {frame.line}" for frame in frames)
    message = _user_message(error) or f"{type(error).__name__}: {error}"
    return f"{message} ({'; '.join(lines)})"


def _user_message(error: BaseException, argv: Sequence[str] = ()) -> str | None:
    """Return the line that tells the user what is wrong; None for a bug, whose traceback should be shown."""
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
    """Return a line with the large numbers of the command, what could not be allocated, and the limit."""
    from elastic_jax._core import limits

    flag = ""
    large = []
    for word in argv:
        if word.startswith("--"):
            flag = word
        if re.search(r"(?<![\w.])\d{4}", word):
            large.append(word if word == flag else f"{flag} {word}")
    memory = limits.host_memory() if isinstance(error, MemoryError) else limits.of_device()

    message = "not enough memory"
    if large:
        message += f" for {', '.join(large)}"
    if reason := str(error).partition("\n")[0].rstrip("."):
        message += f": {reason}"
    return f"{message}; the limit is {memory}"
