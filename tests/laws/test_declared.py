"""`check` tests all that a file declares, names what it leaves unchecked, and notices misspelt names."""

import inspect
import itertools
import json
import re

import jax
import pytest
from commands import exit_status
from marks import slow_except
from wording import says

import elastic_jax
import proofs_check
from elastic_jax import algorithms, laws, members, run
from elastic_jax._methods import declarations
from elastic_jax.laws import _plan, settings

NUMBERS = itertools.count()


@pytest.fixture
def copy(tmp_path):
    """Return a function that writes a template or a variant to a file, with pairs of old and new text."""

    def write(name, *changes):
        text = inspect.getsource(algorithms.variant(name if "_" in name else f"elastic_jax.laws.examples.{name}"))
        for old, new in zip(changes[::2], changes[1::2], strict=True):
            text, count = (
                re.subn(old, new, text) if isinstance(old, re.Pattern) else (text.replace(old, new), old in text)
            )
            assert count, old
        path = tmp_path / f"copy_{next(NUMBERS)}_sgd.py"
        path.write_text(text, encoding="utf-8")
        return algorithms.variant(str(path))

    return write


def findings(module, *chosen):
    """Return the findings of some laws, on all cases for which `check` plans them."""
    plan = _plan.make_plan("copy", module)
    kept = {case: tuple(law for law in case_laws if law in chosen) for case, case_laws in plan.items()}
    return list(laws._carry_out({case: case_laws for case, case_laws in kept.items() if case_laws}))


def broken(module, *chosen):
    """Return {case: the reason} for the cases that break one of these laws."""
    return {each.case: each.reason for each in findings(module, *chosen) if each.verdict == laws.BROKEN}


def command(module, tmp_path, capsys):
    """Return the exit status of `check`, its output in one line, and its JSON."""
    status = exit_status("check", module.__file__, "--json", tmp_path / "found.json")
    found = json.loads((tmp_path / "found.json").read_text(encoding="utf-8"))
    return status, " ".join(capsys.readouterr().out.split()), found


# Optimiser states.

DROPPED = {
    "local": ("local_params, opt_states), base.info(", "local_params, state.opt_states), base.info("),
    "gossip": ("local_params, opt_states), base.info(", "local_params, state.opt_states), base.info("),
    "server": ("opt_states=opt_states\n", "opt_states=state.opt_states\n"),
    "synchronous": ("update), opt_state)", "update), state.opt_state)"),
    "asynchronous": ("worker),\n        opt_state,", "worker),\n        state.opt_state,"),
}


@pytest.mark.parametrize("kind", slow_except(DROPPED, "local"))
def test_a_dropped_optimiser_state_breaks_the_limit(kind, copy):
    reasons = broken(copy(kind, *DROPPED[kind]), laws.law_sgd_limit)
    assert reasons.keys() == {"copy at its limit with momentum", "copy at its limit with a schedule"}
    assert all("new state" in reason for reason in reasons.values())


@pytest.mark.slow
@pytest.mark.parametrize("kind", DROPPED)
def test_a_dropped_optimiser_state_violates_the_live_checks(kind, copy):
    reasons = broken(copy(kind, *DROPPED[kind]), laws.law_live_checks)
    assert "copy" not in reasons, "plain SGD does not have a state"
    assert reasons["copy(optimizer=momentum)"].startswith("in step 0, optimizers is violated")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "old", "new", "check"),
    [
        pytest.param(
            "local",
            "state.opt_states, views,",
            "state.opt_states, stacked.zeros(views),",
            "the updates",
            marks=pytest.mark.ci,
        ),
        (
            "local",
            "local_params, opt_states), base",
            "local_params, jax.tree.map(lambda leaf: leaf[::-1], opt_states)), base",
            "states",
        ),
        (
            "synchronous",
            "state.opt_state, state.params,",
            "state.opt_state, stacked.zeros(state.params),",
            "the updates",
        ),
        ("asynchronous", "state.opt_state, state.params,", "state.opt_state, stacked.first(views),", "the updates"),
    ],
    ids=[
        "weight decay of zeros",
        "states of other workers",
        "shared weight decay of zeros",
        "weight decay of a stale view",
    ],
)
def test_slips_that_the_limit_cannot_show_are_caught_with_adamw(kind, old, new, check, copy):
    module = copy(kind, old, new, "import optax\n", "import jax\nimport optax\n")
    assert broken(module, laws.law_sgd_limit) == {}
    assert f"optimizers is violated: {check}" in broken(module, laws.law_live_checks)["copy with AdamW"]


