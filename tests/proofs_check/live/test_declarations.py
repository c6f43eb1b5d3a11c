"""Declarations decide what is checked, and names do not; a file without declarations is told what was not checked."""

import ast
import inspect
import re
import sys
import types
from functools import partial
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np
import pytest
from marks import slow_except
from products_of_cases import covering

from elastic_jax import algorithms, base, invariants, laws, oracles, routes, stacked
from elastic_jax._core import by_name
from elastic_jax._methods import declarations
from proofs_check import live

pytestmark = [pytest.mark.usefixtures("as_users_run"), pytest.mark.filterwarnings("ignore::UserWarning")]

PARAMS = {"b": np.zeros(2, np.float32), "w": np.ones((2, 2), np.float32)}
ORACLE = oracles.from_loss(lambda params, row: sum(((leaf - row) ** 2).sum() for leaf in params.values()))
TOP = "compressor=top_k(0.5) error_feedback=True"
TEMPLATES = [
    f"elastic_jax.laws.examples.{kind}" for kind in ("synchronous", "local", "server", "gossip", "asynchronous")
]
TRAPS = (
    *("duals", "memories", "history", "trackers", "controls", "estimates", "tables", "mean_grad", "local_params"),
    *("anchor_params", "membership", "messages", "next_workers"),
)
"""Names that once chose a check."""


def module_from(source, monkeypatch):
    module = types.ModuleType("copied_sgd")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(source, vars(module))
    return module


def source_of(name):
    return inspect.getsource(algorithms.variant(name))


def build(module, *assignments):
    given = by_name.assignments(assignments, flag="--set", of=[module.build])
    return module.build(ORACLE, **{"num_workers": 4, "step_size": 0.05} | given)


def check(algorithm, num_steps=24):
    data = np.random.default_rng(0).normal(size=(algorithm.num_workers, 1)).astype(np.float32)[:, 0]
    return live.check_run(
        algorithm, PARAMS, data, num_steps=num_steps, key=jax.random.key(0), progress=False, watch=None
    )


def outcomes(summary):
    return [(each.id, each.verdict, each.first_violated) for each in summary.verdicts]


def words(summary):
    return " ".join(str(summary).split())


def renamed(name, algorithm, monkeypatch):
    """Return the algorithm of a copy of a variant, whose `State` and declarations have other names for all fields.

    Steps share helpers that read fields by name, so the copy hands its state to them under the old names.
    """
    source = source_of(name)
    old_state = algorithms.variant(name).State
    traps = iter(TRAPS)
    names = {field: next(trap for trap in traps if trap != field) for field in old_state._fields}
    pattern = "|".join(names)

    statements = []
    for node in ast.parse(source).body:
        text = ast.get_source_segment(source, node)
        if text.startswith("class State"):
            text = re.sub(rf"(?m)^    ({pattern}):", lambda found: f"    {names[found[1]]}:", text)
        elif text.startswith(("ROUTE", "INVARIANTS", "ADDED")):
            text = re.sub(rf'"({pattern})"', lambda found: f'"{names[found[1]]}"', text)
        statements.append(ast.unparse(node) if getattr(node, "decorator_list", None) else text)
    copy = module_from("\n".join(statements), monkeypatch)

    def step(key, state, data, **arguments):
        new_state, info = algorithm.step.func(key, old_state(*state), data, **arguments)
        return copy.State(*new_state), info

    return algorithm._replace(
        init=lambda key, params: copy.State(*algorithm.init(key, params)),
        step=partial(step, **algorithm.step.keywords),
        global_params=lambda state: algorithm.global_params(old_state(*state)),
        variant=copy.__name__,
    )


def kinds_declared(module):
    """Return the route of a variant, and each kind of declaration with the roles of its fields."""
    declared = [(getattr(each, "kind", each), *getattr(each, "fields", ())) for each in module.INVARIANTS]
    return {getattr(module, "ROUTE", None), *declared}


NAMES = list(algorithms.variants())
WITH_EACH_KIND = {NAMES[place] for place in covering([*map(kinds_declared, algorithms.variants().values())])}
SETTINGS = [
    *NAMES,
    *TEMPLATES,
    *(f"{name}_sgd {TOP}" for name in ("synchronous", "data_parallel", "outer_optimizer")),
    f"shared_memory_sgd num_workers=20 {TOP}",
    f"asynchronous_sgd drops=random(0.3) max_lost=3 {TOP}",
    "lossy_sgd drops=random(0.4) substitute=True max_missing=2",
    "pipeline_sgd prediction=1.0",
    "push_sum_sgd delay=2",
    "cooperative_sgd num_auxiliary=1",
    "local_sgd period=post_local(3,start=4) opt_states_at_averaging=reset",
    "outer_optimizer_sgd members=random(4,2) period=post_local(3,start=4)",
    "federated_averaging_sgd num_sampled=2 proximal=0.5 server_optimizer=adam(0.01)",
    "swarm_sgd num_workers=20 mode=lagged distribution=geometric",
    "adsaga_sgd num_workers=20",
    "scaffold_sgd num_workers=20 num_sampled=2",
]


