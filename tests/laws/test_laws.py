"""The laws for every registered variant, under the strict JAX settings of the tests.

The cases and their laws are those of `elastic-jax check`. `.ci/run` has the defaults and limits; test_command.py runs
all of them by the command, so here the others need `--full`. Further cases change several arguments at once.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import base, laws
from elastic_jax.algorithms import k_batch_sync_sgd
from laws.cases import DEFAULTS, OF_VARIANTS, PLANS, PRESETS, SINGLE, combined, mixed

pytestmark = [
    pytest.mark.slow,
    pytest.mark.grouped_by("cases"),
]  # all laws of a case read one run, which is compiled once

PLANNED = {case: case_laws for plan in PLANS.values() for case, case_laws in plan.items()}
ALONE = {
    case: pytest.param(
        lambda case=case: [case],
        id=case.name,
        marks=pytest.mark.ci if case.is_default or laws.law_sgd_limit in case_laws else pytest.mark.full,
    )
    for case, case_laws in PLANNED.items()
}
"""{case: a test parameter}. A parameter is a function that returns cases, and may build them."""
TOGETHER = [pytest.param(functools.partial(combined, name), id=f"{name}(combined arguments)") for name in OF_VARIANTS]
MIXED = [pytest.param(functools.partial(mixed, name), id=f"{name}(mixed arguments)") for name in OF_VARIANTS]
COSTLY = (laws.law_live_checks, laws.law_route)
"""Laws that compile large programs of their own. Cases that the command has checked are not repeated for them."""


def check_each(law, cases):
    """Check a law on each case, and skip with the reasons if it applies to none."""
    reasons = []
    for case in cases:
        try:
            law(case)
        except laws.DoesNotApply as reason:
            reasons.append(str(reason))
        except Exception as error:
            error.add_note(f"in the case {case.name}")
            raise
    if len(reasons) == len(cases):
        pytest.skip("; ".join(dict.fromkeys(reasons)) or "there is no such case")


def with_law(law, cases):
    return pytest.param(law, *cases.values, id=f"{cases.id}-{law.__name__}", marks=cases.marks)


@pytest.mark.parametrize(
    ("law", "cases"),
    [
        *(with_law(law, ALONE[case]) for case, case_laws in PLANNED.items() for law in case_laws),
        *(
            with_law(law, cases)
            for cases in TOGETHER
            for law in (*laws.IN_ALL_CASES, laws.law_own_loop)
            if law not in COSTLY
        ),
        *(with_law(law, cases) for cases in MIXED for law in COSTLY),
        *(with_law(laws.law_own_loop, ALONE[case]) for case in SINGLE if not case.is_default),
    ],
)
def test_a_law_holds(law, cases):
    check_each(law, cases())


@pytest.mark.parametrize("cases", [*(ALONE[case] for case in SINGLE), *TOGETHER])
def test_half_precision_of_parameters_is_kept(cases):
    """All fields of `Info` with the shape of the parameters keep it, too."""
    check_each(functools.partial(laws.law_types, dtype=jnp.bfloat16), cases())


@pytest.mark.parametrize("cases", [ALONE[case] for case in DEFAULTS])
@pytest.mark.parametrize("law", [laws.law_types, laws.law_traces_once])
def test_parameters_may_be_a_bare_float32_array(law, cases):
    """With x64 enabled, it stays float32 and finite, and a saved state continues bit for bit."""
    check_each(functools.partial(law, dtype=jnp.float32, bare=True), cases())


@pytest.mark.parametrize("case", PRESETS, ids=lambda case: case.name)
def test_a_users_loop_takes_the_same_steps_as_a_preset(case):
    """Long periods are shortened, so that the run has exchanges."""
    is_long = np.max(jax.tree.leaves(base.hyper_parameters(case.build()).get("period", 1))) > 8
    laws.law_own_loop(laws.Case(case.name, case.module, {"period": 4} if is_long else {}))


@pytest.mark.parametrize("num_active", range(1, 6))
def test_the_oracles_strategy_does_not_change_results_for_any_number_of_active_workers(num_active):
    """Results agree to 1e-12 in float64 and to 1e-6 in float32, also with more gradients than workers."""
    case = laws.Case("", k_batch_sync_sgd, {"num_awaited": num_active})
    for dtype in (jnp.float64, jnp.float32):
        laws.law_strategies_at_views(case, dtype)
