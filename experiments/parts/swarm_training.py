"""Train an image classifier on n workers with any method, and evaluate both their mean x and a single worker.

Each worker uses SGD with momentum. All methods share one rule for its step size in the worker's step t of T:

    α_t = α (n b/b₀)^p min((t + 1)/(w T), (1 + cos(π t/T))/2)

The step size rises over the fraction w of a run and then follows a cosine decay. n
workers with b examples each use n b examples in a round, α is the step size for b₀
examples, and p = 1 is the linear scaling of Goyal et al., arXiv 1706.02677 (recalled).
A worker's step enters x with the weight 1/n in every method, so the same α is fair for
all. This includes methods that apply single gradients, which take n steps for each step
of the others.
"""

import warnings
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jax.flatten_util import ravel_pytree

from elastic_jax import algorithms, base, metrics, stacked
from elastic_jax._core.arguments import integer
from elastic_jax._reports.console import report
from experiments.parts import arrangements, baselines, images, recipe, record, runs, sweeps

PLACES = ("x", "one node")
"""Parameters at which accuracies are measured, in this order."""
ACCURACIES = {
    "half_way": "x, half-way",
    "half_way_of_node": "one node, half-way",
    "accuracy": "x, at the end",
    "accuracy_of_node": "one node, at the end",
}
"""{name in results: name in tables}.

The half-way measurement is taken midway between two averagings, while step sizes are
still large.
"""


@dataclass(frozen=True)
class Network(images.Images):
    """The network, its images and how it is trained."""

    channels: tuple[int, ...] = (16, 32)
    """Channels of a convolutional network without normalisation."""
    num_examples: int = 50_000
    num_test: int | None = 10_000
    depth: int | None = None
    """Layers of a residual network, which replaces the convolutional one: 20, 32, ..."""
    batch_size: int = 8
    """b, examples per worker."""
    step_size: float = 0.02
    """α, the peak step size for `reference_batch` examples in a round."""
    reference_batch: int = 64
    """b₀, examples in a round for which the step size is α."""
    scaling: float = 0.5
    """p: the step size grows with this power of the examples in a round."""
    momentum: float = 0.9
    warm_up: float = 0.1
    """w > 0: the fraction of a run that is warm-up."""
    weight_decay: float = 0.0
    is_augmented: bool = False
    is_bfloat16: bool = False
    """Layers compute in bfloat16 while they train."""
    norm: str = "group"
    published_accuracy: float | None = None


TINY = Network(**images.TINY, num_examples=1000, num_test=300, batch_size=4, step_size=0.02)
"""The network for size smoke."""
WHOLE = Network(dataset="fashion_mnist", channels=(8, 16), num_examples=60_000, step_size=0.1, scaling=0.0)
"""The network for size small."""
RESIDUAL = Network(
    **recipe.CIFAR, reduce=1, batch_size=16, step_size=0.1, reference_batch=128, scaling=1.0, is_bfloat16=True
)
"""The network for size paper."""


class Program(NamedTuple):
    """A program that is compiled once for all seeds."""

    algorithm: base.Algorithm
    num_rounds: int
    """T: steps per worker, on average."""
    num_steps: int
    """Steps of the algorithm."""
    half_way: int
    """The step at which the half-way measurement is taken."""
    measured: Mapping[str, metrics.Metric]


