"""The command line behaves as `--help` says, writes the documented JSON, and answers bad input in one line."""

import inspect
import json
import os
import re
import tomllib
import typing
import warnings
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace

import documented
import optax
import pytest
from any_optimizer import build_of
from commands import exit_status
from wording import says

from elastic_jax import algorithms, base, cli, compressors, data, delays, problems
from elastic_jax._core import by_name, descriptions, hints
from elastic_jax._reports import provenance
from elastic_jax.cli.flags import Distributed
from proofs_check.live import steps as steps_of_live
from proofs_check.worst_cases.bounds.instances import HardestInstance
from proofs_check.worst_cases.bounds.verdicts import Judged


@pytest.mark.slow
def test_the_version_is_that_of_the_package(capsys):
    """So is the version in records, in the citation and at the top of the changelog."""
    root = Path(__file__).parents[2]
    version = tomllib.loads((root / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"]
    assert exit_status("--version") == 0
    assert capsys.readouterr().out == f"elastic-jax {version}\n"
    assert provenance.versions()["elastic-jax"] == version
    assert f"\nversion: {version}\n" in (root / "CITATION.cff").read_text(encoding="utf-8")
    assert re.findall(r"^## (\d\S*)", (root / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)[0] == version


@pytest.mark.slow
def test_help_may_be_cut_off(monkeypatch):
    """`elastic-jax reproduce --help | head` closes the pipe early."""
    read, write = os.pipe()
    os.close(read)
    with os.fdopen(write, "w") as closed:
        monkeypatch.setattr("sys.stdout", closed)
        assert exit_status("reproduce", "--help") == 0


@pytest.mark.slow
def test_the_help_of_train_lists_every_problem(capsys):
    assert exit_status("train", "--help") == 0
    shown = re.search(r"--problem STR\s(.*?)\(required\)", capsys.readouterr().out, re.DOTALL)[1]
    listed = re.sub(r"[│\s]", "", shown).partition(":")[2].partition(".")[0].split(",")
    assert listed == list(problems.problems())


@pytest.mark.slow
@pytest.mark.parametrize("kind", [each.__origin__ for each in cli.Command.__args__])
def test_the_help_has_every_command_and_flag_once(kind, capsys):
    name = kind.__name__.lower()
    assert exit_status("--help") == exit_status(name, "--help") == 0
    shown = capsys.readouterr().out
    assert f"\n  {name} " in shown
    if name != "data":
        assert len(re.findall(r"^  \S.*\n      \S", shown, re.MULTILINE)) == len(kind.__dataclass_fields__)
        assert not re.search(r"\{None\}|default: \)", shown)


@pytest.mark.slow
def test_list_writes_every_registered_variant(tmp_path):
    file = tmp_path / "list.json"
    assert exit_status("list", "--json", str(file)) == 0
    written = json.loads(file.read_text())
    assert documented.lacking("list", written) == []
    assert [row["name"] for row in written["variants"]] == list(algorithms.variants())


def train(run_dir, *more: str, steps: int = 20) -> list[str]:
    """Return the arguments for a short training run."""
    return [
        *("train", "--algorithm", "local_sgd", "--problem", "log_cosh", "--num-workers", "4"),
        *("--num-steps", str(steps), "--run-dir", str(run_dir), "--set", "period=5", *more),
    ]


@pytest.mark.slow
def test_train_writes_its_record_and_resumes_in_the_same_folder(tmp_path):
    first, second, whole = (tmp_path / name for name in ("first.json", "second.json", "whole.json"))
    assert exit_status(*train(tmp_path / "run", "--json", str(first), steps=20)) == 0
    record = json.loads(first.read_text())
    assert documented.lacking("train", record) == []
    assert record["final"]["num_steps"] == 20
    assert record["config"]["set"] == ["period=5"]
    assert record["metrics"]["objective"]["steps"][-1] == 19

    every = ("--measure-every", "1")
    assert exit_status(*train(tmp_path / "run2", *every, steps=20)) == 0
    assert exit_status(*train(tmp_path / "run2", *every, "--json", str(second), steps=40)) == 0
    assert exit_status(*train(tmp_path / "run3", *every, "--json", str(whole), steps=40)) == 0
    resumed, uninterrupted = (json.loads(file.read_text()) for file in (second, whole))
    assert resumed["final"] == uninterrupted["final"]


@pytest.mark.slow
def test_train_measures_what_is_named(tmp_path, capsys):
    """The metrics are in the record and the table; an unknown name is refused."""
    file = tmp_path / "record.json"
    names = ("grad_variance", "heterogeneity", "consistency_constant", "curvature", "grad_norm_sq")
    assert exit_status(*train(tmp_path / "run", "--measure", *names, "--prove", "--json", str(file), steps=80)) == 0
    record = json.loads(file.read_text())
    assert all(record["final"][name] > 0 for name in names)
    assert "rate_terms" not in record["metrics"]
    (bound,) = record["bounds"]
    assert 0 < bound["measured"] < bound["claimed"]
    assert f"mean ‖∇f‖² <= {bound['claimed']:.3g} = " in " ".join(capsys.readouterr().out.split())
    assert (tmp_path / "run" / "rate.png").exists()
    assert exit_status(*train(tmp_path / "other", "--measure", "curvatur")) == 2
    assert "did you mean 'curvature'?" in capsys.readouterr().err


@pytest.mark.slow
def test_metrics_that_do_not_exist_for_a_method_have_a_dash(tmp_path, capsys):
    """The comparison and its CSV file have "–", JSON null, and the table of the run no row."""
    file, names = tmp_path / "record.json", ("critical_batch_size", "update_cosine", "matrix_rank")
    for name in ("synchronous_sgd", "gossip_sgd"):
        flags = ("--algorithm", name, "--problem", "quadratic", "--num-workers", "4", "--num-steps", "30")
        run_dir = tmp_path / "runs" / name
        assert exit_status("train", *flags, "--run-dir", str(run_dir), "--measure", *names, "--json", str(file)) == 0
        missing = names if name == "gossip_sgd" else names[-1:]
        final = json.loads(file.read_text())["final"]
        assert [each for each in names if final[each] is None] == list(missing)
        shown = capsys.readouterr().out
        assert re.findall(r"(\w+) has no finite", shown) == list(missing)
        assert "–" not in shown
    table = tmp_path / "table"
    compare = ("compare", str(tmp_path / "runs"), "--metric", ",".join(names), "--figure", str(tmp_path / "figure"))
    assert exit_status(*compare, "--table", f"{table}.md", "--table", f"{table}.csv") == 0
    text = table.with_suffix(".md").read_text()
    assert "diverged" not in text
    assert text.splitlines()[2].endswith("| – | – | – |")
    assert table.with_suffix(".csv").read_text().count("–") == 4


def test_train_checks_every_step_and_fails_on_a_violation(tmp_path, monkeypatch, capsys):
    """The record has a verdict for each check over all steps.

    A violation is reported at once and gives exit status 1.
    """
    file = tmp_path / "record.json"
    assert exit_status(*train(tmp_path / "run", "--prove", "--json", str(file), steps=30)) == 0
    record = json.loads(file.read_text())
    assert documented.lacking("train --prove", record) == []
    proofs = {row["id"]: row for row in record["proofs"]}
    assert {"EC:I1", "EC:I11", "EC:P1", "EC:P4", "EC:P8"} <= set(proofs)
    assert {row["verdict"] for row in proofs.values()} == {"holds", "skipped"}
    assert {row["num_steps"] for row in proofs.values() if row["verdict"] == "holds"} == {30}
    assert all(row["reason"] for row in proofs.values() if row["verdict"] == "skipped")
    assert {row["id"]: row["statement"] for row in record["proofs"] if row["verdict"] == "holds"}["EC:P4"] == "EC:X1"
    measured, promised = re.search(r"with B = (\S+); the variant declares (\S+)\.\n", capsys.readouterr().out).groups()
    assert 0 < float(measured) <= float(promised)
    assert "proofs" not in record["metrics"]
    assert json.loads((tmp_path / "run" / "proofs.json").read_text())["proofs"] == record["proofs"]

    capsys.readouterr()
    monkeypatch.setattr(steps_of_live, "NEAR", -1.0)
    assert exit_status(*train(tmp_path / "wrong", "--prove", steps=20)) == 1
    output = capsys.readouterr()
    assert output.err.count("weights is violated at step 0") == 1
    assert "violated from step 0 on" in output.out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--algorithm", "loca_sgd"], "did you mean 'local_sgd'"),
        (["--problem", "logistik"], "did you mean 'logistic'"),
        (["--set", "perid=3"], "did you mean 'period'"),
        (["--set", "period"], "NAME=VALUE"),
        (["--set", "period=0"], "period = 0"),
        (["--num-workers", "0"], "--num-workers = 0"),
        (["--num-steps", "-3"], "--num-steps = -3"),
        (["--step-size", "-0.5"], "step_size = -0.5"),
        (["--data", "cifr10"], "did you mean 'cifar10'"),
        (["--problem-set", "dim=0"], "dim = 0"),
    ],
)
def test_bad_input_is_one_line_that_names_it(tmp_path, capsys, argv, message):
    base = {"--algorithm": "local_sgd", "--problem": "log_cosh", "--num-workers": "4", "--num-steps": "5"}
    base |= dict(zip(argv[::2], argv[1::2], strict=True))
    flags = [part for pair in base.items() for part in pair]
    assert exit_status("train", *flags, "--run-dir", str(tmp_path)) == 2
    written = capsys.readouterr().err
    assert message in written
    assert "Traceback" not in written


def test_a_diverging_run_ends_with_status_1_and_says_where(tmp_path, capsys):
    argv = ["train", "--algorithm", "synchronous_sgd", "--problem", "quadratic", "--num-workers", "2"]
    assert exit_status(*argv, "--num-steps", "5000", "--step-size", "1e6", "--run-dir", str(tmp_path / "run")) == 1
    assert "finite at step" in capsys.readouterr().err


@pytest.mark.slow
def test_data_list_shows_where_each_set_is(tmp_path):
    file = tmp_path / "list.json"
    assert exit_status("data", "list", "--root", str(tmp_path), "--json", str(file)) == 0
    assert documented.lacking("data list", json.loads(file.read_text())) == []
    sets = json.loads(file.read_text())["data_sets"]
    assert [row["name"] for row in sets] == list(data.names())
    assert {row["path"] for row in sets} == {None}


@pytest.mark.slow
def test_data_fetch_passes_its_flags_on_and_writes_the_path_of_the_set(tmp_path, monkeypatch):
    asked = []
    monkeypatch.setattr(data, "fetch", lambda name, **more: asked.append((name, more)) or tmp_path / name)
    file = tmp_path / "fetch.json"
    argv = ("--root", str(tmp_path), "--source", "packages", "--json", str(file))
    assert exit_status("data", "fetch", "mnist", *argv) == 0
    assert asked == [("mnist", {"root": tmp_path, "source": "packages"})]
    written = json.loads(file.read_text())
    assert written == {"name": "mnist", "path": str(tmp_path / "mnist")}
    assert documented.lacking("data fetch", written) == []


@pytest.mark.slow
def test_data_fetch_of_an_unknown_set_proposes_the_closest(capsys):
    assert exit_status("data", "fetch", "fashon_mnist") == 2
    assert "did you mean 'fashion_mnist'" in capsys.readouterr().err


@pytest.mark.slow
def test_an_unknown_experiment_or_statement_gets_the_closest_name(capsys):
    assert exit_status("reproduce", "families_on_digit") == 2
    assert "did you mean 'families_on_digits'" in capsys.readouterr().err
    assert exit_status("prove", "EC:I22") == 2
    assert "EC:I2" in capsys.readouterr().err


@pytest.mark.slow
def test_tighten_saves_instances_and_replays_them(tmp_path, monkeypatch):
    words = ("delayed_sgd", "constant", "--folder", str(tmp_path / "found"), "--json", str(tmp_path / "found.json"))
    assert exit_status("tighten", *words) == 0
    written = json.loads((tmp_path / "found.json").read_text())
    assert documented.lacking("tighten", written) == []
    [once] = written["instances"]
    assert (once["setting"], once["is_tight"]) == ("delayed_sgd (a constant delay)", True)
    monkeypatch.setattr("proofs_check.worst_cases.bounds.search.best", None)
    assert exit_status("tighten", *words) == 0
    [again] = json.loads((tmp_path / "found.json").read_text())["instances"]
    assert again == once | {"ratio": pytest.approx(once["ratio"], rel=1e-9)}


@pytest.mark.slow
def test_tighten_reports_an_exceeded_bound_and_the_reasons_for_omitted_settings(tmp_path, monkeypatch, capsys):
    """A ratio above 1 refutes the bound, so it is not tight. Without any instance there is no table."""
    refuted = HardestInstance(
        "gradients",
        "my_sgd",
        0.1,
        0,
        2.0,
        step=3,
        worker=1,
        variables={},
        largest_tree_distance=7,
        mean_tree_distance=2.25,
    )
    covers = {"num_steps": 40, "num_workers": 4, "dimensions": (4,), "schedules": "some schedules"}
    found = Judged(refuted, "exceeded", "", None, (), covers)
    monkeypatch.setattr("elastic_jax.cli._bounds._find", lambda *_, **__: ([found], {}))
    assert exit_status("tighten", "--json", str(tmp_path / "found.json")) == 1
    assert "exceeded" in capsys.readouterr().out
    [written] = json.loads((tmp_path / "found.json").read_text())["instances"]
    assert written["is_tight"] is False
    assert (written["largest_tree_distance"], written["mean_tree_distance"]) == (7, 2.25)
    monkeypatch.setattr(
        "elastic_jax.cli._bounds._find", lambda *_, **__: ([], {"my_sgd, gradients": "the bound is an average"})
    )
    assert exit_status("tighten") == 0
    [line] = capsys.readouterr().out.splitlines()
    assert says(line, "Left out… my_sgd, gradients… the bound is an average")
    assert exit_status("tighten", "--seed", "-1") == 2
    assert says(capsys.readouterr().err, "--seed = -1 … range")


@pytest.mark.slow
def test_tighten_explains_why_an_average_is_omitted(capsys):
    assert exit_status("tighten", "swarm_sgd") == 0
    assert says(capsys.readouterr().out, "swarm_sgd, gradients: … average … `meeting`")


@pytest.mark.slow
def test_tighten_refuses_a_word_that_matches_no_setting(capsys):
    assert exit_status("tighten", "telepathy") == 2
    assert "settings = 'telepathy'" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(("num_devices", "is_shown"), [(None, False), (1, False), (4, True)])
def test_processes_say_which_gpus_they_use(num_devices, is_shown, monkeypatch, capsys):
    """Under SLURM, JAX gives each process one GPU, whatever the flag says."""
    monkeypatch.setattr("elastic_jax.processes.start", lambda *_, **__: None)
    monkeypatch.setattr("elastic_jax.devices.request_cpu_devices", lambda _: None)
    monkeypatch.setattr("jax.local_devices", lambda: [SimpleNamespace(platform="gpu")])
    with Distributed(num_devices=num_devices, distributed=True).joined() as writes:
        assert writes
    output = capsys.readouterr().err
    assert (
        ("processes uses all GPUs that it sees, 1; " in output)
        == ("JAX_LOCAL_DEVICE_IDS=0,1,2,3 " in output)
        == is_shown
    )
    assert is_shown or not output


@pytest.mark.slow
def test_warnings_of_commands_do_not_show_code(monkeypatch):
    monkeypatch.setattr(warnings, "formatwarning", warnings.formatwarning)  # restored afterwards
    assert exit_status("list") == 0
    assert warnings.formatwarning("devices differ", UserWarning, "code.py", 3) == "warning: devices differ\n"
    assert "code.py:3" in warnings.formatwarning("old", DeprecationWarning, "code.py", 3)


@pytest.mark.slow
def test_parts_are_read_from_text():
    texts = ["period=8", "delays=uniform(4)", "compressor=top_k(0.5, scope='model')", "error_feedback=True", "x=iid"]
    bound = by_name.assignments(texts, flag="--set")
    assert bound["period"] == 8
    assert bound["delays"].max_delay == delays.uniform(4).max_delay
    assert str(bound["compressor"]) == str(compressors.top_k(0.5, scope="model"))
    assert bound["error_feedback"] is True
    assert bound["x"] == "iid"


PARTS_AS_TEXT = {
    "barrier": "number(0.5)",
    "clock": "exponential(2.0)",
    "compensation": "fixed(0.04)",
    "compressor": "top_k(0.5)",
    "crashes": "random(2, rate=0.1)",
    "deadline": "after(0.5, clock=gamma(2.0))",
    "delays": "uniform(4)",
    "drops": "random(0.2)",
    "fragments": "{'embedding': 0, '': 1}",
    "group_optimizer": "sgd(1.0)",
    "leaf_delays": "{'embedding': 3, '': 0}",
    "leaf_stages": "{'embedding': 0, '': 1}",
    "link": "link(0.001, bandwidth=1e9)",
    "members": "random(100, mean_absent=20)",
    "mixing": "sampled(4, 2)",
    "optimizer": "adam(0.1)",
    "outer_optimizer": "sgd(1.0)",
    "period": "post_local(8, start=100)",
    "quantizer": "lattice(256)",
    "num_awaited": "2",
    "reads": "masks(8, 0.5)",
    "schedule": "random(4, clock=pareto(2.0))",
    "server_optimizer": "federated('yogi', 0.01)",
    "shares": "directed_ring(4)",
    "topology": "ring",
    "worker_weights": "[1, 2, 3, 4]",
}


@pytest.mark.slow
@pytest.mark.parametrize("variant", algorithms.variants())
def test_every_part_of_every_variant_can_be_written_as_text(variant):
    """An argument that is neither a number nor a word is parsed from its text, and `build` accepts the result."""
    build = algorithms.variant(variant).build
    plain = {int, float, bool, str, type(None), *typing.get_args(base.StepSize), base.Oracle}
    for name in inspect.signature(build).parameters:
        kinds = set(hints.of_argument(build, name)) - plain
        if not kinds:
            continue
        text = "[1, 2, 1, 2]" if kinds == {Sequence[int]} else PARTS_AS_TEXT[name]
        made = by_name.assignments([f"{name}={text}"], flag="--set")
        assert build_of(algorithms.variant(variant))(print, num_workers=4, **made).num_workers == 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("as_in_python", "short"),
    [
        ("compressor=compressors.top_k(1/64, values=compressors.four_means())", "top_k(0.015625, values=four_means())"),
        ("clock=hyperexponential([1, 2], [1/4, 3/4])", "hyperexponential([1, 2], [0.25, 0.75])"),
        ("fraction=1/64", "0.015625"),
    ],
)
def test_parts_may_be_copied_from_a_python_program(as_in_python, short):
    """Names of modules and quotients are read."""
    name = as_in_python.partition("=")[0]
    made, expected = (by_name.assignments([text], flag="--set")[name] for text in (as_in_python, f"{name}={short}"))
    assert descriptions.as_record(made) == descriptions.as_record(expected)


