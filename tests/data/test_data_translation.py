"""Help pages become pairs of sentences, and pairs rows of tokens. The test set shares no sentence with training."""

import builtins
import hashlib
import os
import re
import subprocess
import sys

import numpy as np
import pytest
from commands import exit_status
from numpy.testing import assert_array_equal
from wording import says

from elastic_jax import data
from elastic_jax.data import help_pages, pairs, subwords, translation, wmt as data_wmt
from elastic_jax.data.help_pages import Block, Pair
from elastic_jax.problems import sequences

pytestmark = [pytest.mark.slow, pytest.mark.ci]


FRAME = '<body><p dir="auto">Menu</p><div id="DisplayArea">{}</div>\n<div id="SearchFrame"></div><p>Footer</p></body>'
ENGLISH = """<h1 id="hd_1" dir="auto">
<a name="x"></a>Checking&nbsp;<i>Spelling</i></h1>
<p id="par_1" class="paragraph">Choose <span class="emph">Tools</span> &amp; &lt;Spelling&gt;.</p>
<p dir="auto">A note\u00ad without   an\u200b id.</p>
<p id="par_2" class="code">Print "Hello"</p>"""
GERMAN = """<h1 id="hd_1" dir="auto">Rechtschreibung pru\u0308fen</h1>
<p id="par_1" class="paragraph">Wählen Sie <span class="emph">Extras</span> &amp; &lt;Rechtschreibung&gt;.</p>
<p dir="auto">Eine Notiz.</p>
<p id="par_2" class="code">Print "Hallo"</p>"""


# pages


def test_a_page_becomes_its_paragraphs_without_markup():
    """Entities are decoded and letters composed. Frames, invisible characters and program code are removed."""
    assert help_pages.blocks(FRAME.format(ENGLISH)) == [
        Block("h1", "hd_1", "Checking Spelling"),
        Block("p", "par_1", "Choose Tools & <Spelling>."),
        Block("p", None, "A note without an id."),
        Block("p", "par_2", ""),
    ]
    assert help_pages.blocks(FRAME.format(GERMAN))[0].text == "Rechtschreibung prüfen"
    assert help_pages.blocks("<p>no frames</p>") == []
    for end in ('<div id="DonationFrame">', "<footer>"):  # of other versions of LibreOffice
        page = FRAME.replace('<div id="SearchFrame">', end).format(ENGLISH)
        assert help_pages.blocks(page) == help_pages.blocks(FRAME.format(ENGLISH))


def test_pages_with_equal_layout_are_aligned_by_position():
    both = (help_pages.blocks(FRAME.format(page)) for page in (ENGLISH, GERMAN))
    assert help_pages.aligned(*both)[1:3] == [
        ("Choose Tools & <Spelling>.", "Wählen Sie Extras & <Rechtschreibung>."),
        ("A note without an id.", "Eine Notiz."),
    ]


def test_pages_with_different_layout_are_aligned_by_unique_ids():
    """Blocks without an id, with a repeated id, or with a different tag are left out."""
    source = [Block("p", "a", "one"), Block("p", "b", "two"), Block("p", None, "x"), *[Block("p", "c", "y")] * 2]
    target = [Block("p", "b", "zwei"), Block("p", "a", "eins"), Block("p", "c", "z"), Block("p", None, "w")]
    assert help_pages.aligned(source, target) == [("one", "eins"), ("two", "zwei")]
    assert help_pages.aligned(source[:2], target[:2]) == [("one", "eins"), ("two", "zwei")]
    assert help_pages.aligned(source[:2], [Block("h1", "a", "eins")]) == []


@pytest.mark.parametrize(
    ("source", "target", "is_kept"),
    [
        ("Opens it.", "Öffnet es.", True),
        ("123 %", "123 Prozent", False),
        ("Sum", "1 + 2", False),
        ("=SUM(A1)", "=SUM(A1)", False),
        (" ".join(["word"] * 40), " ".join(["Wort"] * 40), True),
        (" ".join(["word"] * 41), " ".join(["Wort"] * 40), False),
        (" ".join(["word"] * 40), " ".join(["Wort"] * 41), False),
        ("abc", "abcdefghi", True),
        ("abc", "abcdefghij", False),
        ("abcdefghij", "abc", False),
    ],
)
def test_the_rules_for_sentences(source, target, is_kept):
    """Both sides have letters and at most 40 words.

    They are not equal, and their lengths differ by at most a factor of 3.
    """
    assert help_pages.is_sentence(Pair("page", source, target)) == is_kept


