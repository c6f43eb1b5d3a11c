"""A costly objective in a short run of `train`: a sample during the run, one pass after it.

The pass gives the final values of `objective`
and `weighted_objective`, and their only rows, which have the step T.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from elastic_jax import devices, metrics, processes, stacked
from elastic_jax._core import descriptions, frozen_weights, layouts, platforms, pytrees
from elastic_jax._engine import packing
from elastic_jax._metrics import weighting
from elastic_jax._reports import console
from elastic_jax.base import Algorithm, Params, Problem, PyTree, Shards
from elastic_jax.problems import _passes, supervised
from elastic_jax.run import _intervals, _launch, _results
from elastic_jax.run._intervals import Interval, count_flops
from elastic_jax.run._storage import run_folder

SAMPLE_SIZE = 1024
"""Number of examples in the sample, rounded up to a multiple of the number of workers."""
MAX_SAMPLE_SHARE = 0.05
"""Share of the examples to which the sample of a small data set is reduced."""
CACHED_EXAMPLES = 8
"""Examples that a CPU device measures at once, so that their activations stay in its cache.

For ResNet-20, the CNN and the language model, a pass takes 0.75 of its time with 128.
"""
FLOPS_PER_PARAMETER = 512
"""Operations that a block takes at least for each parameter, since it reads all of them."""


def choose_interval(
    interval: Interval,
    num_steps: int,
    algorithm: Algorithm,
    params: Params,
    problem: Problem,
    run_dir: Path,
    rarely: int,
) -> int | None:
    """Return the number of steps between two measurements of the sampled objective.

    The result is None if the run measures the whole objective, every `rarely` steps.
    """
    if (stored := run_folder.read_run_record(run_dir)) is not None:
        every: int | None = stored.get("metrics", {}).get(_results.SAMPLED, {}).get("every")
        return every
    if interval.is_chosen or rarely <= num_steps or not is_possible(problem):
        return None
    if (1 + _intervals.NUM_AT_END) * count_flops(problem.objective, params, problem.data) <= _intervals.FEW_FLOPS:
        return None
    flops = count_flops(sample_objective(problem), params, sample_of(problem))
    return _intervals.affordable(interval, num_steps, algorithm, params, problem, flops)


def flops_per_parameter(problem: Problem, params: Params) -> float:
    """Return the operations with which the objective measures one example, per parameter."""
    sample = sample_of(problem)
    num_examples = math.prod(jax.tree.leaves(sample.examples)[0].shape[:2])
    flops = count_flops(sample_objective(problem), params, sample)
    return flops / num_examples / max(1, stacked.num_elements(params))


def is_possible(problem: Problem) -> bool:
    """Return whether the objective is a mean over examples, which can be sampled."""
    functions = supervised.objective, supervised._objective_with_frozen
    if not (isinstance(problem.objective, partial) and problem.objective.func in functions):
        return False
    is_built = problem.objective.keywords.keys() - {"frozen"} == {"measure", "prepare", "calibration", "block_size"}
    return is_built and isinstance(problem.data, Shards)


def with_fast_passes(problem: Problem, mesh: Mesh | None, flops_per_parameter: float) -> Problem:
    """Return the problem with small blocks on a CPU, and the test set spread over the mesh.

    `flops_per_parameter` is the cost of one example. A user's own measure is left alone:
    its values may depend on the other examples of a block.
    """
    objective: Any = problem.objective
    evaluate: Any = problem.evaluate
    if not _is_by_example(objective) or layouts.devices_per_worker(mesh) > 1:
        return problem
    block_size = objective.keywords["block_size"]
    if platforms.is_default_cpu():
        per_device = max(CACHED_EXAMPLES, math.ceil(FLOPS_PER_PARAMETER / max(1, flops_per_parameter)))
        block_size = min(block_size, per_device * (1 if mesh is None else mesh.size))
    if getattr(evaluate, "func", None) is supervised.evaluate and _is_by_example(evaluate):
        is_spread = processes.num_in(mesh) == 1
        evaluate = partial(supervised._evaluate, **evaluate.keywords | {"block_size": block_size}, is_spread=is_spread)
    objective = partial(objective.func, **objective.keywords | {"block_size": block_size})
    return problem._replace(objective=objective, evaluate=evaluate)


def _is_by_example(function: partial[Any]) -> bool:
    return descriptions.is_ours(function.keywords["measure"])


def compile_passes(problem: Problem, params: Params, mesh: Mesh | None) -> None:
    """Compile the pass and the evaluation of a problem from `with_fast_passes`."""
    data = problem.data
    if mesh is not None:
        params = _placed_shapes(params, NamedSharding(mesh, PartitionSpec()))
        data = _placed_shapes(packing.shapes(data), NamedSharding(mesh, PartitionSpec(layouts.AXIS)))
    objective: Any = problem.objective
    evaluate: Any = problem.evaluate
    _passes.compile_pieces(params, data, **objective.keywords)
    if getattr(evaluate, "func", None) is supervised._evaluate:
        evaluate.func.lower(params, **evaluate.keywords).compile()
    else:
        supervised.compile_evaluation(problem, params)


def _placed_shapes(tree: PyTree, sharding: NamedSharding) -> PyTree:
    return jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=sharding), tree)


@descriptions.part(name="train.sampled_objective")
def sampled_objective(problem: Problem, every: int) -> metrics.Metric:
    """Measure the objective at x_t on a fixed sample of each worker's examples, float[]."""
    return metrics.metric(partial(_measure_sample, problem=problem, size=_sample_size(problem)), every)


