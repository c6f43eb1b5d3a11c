"""Load sentence pairs as rows of tokens for `problems.transformer`."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple, cast

import numpy as np

from elastic_jax._core import arguments
from elastic_jax.data import help_pages, pairs, stand_ins, subwords, wmt
from elastic_jax.data.dataset import Dataset, check_limit, default_root, fetch_hint, find_file
from elastic_jax.data.help_pages import Pair
from elastic_jax.data.subwords import Subwords

HELP = "help_en_de"
MOST_LEARNT = 500_000
"""Maximum number of pairs from which the vocabulary is learnt.

The pairs are spread evenly over the training part.
"""
AT_ONCE = 10_000
"""Number of pairs encoded at a time.

Python lists of tokens need ten times the memory of rows.
"""


class Translation(NamedTuple):
    """Pairs of sentences, as tokens and as text."""

    dataset: Dataset
    """The sources int32[m, s] and the targets int32[m, t], which end with `END`.

    `num_classes` is the size of the vocabulary.
    """
    subwords: Subwords
    """The vocabulary, which converts between text and tokens."""
    train: list[Pair]
    """The sentence pair of each training row, as text."""
    test: list[Pair]
    """The sentence pair of each test row, as text."""


def _random_translation(
    name: Any, num_subwords: int, max_length: int, num_train: Any, num_test: Any, **_: Any
) -> Translation | None:
    """Return as many random pairs as the help pages have with the default arguments."""
    if name != HELP:
        return None
    vocabulary = stand_ins.Numbers(num_subwords)
    counts = zip((num_train, num_test), (30_103, 1_963), strict=True)
    train, test = (stand_ins.tokens((min(limit or whole, whole), max_length), num_subwords) for limit, whole in counts)
    pairs = ([Pair("", text, text) for text in vocabulary.decode(rows)] for rows in (train, test))
    return Translation(Dataset(HELP, train, train, test, test, num_subwords), cast(Subwords, vocabulary), *pairs)


@stand_ins.in_dry_runs(_random_translation)
def load_translation(
    name: str | os.PathLike[str] = HELP,
    root: str | os.PathLike[str] | None = None,
    *,
    num_subwords: int = 4000,
    max_length: int = 64,
    num_train: int | None = None,
    num_test: int | None = None,
    languages: tuple[str, str] = ("en", "de"),
    test_set: str | None = None,
) -> Translation:
    """Load sentence pairs as tokens, with a vocabulary learnt from the training part.

    The vocabulary is saved in the folder of the file.

    Args:
        name: "help_en_de", the path of a file in the format of `pairs`, or a folder
            with published files of WMT's news translation tasks (see `wmt`).
            "help_en_de" is LibreOffice's help from English to German, which `fetch`
            downloads.
        root: the folder with the data sets, or with the files of this data set.
            Defaults to $ELASTIC_JAX_DATA, or else ~/.cache/elastic_jax.
        num_subwords: the size V of the vocabulary, in [8, 65536]. The vocabulary is
            learnt from all training pairs, regardless of `num_train`. If there are more
            than 500,000 pairs, it is learnt from that many, spread evenly.
        max_length: the maximum length of a sentence in tokens, >= 2. A pair is left out
            if its source is longer, or if its target is longer including `END`. This
            also applies to the test set.
        num_train: the maximum number of training pairs, >= 1, or None for all.
        num_test: the maximum number of test pairs, >= 1, or None for all.
        languages: the source and the target language, as in the file names of WMT. Only
            for a WMT folder.
        test_set: the start of the name of a WMT test set, e.g. "newstest2014", or None
            for the newest. Only for a WMT folder.

    Raises:
        ImportError: if sentencepiece is missing. The message says how to install it.
        FileNotFoundError: if the file, or the texts in the folder, do not exist.
        TypeError, ValueError: if an argument is invalid, or a line is not a pair. The
            message names the argument, its value and its range, or the line.
    """
    num_subwords = arguments.integer("num_subwords", num_subwords, low=8, high=1 << 16)
    max_length = arguments.integer("max_length", max_length, low=2)
    limits = check_limit("num_train", num_train), check_limit("num_test", num_test)

    root = default_root(root)
    kinds = "a file of pairs or a folder with files of WMT"
    path = find_file(name, root, HELP, help_pages.PAIRS, kinds, is_found=Path.exists)
    if path.is_dir():
        folder = path
        split = wmt.load(path, _check_wmt_arguments(languages, test_set), test_set)
    else:
        folder = path.parent
        split = pairs.load(path, fetch_hint(HELP, root) if name == HELP else "replace the file")

    sampled_pairs = split.train[:: math.ceil(len(split.train) / MOST_LEARNT)]
    vocabulary = subwords.cached(
        [text for pair in sampled_pairs for text in (pair.source, pair.target)], num_subwords, folder
    )
    train, test = (
        _encode_short_pairs(side, vocabulary, max_length, limit) for side, limit in zip(split, limits, strict=True)
    )
    for part_name, side in (("training", train), ("test", test)):
        if not side.pairs:
            raise ValueError(f"max_length = {max_length} leaves no {part_name} pairs of {path}; it must be larger")

    inputs, test_inputs = _pad_and_concatenate(train.sources, test.sources)
    targets, test_targets = _pad_and_concatenate(train.targets, test.targets)
    title = name if name == HELP else path.stem
    dataset = Dataset(str(title), inputs, targets, test_inputs, test_targets, len(vocabulary))
    return Translation(dataset, vocabulary, train.pairs, test.pairs)


def _check_wmt_arguments(languages: tuple[str, str], test_set: str | None) -> tuple[str, str]:
    """Return the languages, after checking them and the name of the test set."""
    if not isinstance(test_set, str | None):
        raise TypeError(f"test_set = {test_set!r}; it must be the start of the name of a test set, e.g. 'newstest2014'")
    if (
        isinstance(languages, (tuple, list))
        and len(languages) == 2
        and all(isinstance(code, str) for code in languages)
    ):
        return languages[0], languages[1]
    raise TypeError(f"languages = {languages!r}; it must be the languages of source and target, e.g. ('en', 'de')")


class _Encoded(NamedTuple):
    """The pairs that are short enough, and their tokens."""

    pairs: list[Pair]
    sources: list[np.ndarray]
    """int32[k, t] for each block of pairs, padded to the longest row of the block."""
    targets: list[np.ndarray]


def _encode_short_pairs(side: Sequence[Pair], vocabulary: Subwords, max_length: int, limit: int | None) -> _Encoded:
    """Encode the first `limit` pairs that fit `max_length`, see `load_translation`."""
    encoded = _Encoded([], [], [])
    for start in range(0, len(side), AT_ONCE):
        part = side[start : start + AT_ONCE]
        sources = vocabulary.encode([pair.source for pair in part], has_end=False)
        targets = vocabulary.encode([pair.target for pair in part], has_end=True)
        longest = np.maximum(list(map(len, sources)), list(map(len, targets)))
        num_needed = None if limit is None else limit - len(encoded.pairs)
        chosen = np.flatnonzero(longest <= max_length)[:num_needed]
        if len(chosen):
            encoded.pairs.extend(part[index] for index in chosen)
            for parts, tokens in ((encoded.sources, sources), (encoded.targets, targets)):
                sequences = [tokens[index] for index in chosen]
                parts.append(subwords.rows(sequences, max(map(len, sequences))))
        if len(encoded.pairs) == limit:
            break
    return encoded


def _pad_and_concatenate(*sides: list[np.ndarray]) -> list[np.ndarray]:
    """Concatenate the parts of each side, and pad all rows to the longest one."""
    length = max(part.shape[1] for parts in sides for part in parts)
    padded = [[np.pad(part, ((0, 0), (0, length - part.shape[1]))) for part in parts] for parts in sides]
    return [np.concatenate(parts) for parts in padded]
