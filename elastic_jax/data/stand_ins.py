"""Random data with the shapes of a published data set.

A dry run uses these data, so that it does not need a download.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, TypeVar, cast

import numpy as np

from elastic_jax._core import descriptions
from elastic_jax.data import checksums
from elastic_jax.data.dataset import Dataset

Load = TypeVar("Load", bound=Callable[..., Any])

IMAGES = {
    "mnist": (60_000, (28, 28, 1), 10),
    "fashion_mnist": (60_000, (28, 28, 1), 10),
    "cifar10": (50_000, (32, 32, 3), 10),
    "cifar100": (50_000, (32, 32, 3), 100),
}
"""The number of training examples, image shape and number of classes, by name.

Each data set has 10,000 test examples.
"""


_allowed: list[set[str]] = []


@contextmanager
def allowed() -> Iterator[set[str]]:
    """Replace missing data sets by random data within this context.

    Yield the set of the names that were replaced.
    """
    _allowed.append(set())
    try:
        yield _allowed[-1]
    finally:
        _allowed.pop()


def in_dry_runs(make: Callable[..., Any]) -> Callable[[Load], Load]:
    """Return a decorator that lets a loader substitute data in a dry run.

    If a file is missing, the loader returns `make(**its arguments)`, unless that result
    is None.
    """

    def decorate(load: Load) -> Load:
        @functools.wraps(load)
        def load_or_substitute(*args: Any, **kwargs: Any) -> Any:
            try:
                return load(*args, **kwargs)
            except FileNotFoundError:
                given = descriptions.bind_arguments(inspect.signature(load), args, kwargs)
                stand_in = make(**given) if _allowed else None
                if stand_in is None:
                    raise
                _allowed[-1].add(given["name"])
                return stand_in

        return cast(Load, load_or_substitute)

    return decorate


def dataset(name: Any, **_: Any) -> Dataset | None:
    """Return random examples for an image data set or a LIBSVM data set, else None."""
    random = np.random.default_rng(0)
    if name in IMAGES:
        num_train, shape, num_classes = IMAGES[name]
        inputs: Any = random.integers(256, size=(num_train + 10_000, *shape), dtype=np.uint8)
    elif published := checksums.LIBSVM.get(name):
        total = sum(published.num_examples)
        num_classes = 2
        num_train = published.num_examples[0] if len(published.num_examples) > 1 else total - total // 5
        inputs = (random.random((total, published.num_features), np.float32) < 0.1).astype(np.float32)
    else:
        return None
    labels = np.arange(len(inputs), dtype=np.int32) % num_classes
    return Dataset(name, inputs[:num_train], labels[:num_train], inputs[num_train:], labels[num_train:], num_classes)


def tokens(shape: tuple[int, ...], num_subwords: int) -> np.ndarray:
    """Return random tokens int32[shape] that exclude the four special tokens."""
    return np.random.default_rng(0).integers(4, num_subwords, size=shape, dtype=np.int32)


@dataclass(frozen=True)
class Numbers:
    """A vocabulary in which each token is written as its number."""

    num_subwords: int

    def __len__(self) -> int:
        return self.num_subwords

    def decode(self, rows: np.ndarray) -> list[str]:
        """Return the texts of rows int[m, t]."""
        return [" ".join(map(str, row)) for row in rows.tolist()]
