"""Messages are correct, and users' text stays text in every output: terminal, figures, LaTeX, Markdown, CSV, HTML."""

import ast
import csv
import io
import json
import random
import re
import shutil
import subprocess
import sys
import time
import unicodedata
import warnings
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import pytest
import rich.console
from commands import exit_status
from markdown_it import MarkdownIt
from matplotlib.text import Text
from rich.table import Table

from elastic_jax import bands, figures, tables
from elastic_jax._io import texts
from elastic_jax._reports import console
from elastic_jax.run._storage.checkpointing import Checkpoints

pytestmark = pytest.mark.slow


PIECES = [
    *("[ours]", "[1]", "[b]", "[/b]", "\\[red]", ":smile:", "*best", "**", "_low", "__init__", "a_b", "`x`", "<b>"),
    *("&amp;", "$", "$\\tau$", "\\$", "\\", "50%", "#1", "{", "}", "~", "^", "|", "--lr", "(a)", "=1+1", "@", ",", " "),
    *(
        "10⁻³",
        "β₂",
        "τ ≤ 8",
        "≠",
        "×",
        "µs",
        "é",
        "e\u0301",
        "ą",
        "«",
        "x\u0304",
        "жук",
        "日本",
        "🚀",
        "\x1b[31m",
        "\x07",
    ),
    *("\u202e", "\udce9"),
]
_RANDOM = random.Random(0)
LABELS = [*PIECES, *("".join(_RANDOM.choices(PIECES, k=3)) for _ in range(100))]
LABELS = [label for label in dict.fromkeys(LABELS) if label.strip()]
COLUMNS = [tables.Column("[a] *heading [b]", LABELS), tables.Column("loss", [7777.0] * len(LABELS))]
NAME = "[b]:smile:$x^$_<i>&\x1b[31m\udcffé"
"""The name of a file or a folder."""
ROOT = Path(__file__).parents[2]


def in_one_line(label):
    return texts.visible(" ".join(label.split()))


def test_only_what_acts_on_a_terminal_is_escaped():
    assert (
        texts.visible("é\xa0日本\u200c\n\x1b[0m\r\x9b\u202e\udcff") == "é\xa0日本\u200c\n\\x1b[0m\\r\\x9b\\u202e\\udcff"
    )


@pytest.mark.parametrize("place", ["line", "cell", "heading", "title", "caption"])
def test_the_console_shows_strings_as_they_are(place):
    for label in PIECES:
        screen, given = io.StringIO(), {place: label}
        table = Table(given.get("heading", ""), title=given.get("title"), caption=given.get("caption"), min_width=60)
        table.add_row(given.get("cell", ""))
        console.Console(file=screen, width=100).print(given.get("line", table))
        assert texts.visible(label) in screen.getvalue()


def test_a_long_path_in_a_narrow_table_is_shown_whole():
    screen, table = io.StringIO(), Table("path")
    table.add_row("x" * 100)
    console.Console(file=screen, width=30).print(table)
    assert screen.getvalue().count("x") == 100


@pytest.mark.ci
def test_there_is_no_other_console():
    """One of rich's own would read markup; and ours would show ours."""
    for package in ("elastic_jax", "proofs_check", "experiments"):
        for file in (ROOT / package).rglob("*.py"):
            code = file.read_text(encoding="utf-8")
            assert not re.search(r"\[/(bold|red|green|yellow|dim)?\]|rich\.markup", code), file
            if re.search(r"\bConsole\(", code) and file != Path(console.__file__):
                imports = [node for node in ast.walk(ast.parse(code)) if isinstance(node, ast.ImportFrom)]
                homes = {node.module for node in imports for name in node.names if name.name == "Console"}
                assert homes == {console.__name__}, file


def test_markdown_renders_as_the_text():
    tokens = MarkdownIt("commonmark").enable(["table", "strikethrough"]).parse(tables.as_markdown(COLUMNS))
    cells = [token.children for token in tokens if token.type == "inline"][::2]
    assert {child.type for cell in cells for child in cell} == {"text"}
    assert [cell[0].content for cell in cells] == [COLUMNS[0].heading, *map(in_one_line, LABELS)]


def test_csv_has_the_text_and_no_formula(tmp_path):
    with tables.save(COLUMNS, tmp_path / "table.csv").open(newline="", encoding="utf-8") as file:
        cells = [row[0] for row in csv.reader(file)][1:]
    assert not any(cell.startswith(("=", "+", "-", "@")) for cell in cells)
    assert [cell.removeprefix("'") for cell in cells] == [label.replace("\udce9", "\\udce9") for label in LABELS]