def test_each_sentence_is_kept_once_with_its_most_common_translation():
    """The sentence stays on its first page. Among equally common translations, the first one is used."""
    raw = [
        Pair("a", "Open", "Auf"),
        Pair("b", "Open", "Öffnen"),
        Pair("c", "Open", "Öffnen"),
        Pair("c", "Close", "Zu"),
        Pair("d", "Close", "Schließen"),
    ]
    assert help_pages.cleaned(raw) == [Pair("a", "Open", "Öffnen"), Pair("c", "Close", "Zu")]


# fetching


def pages_of(content, number):
    """Write help pages with one sentence each, in the layout of the packages."""
    for language, word in ((help_pages.ENGLISH, "Page"), (help_pages.GERMAN, "Seite")):
        for page in range(number):
            path = content / language / f"text/{page:02}.html"
            path.parent.mkdir(parents=True, exist_ok=True)
            name = "".join(chr(ord("a") + int(digit)) for digit in f"{page:02}")
            path.write_text(FRAME.format(f'<p id="x">{word} {name}</p>'), encoding="utf-8")


@pytest.fixture
def apt(tmp_path, monkeypatch):
    """Replace the package clients: packages are empty files, and unpacking one writes the pages of one language."""
    folder = "usr/share/libreoffice/help"
    pages_of(tmp_path / "pages", 40)
    (tmp_path / "bin").mkdir()
    for name, script in (
        ("apt-get", f'echo "$@" >> {tmp_path}/calls; shift 2; for name; do touch "$name.deb"; done'),
        (
            "dpkg-deb",
            "case $2 in *de.deb) language=de;; *) language=en-US;; esac\n"
            f'mkdir -p "$3/{folder}"; cp -r {tmp_path}/pages/$language "$3/{folder}"',
        ),
    ):
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:/bin:/usr/bin")
    monkeypatch.setattr(help_pages, "MIN_PAGES", 40)
    monkeypatch.setattr(help_pages, "MIN_PAIRS", 40)
    return tmp_path


def test_pairs_are_extracted_from_two_packages_and_not_fetched_again(apt):
    """There is one line per pair in the order of the pages.

    The next call requests nothing unless the file has changed.
    """
    folder = data.fetch("help_en_de", apt / "root", progress=False)
    assert data.fetched("help_en_de", apt / "root") == folder
    lines = (folder / "pairs.tsv").read_text(encoding="utf-8").splitlines()
    assert len(lines) == 40
    assert lines[1] == "text/01\tPage ab\tSeite ab"
    data.fetch("help_en_de", apt / "root", progress=False)
    calls = (apt / "calls").read_text().splitlines()
    assert calls == ["-q download libreoffice-help-de libreoffice-help-en-us"]
    (folder / "pairs.tsv").write_text("changed")
    assert data.fetched("help_en_de", apt / "root") is None


def test_too_few_pages_are_refused(apt, monkeypatch):
    monkeypatch.setattr(help_pages, "MIN_PAGES", 41)
    with pytest.raises(ValueError, match=r" 40 pages.* 40 pairs.* 41 .* 40;"):
        data.fetch("help_en_de", apt / "root", progress=False)
    assert not (apt / "root/help_en_de").exists()


def test_a_package_without_a_language_is_refused(apt):
    (apt / "bin/dpkg-deb").write_text("#!/bin/sh\nmkdir -p $3/usr/share/libreoffice/help/en-US\n")
    with pytest.raises(ValueError, match=r"package .*/de;"):
        data.fetch("help_en_de", apt / "root", progress=False)


def test_there_is_no_other_source(tmp_path):
    with pytest.raises(ValueError, match=r"source = 'official' .*help_en_de.*'packages'"):
        data.fetch("help_en_de", tmp_path, source="official")