def marks_of(setting):
    if "swarm" in setting or "tracking" in setting:
        return [pytest.mark.ci]
    return [pytest.mark.full] * (setting in NAMES and setting not in WITH_EACH_KIND)


@pytest.mark.slow
@pytest.mark.parametrize("setting", [pytest.param(each, marks=marks_of(each)) for each in SETTINGS])
def test_verdicts_stay_if_all_fields_are_renamed(setting, monkeypatch):
    name, *assignments = setting.split()
    algorithm = build(algorithms.variant(name), *assignments)
    expected = check(algorithm)
    found = check(renamed(name, algorithm, monkeypatch))
    assert live.exit_status(expected.verdicts) == 0
    assert outcomes(found) == outcomes(expected)
    assert found.is_consistent == expected.is_consistent


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gradient_tracking_sgd", "cooperative_sgd", "outer_optimizer_sgd"])
def test_the_laws_stay_if_all_fields_are_renamed(name, monkeypatch):
    module = algorithms.variant(name)

    def build_renamed(oracle, **arguments):
        return renamed(name, module.build(oracle, **arguments), monkeypatch)

    copy = types.SimpleNamespace(**vars(module) | {"build": build_renamed})
    with jax.enable_x64(True):
        for law in (laws.law_marks, laws.law_route, laws.law_cooperative, laws.law_bits):
            found, expected = (laws._check_law(law, laws.Case(name, each)) for each in (copy, module))
            assert found == expected


def scaled(algorithm, field):
    """Return the algorithm with a bug: it stores 0.9 of a field."""

    def step(key, state, data, **arguments):
        state, info = algorithm.step.func(key, state, data, **arguments)
        return state._replace(**{field: stacked.scale(0.9, getattr(state, field))}), info

    return algorithm._replace(step=partial(step, **algorithm.step.keywords))


def test_a_bug_in_a_renamed_field_is_noticed(monkeypatch):
    module = module_from(re.sub(r"\btrackers\b", "tracked", source_of("gradient_tracking_sgd")), monkeypatch)
    assert ("CM:I1", "violated", 0) in outcomes(check(scaled(build(module), "tracked")))


@pytest.mark.parametrize(
    "argument", slow_except(["schedule", "deadline", "drops", "barrier", "delays", "compressor"], "schedule")
)
@pytest.mark.parametrize("is_declared", [True, False])
def test_an_argument_with_the_name_of_a_part_is_not_taken_for_one(argument, is_declared, monkeypatch):
    source = source_of(TEMPLATES[0]).replace(
        "    oracle: base.Oracle,\n    num", f"    oracle: base.Oracle,\n    {argument},\n    num"
    )
    source = source.replace(
        "        optimizer=optimizer,", f"        optimizer=optimizer,\n        {argument}='cosine',"
    )
    module = module_from(source if is_declared else source.replace("INVARIANTS = ()", ""), monkeypatch)
    expected = live.checks(build(algorithms.variant(TEMPLATES[0])), PARAMS)
    assert [each[:2] for each in live.checks(build(module), PARAMS)] == [each[:2] for each in expected]


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("is_declared", [True, False])
def test_no_check_follows_from_a_name_and_missing_invariants_are_reported(is_declared, monkeypatch):
    """These `duals` do not add up to 0."""
    source = re.sub(r"\bvelocities\b", "duals", source_of("decentlam_sgd"))
    summary = check(
        build(module_from(source if is_declared else re.sub(r"(?m)^INVARIANTS = .*", "", source), monkeypatch))
    )
    assert live.exit_status(summary.verdicts) == 0
    assert (declarations.NO_INVARIANTS in words(summary)) != is_declared


