"""Train the rows of a published table. A row is any variant, whether it is the library's or a user's."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from elastic_jax import algorithms, base, data, dry_run, metrics, problems, run, stacked
from elastic_jax._core import by_name, registry
from elastic_jax._io import files
from elastic_jax.run import _launch, _sweeps
from experiments.parts import images, jobs, record, runs

Point = Mapping[str, float]
"""The real numbers in which the runs of a batch differ."""


@dataclass(frozen=True)
class Network:
    """The model and the data: a base class for the `Config` of a table."""

    network: str = "lenet"
    """A problem as `train --problem` takes it: a name, or a file such as ./my_problem.py."""
    network_set: str = ""
    """Further arguments of that problem, as in 'depth=20 norm=group'."""
    num_examples: int | None = None
    """Use only this many training examples, the first ones; None uses all."""
    num_test: int | None = None
    """Use only this many test examples, the first ones; None uses all."""
    num_workers: int = 10
    batch_size: int = 64
    weight_decay: float = 0.0
    """The λ of the term λ x in every gradient."""
    momentum: float = 0.9
    seeds: tuple[int, ...] = (0,)
    """The seeds of each cell. A seed draws the split, the start and the batches."""

    def load(self, name: str) -> data.Dataset:
        """Load a data set by its name or file."""
        return images.some(data.load(name), self.num_examples, self.num_test)

    def problem(self, dataset: data.Dataset, *, is_augmented: bool, **options: Any) -> base.Problem:
        """Build the network, which needs an argument `is_augmented` only if that is true."""
        build = problems.problem(self.network).build
        options |= {"is_augmented": True} if is_augmented else {}
        options |= by_name.assignments(self.network_set.split(), flag="network_set", of=[build])
        fixed = {"num_workers": self.num_workers, "dataset": dataset, "batch_size": self.batch_size}
        problem: base.Problem = by_name.call(build, options, what=self.network, **fixed)
        return problem


class Row(NamedTuple):
    """A method in a table."""

    title: str
    variant: str
    """A name or a file, as `algorithms.variant` takes it."""
    arguments: Mapping[str, Any] = {}
    momentum: float = 0.0
    """The momentum of the workers' optimisers."""
    checksum: str = ""
    """The checksum of a user's file, so that an edited method is trained again."""

    @property
    def name(self) -> str:
        """Return the beginning of the names of its pieces."""
        return record.piece_name(f"{self.title} {self.checksum}")

    def takes(self, argument: str) -> bool:
        """Return whether the variant's `build` has this argument."""
        return argument in inspect.signature(algorithms.variant(self.variant).build).parameters

    def build(
        self, oracle: base.Oracle, config: Network, step_size: Any, *, nesterov: bool = False, **wanted: Any
    ) -> base.Algorithm:
        """Build the method with a step size or a schedule, and with those `wanted` arguments that it has."""
        if self.takes("optimizer"):
            sgd = optax.sgd(step_size, self.momentum or None, nesterov)
            given = {"optimizer": optax.chain(optax.add_decayed_weights(config.weight_decay), sgd)}
        else:
            oracle, given = _with_weight_decay(oracle, config.weight_decay), {"step_size": step_size}
        given |= {name: value for name, value in wanted.items() if self.takes(name)} | dict(self.arguments)
        build = algorithms.variant(self.variant).build
        algorithm: base.Algorithm = build(oracle, num_workers=config.num_workers, **given)
        return algorithm


def _with_weight_decay(oracle: base.Oracle, weight_decay: float) -> base.Oracle:
    def decayed(keys: Array, views: base.PyTree, shards: base.PyTree, workers: Array, /) -> tuple[Array, base.PyTree]:
        losses, grads = oracle(keys, views, shards, workers)
        return losses, stacked.add(grads, stacked.scale(weight_decay, views))

    return decayed


def added(momentum: float) -> list[Row]:
    """Return the rows of `reproduce --algorithm`. Each gets the momentum if it takes an optimiser, and has none."""

    def of_variant(variant: str) -> Row:
        file = getattr(algorithms.variant(variant), "__file__", None)
        row = Row(registry.short_name(variant), variant, checksum=files.checksum(Path(file))[-8:] if file else "added")
        return row._replace(momentum=momentum) if row.takes("optimizer") and not row.takes("momentum") else row

    return [of_variant(variant) for variant in jobs.options.get().algorithms]


def start(problem: base.Problem, seed: int) -> base.Params:
    """Return the initial parameters of a seed. A dry run needs only their shapes."""
    key = runs.key_of(0, seed)
    return dry_run.ones(jax.eval_shape(partial(problem.init), key)) if dry_run.recorder() else problem.init(key)


def steps_for(num_gradients: float, algorithm: base.Algorithm, problem: base.Problem) -> int:
    """Return the number of steps in which a method's workers compute so many gradients together."""
    return max(1, int(num_gradients / base.num_active(algorithm, start(problem, 0), problem.data)))


class Batches:
    """Runs of one method that differ in real numbers. They share a program if `build` can be traced with those."""

    def __init__(
        self, build: Callable[..., base.Algorithm], problem: base.Problem, accuracy: metrics.Metric, num_steps: int
    ) -> None:
        """Take `build(**point)`, the metric to measure, and the length of each run."""
        self._build = build
        self._problem = problem
        self._options = {"num_steps": num_steps, "metrics": {"accuracy": accuracy}, "on_divergence": "continue"}
        self._concrete = cache(build)
        self._swept: base.Algorithm | None = None

    def train(self, points: Sequence[Point], shards: base.PyTree, seed: int) -> record.Arrays:
        """Return {steps: int[m], accuracy: float[len(points), m]}. The last step is the end, if that was measured."""
        params, key = start(self._problem, seed), runs.key_of(1, seed)
        first = self._concrete(**points[0])
        names = list(points[0])
        if len(points) == 1 or _sweeps._traceable_names(self._build, points[0], params, shards, names) != names:
            results = [
                runs.train(self._concrete(**point), params, shards, key=key, seeds=1, **self._options)
                for point in points
            ]
        else:
            self._swept = self._swept or _sweeps._swept_algorithm(self._build, first)
            dtype = jax.tree.leaves(params)[0].dtype
            lanes = [{name: jnp.asarray(value, dtype) for name, value in point.items()} for point in points]
            options = jobs.run_options() | self._options
            results = [
                _launch.launch(self._swept, params, shards, points=lanes, described=first, key=key, seeds=1, **options)
            ]
        steps, curves = zip(*map(_curves, results), strict=True)
        return {"steps": steps[0], "accuracy": np.concatenate(curves)}


def _curves(result: run.Result) -> tuple[np.ndarray, np.ndarray]:
    steps, values = result.history["accuracy"]
    if "accuracy" not in result.final:
        return steps, values
    return np.append(steps, result.num_steps), np.column_stack([values, result.final["accuracy"]])
