"""Sweeps: runs over a grid of step sizes or other hyper-parameters.

If `build` can be traced with a number, that number becomes an input of the compiled
program. Runs that differ only in such numbers share one program, and are batched like
seeds.

All other settings (integers, parts, names) are fixed in a program, so each combination
of them is compiled separately.
"""

from __future__ import annotations

import ast
import itertools
import json
import math
import re
import warnings
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.sharding import Mesh

from elastic_jax import _engine, base, devices, dry_run, processes
from elastic_jax._core import arguments, descriptions, limits, platforms, pytrees
from elastic_jax._io import files
from elastic_jax._methods.stored import Swept as Swept
from elastic_jax._metrics import weighting
from elastic_jax._migrations.commands import METRICS_SEE_VARIANT, sees_variant
from elastic_jax.base import Algorithm, Info, Params, PyTree
from elastic_jax.metrics import Metric
from elastic_jax.run._feed import is_host_fed
from elastic_jax.run._launch import launch, starting_points
from elastic_jax.run._results import Result, Sweep
from elastic_jax.run._start import is_function
from elastic_jax.run._storage import run_folder

Build = Callable[..., Algorithm]
Grid = dict[str, list[tuple[Any, Any]]]
"""{name: [(label, value), ...]}."""
Kind = tuple[str, ...]
"""The values, as text, that are fixed in a program."""

POINTS = "points.json"
"""File of a sweep: {folder of a program: the values of each of its points, as text}."""
MAX_WIDENINGS = 8
"""Largest number of times that a grid is widened."""


