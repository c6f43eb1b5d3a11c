"""Read sentence pairs from the published files of WMT's news translation tasks.

A training text consists of two files with one sentence per line. Their names differ
only in the language at the end, as in europarl-v7.de-en.en and europarl-v7.de-en.de.

A test set has one of three forms:

- Since 2021, it is a single XML file, such as newstest2021.en-de.xml or
  wmttest2022.en-de.all.xml.
- An earlier test set can be two SGM files, such as newstest2014-ende-src.en.sgm and
  newstest2014-ende-ref.de.sgm.
- It can also be two files with one sentence per line, such as newstest2014.en and
  newstest2014.de.

All files may be in subfolders, as in the unpacked archives.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

from elastic_jax._io import files, texts
from elastic_jax._io.files import as_input
from elastic_jax.data.help_pages import Pair
from elastic_jax.data.pairs import Split

TEST = "newstest"
"""Start of the names of test sets up to 2021."""
_TESTS = (TEST, "wmttest", "generaltest")
"""Possible starts of the names of test sets."""
OTHER_FOLDERS = ("dev", "test")
"""Folders whose files are not used for training."""
PACKED = (".gz", ".bz2", ".xz")
"""File name extensions that can follow the language."""
_SEGMENT = re.compile(r"<seg\b[^>]*>(.*?)</seg>", re.DOTALL | re.IGNORECASE)


class Files(NamedTuple):
    """One text in two languages."""

    name: str
    source: Path
    target: Path
    """The file of the target language. Equals `source` if one file has both languages."""


def load(folder: Path, languages: tuple[str, str], test_set: str | None = None) -> Split:
    """Load all training texts of a folder, and one complete test set.

    The test set keeps its original order. The order of the training pairs is
    independent of their files, so you can use the first k pairs as a subset. Pairs with
    an empty side are left out.

    Args:
        folder: the folder with the files, which may be in subfolders.
        languages: the source and the target language as in the file names, e.g. ("en",
            "de").
        test_set: the start of the test set's name, e.g. "newstest2014", or None for the
            newest.

    Raises:
        FileNotFoundError: if there are no training texts, or the test set does not
            exist. The message names the expected files.
        ValueError: if two files have different numbers of lines, or all training pairs
            have an empty side.

    Example:
        >>> import tempfile
        >>> from pathlib import Path
        >>> from elastic_jax.data import wmt
        >>> folder = Path(tempfile.mkdtemp())
        >>> for text in ("news-commentary-v12.de-en", "newstest2014"):
        ...     _ = (folder / f"{text}.en").write_text("A house")
        ...     _ = (folder / f"{text}.de").write_text("Ein Haus")
        >>> wmt.load(folder, ("en", "de")).test
        [Pair(page='newstest2014', source='A house', target='Ein Haus')]
    """
    folder = files.expand_path(folder, "folder")
    source, target = languages
    training_files = [files for files in _find_plain_files(folder, languages) if _is_for_training(files, folder)]
    if not training_files:
        raise FileNotFoundError(
            f"{folder} has no training text: two files whose names differ only in their ends .{source} and "
            f".{target}, as in europarl-v7.de-en.en and europarl-v7.de-en.de"
        )

    tests = sorted([*_find_markup_files(folder, languages), *filter(_is_test, _find_plain_files(folder, languages))])
    matching_tests = [test for test in tests if test.name.startswith(test_set or "")]
    if not matching_tests:
        available = f"it has {', '.join(test.name for test in tests)}" if tests else "it has none"
        raise FileNotFoundError(
            f"{folder} has no test set {test_set or ''} from {source} to {target}, as in "
            f"{TEST}2014-ende-src.{source}.sgm with {TEST}2014-ende-ref.{target}.sgm, or in "
            f"{TEST}2021.{source}-{target}.xml; {available}"
        )

    train = sorted((pair for files in training_files for pair in _read_pairs(files)), key=_shuffle_key)
    if not train:
        raise ValueError(f"the training texts in {folder} do not have a line with a sentence in both languages")
    return Split(train, _read_pairs(matching_tests[-1]))


def _find_plain_files(folder: Path, languages: tuple[str, str]) -> list[Files]:
    """Return the files with one sentence per line, compressed or not."""
    source, target = languages
    pairs_of_files = []
    for path in sorted(folder.rglob("*")):
        compression_suffix = path.suffix if path.suffix in PACKED else ""
        name = path.name.removesuffix(compression_suffix)
        stem = name.removesuffix(f".{source}")
        target_path = path.with_name(f"{stem}.{target}{compression_suffix}")
        if stem != name and target_path.is_file():
            pairs_of_files.append(Files(stem, path, target_path))
    return pairs_of_files


def _find_markup_files(folder: Path, languages: tuple[str, str]) -> list[Files]:
    """Return the XML and SGM files of test sets."""
    source, target = languages
    test_sets = [
        Files(path.name.partition(".")[0], path, path)
        for path in folder.rglob(f"*.{source}-{target}*.xml")
        if path.name.startswith(_TESTS) and "<ref" in texts.read(path)  # others are for participants
    ]
    for path in sorted(folder.rglob(f"{TEST}*-src.{source}.sgm")):
        stem = path.name.removesuffix(f"-src.{source}.sgm")
        target_path = path.with_name(f"{stem}-ref.{target}.sgm")
        if target_path.is_file():
            test_sets.append(Files(stem, path, target_path))
    return test_sets


def _is_test(files: Files) -> bool:
    return files.name.startswith(_TESTS)


def _is_for_training(files: Files, folder: Path) -> bool:
    return not _is_test(files) and not set(files.source.relative_to(folder).parts[:-1]) & set(OTHER_FOLDERS)


def _read_pairs(files: Files) -> list[Pair]:
    """Return the sentence pairs of a text.

    With two files, sentences in the same position form a pair. With one file, each
    sentence is paired with its reference translation.
    """
    if files.source == files.target:
        return [Pair(files.name, *sides) for sides in _read_xml_pairs(as_input(files.source)) if all(sides)]
    sources, targets = (_read_sentences(as_input(path)) for path in (files.source, files.target))
    if any(sources[len(targets) :] + targets[len(sources) :]):  # one file may end with more empty lines
        raise ValueError(
            f"{files.source} has {len(sources)} sentences and {files.target} {len(targets)}; they must have the same "
            "number, one per line: get both from the same archive"
        )
    return [Pair(files.name, *sides) for sides in zip(sources, targets, strict=False) if all(sides)]


def _read_xml_pairs(path: Path) -> Iterator[tuple[str, str]]:
    """Yield each sentence of an XML file with its first translation.

    Translations are ordered by the translators' names. Some files also contain test
    suites for single phenomena, which are skipped.
    """
    try:
        try:
            root = ElementTree.fromstring(path.read_bytes())
        except ElementTree.ParseError:  # it may be compressed, or saved in another encoding than it declares
            root = ElementTree.fromstring(texts.read(path).strip())
    except ElementTree.ParseError as error:
        raise ValueError(f"{path} is damaged, or not XML ({error}); get it from its archive again") from error

    for document in root.iter("doc"):
        if "testsuite" in document.attrib:
            continue
        translations = sorted(document.iter("ref"), key=lambda element: element.get("translator", ""))
        references: dict[str | None, str] = {}
        for translation in translations:
            for segment in translation.iter("seg"):
                references[segment.get("id")] = references.get(segment.get("id")) or _segment_text(segment)
        for segment in document.iterfind(".//src//seg"):
            yield _segment_text(segment), references.get(segment.get("id"), "")


def _segment_text(segment: ElementTree.Element) -> str:
    return " ".join("".join(segment.itertext()).split())


def _read_sentences(path: Path) -> list[str]:
    """Return the sentences of a file, with single blanks between words.

    If the file has line feeds, other line separators count as part of a sentence.
    """
    text = texts.read(path)
    end = "\n" if "\n" in text.rstrip() else "\r"
    sentences = _SEGMENT.findall(text) if path.suffix == ".sgm" else text.removesuffix(end).split(end)
    return [" ".join(sentence.split()) for sentence in sentences]


def _shuffle_key(pair: Pair) -> bytes:
    return hashlib.blake2b("\t".join(pair).encode(errors="replace"), digest_size=8).digest()
