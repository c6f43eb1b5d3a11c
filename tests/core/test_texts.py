"""Text files are read in common formats, and ambiguous content is refused."""

import bz2
import gzip
import io
import lzma
import pathlib
import pickle
import re
import struct
import tempfile
from functools import partial

import numpy as np
import pytest
from hypothesis import given, settings, strategies as st

from elastic_jax import clocks, data, delays, schedules
from elastic_jax._core import arguments, descriptions
from elastic_jax._io import csv_tables, texts

pytestmark = [pytest.mark.slow, pytest.mark.ci]


TIMES = "worker,seconds\n0,0.5\n1,1234.25\n0,2\n"
ARRIVALS = "seconds,worker,read\n0.5,0,0\n1.25,1,0\n1.5,0,1\n2.75,1,1\n"
LIBSVM = "+1 1:0.5 3:3\n-1 2:1.25\n+1 1:1\n-1 3:2\n"


def with_commas(separator):
    return lambda text: text.replace(",", separator).replace(".", ",")


def in_quotes(text):
    return "\n".join(",".join(f'"{cell}"' for cell in line.split(",")) for line in text.splitlines())


FORMS = {
    "with a byte-order mark": lambda text: b"\xef\xbb\xbf" + text.encode(),
    "UTF-16": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "UTF-16 without a byte-order mark": lambda text: text.encode("utf-16-le"),
    "UTF-16 in the other byte order": lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
    "Windows": lambda text: text.replace("\n", "\r\n"),
    "carriage returns": lambda text: text.replace("\n", "\r"),
    "no line end at the end": lambda text: text.rstrip("\n"),
    "empty lines": lambda text: text + "\n\n",
    "gzip": lambda text: gzip.compress(text.encode()),
    "bzip2": lambda text: bz2.compress(text.encode()),
    "xz": lambda text: lzma.compress(text.encode()),
}
TABLES = {
    "semicolons": lambda text: text.replace(",", ";"),
    "semicolons and decimal commas": with_commas(";"),
    "tabs and decimal commas": with_commas("\t"),
    "quotes": in_quotes,
    "quotes and decimal commas": lambda text: in_quotes(text).replace(".", ","),
    "blanks": lambda text: text.replace(",", " , "),
    "capitals": lambda text: text.replace("s", "S").replace("r", "R"),
    "empty columns": lambda text: text.replace("\n", ",,\n"),
    "another column": lambda text: text.replace("\n", ",Gerät\n").encode("cp1252"),
    "a line for spreadsheets": lambda text: "sep=;\n" + text.replace(",", ";"),
    "integers written as decimals": lambda text: text.replace("\n0,", "\n0.0,"),
}


def written(path, text):
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return path


@pytest.mark.parametrize("form", [*FORMS.values(), *TABLES.values()], ids=[*FORMS, *TABLES])
def test_tables_are_read_in_all_formats(form, tmp_path):
    """Tested for compute times and for a schedule with its optional column."""
    clock = clocks.from_csv(written(tmp_path / "times.csv", form(TIMES)))
    np.testing.assert_array_equal(clock.draw.keywords["table"], [[0.5, 2.0], [1234.25, 0.0]])
    found, plain = (
        schedules.from_csv(written(tmp_path / name, text), num_workers=2)
        for name, text in (("some.csv", form(ARRIVALS)), ("plain.csv", ARRIVALS))
    )
    for one, other in zip(found.next_round.keywords["table"], plain.next_round.keywords["table"], strict=True):
        np.testing.assert_array_equal(one, other)
    assert plain.next_round.keywords["table"].read_steps.tolist() == [[0], [0], [1], [1]]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("worker,seconds\n0,1,5\n1,2,5\n", "line 2: 3 cells under 2 headings"),
        ("worker,seconds\n0,1_5\n", "line 2: seconds = '1_5'"),
        ("worker,seconds\n0,1e-50\n", "line 2: seconds = '1e-50'"),
        ("worker,seconds\n0,1e39\n", "line 2: seconds = '1e39'"),
        ("worker,seconds,seconds\n0,1,9\n", r"line 1: .*'seconds' .*twice"),
        ("worker;seconds\n0;1,5\n1;1.234\n", r"line 3: '1.234' .*'1,5' in line 2"),
        ("worker,time\n0,1\n", r"'time' .*unit.*'seconds'"),
        ("worker,speed\n0,1\n", r"'seconds' .*missing"),
    ],
)
def test_ambiguous_and_non_numeric_values_are_refused_with_their_line(text, cause, tmp_path):
    with pytest.raises(ValueError, match=cause):
        clocks.from_csv(written(tmp_path / "times.csv", text))


