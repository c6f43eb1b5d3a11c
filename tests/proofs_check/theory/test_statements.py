"""Every statement of the theory holds, and notices every bug that is planted for it."""

import faulthandler
import functools
import html
import json
import multiprocessing
import os
import pickle
import re
import sys
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import documented
import filelock
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import proofs_check
from elastic_jax import algorithms, problems
from elastic_jax.laws import runs, settings
from elastic_jax.laws.cases import Case
from proofs_check import cases, claims, page, record, report, statistics
from proofs_check.page.words import status
from tools import store_verdicts

STATEMENTS = proofs_check.statements()

pytestmark = [pytest.mark.slow, pytest.mark.grouped_by("id")]  # so that a process proves neighbours, which share runs


@pytest.fixture(scope="module")
def prover():
    """Return a process like those of `elastic-jax prove`, whose memory is that of the proofs alone."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), report._start_process) as process:
        yield process


@pytest.fixture(scope="module")
def outcome_of(prover, tmp_path_factory):
    """Return a function from an id to the outcome with all planted bugs; all processes of a run prove it once."""
    folder, ids = tmp_path_factory.getbasetemp(), list(STATEMENTS)
    folder = folder.parent if "PYTEST_XDIST_WORKER" in os.environ else folder

    def outcome(id):
        path = folder / f"outcome_{ids.index(id)}.pickle"
        with filelock.FileLock(path.with_suffix(".lock")):
            if not path.exists():
                proved = prover.submit(report._prove_at_index, ids, ids.index(id), is_quick=False, algorithm=None)
                path.write_bytes(pickle.dumps(proved.result()))
            return pickle.loads(path.read_bytes())

    return outcome


@pytest.fixture(scope="module")
def checks(outcome_of):
    """The records of each statement, by its id."""
    return lambda id: outcome_of(id).checks


@pytest.mark.ci
@pytest.mark.parametrize("name", ["EC:I1", "EC:I7", "EC:P11", "EC:X7"])
def test_a_statement_holds_in_one_setting_and_notices_a_planted_bug(name):
    """Settings are tried until it holds in one, the quick ones first. Statements without claims are checked whole."""
    module = STATEMENTS[name]

    def holds(is_quick):
        with cases.sizes(is_quick=is_quick):
            for checks in (
                map(functools.partial(claims.in_case, module), module.tried()) if has_claims else [module.check()]
            ):
                assert [check for check in checks if check.verdict == "violated"] == []
                if any(check.verdict == "holds" for check in checks):
                    return True
        return False

    has_claims = hasattr(module, "tried")
    assert holds(is_quick=True) or holds(is_quick=False)
    planted = (
        map(functools.partial(claims.with_bug, module), module.bugs())
        if hasattr(module, "bugs")
        else [module.control()]
    )
    assert {control.control_tripped for control in next(filter(None, planted))} == {True}


@pytest.mark.proofs
@pytest.mark.parametrize("id", STATEMENTS)
def test_a_statement_holds_wherever_its_hypotheses_do(id, checks):
    """No setting violates it or is undecided, and each form held, neither skipped nor vacuous, in at least one."""
    found = checks(id)
    violated = [(c.setting, c.name, c.measured, c.claimed, c.where) for c in found if c.verdict == "violated"]
    assert not violated
    assert [(c.setting, c.name, c.reason) for c in found if c.verdict == "undecided"] == []
    named = {claim.name for claim in getattr(proofs_check.statement(id), "CLAIMS", ()) if isinstance(claim.name, str)}
    for name in named | {c.name for c in found}:
        assert any(c.verdict == "holds" for c in found if c.name == name), name


@pytest.mark.proofs
@pytest.mark.parametrize("id", STATEMENTS)
def test_the_stored_verdict_is_the_current_one(id, outcome_of):
    assert store_verdicts.read()[id]["verdict"] == status(outcome_of(id)), "run `python -m tools.store_verdicts`"


def test_storing_a_verdict_replaces_only_its_own_row(tmp_path):
    def outcome(id, right, is_caught):
        check = record.judge(id, "", "upper", "here", [], lambda: _used_up(right), seeds=1, is_exact=True, steps=1)
        check = check._replace(control_tripped=is_caught)
        return report.Outcome(id, [check], [check], 0.0)

    path = tmp_path / "verdicts.csv"
    store_verdicts.store([outcome("EC:I2", 0.5, True), outcome("EC:I1", 0.5, True)], path)
    store_verdicts.store([outcome("EC:I2", 2.0, True), outcome("EC:I3", 0.5, False)], path)
    found = [(id, row["verdict"], row["holds"], row["caught"]) for id, row in store_verdicts.read(path).items()]
    assert found == [("EC:I1", "holds", "1", "1"), ("EC:I2", "violated", "0", "1"), ("EC:I3", "untested", "1", "0")]


@pytest.mark.proofs
@pytest.mark.parametrize("id", [f"EC:E{number}" for number in (1, 2, 3, 4, 5, 7, 8, 9, 10, 11, 12)])
def test_constants_are_judged_on_the_hardest_instances_that_were_found(id, checks):
    """Instances that the search for tightness has stored are run with all others."""
    hardest = [check for check in checks(id) if "on the hardest" in check.setting]
    assert any(check.verdict == "holds" for check in hardest)


@pytest.mark.proofs
@pytest.mark.parametrize("id", ["EC:I2"])
def test_what_is_quick_tries_fewer_settings_and_says_that_no_bug_was_planted(id, outcome_of):
    """The verdict stands on the settings alone."""
    quick, whole = report.outcome(id, is_quick=True), outcome_of(id)
    assert 0 < len(quick.checks) < len(whole.checks)
    assert {check.control_tripped for check in quick.checks} == {None}
    assert (quick.controls, report.exit_status(quick.checks)) == ([], 0)
    assert status(quick) == "holds"
    assert status(whole._replace(controls=[])) == "untested"
    assert whole.controls


@pytest.mark.proofs
@pytest.mark.parametrize("id", STATEMENTS)
def test_all_proofs_fit_into_the_memory_of_a_laptop(id, checks, prover):
    """A process stays below 2.5 GB, with this statement and all that it has proved before."""
    if sys.platform != "linux":
        pytest.skip("reads /proc")
    assert checks(id)
    status = Path(f"/proc/{prover.submit(os.getpid).result()}/status").read_text(encoding="utf-8")
    assert 1024 * int(re.search(r"VmHWM:\s*(\d+) kB", status)[1]) <= 2.5e9


def test_several_processes_find_what_one_does():
    """In the same order, bit for bit."""
    ids = ("EC:I8", "EC:I9")
    alone, together = (list(report.outcomes(ids, is_quick=True, num_processes=number)) for number in (1, 2))
    assert [each.id for each in together] == list(ids)
    assert [each.checks for each in together] == [each.checks for each in alone]


@pytest.mark.proofs
@pytest.mark.parametrize("id", STATEMENTS)
def test_every_planted_bug_is_noticed(id, outcome_of):
    """A statement has at least one control, and each trips."""
    controls = outcome_of(id).controls
    assert controls
    assert [c.setting for c in controls if not c.control_tripped] == []


@pytest.mark.proofs
@pytest.mark.parametrize("id", STATEMENTS)
def test_a_tight_form_is_attained(id, checks):
    """A form that is called tight has a setting, without statistical error, where both sides agree to 1e-9."""
    found = checks(id)
    if not (tight := {c.name for c in found if c.kind == "tight"}):
        pytest.skip("no form is called tight")
    for name in tight:
        ratios = [c.ratio for c in found if c.name == name and c.is_exact and c.ratio is not None]
        assert max(ratios) == pytest.approx(1, abs=1e-9), name


@pytest.mark.proofs
@pytest.mark.parametrize("id", STATEMENTS)
def test_what_is_skipped_says_why(id, checks):
    """A skipped record names a failed hypothesis and carries no numbers; any other has all hypotheses."""
    for check in checks(id):
        failed = [h for h in check.hypotheses if not h.holds]
        assert (check.verdict == "skipped") == bool(failed)
        if failed:
            assert check.reason
            assert check.measured is check.claimed is check.ratio is None


@pytest.mark.parametrize("id", STATEMENTS)
def test_a_statement_is_documented(id):
    """The docstring has the four headings, the number and the kind; the kind of each claim is one that exists."""
    module = STATEMENTS[id]
    for heading in ("Setting", "Statement", "Why", "Source"):
        assert re.search(rf"^{heading}\b", module.__doc__, re.MULTILINE), heading
    assert module.__doc__.startswith(id)
    assert any(kind in module.__doc__ for kind in record.KINDS)
    assert {claim.kind for claim in getattr(module, "CLAIMS", ())} <= set(record.KINDS)


@pytest.mark.proofs
@pytest.mark.parametrize("id", ["EC:I1"])
def test_the_registry_variants_are_all_tried(id, checks):
    """EC:I1 tries every registered variant on its defaults, and skips none that sends everything."""
    settings = {c.setting.split(" on ")[0]: c for c in checks(id)}
    assert set(algorithms.variants()) <= set(settings)
    assert settings["synchronous_sgd"].verdict == "holds"


def some_cases():
    """With one gradient a step, with one of each worker, and with something between."""
    for takes in (
        cases.takes_one,
        cases.takes_all,
        lambda each: not cases.takes_one(each) and not cases.takes_all(each),
    ):
        with cases.sizes(is_quick=True):
            yield from cases.exact(("quadratic",), applies_to=takes)


@pytest.mark.parametrize("name", ["EC:X2", "EC:X3", "EC:T2.1", "EC:T2.2", "EC:T2.3", "EC:T2.4"])
def test_a_step_size_above_every_cap_skips_the_whole_theorem(name):
    """With α = 10 / L the guard skips each form: nothing passes, nothing is violated."""
    for case in some_cases():
        steep = case.believing(smoothness=10 / case.step_size)
        for check in claims.judged(name, STATEMENTS[name].CLAIMS, steep):
            assert check.verdict == "skipped"
            assert any("α <=" in h.name and not h.holds for h in check.hypotheses)


@pytest.mark.parametrize("name", ["EC:X2", "EC:X3", "EC:T2.1", "EC:T2.2", "EC:T2.3", "EC:T2.4"])
def test_workers_that_differ_skip_the_whole_theorem(name):
    """With ζ > 0 gradients are biased: each form is skipped."""
    for case in some_cases():
        checks = claims.judged(name, STATEMENTS[name].CLAIMS, case.believing(heterogeneity=1.0))
        assert {check.verdict for check in checks} == {"skipped"}


def other_steps(setting):
    """Hypotheses on the form of steps, which fail where a step is not -α g of one worker, or its mean over all."""
    module = algorithms.variants().get(setting.split(" ")[0])
    if module is None or _takes_usual_steps(module):
        return ()
    form = ("single steps", "parallel steps, ", "updates are -α G", "x moves by -α Σ w G")
    return (*form, "oblivious schedule") if Case("", module).is_adaptive else form


@functools.cache
def _takes_usual_steps(module):
    """Whether x moves by -α g of one worker, or by its mean over all, on the variant's defaults."""
    n, size = settings.NUM_WORKERS, settings.STEP_SIZE
    algorithm = module.build(settings.oracle, num_workers=n, step_size=size)
    if any(cases.declared(algorithm).get(name) is not None for name in getattr(module, "LIGHTER_BY", ())):
        return False  # gradients wait for others, if not in the first steps
    simulate = jax.jit(functools.partial(runs.simulate, algorithm, settings.params(jnp.float32)))
    info = simulate(jax.random.split(jax.random.key(0)), settings.quadratics(n))[1]
    used, k = info.workers >= 0, info.workers.shape[1]
    is_plain = np.allclose(info.updates[used], -size * info.grads[used], atol=1e-5)
    return k in (1, n) and is_plain and np.allclose(info.weights[used], 1 / k) and not info.shift.any()