def test_the_command_line_reports_a_missing_client(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PATH", "/nowhere")
    assert exit_status("data", "fetch", "help_en_de", "--root", tmp_path) == 2
    assert says(capsys.readouterr().err, "apt-get … installed. … elastic-jax data fetch")


# pairs


def some_pairs(number=400):
    """Return distinct sentences, five per page. One sentence is on every page, each time with another number."""
    digests = (hashlib.sha256(str(i).encode()).hexdigest() for i in range(number))
    letters = str.maketrans("0123456789", "ghijklmnop")
    words = [digest.translate(letters)[: 5 + i % 7] for i, digest in enumerate(digests)]
    return [
        Pair(f"page {i // 5}", f"Choose {i // 5}!" if i % 5 == 0 else f"The {word} opens", f"Der {word} öffnet")
        for i, word in enumerate(words)
    ]


def test_whole_pages_are_held_out_and_share_no_sentence_with_training():
    """Sentences that differ only in a number count as equal: "Choose 7!" of a test page and "Choose 3!" of another."""
    train, test = pairs.split(some_pairs())
    assert not {pair.page for pair in train} & {pair.page for pair in test}
    assert not {pairs.letters(pair.source) for pair in train} & {pairs.letters(pair.source) for pair in test}
    assert len(test) > 8
    assert any(pair.source.startswith("Choose") for pair in train)
    held_out = [pair for pair in some_pairs() if pairs.is_held_out(pair.page)]
    assert len(train) + len(held_out) == 400
    assert len(test) == len([pair for pair in held_out if not pair.source.startswith("Choose")])


def test_the_split_does_not_depend_on_the_order_of_the_file():
    """A smaller training set is the beginning of a larger one, and has examples from all pages."""
    forwards, backwards = pairs.split(some_pairs()), pairs.split(some_pairs()[::-1])
    assert forwards == backwards
    assert len({pair.page for pair in forwards.train[:40]}) > 20


def test_one_page_of_sixteen_is_held_out():
    assert sum(pairs.is_held_out(f"text/{page}") for page in range(16_000)) == pytest.approx(1000, abs=100)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("page\tone\teins\npage\ttwo\n", "line 2: 2 fields"),
        ("page\tone\t \n", "line 1: 3 fields"),
        ("page\tone\teins\n", r"1 lines .*1 training .*0 test"),
        (b"\xff\xfe", r"0 lines .*0 training .*0 test"),
    ],
)
def test_the_error_for_a_file_without_pairs_names_the_line(tmp_path, text, message):
    (tmp_path / "pairs.tsv").write_bytes(text if isinstance(text, bytes) else text.encode())
    with pytest.raises(ValueError, match=message):
        pairs.load(tmp_path / "pairs.tsv")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_pairs_are_read_in_several_encodings(tmp_path, encoding):
    text = "".join("\t".join(pair) + "\n" for pair in some_pairs())
    (tmp_path / "pairs.tsv").write_text(text, encoding=encoding)
    assert pairs.load(tmp_path / "pairs.tsv") == pairs.split(some_pairs())


# tokens


@pytest.fixture
def root(tmp_path):
    """Return a folder of data sets with a small corpus."""
    (tmp_path / "help_en_de").mkdir()
    lines = ("\t".join(pair) + "\n" for pair in some_pairs())
    (tmp_path / "help_en_de/pairs.tsv").write_text("".join(lines), encoding="utf-8")
    return tmp_path


def test_rows_of_tokens_decode_to_the_texts(root):
    """Targets have an end token and sources do not, and the transformer accepts the rows."""
    found = data.load_translation(root=root, num_subwords=80)
    dataset = sequences.check(found.dataset)
    assert dataset.num_classes == len(found.subwords) == 80
    for rows, pairs_, side in (
        (dataset.train_inputs, found.train, "source"),
        (dataset.train_targets, found.train, "target"),
        (dataset.test_inputs, found.test, "source"),
        (dataset.test_targets, found.test, "target"),
    ):
        assert rows.dtype == np.int32
        assert found.subwords.decode(rows) == [getattr(pair, side) for pair in pairs_]
        last = rows[np.arange(len(rows)), sequences.lengths(rows) - 1]
        assert ((last == sequences.END) == (side == "target")).all()
        assert not (rows == sequences.START).any()
    longest = max(sequences.lengths(rows).max() for rows in (dataset.train_inputs, dataset.test_inputs))
    assert dataset.train_inputs.shape[1] == dataset.test_inputs.shape[1] == longest
    assert (subwords.PADDING, subwords.START, subwords.END) == (sequences.PADDING, sequences.START, sequences.END)
    assert data.load_translation(root=root / "help_en_de", num_subwords=80).test == found.test