def sweep(
    build: Build,
    params: Params,
    data: PyTree = (),
    *,
    over: Mapping[str, Sequence[Any]],
    num_steps: int,
    key: Array,
    seeds: int | None = None,
    share_schedule: bool = False,
    seed_strategy: str = "auto",
    metrics: Mapping[str, Metric] | None = None,
    chunk: int | None = None,
    mesh: Mesh | None = None,
    run_dir: Path | str | None = None,
    checkpoint_every: int | None = None,
    on_change: str = "raise",
    config: Mapping[str, Any] | None = None,
    config_defaults: Mapping[str, Any] | None = None,
    progress: bool = True,
    widen: str | None = None,
    announce: Callable[[str], None] | None = None,
    engine: bool | None = None,
) -> Sweep:
    """Run an algorithm at every point of a grid of hyper-parameters.

    A *point* is one combination of the values in `over`. Every point runs with the same
    seeds. If one run diverges, the others continue.

    Points that differ only in real numbers with which `build` can be traced, such as
    step sizes, share one compiled *program*. Each combination of the other values, such
    as integers and parts, is compiled separately.

    Args:
        build: a function `build(**point) -> Algorithm` that takes one value for each
            name in `over`, for example
            `partial(local_sgd.build, problem.oracle, num_workers=8)`.
        params: [...], the starting point of all runs. To give each seed its own start,
            pass a function `init(key)` instead.
        data: the data that every step gets, as in `run.run`. Host batches are not
            supported.
        over: the grid as {name: values}, for example
            `{"step_size": [0.01, 0.03, 0.1], "period": [1, 8]}`. Give values that are
            hard to read as {label: value}, for example
            `{"optimizer": {"Adam": optax.adam(0.01), "SGD": optax.sgd(0.1)}}`.
        num_steps: the number of steps T of each run.
        key: the random key, as in `run.run`. Seed s has the same key at every point.
        seeds: the number S of runs at each point. None gives one run per point, without
            a seed axis.
        share_schedule: whether all seeds get the same schedule, as in `run.run`.
        seed_strategy: how the runs of one program are computed, as in `run.run`.
        metrics: {name: metric}, with metrics from the module `metrics`.
        chunk: the number of steps in a chunk, as in `run.run`.
        mesh: the devices, as in `run.run`. They hold the states of all runs of one
            program.
        run_dir: the folder of the sweep, which gets one run folder for each program. A
            sweep that is started again with the same folder resumes. If `over` has more
            values than before, only the added points are run.
        checkpoint_every: the number of steps between checkpoints, as in `run.run`.
        on_change: what to do if a function has changed since the sweep began, as in
            `run.run`.
        config: further plain data to record.
        config_defaults: the defaults for keys of `config`, as in `run.run`.
        progress: whether to show a progress bar for each program.
        widen: the name of a metric by which to extend the grid, such as "objective".
            While the metric is best at the smallest or largest real number tried, the
            sweep adds a number beyond that end, at most `MAX_WIDENINGS` = 8 times. New
            numbers keep the spacing: 0.01, 0.03, 0.1 is followed by 0.3, and 0.5, 0.6,
            0.7 by 0.8. If all runs diverge, smaller numbers are added. Only the added
            points are run. None keeps the grid as it is.
        announce: a callback that gets a line of text before each program, such as
            "program 2 of 3: period=8".
        engine: whether the engine is on, as in `run.run`.

    Returns:
        The measurements of each point; `Sweep.best` finds the best point.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range. Errors of `build` are raised too, before the first
            run starts, since `build` is first called for every point.
        ConfigMismatch, InUse, Interrupted: as in `run.run`.

    Example:
        >>> from functools import partial
        >>> import jax
        >>> from elastic_jax import metrics, problems, run
        >>> from elastic_jax.algorithms import local_sgd
        >>> problem = problems.problem("quadratic").build(num_workers=4)
        >>> result = run.sweep(
        ...     partial(local_sgd.build, problem.oracle, num_workers=4), problem.init(jax.random.key(0)), problem.data,
        ...     over={"step_size": [0.001, 0.1, 10.0]}, num_steps=200, key=jax.random.key(1), seeds=3,
        ...     metrics={"objective": metrics.objective(problem, 100)},
        ... )
        >>> best = result.best("objective")
        >>> print(best.point, best.edges, result.num_programs)
        {'step_size': 0.1} () 1
    """
    engine = None if engine is None else arguments.flag("engine", engine)
    arguments.function("build", build, "of one value for each name in `over`")
    if mesh is not None:
        devices.check_mesh("mesh", mesh)
    if is_host_fed(data) or is_function(data):
        raise TypeError("data is read batch by batch; a sweep needs all of it on the device, since all runs share it")
    grid = labelled_values(over)
    if widen is not None:
        names = arguments.mapping("metrics", metrics, "{name: metric}")
        if not str(widen).startswith(("test_", *(f"{name}." for name in names))):  # a value within a metric
            arguments.one_of("widen", widen, names)
        if not can_widen(over):
            raise ValueError(f"widen = {widen!r} needs a name with two or more real numbers in over, e.g. [0.01, 0.1]")
    run_dir = None if run_dir is None else arguments.folder("run_dir", run_dir)

    points = grid_points(build, grid)
    arguments.keys("key", key)
    init = params
    (params,) = starting_points(params, key)

    dtypes = {leaf.dtype for leaf in jax.tree.leaves(params)}
    # as data, a number gets a dtype, which could change that of parameters with another one
    real_names = [
        name for name, pairs in grid.items() if _are_numbers(value for _, value in pairs) and len(dtypes) == 1
    ]
    dtype = min(dtypes, key=str)
    traced = _traceable_names(build, points[0].values, pytrees.shapes(params), data, real_names)

    algorithms: dict[tuple[Kind, bool], Algorithm] = {}
    compiled: set[tuple[Kind, int]] = set()

    def run_program(program: Program) -> Result:
        """Run these points, which differ only in traced numbers, in one program."""
        folder, group, recorded = program
        (kind,) = group_by_program(group, traced)
        first = group[0]
        fixed = {name: value for name, value in first.values.items() if name not in traced}
        compiled.add((kind, len(group)))
        program_dir = None if run_dir is None else run_dir / folder
        is_told = sees_variant(run_folder.read_run_record(program_dir))
        algorithm = _swept_algorithm(partial(build, **fixed), first.algorithm, is_told=is_told)
        # points that are added later use the same object, and with it the compiled program
        algorithm = algorithms.setdefault((kind, is_told), algorithm)

        with _engine.switched(engine), platforms.tracing_for_mesh(mesh):
            result = launch(
                algorithm,
                init if is_function(init) else params,
                data,
                num_steps=num_steps,
                key=key,
                seeds=seeds,
                share_schedule=share_schedule,
                seed_strategy=seed_strategy,
                metrics=metrics,
                chunk=chunk,
                on_divergence="continue",
                mesh=mesh,
                run_dir=program_dir,
                checkpoint_every=checkpoint_every,
                on_change=on_change,
                config={
                    **(config or {}),
                    **recorded,
                    **({METRICS_SEE_VARIANT: True} if is_told else {}),
                    "points": [{name: point.values[name] for name in traced} for point in group],
                },
                config_defaults=config_defaults,
                progress=progress,
                points=[{name: jnp.asarray(point.values[name], dtype) for name in traced} for point in group],
                described=first.algorithm,
            )
        return result._replace(state=None, params=devices.gather(result.params))  # the next program needs the room

    groups: list[Sequence[Point]] = []
    results: list[Result] = []

    def run_points(added: Sequence[Point], heading: str, *, is_first: bool) -> None:
        output_folder = run_dir if processes.writes(processes.get_default_mesh() if mesh is None else mesh) else None
        programs = _assign_programs(run_dir, added, traced, is_first=is_first)
        for number, program in enumerate(programs, 1):
            if announce is not None:
                announce(f"{heading} {number} of {len(programs)}: {_describe_points(program.points)}")
            # a folder of an earlier version may hold other points, which `launch` refuses
            is_new = output_folder is not None and not (output_folder / program.folder / run_folder.CONFIG).exists()
            if output_folder is not None and is_new:
                _add_program(output_folder, program)
            results.append(run_program(program))
            groups.append(program.points)
            if output_folder is not None and not is_new:
                _add_program(output_folder, program)

    run_points(points, "program", is_first=True)
    _warn_of_other_objectives([group[0].algorithm for group in groups], results[0].history)

    for widening in range(1, 1 + (0 if widen is None else MAX_WIDENINGS)):
        means = _merge_results(points, groups, results, seeds)._costs(str(widen)).mean(axis=1)
        best = points[int(np.argmin(means))]
        wider = _widen_grid(build, grid, best, over, has_diverged=bool(np.isinf(means).all()))
        if wider == grid:
            break
        tried = {point.texts for point in points}
        grid = wider
        points = grid_points(build, wider)
        added = [point for point in points if point.texts not in tried]
        run_points(added, f"widening {widening}, program", is_first=False)

    ranges = {name: [value for _, value in pairs] for name, pairs in grid.items() if _has_ends(pairs)}
    ends = {name: _hard_limits(partial(build, **points[0].values), name, tried) for name, tried in ranges.items()}
    return _merge_results(points, groups, results, seeds)._replace(num_programs=len(compiled), limits=ends)