@pytest.mark.parametrize(
    ("label", "code"),
    [
        ("[ours]", "{[}ours]"),
        ("*best", "{*}best"),
        ("β ≠ 1", r"\ensuremath{\beta} \ensuremath{\neq} 1"),
        ("ḡᵀ", r"\={g}\textsuperscript{T}"),
        ("--lr", "-{}-lr"),
        ("e\u0301 x\u0304", r"\'e \={x}"),
        ("\x1b", r"{\textbackslash}x1b"),
    ],
)
def test_latex_code(label, code):
    assert f"\\midrule\n{code} \\\\\n" in tables.as_latex([tables.Column("name", [label])])


@pytest.mark.skipif(not (shutil.which("pdflatex") and shutil.which("pdftotext")), reason="needs pdfLaTeX and Poppler")
@pytest.mark.parametrize("encoding", ["OT1", "T1"])
def test_pdflatex_shows_every_label(encoding, tmp_path):
    """Accents, and the symbols that LaTeX draws or takes from fonts of bitmaps, cannot be read back from a PDF file."""
    with pytest.warns(UserWarning, match="жук日本🚀"):
        tables.save(COLUMNS, tmp_path / "table.tex")
    (tmp_path / "paper.tex").write_text(
        f"\\documentclass{{article}}\\usepackage[{encoding}]{{fontenc}}\\usepackage{{booktabs}}\\pdfpageheight=4000pt"
        "\\pagestyle{empty}\\begin{document}\\input{table}\\end{document}"
    )
    ran = subprocess.run(["pdflatex", "-halt-on-error", "paper"], cwd=tmp_path, capture_output=True, input=b"")
    assert ran.returncode == 0, ran.stdout[-1000:]
    assert b"Missing character" not in (tmp_path / "paper.log").read_bytes()
    read = subprocess.check_output(["pdftotext", "-raw", "paper.pdf", "-"], cwd=tmp_path, text=True)
    rows = unicodedata.normalize("NFKD", read).partition("loss")[2].split("7777")[:-1]
    for label, shown in zip(LABELS, map(iter, rows), strict=True):
        numbered = re.sub("[жук日本🚀]", lambda found: f"[U+{ord(found[0]):04X}]", in_one_line(label))
        letters = re.findall(r"[A-Za-z0-9\[\]*#%&(),:@+-]", unicodedata.normalize("NFKD", numbered.replace("ą", "")))
        assert all(letter in shown for letter in letters), label


@pytest.mark.parametrize("font", [pytest.param("latex", marks=pytest.mark.ci), "sans", "times"])
def test_a_legend_shows_every_label(font, tmp_path):
    """Matplotlib warns of a glyph that is missing, and raises an error for mathematics that it cannot read."""
    labels = [*LABELS[: len(PIECES) + 20], "long " * 40]
    with figures.paper("column", font=font), warnings.catch_warnings():
        warnings.simplefilter("error")
        warnings.filterwarnings("ignore", "no installed font")
        figure, axes = figures.flat_panels(1, height=16)
        for label in labels:
            band = bands.of_mean(np.ones((1, 2)))
            figures.draw(axes[0], np.arange(2), band, color="black", label=figures.plain_text(label))
        figures.legend(figure, axes, columns=1)
        figures.save_twice(figure, tmp_path / "figure")
    (legend,) = figure.legends
    assert legend.get_window_extent().width <= figure.bbox.width
    shown = {"".join(drawn(text).split()) for text in legend.get_texts()}
    assert shown == {"".join(unicodedata.normalize("NFC", texts.visible(label)).split()) for label in labels}


def drawn(text):
    """Return the characters that Matplotlib draws for a text, whose mathematics may only have single symbols."""
    content, is_math = text._preprocess_math(text.get_text())
    if is_math:
        content = re.sub(r"\$\\?(backslash|.)\$", lambda found: found[1].replace("backslash", "\\"), content)
    elif text.get_fontfamily() == ["cmr10"]:
        assert not re.search(r"[<>_{}|\\]|[^ -~\n]", content)  # it has other glyphs in their places
    return re.sub(r"\[U\+(\w+)\]", lambda found: chr(int(found[1], 16)), content)


def test_a_character_that_no_font_has_is_shown_by_its_number(tmp_path):
    with figures.paper():
        figure, (axis,) = figures.flat_panels(1, height=1)
        axis.set_title("a\U0010fffd")
        with pytest.warns(UserWarning, match="installed font") as caught:
            figures.save_twice(figure, tmp_path / "figure")
    assert len(caught) == 1
    assert "a[U+10FFFD]" in [text.get_text() for text in figure.findobj(Text)]


TRAIN = ("--algorithm", "local_sgd", "--problem", "quadratic", "--num-workers", 2, "--num-steps", 2)
PLAN = ("--num-workers", 2, "--step-seconds", 1, "--num-parameters", 9, "--bandwidth", 1e9)


