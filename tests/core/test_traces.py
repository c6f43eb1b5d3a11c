"""Laws over all readers of tables: however a table is saved, it gives its numbers, or an error with file and line."""

import gzip
import importlib
import os
import random
import re
import threading
import tracemalloc
import warnings
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import pytest

from elastic_jax import clocks, delays, links, members, schedules
from elastic_jax._core import descriptions
from elastic_jax._io import text_blocks
from elastic_jax.planning import _curves


class Reader(NamedTuple):
    headings: list[str]
    row: Callable  # (generator, index) -> the cells of a line
    read: Callable  # path -> result
    expected: Callable  # rows -> result


def real(rng, scale=3000):
    return round(rng.uniform(0.1, 1) * scale, rng.choice([0, 0, 1, 3, 4]))


def times(path):
    return descriptions.as_record(clocks.from_csv(path))["times"]


def arrivals(path):
    table = schedules.from_csv(path, num_workers=3).next_round.keywords["table"]
    return [table.elapsed.tolist(), table.workers[:, 0].tolist(), table.read_steps[:, 0].tolist()]


def recorded(model):
    return model.draw.keywords["recorded"].tolist()


def present(rows):
    origin, last = min(row[1] for row in rows), max(row[2] for row in rows)
    steps = np.arange(origin, last, 100)
    return [[any(row[0] == worker and row[1] <= at < row[2] for row in rows) for worker in range(3)] for at in steps]


READERS = {
    "step times": Reader(
        ["rank", "step_time_ms"],
        lambda rng, index: [index % 2, real(rng) if index else 980],
        times,
        lambda rows: [[row[1] * 1e-3 for row in rows[worker::2]] for worker in range(2)],
    ),
    "arrivals": Reader(
        ["seconds", "worker", "read"],
        lambda rng, index: [128 * index + rng.choice([1, 1.5, 2.125]), rng.randrange(3), rng.randint(0, index)],
        arrivals,
        lambda rows: [np.diff([0, *(row[0] for row in rows)]).tolist(), *([row[k] for row in rows] for k in (1, 2))],
    ),
    "sessions": Reader(
        ["worker", "start", "end"],
        lambda rng, index: [rng.randrange(3), 200 * index, 200 * index + rng.choice([250, 330.5])],
        lambda path: recorded(members.from_csv(path, num_workers=3, step_seconds=100)),
        present,
    ),
    "presences": Reader(
        ["w0", "w1", "w2"],
        lambda rng, _: rng.sample([1, rng.randrange(2), rng.randrange(2)], 3),
        lambda path: recorded(members.trace(path)),
        list,
    ),
    "delays": Reader(
        ["w0", "w1", "w2"],
        lambda rng, _: [rng.choice([0, 3, 700, 1000, 1250]) for _ in range(3)],
        lambda path: recorded(delays.trace(path)),
        list,
    ),
    "all-reduces": Reader(
        ["bytes", "seconds"],
        lambda rng, _: [2 ** rng.randint(8, 22), real(rng, 9)],
        lambda path: np.transpose(links._read_timings(path)).tolist(),
        list,
    ),
    "loss curves": Reader(
        ["algorithm", "period", "steps", "loss"],
        lambda rng, index: ["local_sgd", 8, 500 * index, real(rng, 9)],
        _curves._read_curves,
        lambda rows: {("local_sgd", 8): [tuple(row[2:]) for row in rows]},
    ),
}
every_reader = pytest.mark.parametrize("reader", READERS.values(), ids=READERS)
pytestmark = [
    pytest.mark.slow,
    pytest.mark.ci,
    pytest.mark.filterwarnings(r"ignore:.*(first step|same time)"),
]