@pytest.mark.slow
@pytest.mark.ci
def test_undeclared_optimiser_states_are_named_as_not_checked(copy, tmp_path, capsys):
    module = copy("local", *DROPPED["local"], ', invariants.optimizer_states("opt_states"))', ",)")
    status, output, found = command(module, tmp_path, capsys)
    assert status == 0
    assert says(output, "Not checked: … optimiser's state… `invariants.")
    assert found["not_checked"][1:] == ["other values of `num_workers`", "cost (--at-scale)", "traffic (--on-mesh)"]


# Invariants.

WITH_DUALS = (
    *(
        "    opt_states: Stacked[base.PyTree] = ()",
        "    duals: Stacked[base.Params]\n    opt_states: Stacked[base.PyTree] = ()",
    ),
    *("jnp.int32(0), local_params,", "jnp.int32(0), local_params, stacked.zeros(local_params),"),
    *("local_params, opt_states), base", "local_params, stacked.add(state.duals, grads), opt_states), base"),
    *("4 + n * (P + O)", "4 + n * (2 * P + O)"),
)
"""A field `duals` that adds up gradients, so that its mean is not 0. Nothing reads it."""
DECLARATION = re.compile(r"(?m)^INVARIANTS = .*")


@pytest.mark.slow
@pytest.mark.ci
def test_an_invariant_of_the_live_checks_breaks_a_law(copy):
    module = copy("local", *WITH_DUALS, DECLARATION, 'INVARIANTS = (invariants.same_mean("duals"),)')
    with pytest.raises(AssertionError, match=r"^in step 0, CM:I1 .*mean of duals = 0.*`bias`; correct"):
        laws.law_live_checks(laws.Case("", module))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "field", "statement"),
    [
        ("scaffold_sgd", "mean_control", "CM:I1"),
        ("gradient_tracking_sgd", "trackers", "CM:I1"),
        ("adsaga_sgd", "mean_grad", "FS:I1"),
        ("inexact_admm_sgd", "duals", "AD:I1"),
        ("synchronous_sgd", "memories", "EC:P7"),
        ("choco_sgd", "estimates", "EC:P6"),
        ("asynchronous_sgd", "num_lost", "EC:P8"),
    ],
)
def test_each_kind_of_invariant_is_tested_in_some_case(name, field, statement, copy):
    damaged = f"""
_right_step = step


def step(*given, **bound):
    state, info = _right_step(*given, **bound)
    return state._replace({field}=__import__("jax").tree.map(lambda leaf: 3 * leaf, state.{field})), info


step.__signature__ = __import__("inspect").signature(_right_step)


def build("""
    reasons = broken(copy(name, "\ndef build(", damaged), laws.law_live_checks)
    assert any(f"{statement} is violated" in reason for reason in reasons.values()), reasons


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("fields", [("duals", "zeros"), ("zeros", "duals")])
def test_two_invariants_with_the_same_wording_are_both_tested(fields, copy):
    """They share a record, also in `train --prove`."""
    entries = "".join(f'invariants.same_mean("{field}", text="they cancel"), ' for field in fields)
    module = copy(
        "local",
        *WITH_DUALS,
        *(DECLARATION, f"INVARIANTS = ({entries})"),
        *("    duals: Stacked", "    zeros: Stacked[base.Params]\n    duals: Stacked"),
        *("stacked.zeros(local_params),", "stacked.zeros(local_params), stacked.zeros(local_params),"),
        *("stacked.add(state.duals", "state.zeros, stacked.add(state.duals"),
    )
    with pytest.raises(AssertionError, match=r"CM:I1 .*they cancel"):
        laws.law_live_checks(laws.Case("", module))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "case"),
    [
        ("jnp.full(num_workers, 1 / num_workers)", "jnp.full(num_workers, 1 / 4)", "copy(num_workers=8)"),
        ("% period == 0", "% period == state.num_steps // 150", "copy"),
    ],
    ids=["four workers are assumed", "after 150 steps"],
)
def test_slips_that_a_short_run_of_train_would_show_are_caught(old, new, case, copy):
    assert case in broken(copy("local", old, new), laws.law_live_checks)