@dataclass(frozen=True)
class Comparison:
    """Methods that train one network, each with its best step size: a base class for the `Config` of an experiment."""

    network: Network = WHOLE
    num_workers: int = 8
    epochs: float = 2.0
    alpha: float = 0.3
    """Concentration of the Dirichlet distribution by which each class is split among the workers."""
    num_validation: int = 5000
    """Number of training images that are held out to choose step sizes."""
    num_search_seeds: int = 2
    num_seeds: int = 8
    seed: int = 0

    def measure(
        self, run_dir: Path, name: str, variant: str, *, is_baseline: bool = False, **arguments: Any
    ) -> dict[str, Any]:
        """Return the best step size, and for each seed the test accuracy of x (%) and the models sent per gradient."""
        integer("num_validation", self.num_validation, low=1)
        report(name)
        name = record.piece_name(name)
        shards = {"num_workers": self.num_workers, "seed": self.seed, "split": "dirichlet", "alpha": self.alpha}
        problem, tuning = (
            build_problem(self.network, num_held_out, **shards) for num_held_out in (0, self.num_validation)
        )
        build_program = partial(
            build, self.network, variant=variant, arguments=arguments, epochs=self.epochs, local_steps=1
        )
        best_step_size = cache(lambda: sweeps.best(search(self, tuning, build_program, run_dir, name)))
        program = cache(lambda: build_program(problem, highest=best_step_size()))

        def train_seed(number: int) -> record.Arrays:
            run = train(problem, program(), seed=self.seed, number=number)
            copies = run["bits"][-1] / bits_of_copy(problem) / program().num_rounds
            return {"accuracy": 100 * run["accuracies"][1, 0], "copies": copies}

        seeds = record.kept_seeds(run_dir, name, self.num_seeds, train_seed)
        if is_baseline:
            baselines.warn_if_behind(name, seeds["accuracy"], self.network.published_accuracy)
        return {"step_size": best_step_size(), **seeds}


def search(
    config: Any, problem: base.Problem, made: Callable[..., Program], run_dir: Path, name: str
) -> dict[float, float]:
    """Search the step size of the programs `made(problem, highest=...)` on separate seeds; return {step size: cost}.

    The cost is the final validation error of x, or without a validation split the final training loss.
    """
    scaled = sweeps.sweepable(problem)
    program = cache(partial(made, scaled, highest=1.0))  # not needed if the search is stored
    numbers = range(config.num_seeds, config.num_seeds + config.num_search_seeds)

    def cost(size: float) -> float:
        trial_problem = scaled._replace(data=sweeps.with_step_size(problem, size))
        trials = [train(trial_problem, program(), seed=config.seed, number=number) for number in numbers]
        if config.num_validation:
            return 1 - float(np.mean([trial["accuracies"][1, 0] for trial in trials]))
        return float(np.mean([over_blocks(trial["losses"], config.num_points)[-1] for trial in trials]))

    return sweeps.kept_search(run_dir, f"{name}_search", cost, highest_step_size(config.network, problem.num_workers))


def build_problem(network: Network, num_validation: int = 0, **shards: Any) -> base.Problem:
    """Build the network; `shards` are `num_workers`, `seed`, and `split` and `alpha` unless they are i.i.d."""
    return images.network(
        **recipe.problem_arguments(network),
        channels=network.channels,
        **shards,
        dataset=network.load(num_validation),
    )


def num_turns(network: Network, *, epochs: float, num_workers: int, local_steps: int) -> int:
    """Return how many turns, each of `local_steps` steps per worker, add up to about `epochs` epochs."""
    examples = num_workers * network.batch_size * local_steps
    return max(1, round(epochs * network.num_examples / examples))


def highest_step_size(network: Network, num_workers: int) -> float:
    """Return α (n b/b₀)^p."""
    share = num_workers * network.batch_size / network.reference_batch
    return float(network.step_size * share**network.scaling)


