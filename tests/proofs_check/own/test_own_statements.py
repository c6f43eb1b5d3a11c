"""Statements of one's own: files as people write them give a verdict, or a message that names the cause."""

import json
import re
import shutil
from pathlib import Path
from types import SimpleNamespace

import documented
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from commands import exit_status
from wording import says

from elastic_jax import laws
from elastic_jax.cli import _statements
from proofs_check.own import calls, checks, runs, statements
from proofs_check.own.statements import Statement

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[3]
PARTS = {
    "head": '"""Gradient descent converges."""\nfrom elastic_jax import delays, topologies\n'
    "from elastic_jax.base import Constants",
    "constants": "CONSTANTS = Constants(smoothness=1.0, strong_convexity=0.0)",
    "methods": 'METHODS = {"gd": ("synchronous_sgd", {"step_size": 0.5})}',
    "left": "def left(run):\n    return run.values[-1]",
    "right": "def right(run):\n    return run.start_distance_sq / (4 * run.step_size * run.num_steps + 2)",
    "more": "",
}


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Return a function that writes a statement with some parts replaced, and returns its path."""
    monkeypatch.chdir(tmp_path)

    def write_parts(name: str, **parts: str) -> str:
        Path(f"{name}.py").write_text("\n".join({**PARTS, **parts}.values()) + "\n", encoding="utf-8")
        return f"./{name}.py"

    return write_parts


def verdicts(file: str | Statement, **options) -> dict[str, set[str]]:
    """Return {method: its verdicts} on a few functions."""
    statement = statements.load(file) if isinstance(file, str) else file
    found = checks.outcome(statement, **{"is_quick": True, **options}).checks
    return {method: {check.verdict for check in found if check.name == method} for method in statement.methods}


def largest(file: str) -> dict[str, float]:
    """Return {method: the largest left / right}, with all functions and with planted bugs, which must be noticed."""
    outcome = checks.outcome(statements.load(file))
    assert {check.control_tripped for check in outcome.checks} == {True}
    return {
        method: max(check.ratio for check in outcome.checks if check.name == method and check.ratio is not None)
        for method in {check.name for check in outcome.checks}
    }


def test_old_gradients_cost_nothing_up_to_a_delay_of_two(write):
    file = write(
        "old_gradients",
        methods='METHODS = {f"{tau}": ("delayed_sgd", {"delays": delays.constant(tau), "step_size": 0.3}) '
        "for tau in (1, 2, 4)}",
        more="NUM_STEPS = 8",
    )
    found = largest(file)
    assert found["1"] <= 1
    assert found["2"] <= 1
    # a quadratic of the largest curvature, whose ratio follows from x_{t+1} = x_t - α x_{max(t-4, 0)}
    x = [1.0]
    for t in range(8):
        x.append(x[-1] - 0.3 * x[max(t - 4, 0)])
    assert found["4"] == pytest.approx(x[-1] ** 2 / 2 * (4 * 0.3 * 8 + 2), rel=1e-6)


def test_pairs_that_average_now_and_then_stay_together(write):
    """The bound on Γ_t is over random meetings, and for any gradients of norm 1."""
    file = write(
        "swarm",
        constants="CONSTANTS, NUM_WORKERS, AVERAGES_SCHEDULES = Constants(grad_second_moment=1.0), 6, True",
        methods='METHODS = {"H = 3": ("swarm_sgd", {"topology": topologies.complete(6), "local_steps": 3, '
        '"step_size": 0.1})}',
        left="def left(run):\n    return ((run.local_params - run.params[:-1, None]) ** 2).sum((1, 2))",
        right="def right(run):\n    r, gap, H = 5, 6, run.local_steps\n"
        "    return (16 * r**2 / gap**2 + 4 * r / gap) * run.num_workers * (run.step_size * H) ** 2",
    )
    assert 0.05 < largest(file)["H = 3"] < 0.15


def test_local_sgd_on_identical_data_has_its_rate(write):
    """The expectation is over all 1,024 paths of the noise."""
    file = write(
        "local",
        constants="CONSTANTS = Constants(smoothness=1.0, strong_convexity=0.0, grad_variance=1.0, heterogeneity=0.0)\n"
        "NUM_WORKERS = 2",
        methods='METHODS = {"H = 3": ("local_sgd", {"period": 3, "step_size": 0.25}), '
        '"too large": ("local_sgd", {"period": 3, "step_size": 0.3})}',
        left="def left(run):\n    return run.value(run.params[:-1].mean(0))",
        right="def right(run):\n    a, n, H = run.step_size, run.num_workers, run.period\n"
        "    noise = a * run.variance / n + 0.75 * a**2 * run.L * (1 - 1 / n) * (H - 1) * run.variance\n"
        "    return run.start_distance_sq / (a * run.num_steps) + noise",
        more='def assume(run):\n    return {"α <= 1/(4L)": run.step_size <= 1 / (4 * run.L)}',
    )
    outcome = checks.outcome(statements.load(file))
    by_method = {name: [check for check in outcome.checks if check.name == name] for name in ("H = 3", "too large")}
    assert {check.verdict for check in by_method["H = 3"]} == {"holds"}
    assert all(check.is_exact and check.seeds == 1024 for check in by_method["H = 3"])
    assert 0.2 < max(check.ratio for check in by_method["H = 3"]) < 0.3
    assert [check.reason for check in by_method["too large"]] == ["not α <= 1/(4L) (assumed)"]


DESCENT = "def left(run):\n    return run.values[1:] - run.values[:-1]"


@pytest.mark.parametrize(("factor", "holds"), [(0.5, True), (0.8, False)])
def test_sides_can_be_negative(write, factor, holds):
    """Gradient descent with α = 1/2 descends by at least α (1 - α/2) ‖∇f‖² = 0.75 α ‖∇f‖²."""
    right = f"def right(run):\n    return -{factor} * run.step_size * (run.slopes[:-1] ** 2).sum(1)"
    outcome = checks.outcome(statements.load(write(f"descent_{holds}".lower(), left=DESCENT, right=right)))
    assert ("violated" not in {check.verdict for check in outcome.checks}) == holds
    assert max(check.ratio or 0 for check in outcome.checks) == pytest.approx(factor / 0.75)
    assert [control.control_tripped for control in outcome.controls] == [True]


CLEAN = {"gd": {"holds"}}


@pytest.mark.parametrize(
    ("name", "changed"),
    [
        ("of_windows", lambda text: text.replace("\n", "\r\n").encode()),
        ("with_a_byte_order_mark", lambda text: b"\xef\xbb\xbf" + text.encode()),
        ("in_latin_1", lambda text: ("# coding: latin-1\n" + text.replace("converges", "größer")).encode("latin-1")),
    ],
)
def test_files_of_other_editors_are_read(write, name, changed):
    file = Path(write(name))
    clean = statements.load(write(f"{name}_before"))
    file.write_bytes(changed(file.read_text(encoding="utf-8")))
    edited = statements.load(f"./{file}")
    assert edited.code == clean.code
    assert edited.claim == clean.claim.replace("converges", "größer" if name == "in_latin_1" else "converges")


def test_a_method_can_be_a_file_next_to_the_statement(write):
    Path("folder").mkdir()
    shutil.copy(Path(laws.__file__).with_name("examples") / "synchronous.py", "folder/my_next_sgd.py")
    shutil.move(write("own_method", methods='METHODS = {"gd": ("./my_next_sgd.py", {"step_size": 0.5})}'), "folder")
    assert verdicts("./folder/own_method.py") == CLEAN


@pytest.mark.parametrize(
    ("name", "parts", "expected"),
    [
        ("one_step", {"more": "NUM_STEPS = 1"}, CLEAN),
        ("many_workers", {"more": "NUM_WORKERS = 64"}, CLEAN),
        ("defaults", {"methods": 'METHODS = {"gd": "synchronous_sgd"}'}, CLEAN),
        (
            "numbers_of_an_optimiser",
            {
                "methods": "import optax\nMETHODS = {'β': ('synchronous_sgd', "
                "{'optimizer': optax.sgd(0.5, momentum=0.5)}, {'beta': 0.5})}",
                "right": "def right(run):\n    return (run.beta + 0.5) * run.values[0]",
            },
            {"β": CLEAN["gd"]},
        ),
        (
            "schedule",
            {
                "methods": "import optax\nMETHODS = {'α_t': ('synchronous_sgd', {'step_size': "
                "optax.linear_schedule(0.5, 0.1, 8)}), 'adam': ('synchronous_sgd', {'optimizer': optax.adam(0.1), "
                "'own_optimizers': True})}",
                "right": "def right(run):\n    return run.values[0] + run.start_distance_sq",
            },
            {"α_t": CLEAN["gd"], "adam": CLEAN["gd"]},
        ),
        (
            "only_some_have_a_period",
            {
                "methods": 'METHODS = {"gd": "synchronous_sgd", "local": "local_sgd"}',
                "right": "def right(run):\n    return run.start_distance_sq * run.period",
            },
            {"gd": {"skipped"}, "local": CLEAN["gd"]},
        ),
        (
            "not_convex",
            {"constants": "CONSTANTS = Constants(smoothness=1.0)"},
            {"gd": {"skipped"}},
        ),
        ("not_a_number", {"left": "def left(run):\n    return run.values[-1] * float('nan')"}, {"gd": {"skipped"}}),
    ],
)
def test_every_kind_of_method_gets_a_verdict(write, name, parts, expected):
    assert verdicts(write(name, **parts)) == expected


@pytest.mark.parametrize(
    ("parts", "message"),
    [
        ({"left": ""}, r"^\./wrong_\d+\.py .*no left;.*left\(run\), right\(run\), CONSTANTS"),
        ({"methods": "METHOD = {}"}, "has no METHODS"),
        ({"more": "NUM_STEP = 3"}, r"NUM_STEP .*NUM_STEPS"),
        ({"more": "DIMENSION = 'all'"}, r"^DIMENSION = 'all' .*\"any\".* 1 to 10000"),
        ({"more": "DIMENSION = 0"}, r"^DIMENSION = 0 .*range"),
        ({"more": "NUM_STEPS = 0"}, r"^NUM_STEPS = 0 .*\[1, "),
        ({"methods": "METHODS = {}"}, "METHODS is empty"),
        ({"methods": "METHODS = ['local_sgd']"}, r"a list.*mapping"),
        ({"methods": "METHODS = {'a': ('local_sgd', 0.5)}"}, r"^METHODS\['a'\]\[1\] = 0.5 is a float"),
        ({"methods": "METHODS = {'a': ('local_sgd', {}, {'values': 1.0})}"}, r"'values', .*every run"),
        ({"methods": "METHODS = {'a': ('local_sgd', {}, {'beta': 'x'})}"}, r"^METHODS\['a'\]\[2\]\['beta'\] = 'x' is"),
        ({"methods": "METHODS = {'a': 'locl_sgd'}"}, r"^METHODS\['a'\]: .* did you mean 'local_sgd'"),
        ({"methods": "METHODS = {'a': './none.py'}"}, r"^METHODS\['a'\]: \./none\.py .*exist"),
        ({"constants": "CONSTANTS = Constants()"}, r"no class.*smoothness"),
        ({"constants": "CONSTANTS = {'smoothness': 1.0}"}, r"dict.*Constants"),
        ({"constants": "CONSTANTS = Constants(smoothness=1.0, strong_convexity=2.0)"}, "strong_convexity = 2.0 is out"),
        ({"constants": "CONSTANTS = Constants(smoothness=1.0, optimal_value=3.0)"}, r"leave it out, .* f\* = 0"),
    ],
)
def test_a_mistake_in_a_name_is_reported_when_the_file_is_read(write, parts, message, request):
    with pytest.raises((ValueError, TypeError, OSError), match=message):
        statements.load(write(f"wrong_{abs(hash(message))}", **parts))


def refusal(file: str) -> str:
    """Return the error of a statement that is read without one."""
    with pytest.raises((ValueError, TypeError)) as refused:
        checks.outcome(statements.load(file), is_quick=True)
    return str(refused.value)


def test_a_misspelt_argument_or_value_is_reported_with_the_closest_name(write):
    named = refusal(write("argument", methods='METHODS = {"a": ("local_sgd", {"perod": 3})}'))
    assert says(named, "METHODS['a'] = 'perod' … 'period'?")
    named = refusal(write("shared", methods='METHODS = {"a": ("local_sgd", {"num_workers": 3})}'))
    assert says(named, "METHODS['a'] … num_workers; … NUM_WORKERS")
    named = refusal(write("value", left="def left(run):\n    return run.valeus[-1]"))
    assert says(named, "left(run) … line 7: AttributeError: … 'valeus'; … 'values'?")


@pytest.mark.parametrize(
    ("condition", "message"),
    [
        ("run.step_size <= 1", "assume(run) returned True; … mapping"),
        ("{'small': run.step_size}", "assume(run)['small'] = 0.5; … True or False"),
        ("{'small': run.stepsize < 1}", "'stepsize'; … 'step_size'?"),
        ("{'small': run.values[0] < 1}", "run.values depends … assume(run)"),
    ],
)
def test_an_assumption_is_about_constants_and_arguments(write, condition, message, request):
    file = write(f"assumed_{len(condition)}", more=f"def assume(run):\n    return {condition}")
    assert says(refusal(file), message)


def fails(left, right=lambda _: 0.0) -> str:
    """Return the error of two sides, for a run whose arrays are traced."""

    def traced(values):
        return calls.sides(left, right, SimpleNamespace(values=values, step_size=0.5))

    with pytest.raises(ValueError, match=r"^(left|right)\(run\) ") as refused:
        jax.eval_shape(traced, jnp.zeros(9))
    return re.sub(r" in line \d+", "", str(refused.value))


def test_sides_that_do_not_return_numbers_are_refused():
    assert says(fails(lambda _: None), "left(run) returned None; … `return`")
    assert fails(lambda run: (run.values, 1.0)).startswith("left(run) returned a tuple")
    assert fails(lambda _: "x").startswith("left(run) returned a str")
    assert says(fails(lambda run: run.values <= 1), "left <= right")
    assert fails(lambda run: run.values, lambda run: run.values[:, None]).startswith("left(run) has shape [9] and")
    assert says(fails(lambda run: run.values[:3], lambda run: run.values[:4]), "left(run) … [3] … right(run) … [4]")


def test_errors_in_sides_name_their_cause():
    assert fails(lambda: 0) == "left(run) fails: TypeError: " + (
        "test_errors_in_sides_name_their_cause.<locals>.<lambda>() takes 0 positional arguments but 1 was given"
    )
    assert fails(lambda _: 1 / 0) == "left(run) fails: ZeroDivisionError: division by zero"
    for reads_values in (lambda run: 1 if run.values[0] > 0 else 0, lambda run: float(run.values[0]), read_by_numpy):
        assert fails(reads_values).endswith("use jax.numpy, with jnp.where instead of `if`")


def read_by_numpy(run):
    return np.linalg.norm(run.values)


def test_an_index_out_of_range_is_refused():
    """JAX would read the last entry instead."""
    assert says(fails(lambda run: run.values[9]), "left(run) fails: index 9 ")
    with jax.enable_x64(True):
        run = SimpleNamespace(values=jnp.ones(9))
        left, right = calls.sides(lambda run: run.values[8], lambda run: run.values.at[0].set(1.0), run)
    assert left.shape == right.shape == (9,)


def names_in_table(text: str) -> set[str]:
    """Return the names of the table in the docstring of `Run`."""
    rows = re.findall(r"^        (\w[\w, ]*?)  +\S", text, re.MULTILINE)
    return {name for row in rows for name in row.replace(",", " ").split()}


def test_the_documentation_lists_what_a_run_has():
    page = (ROOT / "docs/own_statement.md").read_text(encoding="utf-8")
    table = page.partition("## What a run has")[2].partition("\n## ")[0]
    rows = [row.split("|")[1] for row in table.splitlines() if row.startswith("| `")]
    names = {name.partition("(")[0] for row in rows for name in re.findall(r"`([^`]+)`", row)}
    assert names - {"value", "given"} == names_in_table(runs.FunctionRun.__doc__)
    statement = SimpleNamespace(names_of_methods=frozenset())
    for name in names:
        runs.check_name(name, statement)


def test_letters_of_papers_lead_to_the_names_of_a_run():
    statement = SimpleNamespace(names_of_methods=frozenset())
    for letter, name in runs.LETTERS.items():
        runs.check_name(name, statement)
        with pytest.raises(AttributeError, match=rf"'{letter}';.*mean '{name}'"):
            runs.check_name(letter, statement)
    with pytest.raises(AttributeError, match=r"'qqq';.* params, views, "):
        runs.check_name("qqq", statement)


def test_new_writes_a_statement_that_holds(tmp_path, monkeypatch, capsys):
    """It holds with equality for some function, and its assumption skips larger step sizes."""
    monkeypatch.chdir(tmp_path)
    assert exit_status("new", "my_first_theorem", "--statement", "--like", "gossip") == 2
    assert says(capsys.readouterr().err, "--like gossip … variants")
    assert exit_status("new", "my_first_theorem", "--statement") == 0
    assert "elastic-jax prove ./my_first_theorem.py" in capsys.readouterr().out
    text = Path("my_first_theorem.py").read_text(encoding="utf-8")
    assert text.count("(0.5, 1.0)") == 1
    Path("my_next_theorem.py").write_text(text.replace("(0.5, 1.0)", "(1.0, 1.5)"), encoding="utf-8")
    assert verdicts("./my_first_theorem.py") == {"α = 0.5": CLEAN["gd"], "α = 1.0": CLEAN["gd"]}
    assert verdicts("./my_next_theorem.py") == {"α = 1.0": CLEAN["gd"], "α = 1.5": {"skipped"}}


def test_a_statement_without_its_suffix_or_for_another_command_is_recognised(write, capsys):
    write("named")
    for command in ("prove", "tighten"):
        assert exit_status(command, "named") == 2
        assert "did you mean ./named.py?" in capsys.readouterr().err
    assert exit_status("check", "./named.py") == 2
    assert says(capsys.readouterr().err, "./named.py … elastic-jax prove ./named.py")


def test_another_variant_can_be_tested(write):
    """It is skipped if a side reads a name that only the methods of the file have."""
    named = 'METHODS = {"gd": ("synchronous_sgd", {"step_size": 0.5}, {"beta": 1.0})}'
    file = write("for_others", methods=named, right="def right(run):\n    return run.beta * run.values[0]")
    assert verdicts(_statements.with_method(statements.load(file), "local_sgd")) == {"local_sgd": {"skipped"}}
    assert verdicts(_statements.with_method(statements.load(write("for_all")), "local_sgd")) == {"local_sgd": {"holds"}}


def test_prove_prints_what_is_false_and_what_is_skipped(write, capsys):
    file = write(
        "partly",
        methods='METHODS = {"slow": ("synchronous_sgd", {"step_size": 0.5}), "fast": ("synchronous_sgd", '
        '{"step_size": 1.9}), "late": ("delayed_sgd", {"step_size": 3.0})}',
        more='def assume(run):\n    return {"α < 2/L": run.step_size < 2 / run.L}',
    )
    assert exit_status("prove", file, "--quick", "--json", "found.json", "--html", "found.html") == 1
    printed = " ".join(capsys.readouterr().out.split())
    assert "partly is false for fast " in printed
    assert "skipped for late: not α < 2/L (assumed)." in printed
    assert "`elastic-jax tighten ./partly.py`" in printed
    written = json.loads(Path("found.json").read_text(encoding="utf-8"))
    assert {each["id"] for each in written["statements"]} == {"partly"}
    assert documented.lacking("prove", written) == []
    assert "Gradient descent converges." in Path("found.html").read_text(encoding="utf-8")