def test_long_pairs_are_left_out_and_a_smaller_set_has_the_first_pairs(root):
    whole = data.load_translation(root=root, num_subwords=80)
    length = int(np.median(sequences.lengths(whole.dataset.train_targets)))
    short = data.load_translation(root=root, num_subwords=80, max_length=length)
    assert short.dataset.train_targets.shape[1] == length
    assert len(short.test) < len(whole.test)
    longest = np.maximum(*(sequences.lengths(rows) for rows in whole.dataset[1:3]))
    assert short.train == [pair for pair, own in zip(whole.train, longest, strict=True) if own <= length]
    fewer = data.load_translation(root=root, num_subwords=80, max_length=length, num_train=7, num_test=2)
    assert (fewer.train, fewer.test) == (short.train[:7], short.test[:2])
    assert fewer.dataset.train_inputs.shape[0] == 7


def test_a_large_corpus_is_tokenised_in_parts(root, monkeypatch):
    """Memory depends on the longest pair, however large `max_length` is."""
    whole = data.load_translation(root=root, num_subwords=80)
    monkeypatch.setattr(translation, "AT_ONCE", 7)
    parts = data.load_translation(root=root, num_subwords=80, max_length=10**9)
    for one, other in zip(parts.dataset, whole.dataset, strict=True):
        assert_array_equal(one, other)
    fewer = data.load_translation(root=root, num_subwords=80, num_train=10)
    assert (fewer.train, fewer.test) == (whole.train[:10], whole.test)
    assert_array_equal(fewer.subwords.decode(fewer.dataset.train_inputs), [pair.source for pair in whole.train[:10]])


def test_subwords_are_learnt_once_and_only_from_the_training_set(root, monkeypatch):
    """They are stored next to the file, under a name that depends on the texts."""
    seen = []
    train = subwords.train
    monkeypatch.setattr(
        subwords, "train", lambda texts, *given, **named: seen.append(texts) or train(texts, *given, **named)
    )
    found = data.load_translation(root=root, num_subwords=80)
    data.load_translation(root=root, num_subwords=80, num_train=5, max_length=30)
    assert len(seen) == 1
    assert set(seen[0]) == {text for pair in pairs.split(some_pairs()).train for text in pair[1:]}
    with (root / "help_en_de/pairs.tsv").open("a", encoding="utf-8") as file:
        file.write("page 0\tAnother line\tEine weitere Zeile\n")
    data.load_translation(root=root, num_subwords=80)
    assert len(seen) == 2
    assert len(list((root / "help_en_de").glob("bpe_80_*.model"))) == 2
    assert found.subwords.encode(["The"], has_end=True)[0][-1] == sequences.END


def test_files_and_tokens_do_not_depend_on_the_hash_seed(apt):
    """Two processes with different hash seeds write the same bytes."""
    code = (
        "import hashlib, sys, pathlib; from elastic_jax.data import help_pages, pairs, subwords\n"
        "folder = pathlib.Path(sys.argv[2]); help_pages.MIN_PAGES = help_pages.MIN_PAIRS = 1\n"
        "help_pages.write(pathlib.Path(sys.argv[1]), folder)\n"
        "texts = [text for pair in pairs.load(folder / 'pairs.tsv').train for text in pair[1:]]\n"
        "print(hashlib.sha256((folder / 'pairs.tsv').read_bytes() + subwords.train(texts, 30)).hexdigest())\n"
    )
    found = set()
    for seed in ("1", "2"):
        (apt / seed).mkdir()
        command = [sys.executable, "-c", code, str(apt / "pages"), str(apt / seed)]
        environment = {**os.environ, "PYTHONHASHSEED": seed, "JAX_PLATFORMS": "cpu"}
        ran = subprocess.run(command, capture_output=True, text=True, env=environment, check=True)
        found.add(ran.stdout)
    assert len(found) == 1


