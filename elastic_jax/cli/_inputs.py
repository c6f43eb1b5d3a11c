"""Make the problem and the arguments of a variant from the texts that `train` and `sweep` are given."""

from __future__ import annotations

import inspect
import os
import sys
import warnings
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from jax.sharding import Mesh

from elastic_jax import algorithms, clocks, devices, problems
from elastic_jax._core import arguments, by_name, descriptions, registry
from elastic_jax._engine import packing
from elastic_jax._io import files
from elastic_jax._migrations.commands import has_equal_weights
from elastic_jax._reports.console import print_line
from elastic_jax.base import Algorithm, Problem, Shards
from elastic_jax.cli import _guessing
from elastic_jax.run._storage import run_folder

if TYPE_CHECKING:
    from elastic_jax.data import Dataset

_FEDERATED = "elastic_jax.presets._federated"


def variant_arguments(
    variant: str, settings: Sequence[str], clock: str | None, link: str | None, num_workers: int
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Parse the texts of `--set`, `--clock` and `--link`.

    A variant gets the clock and the link if its steps depend on them. Otherwise they
    only affect the simulated seconds.

    Returns:
        The arguments for the variant's `build`, and the arguments for
        `metrics.total_seconds`.

    Raises:
        ValueError: the clock or the link is given twice.
    """
    build = algorithms.variant(variant).build
    bound = by_name.assignments(settings, flag="--set", of=[build])
    times = {}
    for name, text in (("clock", clock), ("link", link)):
        if text is None:
            continue
        if name in bound:
            raise ValueError(f"--{name} and --set {name}=... are both given; give one of them")
        value = by_name.assignments([f"{name}={text}"], flag=f"--{name}")[name]
        if name == "clock" and isinstance(value, str):
            if not os.path.isfile(files.expand_path(value)):  # unlike Path.is_file, it takes any name
                raise ValueError(f"--clock {text!r} is neither a file nor a clock, such as 'exponential(0.1)'")
            value = clocks.from_csv(value, num_workers=num_workers)
        if name in inspect.signature(build).parameters:
            bound[name] = value
        else:
            times[name] = value
    return bound, times


def build_variant(
    variant: str, step_size: float | None, oracle: Any, /, *, num_workers: int, **bound: Any
) -> Algorithm:
    """Call a variant's `build`, with errors that suggest the names of its arguments."""
    fixed = {"num_workers": num_workers} | ({} if step_size is None else {"step_size": step_size})
    is_pure = arguments.flag("pure_half_precision", bound.pop("pure_half_precision", False))
    algorithm: Algorithm = by_name.call(
        partial(algorithms.variant(variant).build, oracle), bound, what=variant, **fixed
    )
    return algorithm._replace(pure_half_precision=True) if is_pure else algorithm


def sizes_as_weights(
    variant: str, assigned: Container[str], problem: Problem, folders: Iterable[Path]
) -> dict[str, Any]:
    """Return the shard sizes as `worker_weights`, for a federated preset.

    The result is {} if the shards are equal, or if weights are among the `assigned`
    arguments. A run with equal weights in one of the `folders` is refused.
    """
    is_federated = getattr(algorithms.variant(variant).build, "__module__", "") == _FEDERATED
    sizes = np.asarray(getattr(problem.data, "sizes", ())).tolist() if is_federated else []
    if "worker_weights" in assigned or len(set(sizes)) < 2:
        return {}

    for folder in folders:
        if has_equal_weights(run_folder.read_run_record(folder)):
            raise ValueError(
                f"{folder} was begun with equal worker_weights; to continue with them, give it as --run-dir, with "
                "--set worker_weights=None. To weight clients by their examples, give another --run-dir"
            )
    print(
        f"worker_weights: clients count by their {min(sizes)} to {max(sizes)} examples, as in weighted_objective, but "
        "equally in the objective; --set worker_weights=None gives equal weights"
    )
    return {"worker_weights": sizes}


class Source(NamedTuple):
    """Where a problem comes from."""

    problem: str
    """Its name, or the user's file."""
    settings: Sequence[str] = ()
    """NAME=VALUE for its `build`, or for its `load`."""
    data: str | None = None
    root: Path | None = None
    regression: bool = False
    target: str | None = None
    prepare: bool = False
    drop: Sequence[str] = ()


def build_problem(
    source: Source, num_workers: int, mesh: Mesh | None, variants: Sequence[str] = (), *, is_tuning: bool = False
) -> tuple[Problem, Dataset | None]:
    """Build a problem on its data set.

    Unequal shards are stored without padding if both the problem and the `variants`
    that read it belong to the library. With `is_tuning`, the problem's test examples
    are a validation split. The data set is returned only if `data.load` has read it for
    a problem of the library.
    """
    module = problems.problem(source.problem)
    parameters = inspect.signature(module.build).parameters
    takes_kwargs = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
    fixed: dict[str, Any] = {"num_workers": num_workers}
    if mesh is not None and "mesh" in parameters:
        fixed["mesh"] = mesh

    custom_load, load_keywords = _find_custom_loader(module, is_needed=source.data is not None)
    bound = by_name.assignments(
        source.settings, flag="--problem-set", of=[module.build, module.load] if load_keywords else [module.build]
    )
    load_arguments = {name: bound.pop(name) for name in load_keywords if name in bound}
    table_options: dict[str, Any] = {"target": source.target, "prepare": source.prepare, "drop": source.drop}
    for name, value in table_options.items():
        if value and (custom_load or source.data is None):
            raise ValueError(f"--{name} does not apply: the problem does not read a table from --data")
    if source.data is not None or load_arguments:
        if "dataset" not in parameters and not takes_kwargs:
            hint = "" if source.problem in problems.names() else "; its `build` would need an argument `dataset`"
            raise ValueError(
                f"--data {source.data!r} does not apply: the problem {source.problem!r} takes no data set{hint}"
            )
        from elastic_jax import data  # slow to import, and not all problems need it

        if custom_load and source.regression:
            raise ValueError(f"--regression does not apply: the data of the problem {source.problem!r} have no labels")
        load: Callable[..., Any] = custom_load or partial(
            data.load, regression=source.regression or None, **table_options
        )
        fixed["dataset"] = load(source.data, source.root, **load_arguments)
        if not custom_load and fixed["dataset"].target_name:
            print_line(f"Predicting the column {fixed['dataset'].target_name!r} of {source.data}")
        if is_tuning:
            fixed["dataset"] = data.for_validation(fixed["dataset"])
        if not custom_load and fixed["dataset"].workers is not None and (takes_kwargs or "split" in parameters):
            bound.setdefault("split", "by_worker")
        bound |= _guessing.default_intercept(source.problem, source.prepare, bound)

    if source.problem in problems.names():
        are_ours = {descriptions.is_ours(algorithms.variant(name).build) for name in variants}
        with packing.allow_packing(are_ours == {True}):
            problem = by_name.call(module.build, bound, what=source.problem, **fixed)
        _print_unequal_shards(problem)
        return problem, None if custom_load else fixed.get("dataset")
    if takes_kwargs:
        fixed |= {name: bound.pop(name) for name in list(bound) if name not in parameters}
    problem = _build_user_problem(source.problem, module, bound, fixed)
    _print_unequal_shards(problem)
    return problem, None


def _print_unequal_shards(problem: Problem) -> None:
    """Print the smallest and the largest shard, unless all are as equal as can be."""
    if isinstance(problem.data, Shards) and np.ptp(sizes := devices.gather(problem.data.sizes)) > 1:
        print_line(f"The smallest shard has {sizes.min():,} examples, and the largest {sizes.max():,}")


def _find_custom_loader(module: ModuleType, *, is_needed: bool) -> tuple[Callable[..., Any] | None, list[str]]:
    """Return a problem's own `load(name, root, ...)` and its keyword-only arguments.

    The function is used for --data. In a user's file, `load` may be something else,
    such as NumPy's. If such a function was written by the user and data are needed, a
    warning says that it is not used.
    """
    load = getattr(module, "load", None)
    if not callable(load) or load is getattr(sys.modules.get("elastic_jax.data"), "load", None):
        return None, []
    try:
        parameters = list(inspect.signature(load).parameters.values())
    except ValueError:  # written in C
        parameters = []

    keywords = [
        parameter.name
        for parameter in parameters
        if parameter.kind is parameter.KEYWORD_ONLY and parameter.name != "root"
    ]
    has_root = len(parameters) > 1 and parameters[1].name == "root"
    if has_root and parameters[1].kind is parameters[1].KEYWORD_ONLY:
        return lambda name, root, **more: load(name, root=root, **more), keywords
    is_users = getattr(load, "__name__", "") != "load" or not registry.is_installed(inspect.getmodule(load))
    is_wrapper = is_users and parameters and parameters[0].kind is parameters[0].VAR_POSITIONAL
    if is_wrapper or has_root:
        return load, keywords
    if is_users and is_needed:
        warnings.warn(
            f"`load` of {module.__name__} is not used for --data, since its arguments are not (name, root)",
            UserWarning,
            stacklevel=1,
        )
    return None, []


def _build_user_problem(what: str, module: ModuleType, bound: Mapping[str, Any], fixed: Mapping[str, Any]) -> Problem:
    """Call the `build` of a user's problem, and check the result.

    The returned problem remembers the call, for the run folder.
    """
    parameters = inspect.signature(module.build).parameters
    if "oracle" in list(parameters)[:1]:
        raise ValueError(f"--problem {what} is a variant, since its `build` takes an oracle; give it to --algorithm")
    named = {
        name: parameter
        for name, parameter in parameters.items()
        if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    }
    values = {name: parameter.default for name, parameter in named.items()} | {**fixed, **bound}
    for name, value in values.items():
        if value is inspect.Parameter.empty and name == "mesh":
            fixed = {**fixed, "mesh": None}
        elif value is inspect.Parameter.empty and "num_workers" in parameters:
            flag = "--data" if name == "dataset" else f"--problem-set {name}=..."
            raise ValueError(f"`build` of {what} does not have a default for {name!r}; give {flag}")

    problem = by_name.call(module.build, bound, what=what, **fixed)
    arguments.instance(f"the result of `build` of {what}", problem, Problem, "e.g. that of `supervised.build`")
    if problem.num_workers != fixed["num_workers"]:
        raise ValueError(
            f"`build` of {what} makes a problem for {problem.num_workers} workers, but --num-workers = "
            f"{fixed['num_workers']}; it must pass on its argument `num_workers`"
        )

    oracle = problem.oracle if isinstance(problem.oracle, partial) else partial(problem.oracle)
    recorded = {name: value for name, value in values.items() if name not in ("dataset", "mesh")}
    name = f"{module.__name__}.build"
    descriptions.register(name, module.build)
    return problem._replace(oracle=descriptions.remember(oracle, name, recorded | {"oracle": problem.oracle}))
