"""A spelling or check that one reader of text files has, all have."""

import bz2
import gzip
import lzma
import random
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import test_traces

from elastic_jax import data, links
from elastic_jax._io import files
from elastic_jax.data import libsvm, pairs, subwords, wmt

pytestmark = [pytest.mark.slow, *test_traces.pytestmark]
SENTENCES = [f"Grüße über {letter * number} Flüsse" for letter in "abcdefgh" for number in range(1, 9)]
PAIRS = [f"page{number}\t{text}\t{text.upper()}" for number, text in enumerate(SENTENCES)]
SEGMENTS = [f'<seg id="{number}">{text}</seg>' for number, text in enumerate(SENTENCES)]
NCCL = ["# size count type redop root time algbw busbw", "# (B) (elements) (us) (GB/s) (GB/s)"] + [
    f"{size} {size // 4} float sum -1 {size / 1000} 1.00 1.00" for size in (10**8, 10**9)
]


def table(reader):
    rng = random.Random(0)
    rows = [reader.headings, *(reader.row(rng, index) for index in range(12))]
    return "table.csv", [",".join(map(str, row)) for row in rows], reader.read


def lines_of_text(path):
    """Return the lines from which the vocabulary would be learnt."""
    with mock.patch.object(subwords, "cached", side_effect=StopIteration) as cached, pytest.raises(StopIteration):
        data.load_text(path)
    return cached.call_args.args[0]


def of_wmt(path):
    others = dict.fromkeys(("news.en", "news.de", "newstest2013.en", "newstest2013.de"), SENTENCES)
    for name, lines in (others | {"newstest2014-ref.de.sgm": SEGMENTS}).items():
        if name != path.name:
            path.expanduser().with_name(name).write_text("\n".join(lines), encoding="utf-8")
    return wmt.load(path.parent, ("en", "de"))


WITH_COMMENTS = {name: table(reader) for name, reader in test_traces.READERS.items()} | {
    "nccl-tests": ("log.txt", NCCL, lambda path: links.calibrate(path, num_workers=2).num_bytes),
    "LIBSVM": ("examples", ["+1 1:0.5 3:3", "-1 2:1.25"] * 6, libsvm.load_path),
    "pairs": ("pairs.tsv", PAIRS, pairs.load),
}
READERS = WITH_COMMENTS | {
    "text": ("text.txt", SENTENCES, lines_of_text),
    "WMT": ("news.de", SENTENCES, of_wmt),
    "SGM": ("newstest2014-src.en.sgm", SEGMENTS, of_wmt),
    "XML": ("newstest2021.en-de.xml", ["<doc><src>", *SEGMENTS, "</src><ref>", *SEGMENTS, "</ref></doc>"], of_wmt),
}
"""{reader: (name of its file, lines, function of the path)}."""


def read(reader, folder, content=None):
    name, lines, load = READERS[reader]
    (folder / name).expanduser().write_bytes("\n".join(lines).encode() if content is None else content)
    return load(folder / name)


def respelled(reader, rng):
    lines = list(READERS[reader][1])
    encoding = rng.choice(["utf-8", "utf-8", "cp1252", "utf-16-le", "utf-16-be"])
    if reader != "WMT":  # its two files are matched line by line
        for _ in range(rng.randrange(4)):
            extra = rng.choice(["", "  ", "\t\t", *["# geändert"] * 3 * (reader in WITH_COMMENTS)])
            lines.insert(rng.randrange(len(lines)), extra)
    if encoding != "cp1252" and rng.random() < 0.5:
        for place in {0, rng.randrange(len(lines))}:  # as in two files that were joined
            lines[place] = "\ufeff" + lines[place]
    text = rng.choice(["\n", "\r\n", "\r"]).join(lines + rng.choice([[], [""], ["", "", ""], ["\x1a"]]))
    return rng.choice([bytes, bytes, gzip.compress, bz2.compress, lzma.compress])(text.encode(encoding))


@pytest.mark.parametrize("reader", READERS)
def test_every_reader_takes_every_spelling(reader, tmp_path):
    expected = read(reader, tmp_path)
    for seed in range(40):
        actual = read(reader, tmp_path, respelled(reader, random.Random(seed)))
        np.testing.assert_equal(actual, expected, err_msg=f"seed {seed}")