def build(
    network: Network,
    problem: base.Problem,
    variant: str,
    arguments: Mapping[str, Any],
    *,
    epochs: float,
    local_steps: int,
    highest: float | None = None,
) -> Program:
    """Build a variant whose workers train for `epochs`, rounded to whole turns of `local_steps`.

    The peak step size is `highest`, by default `highest_step_size`.
    """
    turns = num_turns(network, epochs=epochs, num_workers=problem.num_workers, local_steps=local_steps)
    num_rounds = turns * local_steps
    schedule = partial(
        step_size,
        highest=highest_step_size(network, problem.num_workers) if highest is None else highest,
        num_steps=num_rounds,
        warm_up=network.warm_up,
    )
    algorithm = algorithms.variant(variant).build(
        problem.oracle,
        num_workers=problem.num_workers,
        optimizer=optax.sgd(schedule, momentum=network.momentum),
        **arguments,
    )

    num_active = base.num_active(algorithm, runs.start(problem), problem.data)
    num_steps = num_rounds * problem.num_workers // num_active
    half_way = (turns // 2 * local_steps + local_steps // 2) * problem.num_workers // num_active
    measured = {
        "losses": metrics.loss(1),
        "bits": metrics.total_bits(1),
        "places": metrics.metric(places, max(1, half_way)),
    }
    return Program(algorithm, num_rounds, num_steps, half_way, measured)


def step_size(count: Array, *, highest: float, num_steps: int, warm_up: float) -> Array:
    """Return α_t for a worker that has taken `count` steps."""
    taken = jnp.minimum(jnp.asarray(count, jnp.float32), num_steps)
    falling = (1 + jnp.cos(jnp.pi * taken / num_steps)) / 2
    return highest * jnp.minimum((taken + 1) / (warm_up * num_steps), falling)


def places(moment: metrics.Moment) -> Array:
    """Return x and the parameters of the first active worker, in the order of `PLACES`: float[2, d]."""
    return jnp.stack([ravel_pytree(place)[0] for place in (moment.params, stacked.first(moment.info.views))])


def train(problem: base.Problem, program: Program, *, seed: int, number: int) -> record.Arrays:
    """Train seed `number`, which has its own starting point, random numbers and samples.

    Wrongly decoded messages are counted without a warning. Runs that diverge continue to the end.

    Returns:
        A dict in which non-finite values are NaN. `losses`, [T], is the mean loss of
        the active workers. `bits`, [T], is the mean number of bits that a worker has
        sent so far. `accuracies` and `test_losses`, [2, 2], are measured half-way and
        at the end, at `PLACES`. `num_failures` is a scalar.
    """
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".* messages were decoded wrongly", RuntimeWarning)
        result = runs.of_one(
            program.algorithm,
            problem,
            number,
            seed=seed,
            num_steps=program.num_steps,
            metrics=program.measured,
            on_divergence="continue",
        )

    steps, vectors = result.history["places"]
    half_way = vectors[int(np.flatnonzero(steps == program.half_way)[0])]
    last, unravel = ravel_pytree(result.params)
    ends = jnp.stack([last, vectors[-1, 1]])
    held_out = record.stack([runs.evaluated(problem, jax.vmap(unravel)(pair)) for pair in (half_way, ends)])
    measurements = {
        "losses": result.history["losses"][1],
        "bits": result.history["bits"][1] / problem.num_workers,
        "accuracies": held_out["test_accuracy"],
        "test_losses": held_out["test_loss"],
        "num_failures": result.num_failures,
    }
    return {name: finite(np.asarray(values, np.float64)) for name, values in measurements.items()}


def bits_of_copy(problem: base.Problem) -> int:
    """Return the bits of all parameters, uncompressed."""
    return 8 * stacked.num_bytes(arrangements.param_shapes(problem))


def ends(values: np.ndarray, names: Iterable[str] = ACCURACIES) -> record.Arrays:
    """Split measurements [S, 2, 2] from `train` into {name: [S]}."""
    return dict(zip(names, values.reshape(len(values), -1).T, strict=True))


def finite(values: np.ndarray) -> np.ndarray:
    """Replace infinities by NaN."""
    return np.where(np.isfinite(values), values, np.nan)


def over_blocks(values: np.ndarray, num_blocks: int) -> np.ndarray:
    """Average over nearly equal blocks: [T] -> [num_blocks], T >= num_blocks."""
    return np.array([block.mean() for block in np.array_split(values, num_blocks)])
