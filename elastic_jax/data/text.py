"""Load a text as windows of tokens for `problems.language_model`."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import Any, NamedTuple, cast

import numpy as np

from elastic_jax._core import arguments
from elastic_jax._io import files, texts
from elastic_jax.data import dictionary, stand_ins, subwords
from elastic_jax.data.dataset import Dataset, check_limit, default_root, find_file
from elastic_jax.data.subwords import Subwords

GCIDE = "gcide"
BLOCK, EVERY = 16, 20
"""The last of every 20 blocks of 16 windows is held out.

The test windows are therefore spread over the whole text.
"""
MOST_LEARNT = 4_000_000
"""Number of characters from which the vocabulary is learnt.

They are taken from lines that are spread evenly over the text.
"""


class Text(NamedTuple):
    """A text in windows, with its vocabulary."""

    dataset: Dataset
    """The windows, int32[m, length].

    The targets are the inputs shifted by one token. `num_classes` is the size of the
    vocabulary.
    """
    subwords: Subwords
    """The vocabulary, which converts between text and tokens."""
    characters_per_token: float
    """Mean number of characters per token, over the whole text.

    Divide a loss per token by this number to get the loss per character, which can be
    compared between vocabularies.
    """


def _random_text(name: Any, num_subwords: int, root: Any, **sizes: Any) -> Text | None:
    """Return as many random tokens as the dictionary has with 4,000 subwords."""
    del root
    if name != GCIDE:
        return None
    dataset = from_tokens(stand_ins.tokens((11_300_000,), num_subwords), num_tokens=num_subwords, **sizes)
    return Text(dataset._replace(name=GCIDE), cast(Subwords, stand_ins.Numbers(num_subwords)), 2.76)


@stand_ins.in_dry_runs(_random_text)
def load_text(
    name: str | os.PathLike[str] = GCIDE,
    root: str | os.PathLike[str] | None = None,
    *,
    num_subwords: int = 4000,
    length: int = 64,
    num_train: int | None = None,
    num_test: int | None = None,
) -> Text:
    """Load a text as windows of tokens, with a vocabulary learnt from the text.

    The vocabulary and the encoded text are saved in the folder of the file.

    Args:
        name: "gcide", or the path of any text file, in any common encoding, compressed
            or not. "gcide" is an English dictionary with 31 million characters, which
            `fetch` downloads.
        root: the folder with the data sets. Defaults to $ELASTIC_JAX_DATA, or else
            ~/.cache/elastic_jax.
        num_subwords: the size V of the vocabulary, in [8, 65536]. The vocabulary is
            smaller if the text is too short.
        length: the number of tokens per window, >= 1.
        num_train: the maximum number of training windows, >= 1, or None for all. The
            windows are spread over the text.
        num_test: the maximum number of test windows, >= 1, or None for all.

    Raises:
        ImportError: if sentencepiece is missing. The message says how to install it.
        FileNotFoundError: if the file does not exist.
        TypeError, ValueError: if the text is too short, or if an argument is invalid.
            The message names the argument, its value and its range.
    """
    num_subwords = arguments.integer("num_subwords", num_subwords, low=8, high=1 << 16)
    length = arguments.positive_integer("length", length)
    limits = check_limit("num_train", num_train), check_limit("num_test", num_test)

    path = find_file(name, default_root(root), GCIDE, dictionary.TEXT, "a text file")
    lines = [line for line in texts.read(path).splitlines() if line.strip()]
    if not lines:
        raise ValueError(f"{path} is empty; it must hold a text")

    num_characters = sum(map(len, lines)) + len(lines)
    sampled_lines = lines[:: 1 + num_characters // MOST_LEARNT]
    vocabulary = subwords.cached(
        sampled_lines, num_subwords, path.parent, may_be_fewer=True, most_characters=MOST_LEARNT
    )
    tokens = _encode_cached(lines, vocabulary, num_subwords, path.parent)
    title = str(name if name == GCIDE else path.stem)
    dataset = _cut_into_windows(
        tokens, limits, title=title, source=str(path), num_tokens=len(vocabulary), length=length
    )
    return Text(dataset, vocabulary, num_characters / len(tokens))


def from_tokens(
    tokens: Any, *, num_tokens: int, length: int = 64, num_train: int | None = None, num_test: int | None = None
) -> Dataset:
    """Cut a text that you encoded with another tokenizer into windows.

    The last 16 of every 320 windows are held out for testing.

    Args:
        tokens: the whole text, int[m]. From a `numpy.memmap`, only the chosen windows
            are read.
        num_tokens: the size V of the vocabulary. Tokens must be in [0, V).
        length: the number of tokens per window, >= 1.
        num_train: the maximum number of training windows, >= 1, or None for all. The
            windows are spread over the text.
        num_test: the maximum number of test windows, >= 1, or None for all.

    Returns:
        A data set for `problems.language_model` or `problems.supervised`. The inputs
        are int32[m, length], and the targets are the same windows shifted by one token.

    Raises:
        TypeError, ValueError: if the text is too short, or if an argument is invalid.
            The message names the argument, its value and its range.

    Example:
        >>> import numpy as np
        >>> from elastic_jax import data
        >>> dataset = data.from_tokens(np.arange(5000) % 10, num_tokens=10, length=8, num_train=100)
        >>> print(dataset.train_inputs.shape, dataset.train_inputs[0], dataset.train_targets[0])
        (100, 8) [0 1 2 3 4 5 6 7] [1 2 3 4 5 6 7 8]
    """
    token_array = arguments.array("tokens", tokens)
    if token_array.ndim != 1 or token_array.dtype.kind not in "iu":
        raise ValueError(f"tokens = {arguments.describe(token_array)}; it must be a vector of integers, the whole text")
    num_tokens = arguments.integer("num_tokens", num_tokens, low=2, high=2**31 - 1)
    limits = check_limit("num_train", num_train), check_limit("num_test", num_test)
    length = arguments.positive_integer("length", length)
    dataset = _cut_into_windows(
        token_array, limits, title="text", source="tokens", num_tokens=num_tokens, length=length
    )
    for rows in dataset[1:5]:
        if rows.min() < 0 or rows.max() >= num_tokens:
            raise ValueError(
                f"tokens are from {rows.min()} to {rows.max()}; they must be in [0, {num_tokens - 1}], below num_tokens"
            )
    return dataset


def _cut_into_windows(
    tokens: np.ndarray,
    limits: tuple[int | None, int | None],
    *,
    title: str,
    source: str,
    num_tokens: int,
    length: int,
) -> Dataset:
    """Return the training and test windows, at most `limits` of each.

    Errors refer to the text as `source`.
    """
    num_rows = (len(tokens) - 1) // length
    if num_rows <= BLOCK * (EVERY - 1):
        raise ValueError(
            f"{source} has {len(tokens)} tokens, {max(num_rows, 0)} windows of {length}; it must have more than "
            f"{BLOCK * (EVERY - 1)} windows: use a longer text or a smaller length"
        )

    inputs, targets = (tokens[start : start + num_rows * length].reshape(num_rows, length) for start in (0, 1))
    is_test = np.arange(num_rows) // BLOCK % EVERY == EVERY - 1
    part_indices = [
        _subsample_evenly(np.flatnonzero(mask), limit) for mask, limit in zip((~is_test, is_test), limits, strict=True)
    ]
    train, test = ([rows[indices].astype(np.int32) for rows in (inputs, targets)] for indices in part_indices)
    return Dataset(title, train[0], train[1], test[0], test[1], num_tokens)


def _encode_cached(lines: list[str], vocabulary: Subwords, num_subwords: int, folder: Path) -> np.ndarray:
    """Return the tokens of all lines in one uint16 array, with `END` after each line.

    The tokens are read from `folder` if they were saved there.
    """
    text_hash = hashlib.sha256("\n".join(lines).encode()).hexdigest()
    path = folder / f"tokens_{num_subwords}_{text_hash[:12]}.npy"
    if path.is_file():
        return np.asarray(np.load(path, allow_pickle=False))
    tokens = vocabulary.stream(lines)
    if os.access(folder, os.W_OK):
        files.write_shared(path, lambda draft: np.save(draft, tokens))
    return tokens


def _subsample_evenly(numbers: np.ndarray, limit: int | None) -> np.ndarray:
    """Return `limit` of the numbers, evenly spread."""
    if limit is None or limit >= len(numbers):
        return numbers
    return numbers[np.arange(limit) * len(numbers) // limit]