@pytest.mark.proofs
@pytest.mark.parametrize("id", STATEMENTS)
def test_sampled_settings_are_skipped_only_for_known_reasons(id, checks):
    """On the library's problems the variants on their defaults are what the theorems are about.

    Only a form that needs all n gradients of a step is skipped where workers have died, one that needs a limit of what
    is missing where messages may be lost permanently, one about whole steps of gradients alone where an anchor takes a
    share of them or an outer optimiser moves x too, and one that is about a special case elsewhere.
    """
    caps, unknown = ("α <=", "α = "), ("bound declared", "a limit K of what is missing")
    special = ("parallel steps, |I_t| >= 1 n", "gradients all the same", "channels in order")
    special += ("nothing but gradients moves x", "all degrees are equal", "blocking", "one edge at a time")
    special += ("ρ = 0", "λ = 0", "no momentum")
    special += ("γ <= 1", "exponential times", "new shorter than used", "2 c (f - f*) <= ‖∇f‖²")
    for check in checks(id):
        failed = {h.name for h in check.hypotheses if not h.holds and not check.is_exact}
        failed = {name for name in failed if not name.startswith((*caps, *unknown, *special))}
        assert all(name.startswith(other_steps(check.setting)) for name in failed), (check.setting, failed)


@pytest.mark.parametrize("name", cases.SAMPLED_PROBLEMS)
def test_replicated_workers_leave_the_objective_alone(name, key):
    """With the data of one worker given to four, f is that of the one."""
    registered, given = cases.SAMPLED_PROBLEMS[name]
    build = functools.partial(problems.problem(registered).build, **given)
    alone, many = build(num_workers=1), cases.replicated(build, num_workers=4)
    params = many.init(key)
    assert float(many.objective(params, many.data)) == pytest.approx(float(alone.objective(params, alone.data)))
    assert many.constants.heterogeneity == 0


