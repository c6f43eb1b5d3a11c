"""Extract English–German sentence pairs from the help pages of LibreOffice.

Both languages have the same pages, generated from one source. A paragraph or heading is
an element `<p id=...>` or `<h1 id=...>`, with the same id in both languages. A few
elements do not have an id.

If all tags and ids of a page are in the same order in both languages, the elements in
the same position form a pair. If one language sorts its sections differently, the
elements whose id occurs once on each side form a pair.

The sentences come from software manuals, with a small vocabulary and many repetitions.
The format resembles WMT, but the task is much easier.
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
"""Name of the output file.

Each line holds the page, the English text and the German text, separated by tabs.
"""
MIN_PAGES, MIN_PAIRS = 2000, 25_000
"""Minimum numbers of pages and pairs, which detect a change in the help pages.

LibreOffice 7.4 gives 2,559 pages and 32,737 pairs. Version 25.2 gives 2,724 pages and
35,677 pairs.
"""
MAX_WORDS = 40
MAX_RATIO = 3.0
"""Maximum length ratio between the two sides of a pair, in characters."""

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
    """Write the file `PAIRS` into `folder`.

    `content` is the folder `help` of the packages, which has one subfolder per
    language.

    Raises:
        FileNotFoundError: if a language is missing.
        ValueError: if there are fewer pages or pairs than the minimum.
    """
    pairs = list(raw_pairs(content))
    num_pages = len({pair.page for pair in pairs})
    sentences = cleaned(pairs)
    if num_pages < MIN_PAGES or len(sentences) < MIN_PAIRS:
        raise ValueError(
            f"{content} has {num_pages} pages with {len(sentences)} pairs, must be at least {MIN_PAGES} "
            f"with {MIN_PAIRS}; the layout of the pages has changed"
        )
    lines = "".join("\t".join(pair) + "\n" for pair in sentences)
    (folder / PAIRS).write_text(lines, encoding="utf-8", newline="\n")


def raw_pairs(content: Path) -> Iterator[Pair]:
    """Yield all pairs from pages that exist in both languages, sorted by page name."""
    for language in (ENGLISH, GERMAN):
        if not (content / language).is_dir():
            raise FileNotFoundError(2, "no such folder", str(content / language))
    for path in sorted((content / ENGLISH).rglob("*.html")):
        name = path.relative_to(content / ENGLISH)
        german_path = content / GERMAN / name
        if german_path.is_file():
            texts = (file.read_text(encoding="utf-8") for file in (path, german_path))
            for source, target in aligned(*map(blocks, texts)):
                yield Pair(name.with_suffix("").as_posix(), source, target)


def blocks(page: str) -> list[Block]:
    """Return the paragraphs and headings in the main part of a page, in order."""
    begin = page.find('id="DisplayArea"')
    end = _END.search(page, max(begin, 0))
    if begin < 0 or end is None:
        return []

    page_blocks = []
    for tag, attributes, markup in _BLOCK.findall(page, begin, end.start()):
        id_match = _ID.search(attributes)
        text = "" if _CODE.search(attributes) else clean(markup)
        page_blocks.append(Block(tag, id_match[1] if id_match else None, text))
    return page_blocks


def clean(markup: str) -> str:
    """Return the plain text of some HTML.

    Tags and invisible characters are removed, entities are decoded, and words are
    separated by single blanks.
    """
    text = html.unescape(_TAG.sub("", markup))
    return " ".join(unicodedata.normalize("NFC", _INVISIBLE.sub("", text)).split())


def aligned(sources: list[Block], targets: list[Block]) -> list[tuple[str, str]]:
    """Return the matching pairs of texts of one page."""
    if [block[:2] for block in sources] == [block[:2] for block in targets]:
        return [(source.text, target.text) for source, target in zip(sources, targets, strict=True)]

    targets_by_id = _index_by_unique_id(targets)
    return [
        (source.text, targets_by_id[id].text)
        for id, source in _index_by_unique_id(sources).items()
        if id in targets_by_id and targets_by_id[id].tag == source.tag
    ]


def _index_by_unique_id(page_blocks: list[Block]) -> dict[str, Block]:
    counts = Counter(block.id for block in page_blocks)
    return {block.id: block for block in page_blocks if block.id is not None and counts[block.id] == 1}


def cleaned(pairs: list[Pair]) -> list[Pair]:
    """Return the pairs that are sentences, with one pair per English text.

    A sentence pair has letters on both sides, at most `MAX_WORDS` words per side, and a
    length ratio of at most `MAX_RATIO`. The two sides must differ, because identical
    sides are names or formulas.

    If an English text has several translations, the most frequent translation is kept.
    Ties go to the first. Each pair gets the first page that contains its English text.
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
    sides = (pair.source, pair.target)
    shorter, longer = sorted(map(len, sides))
    return (
        all(any(map(str.isalpha, side)) for side in sides)
        and all(len(side.split()) <= MAX_WORDS for side in sides)
        and longer <= MAX_RATIO * shorter
        and pair.source != pair.target
    )