@pytest.mark.ci
@pytest.mark.usefixtures("as_users_run")
def test_commands_show_paths_and_labels_as_they_are(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(console, "PAGE", 1000)
    np.savez(f"{NAME}.npz", params=np.zeros((3, 2)))
    label = "[/b]" + NAME
    for status, *argv in [
        (0, "train", *TRAIN, "--run-dir", NAME),
        (0, "sweep", *TRAIN, "--over", "step_size=0.1", "--run-dir", f"{NAME}2"),
        (0, "plot", NAME, "--metric", "loss"),
        (0, "compare", NAME, "--x", "steps", "--table", "names.tex", "--table", "names.md", "--table", "names.csv"),
        (0, "compare", NAME, "--x", "steps", "--label", label, "--font", "latex", "--json", "labels.json"),
        (0, "plan", "--runs", NAME, *PLAN),
        (2, "plot", f"{NAME}3"),
        (2, "train", *TRAIN, "--clock", f"{NAME}.csv"),
        (2, "train", *TRAIN, f"--{NAME}"),
        (2, "reproduce", NAME),
        *((2, command, f"./{NAME}.py") for command in ("check", "prove", "tighten", "new")),
    ]:
        assert exit_status(*argv) == status, argv
        printed = "".join(capsys.readouterr())
        assert texts.visible(NAME) in printed, argv
        assert "\x1b" not in printed, argv
    assert json.loads(Path("labels.json").read_text())["runs"][0]["name"] == label
    assert exit_status("check", f"{NAME}.npz", "--html", "page.html") == 3
    page = Path("page.html").read_text(encoding="utf-8")
    assert "[b]:smile:$x^$_&lt;i&gt;&amp;\\x1b[31m\\udcffé" in page
    assert "$_<i>" not in page


@pytest.mark.parametrize("name", [pytest.param("[ours]", marks=pytest.mark.ci), "a**", "a\\b", "\udcff", "a.__lock"])
def test_checkpoints_can_be_read_in_a_folder_of_any_name(name, tmp_path):
    folder = tmp_path / name / "checkpoints"
    with Checkpoints(folder) as checkpoints:
        checkpoints.save(3, {"x": jnp.arange(2.0)})
    with Checkpoints(folder) as checkpoints:
        num_steps, tree = checkpoints.restore({"x": jnp.zeros(2)})
    assert (num_steps, tree["x"].tolist()) == (3, [0.0, 1.0])
    assert list(tmp_path.iterdir()) == [folder.parent]


def test_an_output_that_lacks_a_character_shows_its_number(monkeypatch):
    """A pipe on Windows has neither Greek letters nor all lines of tables."""
    pipe = io.TextIOWrapper(io.BytesIO(), encoding="cp1252")
    monkeypatch.setattr(sys, "stdout", pipe)
    assert exit_status("list") == 0
    console.page().print("τ")
    assert pipe.buffer.getvalue().endswith(b"\\u03c4\n")


# Messages at the terminal are correct.


def test_the_pace_counts_from_the_first_report():
    """100 steps in the 4 s since the first report are 25 steps/s, so the remaining 500 take 20 s."""
    assert console.pace(10.0, 400, 14.0, 500, 1000) == "25 steps/s, 0:00:04 gone, 0:00:20 left"


def test_before_the_second_report_there_is_no_pace():
    assert console.pace(10.0, 400, 10.0, 400, 1000) == ""


@pytest.mark.parametrize(
    ("is_terminal", "show_after", "is_read"), [(True, 0.0, True), (True, 60.0, False), (False, 0.0, False)]
)
def test_the_waiting_time_is_shown_at_a_terminal_unless_it_is_short(monkeypatch, is_terminal, show_after, is_read):
    """Nothing flickers if a program is already compiled, and log files do not contain it."""
    screen = io.StringIO()
    monkeypatch.setattr(
        console, "Console", lambda **_: rich.console.Console(file=screen, force_terminal=is_terminal, width=80)
    )
    monkeypatch.setattr(console, "SHOW_AFTER", show_after)
    with console.counting_seconds("compiling"):
        time.sleep(0.3 if is_read else 0.0)
    assert ("compiling, " in screen.getvalue()) == bool(screen.getvalue()) == is_read


def test_redirected_output_does_not_contain_the_waiting_time(monkeypatch):
    """A loss that prints shapes while it is traced writes to the file, and the seconds appear only at the terminal."""
    screen, file = io.StringIO(), io.StringIO()
    monkeypatch.setattr(console, "Console", lambda **_: rich.console.Console(file=screen, force_terminal=True))
    monkeypatch.setattr(console, "SHOW_AFTER", 0.0)
    monkeypatch.setattr("sys.stdout", file)
    with console.counting_seconds("compiling"):
        time.sleep(0.2)
        print("(8, 3)")
    assert "compiling, " in screen.getvalue()
    assert file.getvalue() == "(8, 3)\n"


def test_names_with_colons_do_not_become_emoji(capsys):
    console.page().print("runs/a:b:c", markup=False)
    assert capsys.readouterr().out == "runs/a:b:c\n"
