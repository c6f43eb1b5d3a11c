"""Choose which laws are checked on which cases, for `check` and for the library's tests."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from elastic_jax.laws import _contract, _declarations, _global_step, _messages, _own_loop, _precision, _routes, cases
from elastic_jax.laws.cases import Case

Law = Callable[[Case], Any]
Plan = dict[Case, tuple[Law, ...]]
"""{case: the laws to check on it, in order}."""

ON_DEFAULTS = (
    _declarations.law_names,
    _contract.law_traces_once,
    _contract.law_nothing_hidden,
    _contract.law_vmaps_over_seeds,
    _contract.law_strategies,
    _global_step.law_cooperative,
    _global_step.law_rest,
    _precision.law_half_precision,
    _own_loop.law_own_loop,
)
"""Laws that are checked only on a variant's defaults; most compile their own programs."""
IN_ALL_CASES = (
    _contract.law_types,
    _global_step.law_global_step,
    _global_step.law_gradients,
    _global_step.law_updates,
    _global_step.law_mass,
    _global_step.law_consistency,
    _messages.law_ages,
    _messages.law_marks,
    _routes.law_route,
    _declarations.law_live_checks,
    _messages.law_unused_slots,
    _messages.law_delays,
    _messages.law_period,
    _contract.law_oblivious_schedule,
    _messages.law_bits,
    _messages.law_dependence,
    _contract.law_bytes,
)
OF_MESSAGES = frozenset({"compressor", "quantizer", "mixing", "topology", "shares"})
"""The keys of `cases.PARTS` whose values `check` tries for the law of traffic.

The variant's defaults are tried as well.
"""


def make_plan(name: str, module: Any, *, on_mesh: bool = False, at_scale: bool = False) -> Plan:
    """Return the cases of a variant with their laws. Nothing is built or compiled."""
    plan: Plan = {}
    for case in cases.of_module(name, module):
        plan[case] = (*ON_DEFAULTS, *IN_ALL_CASES) if case.is_default else IN_ALL_CASES
        if on_mesh and (case.is_default or case.arguments.keys() & OF_MESSAGES):  # it compiles three programs
            plan[case] += (_messages.law_traffic,)
        if at_scale:
            plan[case] += (_messages.law_cost,)
    as_in_train = Case(f"{name}(num_workers=8)", module, {"num_workers": 8})
    plan |= dict.fromkeys([as_in_train, *cases.with_weight_decay(name, module)], (_declarations.law_live_checks,))
    limits = [*cases.at_its_limit(name, module), *cases.at_its_limit_with_states(name, module)]
    return plan | dict.fromkeys(limits, (_global_step.law_sgd_limit,))