def test_a_device_is_not_read():
    """Some have no end."""
    with pytest.raises(ValueError, match=r"/dev/null .*device"):
        clocks.from_csv("/dev/null")


PLAIN = {
    "as it is": lambda text: text,
    "empty lines at the end": lambda text: text + "\n\n",
    "comments": lambda text: "# begun at noon\n" + text.replace("\n0,", "\n# restarted\n0,"),
    "numbers of rows": lambda text: "".join(f"{row or ''},{line}\n" for row, line in enumerate(text.splitlines())),
} | {
    name: (FORMS | TABLES)[name]
    for name in (
        *("with a byte-order mark", "UTF-16", "Windows", "gzip", "semicolons and decimal commas", "quotes"),
        *("blanks", "capitals", "another column"),
    )
}


@pytest.mark.parametrize("form", PLAIN.values(), ids=PLAIN)
def test_tables_written_by_programs_are_read_quickly(form, tmp_path, monkeypatch):
    """Reading millions of lines takes little longer than in pandas. The result is recorded in run folders."""
    times, arrivals = (written(tmp_path / name, form(text)) for name, text in (("t", TIMES), ("a", ARRIVALS)))

    def found():
        clock, schedule = clocks.from_csv(times), schedules.from_csv(arrivals, num_workers=2)
        return [descriptions.as_record(clock), descriptions.as_record(schedule)]

    with monkeypatch.context() as changed:
        changed.setattr(csv_tables.Table, "_parse_fast", lambda *_: None)
        expected = found()
    plain, taken = csv_tables.Table._parse_fast, []
    monkeypatch.setattr(csv_tables.Table, "_parse_fast", lambda *given: taken.append(plain(*given)) or taken[-1])
    assert found() == expected
    assert [values is not None for values in taken] == [True, True]
    assert expected[0] == {"part": "clocks.recorded", "times": [[0.5, 2.0], [1234.25]]}
    assert expected[1]["table"]["elapsed"] == [0.5, 0.75, 0.25, 1.25]


CELLS = st.sampled_from(
    [
        "0",
        "1",
        "0.5",
        " 2 ",
        "1,5",
        '"1,5"',
        '"1"',
        "",
        "#N/A",
        "# note",
        "a",
        "1e3",
        "nan",
        "1_0",
        '"',
        "1\t2",
        "\xa01",
        "-0",
        "1.250",
        "980",
        "True",
        "1\x005",
    ]
)
ROWS = st.lists(
    st.builds(
        lambda *cells: [*cells[:2], *cells[2]], CELLS, st.just("0") | CELLS, st.just([]) | st.lists(CELLS, max_size=2)
    ),
    min_size=1,
    max_size=3,
)


@settings(deadline=None, max_examples=300)
@given(ROWS, st.sampled_from(",;\t "), st.sampled_from(["\n", "\r\n", "\r"]))
def test_tables_are_the_same_whole_and_line_by_line(rows, separator, end):
    """Or wrong in the same line, for the same reason."""
    lines = end.join(separator.join(row) for row in rows)

    def found(path):
        for text, read in ((f"seconds{separator}worker{end}{lines}", clocks.from_csv), (lines, delays.trace)):
            try:
                yield descriptions.as_record(read(written(path, text)))
            except (ValueError, UserWarning) as error:
                yield str(error)

    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as changed:
        path = pathlib.Path(folder, "some.csv")
        quickly = list(found(path))
        changed.setattr(csv_tables.Table, "_parse_fast", lambda *_: None)
        assert quickly == list(found(path))


def test_a_quotation_mark_that_is_not_closed_is_refused(tmp_path):
    """It would swallow all lines below it."""
    with pytest.raises(ValueError, match=r"line 1: .*quotation mark"):
        delays.trace(written(tmp_path / "some.csv", '"1,5","\n0,0\n'))


