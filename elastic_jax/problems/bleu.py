"""The BLEU score of translations.

`sacrebleu` computes the score on plain text, with its default tokenisation, smoothing
and treatment of case.

Source: Papineni et al., BLEU, ACL 2002 (recalled); Post, A Call for Clarity in
Reporting BLEU Scores, WMT 2018, arXiv 1804.08771 (recalled).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

LONGEST = 200
"""Maximum number of characters of a wrong argument that an error shows."""


def corpus_bleu(outputs: Sequence[str], references: Sequence[str]) -> float:
    """Return the corpus BLEU in [0, 100] of all outputs, with one reference each.

    Args:
        outputs: the translations, as plain text instead of tokens.
        references: the reference translations, one per output.

    Raises:
        ImportError: if sacrebleu is missing. The message says how to install it.
        TypeError, ValueError: if the arguments are not lists of texts, or differ in
            length.
    """
    _check_texts("outputs", outputs)
    _check_texts("references", references)
    if len(outputs) != len(references) or not len(references):
        raise ValueError(
            f"outputs has {len(outputs)} texts, references {len(references)}; both must have the same number, >= 1"
        )
    return float(_load_bleu_metric().corpus_score(list(outputs), [list(references)]).score)


def signature() -> str:
    """Return the settings and version of `sacrebleu`, to report with a score."""
    metric = _load_bleu_metric()
    metric.corpus_score(["a b c d"], [["a b c d"]])  # the signature is only available after scoring
    return str(metric.get_signature())


def _check_texts(name: str, texts: Any) -> None:
    if not isinstance(texts, Sequence) or isinstance(texts, str) or not all(isinstance(text, str) for text in texts):
        preview = repr(texts)
        if len(preview) >= LONGEST:
            preview = f"{preview[:LONGEST]} ..."
        raise TypeError(f"{name} = {preview} is not a list of texts, such as ['one sentence', 'another']")


def _load_bleu_metric() -> Any:
    try:
        from sacrebleu.metrics.bleu import BLEU
    except ImportError as error:
        raise ImportError(
            "BLEU needs the package sacrebleu, which is not installed; install it with: pip install sacrebleu"
        ) from error
    return BLEU()