@pytest.mark.parametrize("reader", READERS)
def test_every_reader_expands_the_home_folder(reader, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    np.testing.assert_equal(read(reader, Path("~")), read(reader, tmp_path))


@pytest.mark.parametrize("reader", READERS)
def test_every_reader_reports_damage(reader, tmp_path):
    content = "\n".join(READERS[reader][1]).encode("utf-8-sig")
    with pytest.raises(ValueError, match="damaged compressed file"):
        read(reader, tmp_path, gzip.compress(content)[:-12])
    with pytest.raises(ValueError, match=r"damaged.*not UTF-8"):
        read(reader, tmp_path, content + b"\x81" * (1 + len(content) % 2))  # an odd length is not UTF-16 either


def test_the_output_of_nccl_tests_is_recorded_as_an_input(tmp_path):
    token = files.on_input.set((inputs := []).append)
    try:
        read("nccl-tests", tmp_path)
    finally:
        files.on_input.reset(token)
    assert inputs == [tmp_path / "log.txt"]


def test_a_carriage_return_ends_a_comment_of_libsvm(tmp_path):
    content = " # remark\r".join(READERS["LIBSVM"][1]).encode()
    np.testing.assert_equal(read("LIBSVM", tmp_path, content), read("LIBSVM", tmp_path))


@pytest.mark.parametrize("seed", range(4))
def test_pairs_have_headings_as_other_tables_do(seed, tmp_path):
    order = random.Random(seed).sample(range(4), 4)
    rows = [[*line.split("\t"), "note"] for line in ["Page\tSource\tTarget", *PAIRS]]
    lines = ["\t".join(row[place] for place in order) + "\t" * seed for row in [*rows, rows[0]]]
    assert read("pairs", tmp_path, "\n".join(["A title", *lines]).encode()) == read("pairs", tmp_path)


def test_pairs_may_have_all_cells_quoted(tmp_path):
    text = "\n".join('"' + line.replace("\t", '"\t"') + '"' for line in PAIRS)
    assert read("pairs", tmp_path, text.encode()) == read("pairs", tmp_path)


def test_a_pair_may_begin_with_a_hash_and_contain_other_line_separators(tmp_path):
    pair = ("#1", "one\u2028two", '"eins"\x85zwei')
    train, test = read("pairs", tmp_path, "\n".join([*PAIRS, "\t".join(pair)]).encode())
    assert pair in train + test


def test_step_times_are_not_taken_for_arrivals(tmp_path):
    with pytest.raises(ValueError, match="reads durations"):
        read("arrivals", tmp_path, b"worker,seconds\n" + b"0,0.25\n1,0.26\n" * 2)
    with pytest.raises(ValueError, match="reads durations"):
        read("arrivals", tmp_path, b"worker,seconds\n" + b"0,0.25\n1,0.25\n" * 2)


def step_times(path, **columns):
    """Write arrays [workers, steps] under these headings, and read them as a clock."""
    rows = np.stack([values.T.ravel() for values in columns.values()], axis=1)
    np.savetxt(path, rows, "%.12g", ",", header=",".join(columns), comments="")
    return test_traces.times(path)


@pytest.mark.parametrize("seed", range(12))
def test_seconds_since_the_start_are_not_taken_for_step_times(seed, tmp_path):
    rng, path = np.random.default_rng(seed), tmp_path / "log.csv"
    steps = rng.uniform(0.2, 0.4, (rng.integers(2, 5), rng.integers(6, 30)))
    workers = {("worker", "rank")[seed % 2]: np.indices(steps.shape)[0]}
    name, factor = [("step_time_s", 1), ("step_time_ms", 1e3), ("duration (us)", 1e6)][seed % 3]
    elapsed = steps.cumsum(axis=1) - steps + rng.choice([0, 100, 1.7e9])
    np.testing.assert_allclose(step_times(path, **workers, seconds=elapsed, **{name: factor * steps}), steps)
    np.testing.assert_allclose(step_times(path, **workers, seconds=steps, time_s=elapsed), steps)
    with pytest.raises(ValueError, match="like seconds"):
        step_times(path, **workers, seconds=elapsed + 1)
    np.testing.assert_allclose(step_times(path, **workers, seconds=steps), steps)