@pytest.mark.slow
def test_optimisers_may_be_copied_from_a_python_program():
    """A module of another kind is an error."""
    texts = ("optimizer=optax.sgd(1/8)", "optimizer=optax.MultiSteps(optax.contrib.muon(0.1), 4)")
    plain, accumulating = (by_name.assignments([text], flag="--set")["optimizer"] for text in texts)
    assert plain.update(1.0, plain.init(1.0))[0] == -1 / 8
    assert isinstance(accumulating, optax.GradientTransformation)
    with pytest.raises(ValueError, match=r"cannot be read.*adam\(...\)"):
        by_name.assignments(["optimizer=compressors.top_k(0.1)"], flag="--set")


@pytest.mark.slow
def test_an_unknown_optimiser_is_a_short_error():
    with pytest.raises(ValueError, match=r"^optimizer = 'admw' .*'adam.{,80} adam\(0.001\)$"):
        by_name.assignments(["optimizer=admw(0.1)"], flag="--set")


@pytest.mark.slow
def test_a_part_may_contain_another_part():
    """A constructor's argument may be another constructor call, but only of the same kind."""
    bound = by_name.assignments(["compressor=contracted(qsgd(4, scope='model'))"], flag="--set")
    assert str(bound["compressor"]) == str(compressors.contracted(compressors.qsgd(4, scope="model")))
    with pytest.raises(ValueError, match=r"^compressor = 'uniform' is unknown"):
        by_name.assignments(["compressor=contracted(uniform(4))"], flag="--set")
    with pytest.raises(ValueError, match=r"^compressor = .* is biased"):
        by_name.assignments(["compressor=contracted(top_k(0.5))"], flag="--set")


