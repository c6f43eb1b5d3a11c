"""Split a data set over the workers."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial, wraps
from typing import Any, ParamSpec, TypeVar

import jax
import numpy as np

from elastic_jax._core import arguments
from elastic_jax._core.arrays import to_native_byte_order
from elastic_jax._engine import packing
from elastic_jax.base import PyTree, Shards
from elastic_jax.data.dataset import Dataset

Given = ParamSpec("Given")
Made = TypeVar("Made")

DIRICHLET = ("dirichlet", "dirichlet_balanced", "dirichlet_equal")
SPLITS = ("iid", "by_label", *DIRICHLET, "in_order", "by_worker", "two_classes")
K_CLASSES = re.compile(r"([1-9][0-9]{0,8})_class(?:es)?")
NUM_DRAWS = 10
"""How often a split is drawn before it is refused. More draws would favour rare, even splits."""
MOST_PADDING = 1 / 3
"""Padding, as a fraction of the examples, above which `without_padding` applies."""
FEW_WORKERS = 16
SMALL_PADDING_BYTES = 2**26
"""Bytes of padding that are always accepted for up to `FEW_WORKERS` workers."""
NAME_OWNERS = (
    "In a table, give the column that says who owns each example the heading 'worker' or 'client'. For one class on "
    "each worker, pass dataset._replace(workers=dataset.train_targets)"
)


def shard(
    examples: PyTree,
    *,
    num_workers: int,
    split: str = "iid",
    labels: Any = None,
    alpha: float | None = None,
    seed: int = 0,
    min_size: int = 1,
) -> Shards:
    """Split examples over the workers, and put the shards on the device.

    Every example belongs to exactly one worker.

    Args:
        examples: a pytree of arrays [m, ...], with the m examples along the first axis.
            The dtypes are kept, so images stay uint8.
        num_workers: the number of workers n, in [1, m].
        split: how the examples are split over the workers, see `partition`.
        labels: the label of each example, see `partition`.
        alpha: the concentration of the Dirichlet split, see `partition`.
        seed: the random seed of the split, see `partition`.
        min_size: the minimum number of examples per worker, see `partition`.

    Returns:
        A `Shards` whose `examples` are [n, longest, ...]. A shorter shard is padded by
        repeating it from its start. For very unequal shards, see `without_padding`.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import numpy as np
        >>> from elastic_jax import data
        >>> shards = data.shard(np.arange(5), num_workers=2, split="by_label", labels=[1, 0, 1, 0, 0])
        >>> print(shards.sizes)
        [3 2]
        >>> print(np.sort(np.asarray(shards.examples[0])))
        [1 3 4]
    """
    num_examples = count(examples)
    parts = partition(
        num_examples,
        num_workers=num_workers,
        split=split,
        labels=labels,
        alpha=alpha,
        seed=seed,
        min_size=min_size,
    )
    examples = jax.tree.map(np.asarray, examples)
    sizes = np.array([len(part) for part in parts], np.int32)
    n = len(parts)
    longest = int(sizes.max())

    def gather_to_device(rows: np.ndarray) -> PyTree:
        # unlike `jnp.asarray`, this compiles nothing; it may use the memory of the given array, which is a new one
        return jax.tree.map(lambda leaf: jax.device_put(to_native_byte_order(leaf[rows])), examples)

    padding = n * longest / num_examples - 1
    padding_bytes = padding * sum(leaf.nbytes for leaf in jax.tree.leaves(examples))
    is_padding_small = padding <= MOST_PADDING or (n <= FEW_WORKERS and padding_bytes <= SMALL_PADDING_BYTES)
    if is_padding_small or not packing.is_requested.get():
        return Shards(gather_to_device(np.stack([np.resize(part, longest) for part in parts])), jax.device_put(sizes))

    firsts = np.cumsum(sizes, dtype=np.int32) - sizes
    owners = np.repeat(np.arange(n, dtype=np.int32), sizes)
    leaves = (*jax.device_put((sizes, firsts, owners)), gather_to_device(np.concatenate(parts)))
    return packing.Packed((n, num_examples, longest), leaves)


def without_padding() -> AbstractContextManager[None]:
    """Return a context in which very unequal shards are stored without padding.

    Padding makes a Dirichlet split over hundreds of workers 3 to 13 times as large.
    Within this context, `shard` and the problems store such shards one after the other
    instead. Oracles and objectives then read only the m real examples, and give the
    same results.

    `shards.examples` pads the shards on demand. The pytree leaves of unpadded shards
    are [m, ...]. To select or change the examples of single workers, map over
    `base.Shards(*shards)`.

    Padding is kept if it adds at most a third, or if n <= 16 and the padding takes at
    most 64 MiB.

    Example:
        >>> import jax, numpy as np
        >>> from elastic_jax import data
        >>> labels = np.arange(1000) % 10
        >>> with data.without_padding():
        ...     shards = data.shard(labels, num_workers=50, split="dirichlet", labels=labels, alpha=0.3)
        >>> jax.tree.leaves(shards)[-1].shape
        (1000,)
    """
    return packing.allow_packing()


def partition(
    num_examples: int,
    *,
    num_workers: int,
    split: str = "iid",
    labels: Any = None,
    alpha: float | None = None,
    seed: int = 0,
    min_size: int = 1,
) -> list[np.ndarray]:
    """Assign m examples to n workers, and return the indices of each worker's examples.

    The result is a list of n disjoint int64 arrays that together contain 0, ..., m-1.
    The argument `split` chooses how heterogeneous the workers' data are:

    - "iid" gives random shards whose sizes differ by at most 1.
    - "by_label" sorts the examples by label, in random order within a label. It cuts
      them into n parts whose sizes differ by at most 1, so each worker has few labels.
    - "dirichlet" gives worker i the fraction p_i of each label, with
      p ~ Dirichlet(alpha · 1_n). Shards then differ in both size and labels.
    - "dirichlet_balanced" does the same, but a worker that holds m/n examples or more
      gets none of the later labels. Sizes then differ less.
    - "dirichlet_equal" gives shards whose sizes differ by at most 1. Worker i draws its
      labels from q_i ~ Dirichlet(alpha · 1_c) over the c labels that are not used up.
      The workers take turns. This split always succeeds.
    - "in_order" cuts the examples into n consecutive parts as they are given, e.g. in
      the order of their file. The first m mod n parts have one example more. This split
      does not depend on the seed.
    - "by_worker" reads `labels` as worker ids, of which there must be n different ones.
      Worker i gets the examples with the i-th smallest id.
    - "two_classes" is the split of the FedAvg paper. It sorts the examples by label,
      cuts them into 2n parts, and gives each worker two parts at random. Most workers
      then have two classes, provided that each class fills many parts.
    - "1_class", "2_classes", "3_classes" and so on give each worker exactly k of the c labels:
      label i mod c, and k - 1 others at random. The workers with a label share its examples
      equally, so sizes differ. Every label must go to some worker, which n >= c ensures.

    Args:
        num_examples: the number of examples m.
        num_workers: the number of workers n, in [1, m].
        split: the name of one of the splits above.
        labels: int[m], the label of each example. Ignored by "iid" and "in_order".
        alpha: the concentration of the Dirichlet splits, in [1e-3, 1e6]. With a small
            alpha, each label ends up on one worker. With a large alpha, the split is
            nearly IID. Must be None for the other splits.
        seed: the random seed, >= 0. The partition depends only on the arguments.
        min_size: the minimum number of examples per worker, with
            1 <= n · min_size <= m. If a shard is smaller, the split is drawn again, up
            to 10 times. Examples are never moved. "by_worker" does not enforce it.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range. Also if every draw has too small a shard.

    Source: M. Yurochkin et al., "Bayesian nonparametric federated learning of neural
    networks", ICML 2019, arXiv:1905.12022 (recalled), section 4: one Dirichlet draw for
    each label.

    Source of "dirichlet_balanced" and k classes: NIID-Bench, arXiv:2102.02079 (second hand); RelaySGD,
    arXiv:2110.04175 (second hand), uses it too.

    Source of "dirichlet_equal": Hsu, Qi, Brown, 2019, arXiv:1909.06335 (second hand). Their
    α is c times ours.

    Source of "two_classes": McMahan et al., AISTATS 2017,
    arXiv:1602.05629 (second hand).
    """
    num_examples = arguments.positive_integer("num_examples", num_examples)
    num_workers = arguments.integer("num_workers", num_workers, low=1, high=num_examples)
    k_classes = K_CLASSES.fullmatch(split) if isinstance(split, str) else None
    if not k_classes:
        arguments.one_of("split", split, (*SPLITS, "1_class", "2_classes", "3_classes"))
    rng = arguments.seeded_generator(seed)
    min_size = arguments.integer("min_size", min_size, low=1, high=num_examples // num_workers)
    if split not in DIRICHLET and alpha is not None:
        raise ValueError(f"alpha = {alpha!r} is given with split = {split!r}; it is only for the Dirichlet splits")

    order = np.arange(num_examples) if split in ("in_order", "by_worker") else rng.permutation(num_examples)
    if split in ("iid", "in_order"):
        return np.array_split(order, num_workers)

    label = _check_labels(labels, num_examples, split)
    order = order[np.argsort(label[order], kind="stable")]
    if split == "by_label":
        return np.array_split(order, num_workers)
    if split == "two_classes":
        arguments.integer("num_workers", num_workers, low=1, high=num_examples // 2)
        return _with_min_size(partial(_two_parts_each, rng, order, num_workers), min_size, split)

    groups = np.split(order, np.flatnonzero(np.diff(label[order])) + 1)
    if split == "by_worker":
        if len(groups) != num_workers:
            raise ValueError(f"num_workers = {num_workers}; it must be {len(groups)}, as many as own the examples")
        return groups
    if k_classes:
        number = arguments.integer(f"the k of split = {split!r}", int(k_classes[1]), low=1, high=len(groups))
        return _with_k_classes(rng, groups, num_workers, number, min_size)

    if alpha is None:
        raise ValueError(f"alpha = None with split = {split!r}; it must be a number in [1e-3, 1e6], e.g. 0.5")
    alpha = arguments.real("alpha", alpha, low=1e-3, high=1e6)
    if split == "dirichlet_equal":
        return _equal_shards(rng, groups, num_workers, alpha)
    draw = partial(_shares_of_labels, rng, groups, num_workers, alpha, is_balanced=split == "dirichlet_balanced")
    return _with_min_size(draw, min_size, split)


def _with_min_size(draw: Callable[[], list[np.ndarray]], min_size: int, split: str) -> list[np.ndarray]:
    """Return the first draw in which no shard has fewer than `min_size` examples."""
    for _ in range(NUM_DRAWS):
        parts = draw()
        if min(map(len, parts)) >= min_size:
            return parts
    fault = "without examples" if min_size == 1 else f"with fewer than min_size = {min_size} examples"
    raise ValueError(
        f"split = {split!r} left one of the {len(parts)} workers {fault} in each of {NUM_DRAWS} draws; use "
        f"{'a larger alpha' if split in DIRICHLET else 'a smaller min_size'}, or split = 'dirichlet_equal', whose "
        "shards have equal sizes"
    )


def _two_parts_each(rng: np.random.Generator, order: np.ndarray, num_workers: int) -> list[np.ndarray]:
    parts = np.array_split(order, 2 * num_workers)
    return [np.append(parts[first], parts[second]) for first, second in rng.permutation(len(parts)).reshape(-1, 2)]


def _with_k_classes(
    rng: np.random.Generator, groups: list[np.ndarray], num_workers: int, number: int, min_size: int
) -> list[np.ndarray]:
    """Give worker i the label i mod c, and `number` - 1 others."""
    for _ in range(NUM_DRAWS):
        ranks = rng.random((num_workers, len(groups)))
        ranks[np.arange(num_workers), np.arange(num_workers) % len(groups)] = -1
        has_label = ranks.argsort().argsort() < number
        num_owners = np.count_nonzero(has_label, axis=0)
        if not np.all((num_owners > 0) & (num_owners <= [len(group) for group in groups])):
            continue
        pieces = [iter(np.array_split(group, count)) for group, count in zip(groups, num_owners, strict=True)]
        parts = [np.concatenate([next(pieces[label]) for label in np.flatnonzero(row)]) for row in has_label]
        if min(map(len, parts)) >= min_size:
            return [rng.permutation(part) for part in parts]
    raise ValueError(
        f"{number} of the {len(groups)} labels for each of {num_workers} workers left a label without a worker, or a "
        f"worker with too few examples, in each of {NUM_DRAWS} draws; use at least as many workers as labels, and "
        "few enough for the rarest label"
    )


def _shares_of_labels(
    rng: np.random.Generator, groups: list[np.ndarray], num_workers: int, alpha: float, *, is_balanced: bool
) -> list[np.ndarray]:
    """Divide the examples of each label in shares p ~ Dirichlet(α)."""
    sizes = np.zeros(num_workers, np.int64)
    most = sum(map(len, groups)) / num_workers if is_balanced else np.inf
    pieces = []  # [label][worker]
    for group in groups:
        # some shares of a Dirichlet draw, divided by their sum, are a Dirichlet draw; this way none underflows
        shares = np.zeros(num_workers)
        shares[sizes < most] = rng.dirichlet(np.full(np.count_nonzero(sizes < most), alpha))
        cuts = np.round(np.cumsum(shares)[:-1] * len(group)).astype(np.int64)
        pieces.append(np.split(group, cuts))
        sizes += np.diff(cuts, prepend=0, append=len(group))
    return [rng.permutation(np.concatenate(piece)) for piece in zip(*pieces, strict=True)]


def _equal_shards(
    rng: np.random.Generator, groups: list[np.ndarray], num_workers: int, alpha: float
) -> list[np.ndarray]:
    """Let the workers take turns to draw a label from their own q ~ Dirichlet(α), and take one of its examples."""
    shape = num_workers, len(groups)
    # log Gamma(α) = log Gamma(α + 1) + log(U)/α, which does not underflow for a small α
    log_weights = np.log(rng.gamma(alpha + 1, size=shape)) - rng.exponential(size=shape) / alpha
    left = np.array([len(group) for group in groups])
    labels = np.empty(left.sum(), np.int64)  # turn t is that of worker t mod n
    done = 0
    while done < len(labels):
        # the draws hold until a label is used up; few of them are made in vain
        available = np.flatnonzero(left)
        count = min(len(labels) - done, max(64, left[available].min()))
        logs = log_weights[np.ix_((done + np.arange(min(count, num_workers))) % num_workers, available)]
        # the labels divide a worker's interval by its q, and each of its turns picks a point in that
        ends = np.exp(logs - logs.max(axis=1, keepdims=True)).cumsum(axis=1)
        points = rng.random((-(-count // len(ends)), len(ends), 1)) * ends[:, -1:]
        drawn = available[np.count_nonzero(points > ends, axis=2).ravel()[:count]]
        is_over = np.bincount(drawn, minlength=len(left)) > left
        num_valid = min(
            (np.flatnonzero(drawn == label)[left[label]] for label in np.flatnonzero(is_over)), default=len(drawn)
        )
        labels[done : done + num_valid] = drawn[:num_valid]
        left -= np.bincount(drawn[:num_valid], minlength=len(left))
        done += num_valid

    examples = np.empty_like(labels)
    examples[np.argsort(labels, kind="stable")] = np.concatenate(groups)
    return [rng.permutation(examples[worker::num_workers]) for worker in range(num_workers)]


def labels_of(dataset: Dataset, split: str) -> np.ndarray:
    """Return the `labels` [m] by which `partition` splits a data set's training part."""
    if split != "by_worker":
        return dataset.train_targets
    if dataset.workers is None:
        raise ValueError(f"split = 'by_worker' needs labels, or a column 'worker' in {dataset.name}. {NAME_OWNERS}")
    return dataset.workers


