"""Programs written for a released version keep working, because no public name is removed."""

import importlib
import subprocess
import sys

import numpy as np
import offered
import pytest
import trajectories
from flax import serialization
from trees import assert_close

import proofs_check
from elastic_jax import bands, presets, run
from experiments import elastic_scheduler, error_runtime_trade_off
from experiments.parts import answer, images
from proofs_check import cases

pytestmark = [pytest.mark.slow, pytest.mark.ci]


def test_no_public_name_is_gone(monkeypatch):
    """If this fails, keep the old name or argument as an alias."""
    # One release had a function of this name, and another a module, which an earlier test may have imported.
    monkeypatch.delitem(vars(run), "together", raising=False)
    assert offered.missing(offered.FILE.read_text(encoding="utf-8").splitlines()) == []


def test_named_tuples_keep_their_items():
    """Programs unpack them, and save them item by item. Something new is an attribute or a function."""
    assert offered.changed_tuples(offered.TUPLES.read_text(encoding="utf-8").splitlines()) == []


def test_missing_lines_are_added_to_the_lists(tmp_path):
    copies = {file: tmp_path / file.name for file in (offered.FILE, offered.TUPLES)}
    forgotten = "elastic_jax.base.Keys(schedule, samples, messages)"
    for file, copy in copies.items():
        copy.write_text(file.read_text(encoding="utf-8").replace(f"{forgotten}\n", ""), encoding="utf-8")
    assert offered.unlisted(*copies.values()) == {copy: [forgotten] for copy in copies.values()}
    offered.add(offered.unlisted(*copies.values()))
    assert all(copy.read_bytes() == file.read_bytes() for file, copy in copies.items())


@pytest.mark.parametrize(
    "items", ["schedule, samples", "samples, schedule, messages", "schedule, samples, messages, x"]
)
def test_other_items_of_a_named_tuple_are_noticed(items):
    line = f"elastic_jax.base.Keys({items})"
    assert offered.changed_tuples([line]) == [line]
    assert offered.unlisted_tuples([line], []) == ["elastic_jax.base.Keys(schedule, samples, messages)"]


@pytest.mark.parametrize("make", [presets.fedavg, presets.fedadam])
def test_the_changelog_upgrades_a_state_of_fedavg_that_flax_has_saved(make):
    """Version 0.2.0 had all fields but the last."""
    algorithm = make(trajectories.QUADRATIC, num_workers=2, period=2)
    template, *_, state = trajectories.follow(algorithm, np.eye(2), 2, np.zeros(2))[0]
    fields = serialization.to_state_dict(state)
    del fields["last_average"]
    names = {"template": template, "saved": serialization.msgpack_serialize(fields)}
    changelog = (offered.FILE.parents[1] / "CHANGELOG.md").read_text(encoding="utf-8")
    exec(changelog.partition("### Named tuples")[2].split("```")[1].removeprefix("python"), names)
    assert_close(names["state"], state, rtol=1e-12)


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("a.f(x, y=...)", "a.f(x, y=..., *, z=...)", []),
        ("a.f(x, y=...)", "a.f(x, **rest)", []),
        ("a.f(x)", "a.g(x)", ["a.f is gone"]),
        ("a.f(x)", "a.f", ["a.f: it can no longer be called"]),
        ("a.f(x, y=...)", "a.f(x)", ["a.f: y is gone"]),
        ("a.f(x, y=...)", "a.f(x, *, y=...)", ["a.f: y must be given by name"]),
        ("a.f(x, y=...)", "a.f(x, y)", ["a.f: y has lost its default"]),
        ("a.f(x, y)", "a.f(y, x)", ["a.f: positional arguments have another order: ['y', 'x']"]),
        ("a.f(x)", "a.f(x, *, z)", ["a.f: z is new and has no default"]),
        ("elastic-jax train --seed", "elastic-jax train --seeds", ["elastic-jax train --seed is gone"]),
    ],
)
def test_breaking_changes_are_named(old, new, expected):
    assert list(offered.broken([old], [new])) == expected


REPRODUCE = """
import experiments
from elastic_jax._core import registry
with registry.bundled_package("experiments") as own:
    from experiments import how_b_scales
    print(own.experiment("how_b_scales").QUESTION == how_b_scales.QUESTION)
import experiments as again
print(again is experiments, again.MINE, hasattr(again, "how_b_scales"))
"""


def test_a_users_package_does_not_hide_the_projects_own(tmp_path):
    """Many research repositories have a folder named `experiments`."""
    (tmp_path / "experiments").mkdir()
    (tmp_path / "experiments/__init__.py").write_text("MINE = 'mine'\n")
    ran = subprocess.run([sys.executable, "-c", REPRODUCE], capture_output=True, text=True, cwd=tmp_path, check=False)
    assert ran.stdout == "True\nTrue mine False\n", ran.stderr


def test_moved_names_can_be_imported_from_their_old_place():
    assert importlib.import_module("proofs_check.identities") is proofs_check.identities
    assert importlib.import_module("experiments.answer").Answer is answer.Answer
    assert error_runtime_trade_off.band_of_time is bands.of_time
    assert elastic_scheduler.reduced is images.reduced


def test_every_statement_can_be_checked_by_itself():
    """Programs call these two functions of what `proofs_check.statement` returns."""
    modules = proofs_check.statements().values()
    assert [module.ID for module in modules if not (callable(module.check) and callable(module.control))] == []
    with cases.sizes(is_quick=True):
        verdicts = {check.verdict for check in proofs_check.statement("EC:I1").check()}
    assert "holds" in verdicts
    assert "violated" not in verdicts


def test_check_takes_the_keywords_of_released_versions():
    """They are used if the statement still has a choice; otherwise they are ignored, with a warning."""
    with cases.sizes(is_quick=True):
        short = proofs_check.statement("EC:I7").check(step_size=0.03125, max_tosses=4)
        assert {check.setting.rpartition(", ")[2] for check in short} == {"all 16 paths"}
        with pytest.warns(DeprecationWarning, match="num_draws = 3 is ignored: EC:I7") as warned:
            assert proofs_check.statement("EC:I7").check(step_size=0.03125, max_tosses=4, num_draws=3) == short
    assert warned[0].filename == __file__
    with pytest.raises(TypeError, match="'step_sise'"):
        proofs_check.statement("EC:I7").check(step_sise=0.1)


def test_the_tables_of_the_proof_page_can_be_imported_from_their_former_place():
    with pytest.warns(DeprecationWarning, match="has moved to proofs_check.page.tables"):
        former = importlib.import_module("proofs_check.tables.swarms")
    assert former is importlib.import_module("proofs_check.page.tables.swarms")


def test_a_module_that_moved_works_at_its_former_place_and_names_the_present_one():
    """A function with the name of the former module stays where it is."""
    code = "from elastic_jax.clocks.recorded import from_csv; from elastic_jax import clocks; clocks.recorded([[1.0]])"
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    assert "DeprecationWarning: elastic_jax.clocks.recorded has moved to elastic_jax.clocks" in ran.stderr