@pytest.mark.slow
def test_a_mixing_may_be_given_by_a_topology_or_by_name_alone():
    """`constant(ring(4))` is a mixing. The bare name `average` becomes one once the number of rows is known."""
    bound = by_name.assignments(["mixing=constant(ring(4, weights='max_degree'))"], flag="--set")
    assert bound["mixing"].num_rows == 4
    assert by_name.assignments(["mixing=average"], flag="--set")["mixing"](3).num_rows == 3
    with pytest.raises(ValueError, match=r"^topology = 'uniform' is unknown"):
        by_name.assignments(["mixing=constant(uniform(4))"], flag="--set")
    bound = by_name.assignments(["shares=of_topology(ring(4))"], flag="--set")
    assert bound["shares"].num_workers == 4
    assert by_name.assignments(["shares=directed_ring"], flag="--set")["shares"](3).num_workers == 3


@pytest.mark.slow
@pytest.mark.parametrize("text", ["delays=__import__('os')", "delays=uniform(open('x'))", "delays=uniform(1, 2, 3)"])
def test_only_constructors_with_literals_are_evaluated(text):
    with pytest.raises(ValueError, match="delays"):
        by_name.assignments([text], flag="--set")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("delays=trace(times.csv)", "marks: 'times.csv'"),
        ("delays=trace(runs/times.csv)", "marks: 'runs/times.csv'"),
        ("delays=trace(./times.csv)", "marks: trace('times.csv')"),
        ("delays=uniform", "uniform(max_delay, min_delay): missing"),
        ("optimizer=adam", "adam(learning_rate, b1,"),
        ("optimizer=muon", "ns_coeffs, "),
        ("optimizer=sgd(lr=1)", "sgd(learning_rate, momentum,"),
    ],
)
def test_a_wrongly_written_part_is_answered_with_the_correct_form(text, message):
    """The answer is one readable line without type annotations."""
    with pytest.raises(ValueError, match=re.escape(message)) as error:
        by_name.assignments([text], flag="--set")
    assert len(str(error.value)) < 220


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--json", "."], "--json . is a folder"),
        (["--run-dir", "file/x"], "file"),
        (["--seed", str(2**70)], "--seed = "),
        (["--set", "delays=uniform(99999999999)"], "max_delay = 99999999999 "),
        (["--set", "delays=trace('none.csv')"], "none.csv"),
    ],
)
def test_bad_input_is_answered_in_one_line(flags, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").write_text("")
    command = ["train", "--algorithm", "delayed_sgd", "--problem", "quadratic", "--num-steps", "3", *flags]
    assert exit_status(*command) == 2
    [line] = capsys.readouterr().err.strip().splitlines()
    assert message in line


@pytest.mark.slow
def test_names_are_not_interpreted_as_markup(tmp_path, capsys):
    """Folder names may contain brackets."""
    assert exit_status(*train(tmp_path / "x[", steps=3)) == 0
    assert exit_status(*train(tmp_path / "[" / "b]", steps=3)) == 0
    assert "b]" in capsys.readouterr().out


@pytest.mark.slow
def test_a_clock_and_a_link_measure_the_seconds_of_any_variant(tmp_path, capsys):
    """They go to the variant if its steps depend on them, and are refused if another argument holds the clock."""
    steps = tmp_path / "steps.csv"
    steps.write_text("worker,seconds\n" + "".join(f"{worker},2\n" for worker in range(4)))
    common = ("train", "--problem", "quadratic", "--num-workers", "4", "--num-steps", "3", "--measure-every", "1")
    file, times = tmp_path / "record.json", ("--clock", steps, "--link", "link(0.5)")
    for name, seconds in (("synchronous_sgd", 3 * (2 + 3)), ("parameter_server_sgd", 2 + 2 * 0.5)):
        run_dir = ("--run-dir", tmp_path / name, "--json", file)
        assert exit_status(*common, *run_dir, "--algorithm", name, *times) == 0
        assert json.loads(file.read_text())["final"]["total_seconds"] == pytest.approx(seconds)
    assert exit_status(*common, "--algorithm", "scheduled_sgd", *times) == 2
    assert says(capsys.readouterr().err, "schedule= … already")


@pytest.mark.slow
def test_train_warns_if_the_objective_ends_far_above_its_start(tmp_path):
    flags = "--algorithm synchronous_sgd --problem quadratic --num-steps 20 --step-size 2.2"
    with pytest.warns(UserWarning, match=r"objective rose.*2/L = 2\)"):
        assert exit_status("train", *flags.split(), "--run-dir", tmp_path) == 0
