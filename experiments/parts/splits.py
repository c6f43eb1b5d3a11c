"""Split the same examples in many ways, with shards of the same shape, so that one compiled program serves all.

Shards are padded to the length of the longest shard in all splits, by repeating them from their beginning.
"""

from collections.abc import Iterable, Sequence
from functools import lru_cache, partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import base, data, dry_run
from elastic_jax.problems import finite_sum, logistic
from experiments.parts import arrangements, record

IID = np.inf
"""The Dirichlet α that stands for an i.i.d. split."""
KEPT_BYTES = 2**31
"""Memory limit, in bytes, for the cache of shards that have been read."""


class Splits(Sequence[base.Shards]):
    """The shards of several seeds. They are built on demand, because together they may not fit into memory."""

    def __init__(self, examples: tuple[np.ndarray, ...], parts: Sequence[list[np.ndarray]], length: int) -> None:
        """Store the examples [m, ...] and each worker's example indices for each seed. `length` >= all shard sizes."""
        self._examples = examples
        self._parts = parts
        self._length = length
        num_bytes = len(parts[0]) * length * sum(leaf[0].nbytes for leaf in examples)
        self._shards = lru_cache(maxsize=max(1, KEPT_BYTES // num_bytes))(self._build_shards)

    def __len__(self) -> int:
        """Return the number of seeds."""
        return len(self._parts)

    def __getitem__(self, seed: Any) -> Any:
        """Return the shards of one seed; for a slice, a list. A dry run needs only shapes and takes the first."""
        numbers = range(len(self))[seed]
        if not isinstance(numbers, int):
            return [self[number] for number in numbers]
        return self._shards(0 if dry_run.recorder() else numbers)

    def _build_shards(self, seed: int) -> base.Shards:
        parts = self._parts[seed]
        rows = np.stack([np.resize(part, self._length) for part in parts])
        return base.Shards(
            examples=jax.tree.map(lambda leaf: jnp.asarray(leaf[rows]), self._examples),
            sizes=jnp.asarray([len(part) for part in parts], jnp.int32),
        )


def build(
    examples: tuple[np.ndarray, ...],
    labels: np.ndarray,
    alphas: Sequence[float],
    *,
    num_workers: int,
    num_seeds: int,
    seed: int,
) -> dict[float, Splits]:
    """Return {α: Dirichlet splits with the seeds `seed`, `seed` + 1, ...}; see `data.partition`."""

    def partition(alpha: float, number: int) -> list[np.ndarray]:
        return data.partition(
            len(labels),
            num_workers=num_workers,
            split="iid" if alpha == IID else "dirichlet",
            labels=labels,
            alpha=None if alpha == IID else alpha,
            seed=seed + number,
        )

    partitions = {alpha: [partition(alpha, number) for number in range(num_seeds)] for alpha in alphas}
    longest = max(len(shard) for parts in partitions.values() for shards in parts for shard in shards)
    return {alpha: Splits(examples, parts, longest) for alpha, parts in partitions.items()}


def regression(config: Any, alphas: Sequence[float], batch_size: int) -> tuple[base.Problem, dict[float, Splits]]:
    """Return logistic regression on `config.dataset` and its splits: first those for results, then those for tuning."""
    dataset = data.load(config.dataset)
    problem = logistic.build(num_workers=config.num_workers, dataset=dataset, reg=config.reg, batch_size=batch_size)
    loaded = finite_sum.examples(dataset, num_examples=1, dim=1, num_classes=2, seed=0)
    examples = (loaded.features, loaded.targets)
    num_seeds = config.num_splits + config.num_tuning_splits
    return problem, build(
        examples,
        loaded.targets,
        alphas,
        num_workers=config.num_workers,
        num_seeds=num_seeds,
        seed=config.seed,
    )


def lowest(config: Any, problem: base.Problem, splits: Iterable[base.Shards]) -> record.Arrays:
    """Return {values: float64[S]}, f* of a `regression` on each split; a dry run skips the search."""
    shape = arrangements.param_shapes(problem).shape
    loss = partial(logistic.multinomial_loss, reg=config.reg)
    values = [0.0 if dry_run.recorder() else finite_sum.minimise(loss, shards, shape)[1] for shards in splits]
    return {"values": np.array(values)}