@pytest.mark.proofs
@pytest.mark.parametrize("id", ["EC:T2.3", "EC:T2.4"])
def test_a_final_form_is_tried_only_as_the_theorem_prescribes(id, checks):
    """Where it holds, α = 2 l / (c T) with T / l as large as the theorem asks; elsewhere it is skipped for that.

    Or because steps are others than the theorem's, see `other_steps`.
    """
    final = [check for check in checks(id) if "final" in check.name]
    held = [check for check in final if check.verdict == "holds"]
    module = proofs_check.statement(id)
    case = next(module.prescribed())
    assert {check.steps for check in held} == {case.trajectory.num_steps}
    for check in final:
        names = [h.name for h in check.hypotheses if not h.holds]
        unknown = ("bound declared",) if "a-priori" in check.name else ()
        reasons = ("α = 2 log", *unknown, *other_steps(check.setting))
        assert check.verdict == "holds" or any(name.startswith(reasons) for name in names)
    other = claims.judged(id, module.CLAIMS, case._replace(step_size=0.99 * case.step_size))[-1]
    assert other.verdict == "skipped"
    assert "not α = 2 log" in other.reason


def test_the_table_says_what_its_numbers_are():
    """An equality is off by a fraction of rounding, a bound is used up to a fraction; the caption explains both."""
    compared = {("equality", 0.5): _off_by, ("upper", 0.5): _used_up, ("tight", 1.0): _used_up}
    found = [
        record.judge("X", kind, kind, "here", [], functools.partial(compare, to), seeds=1, is_exact=True, steps=1)
        for (kind, to), compare in compared.items()
    ]
    made = report.table(found)
    column = next(column for column in made.columns if column.header == "closest call")
    assert list(column.cells) == [
        f"{each}; would notice 1e-10" for each in ("5e-01 of rounding", "0.5 of bound", "attained")
    ]
    assert all(words in str(made.caption) for words in ("closest call", "of rounding", "of bound", "attained"))