@pytest.mark.parametrize("error", ["#DIV/0!", "#N/A", "#NV", "#WERT!", "#NAME?"])
def test_a_spreadsheet_error_is_not_a_comment(error, tmp_path):
    """It is refused in a column that is read. In another column, the line counts."""
    table = written(tmp_path / "some.csv", f"seconds,worker\n{error},0\n1,0\n")
    with pytest.raises(ValueError, match=f"line 2: seconds = '{re.escape(error)}'"):
        schedules.from_csv(table, num_workers=1)
    with pytest.raises(ValueError, match=rf"line 2: '{re.escape(error)}'.*whole number"):
        delays.trace(written(table, f"1,0\n{error},0\n"))
    with pytest.raises(ValueError, match=rf"line 1: '{re.escape(error)}'.*whole number"):
        delays.trace(written(table, f"{error}\n0\n"))
    clock = clocks.from_csv(written(table, f"rate,worker,seconds\n{error},0,1\n#STOPPED!\n3,0,2\n"))
    assert clock.draw.keywords["table"].tolist() == [[1.0, 2.0]]


LINES = {
    "points without a zero": lambda text: text.replace("0.5", ".50"),
    "comments": lambda text: text.replace("\n", " # one\n"),
    "tabs": lambda text: text.replace(" ", "\t"),
}


@pytest.mark.parametrize("form", [*FORMS.values(), *LINES.values()], ids=[*FORMS, *LINES])
def test_libsvm_text_is_read_in_all_formats(form, tmp_path):
    found = data.load_libsvm(written(tmp_path / "some", form(LIBSVM)), test_every=None)
    np.testing.assert_array_equal(found.train_inputs, [[0.5, 0, 3], [0, 1.25, 0], [1, 0, 0], [0, 0, 2]])
    assert found.train_targets.tolist() == [1, 0, 1, 0]
    assert found.classes.tolist() == [-1, 1]


@pytest.mark.parametrize("packed", ["", ".bz2", ".gz", ".xz"])
@pytest.mark.parametrize("test", [".t", ".t.bz2", ".t.gz", ".t.xz"])
def test_the_published_test_file_is_found_automatically(packed, test, tmp_path):
    """`x.t.bz2` is the test set for `x.bz2`."""
    written(tmp_path / f"x{test}", FORMS["bzip2"]("1 1:7\n"))
    found = data.load_libsvm(written(tmp_path / f"x{packed}", LIBSVM))
    assert (len(found.train_targets), found.test_inputs.tolist()) == (4, [[7, 0, 0]])


def test_integers_are_classes_or_quantities(tmp_path):
    """The user decides. Otherwise, the loader asks."""
    path = written(tmp_path / "rings", "10 1:0.5\n7 1:0.25\n9 1:2\n12 1:1\n")
    found = data.load_libsvm(path, test_every=None, regression=True)
    assert (found.num_classes, found.train_targets.tolist()) == (0, [10, 7, 9, 12])
    with pytest.raises(ValueError, match=r" 4 different.*regression=True"):
        data.load(path)
    found = data.load(path, regression=False)
    assert (found.num_classes, found.classes.tolist()) == (4, [7, 9, 10, 12])


def test_a_test_file_without_targets_adds_no_class(tmp_path):
    written(tmp_path / "x.t", "0 1:1\n0 1:2\n")
    path = written(tmp_path / "x", "1 1:1\n2 1:2\n")
    with pytest.warns(UserWarning, match=r"x.t .*targets.* 0\)"):
        found = data.load_libsvm(path)
    assert (found.num_classes, len(found.test_targets)) == (2, 0)


@pytest.mark.parametrize("text", ["Straße und Weg", "улица и дорога", "通りと道\n", "σταθμός 4"])
def test_encodings_are_recognised_without_a_byte_order_mark(text, tmp_path):
    for encoding in ("utf-8", "utf-16-le", "utf-16-be"):
        assert texts.read(written(tmp_path / "some", f"{text} {text}\n".encode(encoding))) == f"{text} {text}\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "cp1252", "utf-16", "utf-16-le"])
@pytest.mark.parametrize("num_before", [0, 3, 20_000])
def test_names_keep_their_letters_wherever_they_first_appear(encoding, num_before, tmp_path):
    text = "x;label\r\n" + "1,5;Bonn\r\n" * num_before + "2,5;Köln\r\n3;Zürich\r\n" * (1 + num_before)
    table = csv_tables.Table(written(tmp_path / "some.csv", text.encode(encoding)))
    assert {row[1] for _, row in table.rows()} - {"label", "Bonn"} == {"Köln", "Zürich"}


def test_a_table_that_changes_its_encoding_is_refused(tmp_path):
    text = "worker,seconds,note\n" + "0,0.5,Gerät\n" * 30_000
    with pytest.raises(ValueError, match=r"some.csv .*encoding.*line \d+"):
        clocks.from_csv(written(tmp_path / "some.csv", text.encode() + text.encode("cp1252")))