@pytest.mark.slow
def test_a_file_without_invariants_is_told_what_was_not_checked(copy, tmp_path, capsys):
    """Its field `duals` does not add up to 0, which nothing declares."""
    status, output, _ = command(copy("local", *WITH_DUALS, DECLARATION, ""), tmp_path, capsys)
    assert status == 0
    assert declarations.NO_INVARIANTS in output


ALWAYS_MIXES = ("lambda rows: rows,", "average,")


@pytest.mark.slow
@pytest.mark.ci
def test_a_period_is_tested_whatever_it_is_called(copy):
    module = copy("local", *ALWAYS_MIXES, re.compile(r"\bperiod\b"), "sync_every", "ROUTE = routes.local", "")
    assert broken(module, laws.law_period).keys() == {"copy(sync_every=3)"}


def test_a_value_that_build_rejects_by_an_assertion_breaks_no_law(copy):
    module = copy(
        "local", "    step_size, optimizer = base", "    assert num_workers < 8\n    step_size, optimizer = base"
    )
    (case,) = (case for case in _plan.make_plan("copy", module) if case.num_workers == 8)
    (finding,) = laws._carry_out({case: (laws.law_live_checks,)})
    assert finding.verdict == laws.UNMET


def test_a_compressor_and_its_flag_are_varied_whatever_they_are_called(copy):
    module = copy(
        "synchronous_sgd", re.compile(r"\bcompressor\b"), "squeeze", re.compile(r"(?<!\.)\berror_feedback\b"), "keep"
    )
    names = [case.name for case in laws.of_module("copy", module)]
    assert {"copy(squeeze=top_k)", "copy(squeeze=top_k, keep=True)"} <= set(names)


@pytest.mark.slow
def test_an_unstable_run_is_not_taken_for_a_violation(copy):
    """With such a step size, x overflows long before the end of the run."""
    module = copy("local", "period: int = 4", "period: int = 500")
    laws.law_live_checks(laws.Case("", module, {"step_size": 100.0}))


@pytest.mark.slow
def test_what_is_left_unchecked_is_named(copy, tmp_path, capsys):
    module = copy(
        "local",
        *("SGD_LIMIT: Mapping[str, Any] = ", "_ = "),
        *("ROUTE = routes.local", "EXACT = ({},)"),
        *(
            DECLARATION,
            'INVARIANTS = (invariants.small_memories("opt_states", "squeeze"), invariants.own_grads("mine"))',
        ),
        *("period: int = 4,", "period: int = 4, squeeze: float = 1.0, beta: float = 0.5,"),
        *("Bytes: ", "Size: "),
        *("if constants.grad_second_moment is None or", "if True or"),
    )
    status, _, found = command(module, tmp_path, capsys)
    assert status == 0
    outlines = [
        "where gradients",
        "`invariants.optimizer_states`",
        "`SGD_LIMIT`",
        "`ROUTE`",
        "`consistency_bound`",
        "`small_memories` of `INVARIANTS`",
        "`EXACT` (elastic-jax prove)",
        "values of `num_workers`, `squeeze` and `beta`",
        "size … state",
        "--at-scale",
        "--on-mesh",
    ]
    for unchecked, outline in zip(found["not_checked"], outlines, strict=True):
        assert says(unchecked, outline)


# Absent workers.


@pytest.mark.slow
@pytest.mark.ci
def test_rows_of_absent_workers_are_watched_only_when_they_return():
    """The planted worker returns with x, which its row held while it was absent, instead of the last average."""
    absences = {"members": members.random(4, 2)}
    laws.law_dependence(laws.Case("", algorithms.local_sgd, absences))

    with pytest.MonkeyPatch.context() as patch:
        join = elastic_jax._methods.membership._join

        def join_with_x(keys, state, model, weights, _, *rest):
            x = elastic_jax._methods.membership.mean(state.membership, state.local_params, weights)
            return join(keys, state, model, weights, x, *rest)

        patch.setattr(elastic_jax._methods.membership, "_join", join_with_x)
        with pytest.raises(AssertionError, match="add all"):
            laws.law_dependence(laws.Case("", algorithms.local_sgd, absences))


# Misspelt names.

