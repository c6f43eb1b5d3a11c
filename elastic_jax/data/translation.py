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
"""Maximum number of pairs from which the tokens are learnt, spread evenly over the training part."""
AT_ONCE = 10_000
"""Number of pairs encoded at a time, because Python lists of tokens need ten times the memory of rows."""


class Translation(NamedTuple):
    """Pairs of sentences, as tokens and as text."""

    dataset: Dataset
    """Rows int32[m, s] and int32[m, t], targets with `END`; `num_classes` is the number of tokens."""
    subwords: Subwords
    """The vocabulary, which converts between text and tokens."""
    train: list[Pair]
    """The pair of each training row."""
    test: list[Pair]
    """The pair of each test row."""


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
    """Load sentence pairs with a vocabulary learnt from the training part, which is saved in the folder of the file.

    Args:
        name: "help_en_de", LibreOffice's help from English to German, which `fetch` downloads; or the path of a file in
            the format of `pairs`; or a folder with published files of WMT's news translation tasks, see `wmt`.
        root: the folder with the data sets, or with the files of this one; default $ELASTIC_JAX_DATA, or
            ~/.cache/elastic_jax.
        num_subwords: V, number of tokens, in [8, 65536]. They are learnt from all training pairs, regardless of
            `num_train`, or from 500,000 evenly spread ones if there are more.
        max_length: >= 2, in tokens. Pairs with a longer source, or a longer target including `END`, are left out, also
            from the test set.
        num_train: >= 1, maximum number of training pairs; None: all.
        num_test: >= 1, maximum number of test pairs; None: all.
        languages: of source and target, as in the file names of WMT; only for such a folder.
        test_set: the start of the name of a WMT test set, e.g. "newstest2014"; None: the newest. Only for such a
            folder.

    Raises:
        ImportError: if sentencepiece is missing; the message says how to install it.
        FileNotFoundError: if the file, or the texts in the folder, do not exist.
        TypeError, ValueError: naming the argument, its value and its range, or the line that is not a pair.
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
    """int32[k, t] for each part of the pairs, as long as the longest row of the part."""
    targets: list[np.ndarray]


def _encode_short_pairs(side: Sequence[Pair], vocabulary: Subwords, max_length: int, limit: int | None) -> _Encoded:
    """Return the first `limit` pairs that are not longer than `max_length`, see `load_translation`."""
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