def test_wrong_arguments_are_named(root):
    for wrong, message in (
        ({"num_subwords": 4}, "num_subwords = 4"),
        ({"num_subwords": 5000}, "num_subwords = 5000 does not fit"),
        ({"max_length": 1}, "max_length = 1"),
        ({"max_length": 2, "num_subwords": 80}, r"max_length = 2 .*no training"),
        ({"num_train": 0}, "num_train = 0"),
    ):
        with pytest.raises(ValueError, match=message):
            data.load_translation(root=root, **wrong)
    with pytest.raises(TypeError, match="name = 3"):
        data.load_translation(3, root)
    with pytest.raises(FileNotFoundError, match=r"no file .*own\.tsv"):
        data.load_translation("own.tsv", root)
    with pytest.raises(FileNotFoundError, match="elastic-jax data fetch help_en_de"):
        data.load("help_en_de", root / "help_en_de/none")
    with pytest.raises(ValueError, match="not a model"):
        data.Subwords(b"nothing")


def test_a_users_own_file_needs_no_registered_name(root):
    (root / "help_en_de/pairs.tsv").rename(root / "own.tsv")
    assert data.load_translation("own.tsv", root, num_subwords=80).dataset.name == "own"
    assert data.load_translation(root / "own.tsv", num_subwords=80).dataset.name == "own"


# files of WMT


