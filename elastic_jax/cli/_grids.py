"""Read the texts of `sweep`: which variant gets which argument, and the values of `--over`."""

import ast
import inspect
import math
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from elastic_jax import algorithms, problems, run
from elastic_jax._core import arguments, by_name, limits, registry
from elastic_jax._io import assignments
from elastic_jax.base import Algorithm
from elastic_jax.cli import _inputs
from elastic_jax.problems import supervised
from elastic_jax.run._sweeps import Readable, labelled_values
from elastic_jax.run._tuning import RESERVED

RANGE = re.compile(r"(\d+):(\d+)")
PLAIN = (bool, int, float, str, type(None))
PREFIX = "problem."


def split_off_study(
    over: Sequence[str], variants: str, problem: str, assigned: Collection[str]
) -> tuple[dict[str, list[str]], tuple[str, ...]]:
    """Return {name: values as text} of what changes the problem, and the rest of `--over`.

    `assigned` are the arguments of the problem to which other flags give a value.
    """
    sources = dict(_split_label(text.strip()) for text in variants.split(","))
    taken = {"seed"}.union(*(inspect.signature(algorithms.variant(text).build).parameters for text in sources.values()))
    parameters = dict(inspect.signature(problems.problem(problem).build).parameters)
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        parameters |= inspect.signature(supervised.build).parameters

    grid: dict[str, list[str]] = {}
    remaining = []
    for text in over:
        name, values = assignments.split(text)
        is_prefixed = name.startswith(PREFIX) and "problem" not in sources
        if not (values and (is_prefixed or name in {"num_workers", *parameters.keys() - taken})):
            remaining.append(text)
            continue
        argument = name.removeprefix(PREFIX)
        if argument in (*assigned, *(other.removeprefix(PREFIX) for other in grid)):
            raise ValueError(f"--over {name}: another flag gives {argument} a value, too; leave that one out")
        grid[name] = list(split_values(name, values))
    if grid:
        labelled_values(grid)  # refuses repeated values, and too many
    return grid, tuple(remaining)


def check_num_points(methods: Iterable[run.Method], num_problems: int) -> None:
    """Refuse a study whose grids, one for each problem and method, have too many points together."""
    num_points = sum(math.prod(map(len, method.over.values())) for method in methods)
    if num_points * num_problems > limits.MOST_POINTS:
        raise ValueError(
            f"--over has {num_points} points for each of {num_problems} problems or numbers of workers; a sweep can "
            f"have at most {limits.MOST_POINTS} points"
        )


class Variant(NamedTuple):
    """The texts that apply to one variant, named as their flags are."""

    algorithm: str
    step_size: float | None
    set: tuple[str, ...]
    over: tuple[str, ...]


def by_variant(
    variants: str, step_size: float | None, settings: Sequence[str], over: Sequence[str]
) -> dict[str, Variant]:
    """Return {name: its texts} for the list of `--algorithm`. A user's variant is named after its module."""
    names, sources = zip(*(_split_label(text.strip()) for text in variants.split(",")), strict=True)
    if repeated := [name for name in names if names.count(name) > 1]:
        raise ValueError(f"--algorithm {variants!r} has {repeated[0]!r} twice; label one, as in other={repeated[0]}")
    parameters = {
        name: inspect.signature(algorithms.variant(text).build).parameters
        for name, text in zip(names, sources, strict=True)
    }
    parsed = {
        flag: [_split_variant_prefix(text, flag, names) for text in texts]
        for flag, texts in {"over": over, "set": settings}.items()
    }

    found = {}
    for name, text in zip(names, sources, strict=True):
        # an argument with this variant's prefix overrides the same argument without a prefix
        overridden = {argument for parts in parsed.values() for owner, argument, _ in parts if owner == name}
        chosen: dict[str, tuple[str, ...]] = dict.fromkeys(parsed, ())
        for flag, parts in parsed.items():
            for owner, argument, assignment in parts:
                if owner == name or (not owner and argument not in overridden):
                    _check_variant_accepts(f"--{flag} {argument}", name, argument, parameters)
                    chosen[flag] += (assignment,)
        found[name] = Variant(algorithms.spelled(text), None if "step_size" in overridden else step_size, **chosen)
    return found


def _parse_cell(text: str) -> tuple[set[tuple[str, str]], str]:
    """Split "gossip@alpha=1:step_size=0.2" into {("alpha", "1")} and "gossip.step_size=0.2"."""
    match = re.fullmatch(r"([^@]+)@([^:]+=[^:]+):([\w-]+=.+)", text)
    if match is None:
        raise ValueError(f"--cell {text!r} cannot be read; it must be like gossip_sgd@alpha=0.1:step_size=0.2")
    return {
        (name, value or "") for name, value in map(assignments.split, match[2].split(","))
    }, f"{match[1]}.{match[3]}"


def check_cells(cells: Sequence[str], settings: Sequence[Mapping[str, str]]) -> None:
    """Refuse a `--cell` that belongs to none of a study's settings."""
    for text in cells:
        if not any(of_cells([text], setting) for setting in settings):
            known = "; ".join(",".join(map("=".join, setting.items())) for setting in settings)
            raise ValueError(
                f"--cell {text!r} names no column; {f'they are {known}' if known else '--over gives none'}"
            )


def of_cells(cells: Sequence[str], setting: Mapping[str, str]) -> list[str]:
    """Return the texts for `--set` that the cells of one setting stand for."""
    return [assignment for wanted, assignment in map(_parse_cell, cells) if wanted <= setting.items()]