def owners_of_test_examples(dataset: Dataset) -> np.ndarray | None:
    """Return the worker that "by_worker" gives the owner of each test example: int32[k], -1 for an unknown one."""
    if dataset.workers is None or dataset.test_workers is None:
        return None
    if np.shape(dataset.test_workers) != dataset.test_inputs.shape[:1]:
        raise ValueError(
            f"dataset.test_workers has shape {list(np.shape(dataset.test_workers))}; it must have an owner for each of "
            f"the {len(dataset.test_inputs)} test examples, or be None"
        )
    ids = np.unique(dataset.workers)
    return np.where(np.isin(dataset.test_workers, ids), np.searchsorted(ids, dataset.test_workers), -1).astype(np.int32)


def by_owners(function: Callable[Given, Made]) -> Callable[Given, Made]:
    """Decorate a function so that `split="auto"` is "by_worker" if a `Dataset` has owners, else "iid"."""

    @wraps(function)
    def call(*args: Given.args, **keywords: Given.kwargs) -> Made:
        if keywords.get("split", "auto") == "auto":
            datasets = [value for value in (*args, *keywords.values()) if isinstance(value, Dataset)]
            keywords["split"] = "by_worker" if any(each.workers is not None for each in datasets) else "iid"
        return function(*args, **keywords)

    return call