@pytest.fixture
def wmt(tmp_path):
    """Create unpacked archives: two training texts, a third one in another language, and test sets."""
    train = [pair for pair in some_pairs() if not pairs.is_held_out(pair.page)]
    half = len(train) // 2
    sgm = '<refset setid="newstest2014" srclang="any">\n<doc docid="1">\n<hl>\n{}\n</hl>\n</doc>\n</refset>\n'

    def segments(*sentences):
        return sgm.format("\n".join(f'<seg id="{n}">{text}</seg>' for n, text in enumerate(sentences, start=1)))

    files = {
        "training/europarl-v7.de-en.en": "".join(pair.source.replace(" ", "\u2028") + "\n" for pair in train[:half]),
        "training/europarl-v7.de-en.de": "".join(pair.target + "\n" for pair in train[:half]),
        "training/europarl-v7.fr-en.en": "Only French beside it\n",
        "commoncrawl.de-en.en": "\r\n".join(pair.source for pair in train[half:]) + "\r\n\r\nNothing there",
        "commoncrawl.de-en.de": "\n".join(pair.target for pair in train[half:]) + "\nNichts\n\n",
        "dev/news-test2008.en": "Not for training\n",
        "dev/news-test2008.de": "Nicht zum Lernen\n",
        "dev/newstest2013.en": "The old test\n",
        "dev/newstest2013.de": "Der alte Test\n",
        "dev/newstest2014-ende-src.en.sgm": segments("The  file & the\u2028page", train[0].source),
        "dev/newstest2014-ende-ref.de.sgm": segments("Die Datei & die Seite", train[0].target),
        "dev/newstest2014-deen-src.de.sgm": segments("Nur von hier nach dort"),
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(text.encode())
    return tmp_path


XML = """<?xml version='1.0' encoding='utf-8'?>
<dataset id="newstest2021.en-de">
  <doc origlang="en" id="first" domain="news">
    <src lang="en"><p>
      <seg id="1">Salt &amp; pepper</seg>
      <seg id="2">One  more</seg></p><p>
      <seg id="3">Nobody has translated this</seg></p></src>
    <ref lang="de" translator="C"><p><seg id="1">Pfeffer und Salz</seg><seg id="2">Noch eins</seg></p></ref>
    <ref lang="de" translator="A"><p><seg id="1">Salz &amp; Pfeffer</seg><seg id="2"/></p></ref>
    <hyp lang="de" system="best"><p><seg id="1">Sals</seg></p></hyp>
  </doc>
  <doc origlang="en" id="gender" testsuite="gender">
    <src lang="en"><p><seg id="1">The doctor</seg></p></src><ref lang="de"><p><seg id="1">Die Ärztin</seg></p></ref>
  </doc>
</dataset>
"""


@pytest.mark.parametrize("name", ["test/newstest2021.en-de.xml", "xml/wmttest2022.en-de.all.xml"])
def test_newer_test_sets_are_xml(wmt, name):
    """One file has several references, and the first one that contains a sentence is used."""
    (wmt / name).parent.mkdir(exist_ok=True)
    (wmt / name).write_text(XML, encoding="utf-8")
    (wmt / "newstest2021.en-de.src.xml").write_text(re.sub("(?s)<ref.*?</ref>", "", XML), encoding="utf-8")
    (wmt / "newstest2021.de-en.xml").write_text("<dataset/>")
    year = name.partition("/")[2][:11].rstrip(".")
    found = data_wmt.load(wmt, ("en", "de"))
    assert [pair[1:] for pair in found.test] == [("Salt & pepper", "Salz & Pfeffer"), ("One more", "Noch eins")]
    assert found.test[0].page.startswith(year)
    assert data_wmt.load(wmt, ("en", "de"), "newstest2014").test[0].source == "The file & the page"
    (wmt / name).write_text(XML[:600], encoding="utf-8")
    with pytest.raises(ValueError, match=r"en-de(.all)?.xml .*XML"):
        data_wmt.load(wmt, ("en", "de"))


def test_wmt_without_a_training_pair_is_refused(tmp_path):
    for name, text in {"news.en": "A house", "news.de": "\n", "newstest2014.en": "A", "newstest2014.de": "Ein"}.items():
        (tmp_path / name).write_text(text, encoding="utf-8")
    with pytest.raises(ValueError, match="both languages"):
        data_wmt.load(tmp_path, ("en", "de"))


def test_wmt_files_are_read_as_published(wmt):
    """All training texts in any subfolder are used, and the newest test set in its order.

    Only a line feed ends a line.
    """
    found = data.load_translation(wmt, num_subwords=80)
    expected = [pair[1:] for pair in some_pairs() if not pairs.is_held_out(pair.page)]
    assert sorted(pair[1:] for pair in found.train) == sorted(expected)
    assert {pair.page for pair in found.train} == {"europarl-v7.de-en", "commoncrawl.de-en"}
    assert [pair[1:] for pair in found.test] == [("The file & the page", "Die Datei & die Seite"), expected[0]]
    assert found.subwords.decode(found.dataset.test_targets[1:]) == [expected[0][1]]
    assert {pair.page for pair in found.train[:10]} == {"europarl-v7.de-en", "commoncrawl.de-en"}


def test_languages_and_test_set_can_be_chosen(wmt):
    old = data.load_translation(wmt, num_subwords=80, test_set="newstest2013")
    assert [pair.target for pair in old.test] == ["Der alte Test"]
    turned = data.load_translation(wmt, num_subwords=80, languages=("de", "en"))
    assert [pair[1:] for pair in turned.test] == [("Der alte Test", "The old test")]
    assert len(turned.train) == len(old.train)


def test_errors_in_wmt_files_are_explained(wmt):
    for given, message in (
        (
            {"test_set": "newstest2017"},
            r"newstest2017 from en to de.* newstest2013, newstest2014-ende",
        ),
        ({"languages": ("fr", "en")}, r"no training text.*\.fr and \.en"),
    ):
        with pytest.raises(FileNotFoundError, match=message):
            data.load_translation(wmt, **given)
    with pytest.raises(TypeError, match="languages = 'en-de'"):
        data.load_translation(wmt, languages="en-de")
    with pytest.raises(TypeError, match="test_set = 2014"):
        data.load_translation(wmt, test_set=2014)
    with (wmt / "training/europarl-v7.de-en.de").open("a") as file:
        file.write("one more\n")
    with pytest.raises(ValueError, match=r"europarl-v7\.de-en\.en .*\d+ sentences.*same archive"):
        data.load_translation(wmt)


def test_without_sentencepiece_the_error_names_the_extra(root, monkeypatch):
    real = builtins.__import__

    def without(name, *rest):
        if name.startswith("sentencepiece"):
            raise ImportError(name)
        return real(name, *rest)

    monkeypatch.setattr(builtins, "__import__", without)
    with pytest.raises(ImportError, match="pip install sentencepiece"):
        data.load("help_en_de", root)