def save(path, rng, headings, rows, *, thousands=False):
    """Write a table in a random way that people use, and return the line of each row."""
    separator, sign = rng.choice(",;\t "), rng.choice(".,")
    grouping = rng.choice([".,".replace(sign, ""), "'", " ", "\u202f"]) if thousands else ""
    if grouping == ".,"[separator == ";"] and len(rows) < 8:  # if all cells are like 1.250, they are read as decimals
        grouping = "'"
    decimals, is_quoted = rng.choice(["", "", ".4f"]), rng.random() < 0.2

    def line_of(cells):
        texts = [
            cell
            if isinstance(cell, str)
            else format(cell, "," + decimals * isinstance(cell, float))
            .removesuffix(".0")
            .translate({ord(","): grouping, ord("."): sign})
            for cell in cells
        ]
        return separator.join(f'"{text}"' if is_quoted or separator in text or "\n" in text else text for text in texts)

    table = [[rng.choice([str.upper, str.title, str])(name) for name in headings], *map(list, rows)]
    others = {"step": lambda index: index, "note": lambda _: rng.choice(["Gerät 1.5", "a, b; c", "two\n\n# lines"])}
    for name in rng.sample(sorted(others), rng.randint(0, 2)):
        place = rng.choice([0, len(table[0])])
        for index, row in enumerate(table):
            row.insert(place, others[name](index) if index else name)
    if separator != " " and rng.random() < 0.2:  # the index that pandas writes
        table = [[index - 1 if index else "", *row] for index, row in enumerate(table)]
    text, lines = rng.choice(["", "Run 7\n\n", "# seconds by worker\n", f"Of each {' and '.join(headings)}\n"]), []
    for row in table:
        if lines and rng.random() < 0.1:
            text += rng.choice(["\n", '# 1,5 on a 3.5" disk\n', 2 * separator + "\n", line_of(table[0]) + "\n"])
        lines.append(text.count("\n") + 1)
        text += line_of(row) + "\n"
    encoding = rng.choice(["utf-8", "utf-8-sig", "utf-16", "utf-16-be", *["cp1252"] * (grouping != "\u202f")])
    content = text.replace("\n", rng.choice(["\n", "\r\n", "\r"])).encode(encoding)
    path.write_bytes(gzip.compress(content) if rng.random() < 0.2 else content)
    return lines[1:]


def cases(reader, monkeypatch, number=25):
    """Yield a generator and rows; some tables are read in several blocks."""
    for seed in range(number):
        rng = random.Random(seed)
        monkeypatch.setattr(text_blocks, "BLOCK", rng.choice([300, 2**19]))
        yield rng, [reader.row(rng, index) for index in range(rng.choice([3, 8, 40]))]


def read_or_doubted(reader, path):
    """Return the result, or None if the numbers can be read in two ways, and the message says where."""
    try:
        return reader.read(path)
    except (ValueError, UserWarning) as error:
        is_placed = str(error).startswith(f"{path}, line ") and re.search(r"'[1-9]\d*[.,]\d\d\d'", str(error))
        if not (is_placed and re.search("could be|same decimal sign", str(error))):
            raise
        return None


@every_reader
@pytest.mark.parametrize("thousands", [False, True])
def test_a_table_gives_its_numbers_however_it_is_saved(reader, thousands, tmp_path, monkeypatch):
    """Few tables are refused, and only for cells like 1,250."""
    path, are_read = tmp_path / "some.csv", []
    for rng, rows in cases(reader, monkeypatch):
        save(path, rng, reader.headings, rows, thousands=thousands)
        found = read_or_doubted(reader, path)
        assert found is None or found == reader.expected(rows), path.read_bytes()
        are_read.append(found is not None)
    assert np.mean(are_read) >= (0.7 if thousands else 0.9)


@every_reader
def test_whole_numbers_with_separators_of_thousands_are_never_misread(reader, tmp_path, monkeypatch):
    """No cell shows the decimal sign."""
    path = tmp_path / "some.csv"
    for rng, rows in cases(reader, monkeypatch):
        rows = [[round(cell) if isinstance(cell, float) else cell for cell in row] for row in rows]
        save(path, rng, reader.headings, rows, thousands=True)
        assert read_or_doubted(reader, path) in (None, reader.expected(rows)), path.read_bytes()