def _warn_of_other_objectives(algorithms: Sequence[Algorithm], measured: Mapping[str, Any]) -> None:
    """Warn if the workers' weights keep the objective from ranking these algorithms."""
    if not measured.keys() & {"objective", weighting.METRIC}:
        return
    first, *others = map(weighting.weights_of, algorithms)
    if any(weighting.differ(first, other) for other in others):
        warnings.warn(f"the points of this sweep weight the workers differently, {weighting.NO_RANKING}", stacklevel=3)
    elif weighting.differ(first) and weighting.METRIC not in measured:
        warnings.warn(
            "this method weights its workers unequally, but the objective weights them equally, so it gives no "
            "ranking. Measure metrics.weighted_objective under that name; commands do so in a new --run-dir",
            stacklevel=3,
        )


class Point(NamedTuple):
    """A combination of values."""

    labels: dict[str, Any]
    values: dict[str, Any]
    algorithm: Algorithm

    @property
    def texts(self) -> tuple[str, ...]:
        """Return the labels as text, which differs between points."""
        return tuple(map(descriptions.as_text, self.labels.values()))


def grid_points(build: Build, grid: Grid) -> list[Point]:
    """Return every combination; the last name changes fastest."""
    points = []
    for choice in itertools.product(*grid.values()):
        labels = {name: label for name, (label, _) in zip(grid, choice, strict=True)}
        values = {name: value for name, (_, value) in zip(grid, choice, strict=True)}
        points.append(Point(labels, values, build(**values)))
    return points


def group_by_program(points: Iterable[Point], traced: Sequence[str]) -> dict[Kind, list[Point]]:
    """Group points that differ only in traced numbers."""
    groups: dict[Kind, list[Point]] = {}
    for point in points:
        kind = tuple(text for name, text in zip(point.labels, point.texts, strict=True) if name not in traced)
        groups.setdefault(kind, []).append(point)
    return groups


def _describe_points(group: Sequence[Point]) -> str:
    """Describe some points in short, as in "step_size=0.01,0.1 period=8"."""
    assignments = []
    for name in group[0].labels:
        labels = [point.labels[name] for point in group]
        texts = dict.fromkeys(label if isinstance(label, str) else descriptions.as_text(label) for label in labels)
        assignments.append(f"{name}={','.join(texts)}")
    return " ".join(assignments)