def count(examples: PyTree, name: str = "examples") -> int:
    """Return the number of examples m, the length of the first axis of all leaves.

    Raise an error if the lengths differ.
    """
    arguments.numeric(name, examples)  # do not read the values, which may be on disk
    shapes = {name + jax.tree_util.keystr(path): np.shape(leaf) for path, leaf in jax.tree.leaves_with_path(examples)}
    lengths = {shape[0] if shape else 0 for shape in shapes.values()}
    if len(lengths) != 1 or 0 in lengths:
        listing = ", ".join(f"{where} of shape {list(shape)}" for where, shape in shapes.items())
        raise ValueError(f"{listing or f'{name} is empty'}; all leaves must be [m, ...] with the same m >= 1")
    return lengths.pop()


def check_batch_size(batch_size: Any, num_examples: int, num_workers: int) -> int:
    """Return `batch_size` after checking that it is in [1, m].

    Batches are drawn with replacement, so a shard may be smaller than a batch.
    """
    if num_workers > num_examples:
        raise ValueError(
            f"num_workers = {num_workers} is out of range; there are only {num_examples} training examples"
        )
    return arguments.integer("batch_size", batch_size, low=1, high=num_examples)


def _check_labels(labels: Any, num_examples: int, split: str) -> np.ndarray:
    if labels is None:
        raise ValueError(f"labels = None with split = {split!r}; it must be the integer label of each example")
    label = arguments.array("labels", labels)
    if label.shape != (num_examples,) or not np.issubdtype(label.dtype, np.integer):
        raise ValueError(
            f"labels has shape {list(label.shape)} and dtype {label.dtype}; it must be integers of shape "
            f"[{num_examples}]"
        )
    return label