@every_reader
def test_a_wrong_cell_is_refused_with_its_file_and_line(reader, tmp_path, monkeypatch):
    path = tmp_path / "some.csv"
    for rng, rows in cases(reader, monkeypatch):
        rows = [[cell + 1e-4 if isinstance(cell, float) else cell for cell in row] for row in rows]  # none like 1.250
        row = rng.randrange(len(rows))
        rows[row][rng.choice([-1, -2])] = wrong = rng.choice(["#DIV/0!", "12 h", "1_0", "1e999", "1.2.3"])
        line = save(path, rng, reader.headings, rows)[row]
        with pytest.raises(ValueError, match=rf"some.csv, line {line}: .*'{re.escape(wrong)}';"):
            reader.read(path)


@every_reader
def test_a_column_that_appears_twice_is_refused(reader, tmp_path, monkeypatch):
    path = tmp_path / "some.csv"
    for rng, rows in cases(reader, monkeypatch, 5):
        save(path, rng, [*reader.headings, reader.headings[1]], [[*row, row[1]] for row in rows])
        with pytest.raises(ValueError, match=r"some.csv, line \d+: .*(twice|one column)"):
            reader.read(path)


@every_reader
def test_a_file_beyond_the_limit_is_refused_and_a_pipe_is_read(reader, tmp_path, monkeypatch):
    path, pipe, rng = tmp_path / "some.csv", tmp_path / "pipe", random.Random(0)
    rows = [reader.row(rng, index) for index in range(30)]
    text = "".join(",".join(map(str, row)) + "\n" for row in [reader.headings, *rows])
    os.mkfifo(pipe)
    threading.Thread(target=pipe.write_text, args=(text,), daemon=True).start()
    assert reader.read(pipe) == reader.expected(rows)
    monkeypatch.setattr(text_blocks, "MOST_BYTES", len(text) - 1)
    for content in (text.encode(), gzip.compress(text.encode())):
        path.write_bytes(content)
        with pytest.raises(ValueError, match=r"some.csv .* 1 GiB"):
            reader.read(path)


MS = "rank;step_time_ms\n"


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("step times", 'rank,step_time_ms\n0,"1,250"\n1,980\n', r"line 2: '1,250' .*1.25 or 1250.*'980'"),
        ("step times", MS + "0;1,250\n1;980\n", "line 2: '1,250' could be"),
        ("step times", MS + "0;1.250\n1;980\n", "line 2: '1.250' could be"),
        ("step times", "rank,step_time_ms\n" + "0,980\n" * 99 + "1,1.000\n", "line 101: '1.000' could be"),
        ("step times", MS + "0;1.250\n1;980,5\n", r"line 2: '1.250' .*'980,5' in line 3"),
        ("step times", "rank,step_times\n0,980\n", r"line 1: 'step_times' .*unit"),
        ("step times", "rank,step,seconds\n0,1,1\n1,0,1\n0,0,2\n", r"line 4: step 0 .*worker 0 .*step 1"),
        ("delays", "step,w0\n0,1\n2,1\n1,1\n", "line 3: step 2 follows 0"),
        ("delays", "0,1,0\n1,0,2\n2,1,1\n", r"line 1: .*first column counts"),
        ("delays", "step,worker,delay\n0,0,1\n1,0,2\n", r"line 1: .*one column"),
        ("delays", "NaN,NaN\n1,2\n", "line 1: 'NaN'"),
        ("delays", "x,1\n1,2\n", "line 1: 'x'"),
        ("delays", "1,2\n1,-2\n", "line 2: '-2'"),
        ("presences", "a,b\n1,0\n0,0\n", r"line 3: .*absent"),
    ],
)
def test_what_can_be_read_in_two_ways_is_refused(name, text, message, tmp_path):
    (tmp_path / "some.csv").write_text(text)
    with pytest.raises(ValueError, match=f"some.csv, {message}"):
        READERS[name].read(tmp_path / "some.csv")


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("step times", "worker;seconds\n0;1,250\n0;2,400\n", [[1.25, 2.4]]),
        ("step times", 'worker,seconds\n0,"1,250"\n0,"0,980"\n0,2\n', [[1.25, 0.98, 2]]),
        ("step times", "worker,seconds\n0,1.125\n0,2\n", [[1.125, 2]]),
        ("step times", 'worker,seconds\n0,"1,250"\n0,"1,190.5"\n0,980\n', [[1250, 1190.5, 980]]),
        ("step times", "worker,step,seconds\n0,0,1\n0,1,2\n0,0,3\n", [[1, 2, 3]]),
        ("all-reduces", 'bytes,time (ms)\n"1,024",500.0\n', [[1024, 0.5]]),
        ("delays", "# step a b\n0 5 6\n1 7 8\n", [[5, 6], [7, 8]]),
        ("delays", "Delays, by worker\ntime,w1,w0,loss\n12:00,5,6,0.5\n", [[6, 5]]),
        ("delays", "Delays of run 7\n5 6\n", [[5, 6]]),
        ("delays", ",,\n,5,6\n,7,8\n", [[5, 6], [7, 8]]),
        ("delays", "0,1,2\n0,1,2\n", [[0, 1, 2], [0, 1, 2]]),
        ("presences", "0,1,1\n1,1,0\n2,0,1\n", [[1, 1], [1, 0], [0, 1]]),
        ("presences", "0,1\nTrue,False\n", [[1, 0]]),
    ],
)
def test_what_has_one_reading_is_read(name, text, expected, tmp_path):
    (tmp_path / "some.csv").write_text(text)
    assert READERS[name].read(tmp_path / "some.csv") == expected


