"""Subword tokens from byte-pair encoding with `sentencepiece`.

Source and target language share one vocabulary.

Source: Sennrich, Haddow, Birch, Neural Machine Translation of Rare Words with Subword
Units, ACL 2016, arXiv 1508.07909 (recalled); Kudo, Richardson, SentencePiece, EMNLP
2018, arXiv 1808.06226 (recalled).

Departures: none. Text is not normalised, so decoding returns the text that was encoded.
The exceptions are blanks at the ends, repeated blanks, and characters that do not occur
in the training text.
"""

from __future__ import annotations

import hashlib
import io
import itertools
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from elastic_jax._io import files

PADDING, START, END, UNKNOWN = range(4)
"""The four special tokens.

The first three are as in `problems.sequences`. `UNKNOWN` stands for unknown characters.
"""


_LONGEST = 4192
"""Maximum length of a text in UTF-8 bytes. SentencePiece does not train on longer texts."""
_PIECE = re.compile(r"\S.{0,1045}\S(?!\S)|\S{1,1047}", re.DOTALL)
"""Matches a piece of a long text, made of whole words if possible.

A piece has at most `_LONGEST` / 4 characters, since a character has up to four bytes.
"""
_NEGLIGIBLE = 0.01
"""Fraction of all characters below which long texts are left out of the training."""
_WORDS = 500
"""Words per piece when long texts are encoded."""
STREAMED = 10_000
"""Number of texts encoded at a time.

Python lists of tokens need ten times the memory of arrays.
"""


class Subwords:
    """A vocabulary that encodes and decodes texts."""

    def __init__(self, model: bytes) -> None:
        """Create the vocabulary from the result of `train`.

        Raises:
            ValueError: if `model` is not a sentencepiece model, or does not start with
                the four special tokens.
        """
        try:
            self._processor = _import_sentencepiece().SentencePieceProcessor(model_proto=model)
        except RuntimeError as error:
            raise ValueError(f"this file of {len(model)} bytes is not a model of sentencepiece ({error})") from error
        special_tokens = tuple(getattr(self._processor, f"{name}_id")() for name in ("pad", "bos", "eos", "unk"))
        if special_tokens != (PADDING, START, END, UNKNOWN):
            raise ValueError(
                f"the model numbers padding, start, end and unknown {special_tokens}, must be (0, 1, 2, 3)"
            )

    def __len__(self) -> int:
        """Return the number of tokens, including the four special tokens."""
        return int(self._processor.get_piece_size())

    def encode(self, texts: Sequence[str], *, has_end: bool) -> list[list[int]]:
        """Return the tokens of each text, followed by `END` if `has_end`."""
        return self._processor.encode(list(texts), add_eos=has_end)

    def stream(self, texts: Sequence[str]) -> np.ndarray:
        """Return the tokens of all texts in one uint16 array, with `END` after each text."""
        pieces = [piece for text in texts for piece in _split_for_encoding(text)]
        parts = [pieces[start : start + STREAMED] for start in range(0, len(pieces), STREAMED)]
        rows = (row for part in parts for row in self.encode([text for text, _ in part], has_end=True))
        # Every piece is encoded with `END`, but only the last piece of a text keeps it.
        return np.concatenate(
            [
                np.asarray(row if is_last else row[:-1], np.uint16)
                for row, (_, is_last) in zip(rows, pieces, strict=True)
            ]
        )

    def decode(self, rows: np.ndarray) -> list[str]:
        """Return the texts of rows int[m, t], up to the first `END` or `PADDING`."""
        words = [list(itertools.takewhile(lambda token: token not in (END, PADDING), row.tolist())) for row in rows]
        return self._processor.decode(words)


def rows(tokens: Sequence[Sequence[int]], length: int) -> np.ndarray:
    """Return lists of at most `length` tokens as int32[m, length], followed by `PADDING`."""
    padded = np.full((len(tokens), length), PADDING, np.int32)
    for row, sequence in zip(padded, tokens, strict=True):
        row[: len(sequence)] = sequence
    return padded


