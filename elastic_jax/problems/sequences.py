"""The format of token sequences for the transformers, and synthetic tasks.

A sequence is a row of int32 tokens. It starts with words, which are
numbers >= `FIRST_WORD`. In targets, `END` follows. `PADDING` fills the row up to the
common length.

Real pairs of sequences have the same format. They are a `data.Dataset` with such rows
as inputs and targets. Its `num_classes` is the number of tokens, including `PADDING`,
`START` and `END`.
"""

from __future__ import annotations

import numpy as np

from elastic_jax import data
from elastic_jax._core import arguments, limits

PADDING = 0
START = 1
"""The decoder's input before the first word; it never occurs in a row."""
END = 2
FIRST_WORD = 3


def copying(
    *, num_words: int = 13, max_length: int = 8, num_train: int = 2048, num_test: int = 256, seed: int = 0
) -> data.Dataset:
    """Return a synthetic task in which the target is a copy of the source.

    Words are uniformly random, and lengths are uniform on {1, ..., max_length}.

    Args:
        num_words: the number of different words, >= 1. There are 3 more tokens than
            words.
        max_length: the maximum number of words in a sequence, >= 1.
        num_train: the number of training pairs, >= 1.
        num_test: the number of test pairs, >= 1.
        seed: the random seed of the words and lengths, >= 0.
    """
    return _copy_or_reverse_task("copying", 1, num_words, max_length, num_train, num_test, seed)


def reversal(
    *, num_words: int = 13, max_length: int = 8, num_train: int = 2048, num_test: int = 256, seed: int = 0
) -> data.Dataset:
    """Return a synthetic task in which the target is the reversed source.

    The arguments are the same as for `copying`.
    """
    return _copy_or_reverse_task("reversal", -1, num_words, max_length, num_train, num_test, seed)


def chain(
    *, num_words: int = 13, length: int = 16, num_train: int = 2048, num_test: int = 256, seed: int = 0
) -> data.Dataset:
    """Return a synthetic language modelling task, drawn from a Markov chain.

    Each word has three successors, with the probabilities 0.7, 0.2 and 0.1. The input
    is a row without its last word, and the target is the row without its first word.
    The lowest possible loss is the entropy of a successor, 0.802 nats.

    Args:
        num_words: the number of different words, >= 3. There are 3 more tokens than
            words.
        length: the number of words per input, >= 1.
        num_train: the number of training rows, >= 1.
        num_test: the number of test rows, >= 1.
        seed: the random seed of the language and its rows, >= 0.
    """
    num_words = arguments.integer("num_words", num_words, low=len(SUCCESSORS), high=limits.MOST_IN_CHAIN)
    length = arguments.positive_integer("length", length)
    num_train = arguments.positive_integer("num_train", num_train)
    num_rows = num_train + arguments.positive_integer("num_test", num_test)
    rng = arguments.seeded_generator(seed)
    sizes = {"length": length, "num_train": num_train, "num_test": num_test}
    limits.check_memory(8 * num_rows * (length + 1), "the rows of tokens", sizes)

    successors = np.stack([rng.permutation(num_words)[: len(SUCCESSORS)].copy() for _ in range(num_words)])
    words = np.empty((num_rows, length + 1), np.int32)
    words[:, 0] = rng.integers(0, num_words, num_rows)
    for position in range(length):
        chosen = rng.choice(len(SUCCESSORS), num_rows, p=SUCCESSORS)
        words[:, position + 1] = successors[words[:, position], chosen]
    tokens = words + FIRST_WORD
    return _split_train_test("chain", tokens[:, :-1], tokens[:, 1:], num_train, num_words)


SUCCESSORS = (0.7, 0.2, 0.1)
"""Probabilities of a word's successors in `chain`."""


def check(dataset: data.Dataset) -> data.Dataset:
    """Return `dataset` with int32 rows.

    Raise an error unless its inputs and targets are rows of tokens below `num_classes`.
    """
    data.check(dataset)
    return dataset._replace(
        train_inputs=_check_token_rows(dataset, "train_inputs"),
        train_targets=_check_token_rows(dataset, "train_targets"),
        test_inputs=_check_token_rows(dataset, "test_inputs"),
        test_targets=_check_token_rows(dataset, "test_targets"),
    )


def lengths(rows: np.ndarray) -> np.ndarray:
    """Return the number of tokens in each row without padding: int[m, t] -> int32[m]."""
    return (rows != PADDING).sum(axis=1).astype(np.int32)


def _check_token_rows(dataset: data.Dataset, name: str) -> np.ndarray:
    tokens = np.asarray(getattr(dataset, name))
    if tokens.ndim != 2 or not tokens.size or not np.issubdtype(tokens.dtype, np.integer):
        raise ValueError(
            f"dataset.{name} has shape {tokens.shape} and dtype {tokens.dtype}; it must be rows of "
            "tokens, integers of shape [m, length] with m, length >= 1"
        )
    if tokens.min() < 0 or tokens.max() >= dataset.num_classes:
        raise ValueError(
            f"dataset.{name} has tokens from {tokens.min()} to {tokens.max()}; they must be in "
            f"[0, num_classes = {dataset.num_classes})"
        )
    return tokens.astype(np.int32)


def _copy_or_reverse_task(
    name: str, direction: int, num_words: int, max_length: int, num_train: int, num_test: int, seed: int
) -> data.Dataset:
    num_words = arguments.integer("num_words", num_words, low=1, high=limits.LARGEST - FIRST_WORD)
    max_length = arguments.positive_integer("max_length", max_length)
    num_train = arguments.positive_integer("num_train", num_train)
    num_rows = num_train + arguments.positive_integer("num_test", num_test)
    rng = arguments.seeded_generator(seed)
    size_arguments = {"max_length": max_length, "num_train": num_train, "num_test": num_test}
    limits.check_memory(12 * num_rows * max_length, "the rows of tokens", size_arguments)

    words = rng.integers(FIRST_WORD, FIRST_WORD + num_words, (num_rows, max_length)).astype(np.int32)
    sizes = rng.integers(1, max_length + 1, num_rows)
    sources = np.where(np.arange(max_length) < sizes[:, None], words, PADDING).astype(np.int32)
    targets = np.full((num_rows, max_length + 1), PADDING, np.int32)
    for source, target, size in zip(sources, targets, sizes, strict=True):
        target[:size] = source[:size][::direction]
        target[size] = END
    return _split_train_test(name, sources, targets, num_train, num_words)


def _split_train_test(
    name: str, inputs: np.ndarray, targets: np.ndarray, num_train: int, num_words: int
) -> data.Dataset:
    """Return a data set that trains on the first `num_train` rows, and tests on the rest."""
    train = slice(num_train)
    test = slice(num_train, None)
    return data.Dataset(name, inputs[train], targets[train], inputs[test], targets[test], FIRST_WORD + num_words)