# Folders of the programs.


class Program(NamedTuple):
    """Points that run in one program."""

    folder: str
    points: Sequence[Point]
    recorded: dict[str, Any]
    """The part of the configuration that records the grid when the program began.

    That grid may have been smaller than the current one.
    """


def _assign_programs(
    run_dir: Path | None, points: Sequence[Point], traced: Sequence[str], *, is_first: bool
) -> list[Program]:
    """Divide points into programs.

    A stored program is resumed if all its points are among `points`.
    """
    remaining = {point.texts: point for point in points}
    stored = {} if run_dir is None else read_points(run_dir)
    programs = []
    for folder, texts in stored.items():
        record = run_folder.read_run_record(Path(str(run_dir)) / folder)
        if record is not None and all(point_texts in remaining for point_texts in texts):
            recorded = record.get("config") or {}
            recorded_grid = {"over": recorded["over"]} if "over" in recorded else {}
            programs.append(Program(folder, [remaining.pop(point_texts) for point_texts in texts], recorded_grid))

    for number, group in enumerate(group_by_program(points, traced).values()):
        if new_points := [point for point in group if point.texts in remaining]:
            folder = str(number)
            texts = [point.texts for point in new_points]
            if not is_first or stored.get(folder, texts) != texts:  # process 0 may have listed these points already
                # the same points have the same folder, whichever others were added before
                folder = f"added-{zlib.crc32(repr(texts).encode()):08x}"
            programs.append(Program(folder, new_points, {}))
    return programs


def read_points(run_dir: Path) -> dict[str, list[tuple[str, ...]]]:
    """Return {folder of a program: the values of each point, as text}.

    The result is empty if the sweep has no such file.
    """
    file = run_dir / POINTS
    stored = json.loads(file.read_text(encoding="utf-8")) if files.is_visible(file) else {}
    return {folder: list(map(tuple, texts)) for folder, texts in stored.items()}


def write_points(run_dir: Path, points: Mapping[str, Sequence[tuple[str, ...]]]) -> None:
    """Write what `read_points` returns."""
    run_dir.mkdir(parents=True, exist_ok=True)
    run_folder.write_atomically(run_dir / POINTS, json.dumps(points, indent=1, ensure_ascii=False) + "\n")


def _add_program(run_dir: Path, program: Program) -> None:
    stored = read_points(run_dir)
    if program.folder not in stored:
        write_points(run_dir, stored | {program.folder: [point.texts for point in program.points]})


# Grids that are widened.


class Readable(dict[str, Any]):
    """{text: value} of parts that are given as text, such as "sgd(0.1)".

    A text can be parsed again after a number in it has changed.
    """

    def __init__(self, values: Mapping[str, Any], read: Callable[[str], Any]) -> None:
        """Store the values, and `read`, which returns the value of a text."""
        super().__init__(values)
        self.read = read


_NUMBER = re.compile(r"(?<![\w.])-?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?(?![\w.])")


def find_varying_number(texts: Sequence[Any]) -> tuple[list[float], Callable[[float], str]] | None:
    """Find the one real number in which some texts differ.

    The result is that number's value in each text, and a function that returns the text
    with another value. It is None if the texts differ in more than one real number.
    """
    if len(texts) < 2 or not all(isinstance(text, str) for text in texts):
        return None
    surroundings = [_NUMBER.split(text) for text in texts]
    numerals = [_NUMBER.findall(text) for text in texts]
    if any(pieces != surroundings[0] for pieces in surroundings):
        return None
    varying = [index for index, column in enumerate(zip(*numerals, strict=True)) if len(set(column)) > 1]
    if len(varying) != 1:
        return None
    (index,) = varying
    numbers = [ast.literal_eval(row[index]) for row in numerals]
    if not _are_numbers(numbers) or len(set(numbers)) < len(numbers):
        return None

    def with_number(number: float) -> str:
        filled = [*numerals[0][:index], f"{number:g}", *numerals[0][index + 1 :], ""]
        return "".join(itertools.chain(*zip(surroundings[0], filled, strict=True)))

    return list(map(float, numbers)), with_number


def can_widen(over: Mapping[str, Any]) -> bool:
    """Return whether a name has two or more real numbers, or parts that differ in one."""
    if not over:
        return False
    has_parts = any(find_varying_number(list(values)) for values in over.values() if isinstance(values, Readable))
    return has_parts or any(map(_is_range, labelled_values(over).values()))