ROUTE = "ROUTE = routes.local"
MISSPELT = [
    (
        "local",
        'rounds("period")',
        'rounds("perod")',
        r"`rounds` .*`perod`.*argument.*`period`",
    ),
    ("local", 'rounds("period")', 'rounds("period", first="start")', "names `start`"),
    ("local", 'states("opt_states")', 'states("opt_sates")', r"`opt_sates`.*field.*did you"),
    ("local", 'states("opt_states")', 'states("opt_states", counter="count")', "names `count`"),
    ("local", ROUTE, f'{ROUTE}.on("local_parms")', "ROUTE = local names `local_parms`"),
    ("local", ROUTE, f'{ROUTE}.on("local_params", "next_avg")', "names `next_avg`"),
    ("local", ROUTE, "ROUTE = routes.gossip", "ROUTE = gossip names `mixing`"),
    ("local", ROUTE, 'ROUTE = "local"', r"ROUTE = 'local' .*not a route"),
    ("local", ROUTE, "ROUTES = routes.local", "sets `ROUTES`.*did you mean `ROUTE`"),
    ("local", "INVARIANTS = ", "INVARIANT = ", "sets `INVARIANT`.*did you mean `INVARIANTS`"),
    ("local", "SGD_LIMIT:", "SGD_LIMITS:", "did you mean `SGD_LIMIT`"),
    ("local", '{"period": 1}', '{"periode": 1}', "SGD_LIMIT names `periode`"),
    *(
        ("local", ROUTE, f"{ROUTE}\n{declaration} = {value}", f"{declaration}.* names `typo`")
        for declaration, value in {
            **dict.fromkeys(("BY_LAYERS", "IN_A_ROW", "ADAPTIVE"), "'typo'"),
            "CORRECTED": {"typo": 1},
            "ADDED": {"typo": None},
            "LIGHTER_BY": ("typo",),
            "EXACT": ({"typo": 1},),
            "COOPERATIVE": (({"typo": 1}, None),),
        }.items()
    ),
    ("local", ROUTE, ROUTE + "\nADAPTIVE = {'bits_sent': 'typo'}", "ADAPTIVE names `typo`"),
    ("server", '"server_opt_state")', '"server_state")', "`outer_step` in INVARIANTS names `server_state`"),
    ("asynchronous", '"read_steps", "jobs"', '"read_step", "jobs"', "names `read_step`"),
    ("synchronous_sgd", 'unless="error_feedback"', 'unless="feedback"', "names `feedback`"),
    ("k_sync_sgd", 'on_schedule("schedule_state")', 'on_schedule("schedule")', "names `schedule`.* no such field"),
]


@pytest.mark.parametrize(("kind", "old", "new", "message"), MISSPELT, ids=[each[2][-24:] for each in MISSPELT])
def test_a_misspelt_name_breaks_a_law(kind, old, new, message, copy):
    (finding,) = findings(copy(kind, old, new), laws.law_names)
    assert finding.verdict == laws.BROKEN
    assert re.search(message, finding.reason), finding.reason


@pytest.mark.parametrize(
    "changes",
    [
        (ROUTE, "from elastic_jax.algorithms import local_sgd\nROUTE = local_sgd.ROUTE"),
        (re.compile(r"\blocal_params\b"), "rows"),
        (ROUTE, "ROUTES = ('ring', 'star')\nEXTRACT = 3"),
    ],
    ids=["the route of another variant", "a field that its annotation finds", "constants with similar names"],
)
def test_correct_declarations_are_not_called_misspelt(changes, copy):
    laws.law_names(laws.Case("", copy("local", *changes)))


@pytest.mark.slow
@pytest.mark.ci
def test_a_misspelt_name_is_refused_by_the_checks(copy):
    module = copy("local", 'rounds("period")', 'rounds("perod")')
    algorithm = module.build(settings.oracle, num_workers=4)
    given = algorithm, settings.params(), settings.quadratics(4)
    options = {"num_steps": 8, "key": jax.random.key(0), "progress": False}
    assert run.run(*given, **options).num_steps == 8
    with pytest.raises(ValueError, match="names `perod`"):
        proofs_check.check_run(*given, **options)
    tx = proofs_check.checked(elastic_jax.as_optax(module.build, num_workers=4))
    with pytest.raises(ValueError, match="names `perod`"):
        tx.init(tx.replicate(settings.params()))
    assert len(declarations.find_mistakes(algorithm)) == 1