def _split_label(text: str) -> tuple[str, str]:
    """Split "topk=DDP" into a name and a variant; the label is optional."""
    match = re.fullmatch(r"([\w -]+)=(.+)", text)
    if match is None or Path(text).is_file():
        return registry.short_name(text), text
    label = match[1].strip()
    if label.lower() in RESERVED:
        raise ValueError(f"--algorithm {text!r} needs another label; the sweep has a folder of that name")
    return label, match[2].strip()


def _split_variant_prefix(text: str, flag: str, names: Sequence[str]) -> tuple[str, str, str]:
    """Split "local_sgd.period=8" into ("local_sgd", "period", "period=8").

    Without a prefix, the variant is "", which means all variants.
    """
    left, equals, value = text.partition("=")
    owner, dot, argument = left.rpartition(".")
    argument = argument.replace("-", "_")
    if not (dot and equals):
        return "", argument, text
    return (
        arguments.one_of(f"variant of --{flag} {left}", owner if owner in names else algorithms.spelled(owner), names),
        argument,
        f"{argument}={value}",
    )


def _check_variant_accepts(
    what: str, name: str, argument: str, signatures: Mapping[str, Mapping[str, inspect.Parameter]]
) -> None:
    """Raise an error if a variant does not have an argument that others in the list have."""
    accepting = [
        variant
        for variant, parameters in signatures.items()
        if by_name.accepted_name(argument, parameters) in parameters
        or any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
    ]
    if name not in accepting and accepting and argument != "seed":
        raise ValueError(
            f"{what}: {name} does not have this argument. Give it to those that do, {', '.join(accepting)}: "
            f"{accepting[0]}.{argument}=..."
        )


def method_of(variant: Variant, clock: str | None, link: str | None, num_workers: int, num_seeds: int) -> run.Method:
    """Return the method that a variant's texts describe."""
    over = parse_grid(variant.over, variant.algorithm)
    if (seeds := over.pop("seed", None)) is not None:
        if seeds != list(range(len(seeds))) or not seeds or num_seeds != 1:
            raise ValueError(
                "--over seed must be 0:S, for S runs at each point, without --num-seeds; --seed changes them all"
            )
        num_seeds = len(seeds)
    bound, times = _inputs.variant_arguments(variant.algorithm, variant.set, clock, link, num_workers)
    if over.get("num_workers", [num_workers]) != [num_workers]:
        raise ValueError("--over num_workers applies to all variants; give it without the name of one")
    for name in over:
        if name in bound or (name == "step_size" and variant.step_size is not None):
            raise ValueError(f"--over {name}: another flag gives {name} a value, too; leave that one out")
    build = partial(_inputs.build_variant, variant.algorithm, variant.step_size)
    return run.Method(build, over, bound, times, num_seeds)


def config_of(
    stage: run.Stage, *, variant: Variant, of_grid: Mapping[str, Any], of_train: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the flags with which `sweep` would run only this grid, or `train` these final runs."""
    chosen = {name: f"{name}={text}" for name, text in stage.point.items()}
    shared = {"algorithm": variant.algorithm, "step_size": variant.step_size, "measure_every": stage.measure_every}
    if stage.is_final:
        changed = {"seed": stage.seed, "num_seeds": stage.seeds, "measure": list(stage.measure)}
        return {**of_train, **shared, **changed, "set": [*variant.set, *chosen.values()]}
    over = [chosen.get(assignments.split(text)[0], text) for text in variant.over]
    return {**of_grid, **shared, "set": list(variant.set), "over": over}


def parse_grid(texts: Iterable[str], variant: str) -> dict[str, Any]:
    """Return {name: values} for the texts of `--over`."""
    over: dict[str, Any] = {}
    for text in texts:
        name, values = assignments.split(text)
        if not name.isidentifier() or not values:
            raise ValueError(
                f"--over {text!r} cannot be read; it must be NAME=VALUE,VALUE,..., e.g. step_size=0.01,0.1"
            )
        if name in over:
            raise ValueError(f"--over {name} is given twice; give all its values at once")
        over[name] = _parse_values(name, values, algorithms.variant(variant).build)
    return over


def _parse_values(name: str, text: str, build: Callable[..., Algorithm]) -> list[Any] | dict[str, Any]:
    """Parse the values of one argument.

    Values that are parts, such as 'adam(0.1)', are labelled with their text.
    """
    if RANGE.fullmatch(text):
        return list(map(int, split_values(name, text)))

    def read(item: str) -> Any:
        return by_name.assignments([f"{name}={item}"], flag="--over", of=[build])[name]

    values = {item: read(item) for item in split_values(name, text)}
    if all(isinstance(value, PLAIN) for value in values.values()):
        return list(values.values())
    return Readable(values, read)


def split_values(name: str, text: str) -> Iterable[str]:
    """Split an argument's values at commas outside brackets, or expand a range, 1:5."""
    if bounds := RANGE.fullmatch(text):
        integers = range(int(bounds[1]), int(bounds[2]))
        if integers[limits.MOST_POINTS :]:
            remedy = "; for more seeds give --num-seeds" if name == "seed" else ""
            raise ValueError(f"--over {name}={text} is too long; it can have up to {limits.MOST_POINTS} values{remedy}")
        return map(str, integers)
    try:
        parsed = ast.parse(f"[{text}]", mode="eval").body
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return text.split(",")
    parts = parsed.elts if isinstance(parsed, ast.List) else []
    return [str(ast.get_source_segment(f"[{text}]", part)) for part in parts]