def _is_range(pairs: Sequence[tuple[Any, Any]]) -> bool:
    """Return whether the values are two or more real numbers without other labels."""
    return len(pairs) > 1 and _are_numbers(item for pair in pairs for item in pair)


def _has_ends(pairs: Sequence[tuple[Any, Any]]) -> bool:
    """Return whether the values are a range of real numbers, or three or more integers."""
    return _is_range(pairs) or (len(pairs) > 2 and all(type(item) is int for pair in pairs for item in pair))


def _widen_grid(build: Build, grid: Grid, best: Point, over: Mapping[str, Any], *, has_diverged: bool) -> Grid:
    """Add a number beyond each end of the grid at which the best point lies.

    If every run has diverged, a number is added at each lower end. Numbers that `build`
    refuses are not added.
    """
    wider = dict(grid)
    for name, pairs in grid.items():
        labels = [label for label, _ in pairs]
        parts = find_varying_number(labels) if isinstance(over[name], Readable) else None
        if parts is None and not _is_range(pairs):
            continue
        numbers = [value for _, value in pairs] if parts is None else parts[0]

        tried = sorted(numbers)
        best_number = numbers[labels.index(best.labels[name])]
        if has_diverged or best_number == tried[0]:
            number = _next_number(tried[::-1])
        elif best_number == tried[-1]:
            number = _next_number(tried)
        else:
            continue

        try:
            label = number if parts is None else parts[1](number)
            value = number if parts is None else over[name].read(str(label))
            build(**{**best.values, name: value})
        except (TypeError, ValueError):
            continue
        ordered = sorted(zip([*numbers, number], [*pairs, (label, value)], strict=True), key=lambda entry: entry[0])
        wider[name] = [pair for _, pair in ordered]
    return wider


def _hard_limits(build: Build, name: str, tried: Sequence[float]) -> tuple[float, ...]:
    """Return the ends of `tried` just beyond which `build` refuses a number."""
    limits = []
    for end, direction in ((min(tried), -1), (max(tried), 1)):
        try:
            build(**{name: end + direction * (1e-6 * (abs(end) or 1) if _are_numbers(tried) else 1)})
        except Exception:  # the user's `build` may look the number up, and its error must not lose a finished sweep
            limits.append(end)
    return tuple(limits)


def _next_number(numbers: Sequence[float]) -> float:
    """Continue ordered numbers by their ratio, or by their difference if that is more even.

    Alternating ratios continue to alternate: 0.01, 0.03, 0.1, 0.3. Numbers > 0 stay > 0.
    """
    steps = np.diff(numbers).tolist()
    following = numbers[-1] + steps[-1]
    if min(numbers) > 0:
        ratios = np.divide(numbers[1:], numbers[:-1])
        logarithms = np.abs(np.log(ratios))
        is_even = max(logarithms) / min(logarithms) <= max(steps, key=abs) / min(steps, key=abs)
        if following <= 0 or (is_even and (len(steps) > 1 or logarithms[0] > np.log(1.5))):
            alternates = len(ratios) > 1 and abs(logarithms[-2] / logarithms[-1] - 1) < 0.4
            following = numbers[-1] * ratios[-2 if alternates else -1]
    return float(f"{following:.6g}")


def labelled_values(over: Any) -> Grid:
    """Return {name: [(label, value), ...]}.

    A value without a label is its own label. Array scalars become Python scalars.
    """
    values_by_name = arguments.mapping("over", over, "{name: values}")
    if not values_by_name:
        raise ValueError("over = {} is empty; it must be e.g. {'step_size': [0.01, 0.1]}")
    for name, values in values_by_name.items():
        is_list = isinstance(values, Sequence | np.ndarray | Array | Mapping) and not isinstance(values, str)
        if not is_list or not _length(values):
            raise ValueError(f"over[{name!r}] = {values!r}; it must be a list of at least one value")
    lengths = {name: _length(values) for name, values in values_by_name.items()}
    if math.prod(lengths.values()) > limits.MOST_POINTS:
        sizes = " times ".join(f"{length} values of {name}" for name, length in lengths.items())
        raise ValueError(f"over has {sizes}; a sweep can have at most {limits.MOST_POINTS} points")
    for name, values in values_by_name.items():
        for text, count in Counter(map(descriptions.as_text, values)).items():
            if count > 1:
                raise ValueError(
                    f"over[{name!r}] has {text} twice; values that look the same need labels, {{label: value}}"
                )
    return {
        name: list(values.items())
        if isinstance(values, Mapping)
        else [(_to_python_scalar(value),) * 2 for value in values]
        for name, values in values_by_name.items()
    }