def _off_by(fraction):
    return statistics.equal(np.array([1.0]), np.array([1.0 + fraction * statistics.ROUNDING]))


def _used_up(fraction):
    return statistics.at_most(np.array([[fraction]]), 1.0, is_exact=True)


def test_an_unknown_id_proposes_the_closest():
    """A misspelt id is a `ValueError` that names the closest one."""
    with pytest.raises(ValueError, match=r"'EC:T2\.11' .*mean 'EC:T2\.1'"):
        report.prove(["EC:T2.11"])


def test_prove_reports_what_it_found():
    """The JSON is plain data with every field of the record; the exit status is 0 only if all went well."""
    outcome = report.outcome("EC:I7")
    found = outcome.checks
    written = json.loads(json.dumps(report.as_data([outcome], seconds=outcome.seconds)))
    assert documented.lacking("prove", written) == []
    written = written["statements"]
    assert len(written) == len(found)
    assert set(written[0]) == set(record.Judgement._fields)
    assert report.exit_status(found) == 0
    assert report.table(found).row_count == 1
    assert report.exit_status([found[0]._replace(verdict="violated")]) == 1
    assert report.exit_status([found[0]._replace(control_tripped=False)]) == 1
    assert report.exit_status([found[0]._replace(verdict="skipped")]) == 1
    assert report.exit_status([]) == 1


@pytest.mark.proofs
def test_the_page_has_every_statement(outcome_of, tmp_path):
    """It is written to $PROOF_PAGE, where the site finds it."""
    faulthandler.cancel_dump_traceback_later()  # if it comes first, it waits for all proofs
    path = Path(os.environ.get("PROOF_PAGE", tmp_path / "proofs.html"))
    outcomes = [outcome_of(id) for id in reversed(STATEMENTS)][::-1]  # another process may still work from the front
    page.write(outcomes, path, seconds=sum(each.seconds for each in outcomes))
    text = html.unescape(path.read_text(encoding="utf-8"))
    assert [id for id in STATEMENTS if id not in text] == []
