"""Messages at the terminal are correct."""

import io
import time

import pytest
import rich.console

from elastic_jax._reports import console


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