def value_of(values: Any, label: Any) -> Any:
    """Return the value that has this label among an entry of `over`, also if widening has added it."""
    if not isinstance(values, Mapping):
        return label
    return values.read(label) if isinstance(values, Readable) and label not in values else values.get(label, label)


def _length(values: Any) -> int:
    """Return `len(values)`, also of a range that is too long for it."""
    if isinstance(values, range):
        return max(0, -((values.start - values.stop) // values.step))
    return len(values)


def _to_python_scalar(value: Any) -> Any:
    is_number = isinstance(value, np.generic | np.ndarray | Array) and value.ndim == 0
    return value.item() if is_number else value


def _are_numbers(values: Iterable[Any]) -> bool:
    """Return whether all values are numbers, and at least one is a float.

    Integers are often sizes, which must be fixed in a program.
    """
    kinds = set(map(type, values))
    return float in kinds and kinds <= {int, float}


def _swept_algorithm(build: Build, example: Algorithm, *, is_told: bool = True) -> Algorithm:
    """Return an algorithm that calls `build` with the point in its state when traced.

    For `is_told`, see `METRICS_SEE_VARIANT`.
    """
    swept = example._replace(
        init=partial(_init, build=build),
        step=partial(_step, build=build, oracle=base.oracle_of(example)),
        global_params=partial(_global_params, build=build),
    )
    return swept if is_told else Algorithm(*swept[:5])


def _init(key: Array, start: tuple[dict[str, Array], Params], *, build: Build) -> Swept:
    point, params = start
    return Swept(point, build(**point).init(key, params))


def _step(key: Array, state: Swept, data: PyTree, *, build: Build, oracle: Any) -> tuple[Swept, Info]:
    del oracle  # bound here only so that `oracles.check_data` finds it; `build` uses its own
    new_state, info = build(**state.point).step(key, state.state, data)
    return Swept(state.point, new_state), info


def _global_params(state: Swept, *, build: Build) -> Params:
    return build(**state.point).global_params(state.state)


def _traceable_names(
    build: Build, point: Mapping[str, Any], params: Params, data: PyTree, names: Sequence[str]
) -> list[str]:
    """Return the names whose values can be passed to one program together as data."""
    traceable: list[str] = []
    dtype = jax.tree.leaves(params)[0].dtype
    for name in names:
        traced = dict.fromkeys((*traceable, name), jax.ShapeDtypeStruct((), dtype))

        def first_step(numbers: dict[str, Array], params: Params) -> Any:
            algorithm = build(**{**point, **numbers})
            return algorithm.step(jax.random.key(0), algorithm.init(jax.random.key(0), params), data)

        try:
            jax.eval_shape(first_step, traced, params)
        except (TypeError, ValueError, AttributeError, jax.errors.JAXTypeError):
            continue
        traceable.append(name)
    return traceable


def _merge_results(
    points: Sequence[Point], groups: Sequence[Sequence[Point]], results: Sequence[Result], seeds: int | None
) -> Sweep:
    """Combine the results of all programs along a leading axis, ordered as `points`."""
    indices = {point.texts: index for index, point in enumerate(points)}
    order = np.argsort([indices[point.texts] for group in groups for point in group])

    def stack_points(*leaves: Any) -> np.ndarray:
        parts = [
            np.asarray(leaf).reshape(len(group), *([] if seeds is None else [seeds]), *np.shape(leaf)[1:])
            for leaf, group in zip(leaves, groups, strict=True)
        ]
        if dry_run.recorder() and dry_run.is_unallocated(parts[0]):
            return np.broadcast_to(parts[0][0], (len(points), *parts[0].shape[1:]))
        return np.concatenate(parts)[order]

    first = results[0]
    return Sweep(
        points=tuple(point.labels for point in points),
        history={
            name: (steps, jax.tree.map(stack_points, *(result.history[name][1] for result in results)))
            for name, (steps, _) in first.history.items()
        },
        params=jax.tree.map(stack_points, *(result.params for result in results)),
        num_steps=min(result.num_steps for result in results),
        num_seeds=seeds,
        num_programs=len(results),
        seconds=sum(result.seconds for result in results),
        compile_seconds=sum(result.compile_seconds for result in results),
        final=jax.tree.map(stack_points, *(dict(result.final) for result in results)),
    )