@pytest.mark.parametrize("heading", ["rank", "worker"])
def test_two_columns_that_could_be_the_durations_are_refused(heading, tmp_path):
    (tmp_path / "some.csv").write_text(f"{heading},seconds,step_time_ms\n0,7,500\n")
    with pytest.raises(ValueError, match=r"line 1: each of .*step_time_ms.* rename"):
        times(tmp_path / "some.csv")


@pytest.mark.parametrize("text", ['worker,seconds\n0,"1,250"\n0,"2,400"\n', "worker;seconds\n0;1.250\n"])
def test_an_unusual_sign_that_could_separate_thousands_is_refused(text, tmp_path):
    (tmp_path / "some.csv").write_text(text)
    with pytest.raises(ValueError, match=r"line 2: .* could be 1\.25 or 1250"):
        times(tmp_path / "some.csv")


def test_tables_are_recorded_as_the_arrays_that_they_hold(tmp_path):
    """Stored runs are resumed only if their record is the same."""
    table = np.ones((70, 2), np.int64)
    np.savetxt(tmp_path / "some.csv", table)
    for trace in (delays.trace, members.trace):
        assert descriptions.as_record(trace(tmp_path / "some.csv")) == descriptions.as_record(trace(table))


@pytest.mark.parametrize(
    ("read", "heading", "line"),
    [
        (clocks.from_csv, "rank,step_time_ms", "{1},{2}"),
        (clocks.from_csv, "rank,step,step_time_ms,note", '{1},{0},"{2},5"'),
        (lambda path: schedules.from_csv(path, num_workers=8), "seconds,worker", "{0}.125,{1}"),
        (delays.trace, "a,b,c", "{2},{1},{1}"),
    ],
    ids=["step times", "irregular", "arrivals", "delays"],
)
def test_a_log_takes_at_most_three_times_its_size(read, heading, line, tmp_path, monkeypatch):
    """Blocks and samples are as small, relative to this log, as the real ones are for a large log."""
    monkeypatch.setattr(text_blocks, "BLOCK", 2**11)
    monkeypatch.setattr(text_blocks, "SAMPLE_BYTES", 2**10)
    monkeypatch.setattr(clocks, "NUM_JUDGED", 2**10)
    path = tmp_path / "log.csv"
    path.write_text("\n".join([heading, *(line.format(10**5 + k, k % 8, 100 + k * k % 701) for k in range(30_000))]))
    importlib.import_module("pandas")  # its modules are not part of the log
    tracemalloc.start()
    try:
        with warnings.catch_warnings(action="ignore"):
            read(path)
        assert tracemalloc.get_traced_memory()[1] <= 3 * path.stat().st_size
    finally:
        tracemalloc.stop()