def cached(texts: Sequence[str], num_subwords: int, folder: Path, **options: Any) -> Subwords:
    """Return the vocabulary of `texts`, using `folder` as a cache.

    If the folder does not have the vocabulary, it is learnt, and saved if possible. The
    file name contains a hash of the texts, so other texts get another vocabulary.
    `options` are passed to `train`.
    """
    files.check_local("folder", folder)
    text_hash = hashlib.sha256("\n".join(texts).encode()).hexdigest()
    path = folder / f"bpe_{num_subwords}_{text_hash[:12]}.model"
    if path.is_file():
        return Subwords(path.read_bytes())
    model = train(texts, num_subwords, **options)
    if os.access(folder, os.W_OK):
        files.write_shared(path, lambda draft: draft.write_bytes(model))
    return Subwords(model)


def train(
    texts: Sequence[str], num_subwords: int, *, may_be_fewer: bool = False, most_characters: int | None = None
) -> bytes:
    """Learn a model with `num_subwords` tokens.

    The model depends only on the arguments.

    Args:
        texts: the training texts, of any length.
        num_subwords: the size V of the vocabulary.
        may_be_fewer: whether texts with too few pairs of symbols give a smaller model
            instead of an error.
        most_characters: about how many characters of long texts are read, spread
            evenly. None reads all characters.

    Raises:
        ImportError: if sentencepiece is missing. The message says how to install it.
        ValueError: if the texts have more different characters than tokens, or too few
            pairs of symbols.
    """
    model = io.BytesIO()
    try:
        _import_sentencepiece().SentencePieceTrainer.train(
            sentence_iterator=iter(_split_for_training(texts, most_characters)),
            model_writer=model,
            model_type="bpe",
            vocab_size=num_subwords,
            hard_vocab_limit=not may_be_fewer,
            character_coverage=1.0,
            normalization_rule_name="identity",
            pad_id=PADDING,
            bos_id=START,
            eos_id=END,
            unk_id=UNKNOWN,
            shuffle_input_sentence=False,
            num_threads=1,
            minloglevel=2,
        )
    except RuntimeError as error:
        reason = str(error).strip().splitlines()[-1]
        raise ValueError(f"num_subwords = {num_subwords} does not fit {len(texts)} texts: {reason}") from error
    return model.getvalue()


def _split_for_encoding(text: str) -> list[tuple[str, bool]]:
    """Split a long text into pieces, each with a flag that marks the last piece.

    The pieces are encoded faster than the whole text, and give the same tokens.
    """
    if len(text) <= _LONGEST:
        return [(text, True)]
    words = text.split(" ")
    starts = range(0, len(words), _WORDS)
    return [(" ".join(words[start : start + _WORDS]), start == starts[-1]) for start in starts]


def _split_for_training(texts: Sequence[str], most_characters: int | None) -> Sequence[str]:
    """Return the texts, split into pieces if too much of them exceeds `_LONGEST`."""
    is_long = [4 * len(text) > _LONGEST and len(text.encode(errors="replace")) > _LONGEST for text in texts]
    num_characters = sum(map(len, texts))
    if sum(map(len, itertools.compress(texts, is_long))) <= _NEGLIGIBLE * num_characters:
        return texts

    pieces = [
        piece
        for text, needs_split in zip(texts, is_long, strict=True)
        for piece in (_PIECE.findall(text) if needs_split else [text])
    ]
    stride = 1 + num_characters // most_characters if most_characters else 1
    return pieces[::stride]


def _import_sentencepiece() -> Any:
    try:
        import sentencepiece
    except ImportError as error:
        raise ImportError(
            "tokens of text need the package sentencepiece, which is not installed; install it with: "
            "pip install sentencepiece"
        ) from error
    return sentencepiece
