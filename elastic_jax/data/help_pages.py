"""Extract English–German sentence pairs from the help pages of LibreOffice.

Both languages have the same pages, generated from one source. A paragraph or heading is `<p id=...>` or `<h1 id=...>`
with the same id in both languages; a few do not have an id. If all tags and ids of a page are in the same order,
elements in the same position form a pair. If a language sorts its sections differently, elements whose id occurs once
on each side form a pair.

The sentences come from software manuals, with a small vocabulary and many repetitions. The format is like that of WMT,
but the task is much easier.
"""

from __future__ import annotations

import html
import re
import unicodedata
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ENGLISH = "en-US"
GERMAN = "de"
PAIRS = "pairs.tsv"
"""Name of the output file: page, English and German, separated by tabs, one pair per line."""
MIN_PAGES, MIN_PAIRS = 2000, 25_000
"""Minimum numbers, to detect a change of the pages: LibreOffice 7.4 gives 2,559 and 32,737, 25.2 gives 2,724 and
35,677."""
MAX_WORDS = 40
MAX_RATIO = 3.0
"""Maximum ratio of the number of characters of the longer and the shorter side."""

_BLOCK = re.compile(r"<(p|h[1-6])\b([^>]*)>(.*?)</\1>", re.DOTALL)
_END = re.compile(r'<div id="(?:SearchFrame|DonationFrame)"|<footer\b')  # depends on the version of LibreOffice
_ID = re.compile(r'\bid="([^"]*)"')
_CODE = re.compile(r'\bclass="[^"]*code[^"]*"')
_TAG = re.compile(r"<[^>]*>")
_INVISIBLE = re.compile("[\u00ad\u200b-\u200f\u2060\ufeff]")


class Pair(NamedTuple):
    """A sentence and its translation."""

    page: str
    source: str
    target: str


class Block(NamedTuple):
    """A paragraph or a heading."""

    tag: str
    id: str | None
    text: str
    """The cleaned text; empty for program code."""


def write(content: Path, folder: Path) -> None:
    """Write `PAIRS` into `folder`, from the folder `help` of the packages, which has one subfolder per language.

    Raises:
        FileNotFoundError: if a language is missing.
        ValueError: if there are fewer pages or pairs than the minimum.
    """
    pairs = list(raw_pairs(content))
    num_pages = len({pair.page for pair in pairs})
    kept = cleaned(pairs)
    if num_pages < MIN_PAGES or len(kept) < MIN_PAIRS:
        raise ValueError(
            f"{content} has {num_pages} pages with {len(kept)} pairs, must be at least {MIN_PAGES} with {MIN_PAIRS}; "
            "the layout of the pages has changed"
        )
    lines = "".join("\t".join(pair) + "\n" for pair in kept)
    (folder / PAIRS).write_text(lines, encoding="utf-8", newline="\n")


def raw_pairs(content: Path) -> Iterator[Pair]:
    """Yield all pairs from pages that exist in both languages, sorted by the name of the page."""
    for language in (ENGLISH, GERMAN):
        if not (content / language).is_dir():
            raise FileNotFoundError(2, "no such folder", str(content / language))
    for path in sorted((content / ENGLISH).rglob("*.html")):
        name = path.relative_to(content / ENGLISH)
        other = content / GERMAN / name
        if other.is_file():
            texts = (file.read_text(encoding="utf-8") for file in (path, other))
            for source, target in aligned(*map(blocks, texts)):
                yield Pair(name.with_suffix("").as_posix(), source, target)


def blocks(page: str) -> list[Block]:
    """Return the paragraphs and headings in the main part of a page, in order."""
    begin = page.find('id="DisplayArea"')
    end = _END.search(page, max(begin, 0))
    if begin < 0 or end is None:
        return []
    return [
        Block(
            match[1],
            found[1] if (found := _ID.search(match[2])) else None,
            "" if _CODE.search(match[2]) else clean(match[3]),
        )
        for match in _BLOCK.finditer(page, begin, end.start())
    ]


def clean(markup: str) -> str:
    """Return the text of some HTML, without tags, entities and invisible characters, and with single blanks."""
    text = html.unescape(_TAG.sub("", markup))
    return " ".join(unicodedata.normalize("NFC", _INVISIBLE.sub("", text)).split())


def aligned(sources: list[Block], targets: list[Block]) -> list[tuple[str, str]]:
    """Return the matching pairs of texts of one page."""
    if [block[:2] for block in sources] == [block[:2] for block in targets]:
        return [(source.text, target.text) for source, target in zip(sources, targets, strict=True)]
    singles = [
        {id: block for block in side if (id := block.id) is not None and ids[id] == 1}
        for side in (sources, targets)
        for ids in [Counter(block.id for block in side)]
    ]
    return [
        (source.text, target.text)
        for id, source in singles[0].items()
        if (target := singles[1].get(id)) is not None and target.tag == source.tag
    ]


def cleaned(pairs: list[Pair]) -> list[Pair]:
    """Return the pairs that are sentences, one per English text, with the first page that contains it.

    A sentence pair has letters on both sides, at most `MAX_WORDS` words per side, and lengths within `MAX_RATIO`. The
    sides must differ, because identical ones are names or formulas. If there are several translations, the most
    frequent one is kept, or the first of equally frequent ones.
    """
    counts: dict[str, Counter[str]] = {}
    pages: dict[str, str] = {}
    for pair in pairs:
        if is_sentence(pair):
            counts.setdefault(pair.source, Counter())[pair.target] += 1
            pages.setdefault(pair.source, pair.page)
    # a Counter and its most_common keep equal counts in order of their first occurrence
    return [Pair(pages[source], source, targets.most_common(1)[0][0]) for source, targets in counts.items()]


def is_sentence(pair: Pair) -> bool:
    """Return True if a pair meets the conditions of `cleaned`."""
    source = pair.source
    target = pair.target
    lengths = sorted([len(source), len(target)])
    return (
        all(any(map(str.isalpha, side)) for side in (source, target))
        and all(len(side.split()) <= MAX_WORDS for side in (source, target))
        and lengths[1] <= MAX_RATIO * lengths[0]
        and source != target
    )