def test_every_digit_of_a_number_counts(tmp_path):
    seconds = np.random.default_rng(0).lognormal(0, 9, 1000).tolist()
    path = written(tmp_path / "some.csv", "seconds\n" + "".join(f"{value!r}\n" for value in seconds))
    table = csv_tables.Table(path)
    assert table.read(table.find(csv_tables.Column(("seconds",))))[0].tolist() == seconds


@pytest.mark.parametrize("text", ["1_5", "", "one", "1,5", "nan", "inf", "0x1", "1 5"])
def test_words_are_not_parsed_as_numbers(text):
    assert np.isnan(texts.number(text))


def bytes_of(save):
    """Return the bytes that a function writes into a file."""
    file = io.BytesIO()
    save(file)
    return file.getvalue()


FOREIGN = {
    "IDX": (
        b"\0\0\x08\x03" + struct.pack(">3I", 2, 1, 5) + bytes(10),
        r"an IDX .*\[2, 1, 5\]",
    ),
    "gzipped IDX": (gzip.compress(b"\0\0\x08\x01" + struct.pack(">I", 500) + bytes(500)), "an IDX file"),
    "numpy.save": (bytes_of(lambda file: np.save(file, np.ones((9, 9)))), "an array of NumPy; numpy.load reads it"),
    "pickle": (pickle.dumps({"data": np.ones((9, 9))}), "a pickle; pickle.load reads it"),
    "workbook": (b"PK\x03\x04\x14\x00" + bytes(999), "a zip"),
}


@pytest.mark.parametrize(("content", "message"), FOREIGN.values(), ids=FOREIGN)
def test_other_formats_are_named_in_one_line(content, message, tmp_path):
    path = written(tmp_path / "some", content)
    readers = [
        data.load_libsvm,
        data.load_text,
        data.load_translation,
        clocks.from_csv,
        partial(schedules.from_csv, num_workers=2),
        delays.trace,
    ]
    for read in readers:
        with pytest.raises(ValueError, match=rf"some .*not .*text .*{message}") as refused:
            read(path)
        assert len(str(refused.value)) < 400
        assert str(refused.value).isprintable()


def test_unknown_content_is_shown_shortened(tmp_path):
    path = written(tmp_path / "some", bytes(range(1, 256)).replace(b"\n", b"") * 50)
    for read in (data.load_libsvm, clocks.from_csv, delays.trace):
        with pytest.raises(ValueError, match="some") as refused:
            read(path)
        assert len(str(refused.value)) < 500


def test_a_path_may_begin_with_a_tilde(tmp_path, monkeypatch):
    """A folder that is named ~ takes precedence."""
    home, here = tmp_path / "home", tmp_path / "here"
    for folder in (home, here):
        folder.mkdir()
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.chdir(here)
    written(home / "times", TIMES)
    written(home / "arrivals", ARRIVALS)
    written(home / "delays", "1,0\n")
    written(home / "x", LIBSVM)
    assert clocks.from_csv("~/times").num_workers == schedules.from_csv("~/arrivals", num_workers=2).num_workers == 2
    assert delays.trace("~/delays").max_delay == 1
    assert len(data.load_libsvm("~/x", "~/x").test_targets) == len(data.load("~/x", regression=False).classes) + 2 == 4
    assert arguments.folder("run_dir", "~/run") == home / "run"
    assert arguments.folder("run_dir", "~no.such.user/run") == pathlib.Path("~no.such.user/run")
    (here / "~/run").mkdir(parents=True)
    assert arguments.folder("run_dir", "~/run") == pathlib.Path("~/run")


@pytest.mark.parametrize("text", ["№,x\n1,2\n", "€,£\n1,2\n", "x,→\n1,2\n"])
def test_short_utf_8_is_never_taken_for_windows_1252(text, tmp_path):
    (path := tmp_path / "short.txt").write_bytes(text.encode())
    assert texts.read(path) == text


def test_utf_8_that_was_cut_within_a_character_is_refused_and_not_garbled(tmp_path):
    (path := tmp_path / "cut.txt").write_bytes(
        ("Die Größe der Schritte für alle Arbeiter. " * 50 + "Grö").encode()[:-1]
    )
    with pytest.raises(ValueError, match="damaged"):
        texts.read(path)