@pytest.mark.slow
def test_a_memory_may_have_the_sign_of_the_gradients(monkeypatch):
    """Papers on error feedback keep e = α g - C(α g), and subtract it from the parameters."""
    right = build(algorithms.variant("synchronous_sgd"), *TOP.split())

    def flip(state):
        return Flipped(*state._replace(memories=stacked.scale(-1.0, state[3])))

    def back(state):
        return algorithms.synchronous_sgd.State(*state._replace(errors=stacked.scale(-1.0, state.errors)))

    def step(key, state, data):
        new_state, info = right.step(key, back(state), data)
        return flip(new_state), info

    flipped = right._replace(
        init=lambda *given: flip(right.init(*given)),
        step=step,
        global_params=lambda state: right.global_params(back(state)),
        variant=__name__,
    )
    summary = check(flipped)
    assert ("EC:I7", "holds", None) in outcomes(summary)
    assert live.exit_status(summary.verdicts) == 0


class Flipped(NamedTuple):
    num_steps: jax.Array
    params: base.Params
    opt_states: base.PyTree
    errors: base.Unsent[base.Params]


def test_wrong_declarations_are_explained(monkeypatch):
    module = algorithms.variant("decentlam_sgd")
    monkeypatch.setattr(module, "INVARIANTS", (invariants.same_mean("dual"),))
    with pytest.raises(ValueError, match=r"`dual`.* no such field"):
        live.checks(build(module), PARAMS)
    monkeypatch.setattr(module, "INVARIANTS", (invariants.small_memories("velocities", "top_k"),))
    with pytest.raises(ValueError, match=r"`top_k`.* no such argument"):
        live.checks(build(module), PARAMS)
    monkeypatch.setattr(module, "INVARIANTS", (invariants.own_params,))
    with pytest.raises(TypeError, match=r"INVARIANTS of decentlam_sgd .*<function own_params.*own_params\(\)"):
        live.checks(build(module), PARAMS)
    with pytest.raises(ValueError, match=r" \('snapshots', 'read_steps', 'jobs'"):
        routes.server.on("snapshots")
    with pytest.raises(TypeError, match=r"option 'start';.* first, "):
        invariants.rounds("period", start="first")


@pytest.mark.slow
def test_other_gradients_can_be_declared(monkeypatch):
    source = source_of(TEMPLATES[0]).replace("oracle(keys, views,", "oracle(keys, stacked.scale(1.01, views),")
    module = module_from(source, monkeypatch)
    summary = check(build(module))
    assert ("gradients", "violated", 0) in outcomes(summary)
    assert "declare `invariants.own_grads`" in words(summary)
    module.INVARIANTS = (invariants.own_grads("taken a little further out"),)
    summary = check(build(module))
    assert (live.exit_status(summary.verdicts), summary.is_consistent) == (0, False)
    assert "where gradients" in words(summary)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "trusted"),
    [
        ("local_sgd", "the sampling of examples and workers, and the count of bits."),
        ("outer_optimizer_sgd", "the sampling of examples and workers, and the count of bits."),
        (f"asynchronous_sgd {TOP}", "workers, the compressor, the draws of delays, and the count of bits."),
        ("scaffold_sgd", "workers, how `controls` is updated, and the count of bits."),
        ("gossip_sgd", "workers, the mixing matrix, and the count of bits."),
        ("adsaga_sgd", "workers, what the step reports as `shift`, such as an outer step, the clock, and the count"),
        (
            "ef21_sgd compressor=top_k(0.5)",
            "workers, how gradients become updates, the compressor, and the count",
        ),
    ],
)
def test_the_answer_names_what_was_trusted(setting, trusted):
    name, *assignments = setting.split()
    assert trusted in words(check(build(algorithms.variant(name), *assignments)))


@pytest.mark.slow
def test_a_bound_that_the_run_could_not_exceed_is_vacuous():
    for period, verdict in ((23, "holds"), (24, "vacuous")):
        summary = check(build(algorithms.variant("local_sgd"), f"period={period}"))
        assert ("EC:P4", verdict, None) in outcomes(summary)


@pytest.mark.slow
@pytest.mark.ci
def test_the_variant_of_the_manual_with_two_accounts(monkeypatch):
    page = (Path(__file__).parents[3] / "docs/examples/double_squeeze.py").read_text(encoding="utf-8")
    summary = check(build(module_from(page, monkeypatch)))
    assert {("route", "holds", None), ("EC:I7", "holds", None), ("EC:P7", "holds", None)} <= set(outcomes(summary))
    assert live.exit_status(summary.verdicts) == 0

    forgetful = page.replace(
        "answer = stacked.add(state.server_memory, stacked.worker_mean(sent))", "answer = stacked.worker_mean(sent)"
    )
    assert ("route", "violated") in [each[:2] for each in outcomes(check(build(module_from(forgetful, monkeypatch))))]