def _measure_sample(moment: metrics.Moment, *, problem: Problem, size: int) -> Array:
    shards = metrics._training_data(moment, problem)
    return sample_objective(problem)(metrics._evaluation_params(moment), _sample(shards, size))


def sample_objective(problem: Problem) -> Callable[[Params, Shards], Array]:
    """Return the objective for the sample.

    The library's networks take their batch statistics from the first calibration batch
    alone, since all would cost more than the sample itself.
    """
    objective: Any = problem.objective
    if not descriptions.is_ours(objective.keywords["prepare"]):
        return problem.objective
    return partial(objective, calibration=pytrees.take(objective.keywords["calibration"], slice(1)))


def sample_of(problem: Problem) -> Shards:
    """Return the shapes of the sample."""
    shapes: Shards = jax.eval_shape(partial(_sample, size=_sample_size(problem)), problem.data)
    return shapes


def _sample_size(problem: Problem) -> int:
    """Return the number of sampled examples of each worker."""
    num_examples = int(np.sum(devices.gather(problem.data.sizes)))
    return math.ceil(min(SAMPLE_SIZE, MAX_SAMPLE_SHARE * num_examples) / problem.num_workers)


def _sample(shards: Shards, size: int) -> Shards:
    """Return `size` examples of each shard.

    They are evenly spaced, so a shard that is sorted by class gives each class its share.
    """
    sizes = shards.sizes.astype(jnp.int32)[:, None]
    places = jnp.arange(size, dtype=jnp.int32)[None]
    # ⌊(j + ½) sizes / size⌋, in an order that does not overflow
    columns = places * (sizes // size) + (places * (sizes % size) + sizes // 2) // size
    if isinstance(shards, packing.Packed):
        examples = pytrees.take(shards.pool, shards.firsts[:, None] + columns)
    else:
        examples = jax.vmap(pytrees.take)(shards.examples, columns)
    sample: Shards = frozen_weights.attach(
        Shards(examples, jnp.full_like(shards.sizes, size)), frozen_weights.of(shards)
    )
    return sample


def add_objective(
    result: _results.Result, problem: Problem, algorithm: Algorithm, mesh: Mesh | None, run_dir: Path
) -> _results.Result:
    """Measure the trained model on all examples, and add that to the result and its folder."""
    weightings: dict[str, np.ndarray | None] = {"objective": None}
    if weighting.differ(weights := weighting.weights_of(algorithm)):
        weightings[weighting.METRIC] = weights
    has_seeds = result.seed_strategy is not None
    stored = _results.read(run_dir) if processes.num_in(mesh) == 1 else None  # processes must agree on the pass
    if stored is not None and weightings.keys() <= stored.history.keys() & stored.final.keys():
        final = {name: stored.final[name][:, 0] if has_seeds else stored.final[name][0, 0] for name in weightings}
        return _with_final(result, {name: np.asarray(value) for name, value in final.items()})

    data = problem.data if mesh is None else devices.place_data(problem.data, mesh)
    models = _results.models_by_seed(result)

    values = []
    try:
        with console.showing_share("objective on all examples", is_shown=processes.writes(mesh)) as show:
            for done, model in enumerate(models):
                report = partial(_report_share, show, done, len(models))
                values.append(_measure(problem, model, data, weightings, report, mesh))
    except KeyboardInterrupt:
        raise KeyboardInterrupt(
            f"interrupted after the last step: the model is saved in {run_dir}; start it again with the same run_dir "
            "to measure its objective"
        ) from None

    result = _with_final(result, pytrees.stack_on_host(values) if has_seeds else values[0])
    if processes.writes(mesh):
        if "objective" not in _results.read(run_dir).history:
            _results.add_rows(run_dir, {name: result.history[name] for name in weightings}, has_seeds=has_seeds)
        _results.record_final(run_dir, result, _launch.known_optimal_value(problem))
    return result


def _with_final(result: _results.Result, final: dict[str, np.ndarray]) -> _results.Result:
    steps = np.array([result.num_steps], np.int64)
    rows = {name: (steps, value[..., None]) for name, value in final.items()}
    return result._replace(history=result.history | rows, final={**result.final, **final})


def _report_share(show: Callable[[float], None], num_done: int, num_seeds: int, share: float) -> None:
    show((num_done + share) / num_seeds)


def _measure(
    problem: Problem,
    params: Params,
    data: Shards,
    weightings: dict[str, np.ndarray | None],
    report: Callable[[float], None],
    mesh: Mesh | None,
) -> dict[str, np.ndarray]:
    if mesh is not None and layouts.mesh_of(params) is None:  # each of several processes has its own copy
        params = devices.place(params, mesh)
    objective: Any = problem.objective
    values: dict[str, np.ndarray] = devices.gather(
        _passes.in_pieces(params, data, weightings, report, **objective.keywords)
    )
    return values
