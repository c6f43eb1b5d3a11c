"""Every registered variant with its defaults, with each of its parts, and at its limit. None is listed by name.

No algorithm is built before a test runs.
"""

import functools
import itertools
from collections import Counter
from types import SimpleNamespace

import jax
import pytest

from elastic_jax import algorithms, laws, presets
from elastic_jax._core import usual_names
from elastic_jax.laws import settings
from elastic_jax.laws._plan import make_plan
from elastic_jax.laws.cases import Case

PLANS = {name: make_plan(name, module) for name, module in algorithms.variants().items()}
"""{variant: {case: its laws}}, as `elastic-jax check` chooses them."""
OF_VARIANTS = {name: [case for case in plan if laws.law_types in plan[case]] for name, plan in PLANS.items()}
SINGLE = [case for cases in OF_VARIANTS.values() for case in cases]
"""Cases in which at most one argument differs from its default."""
DEFAULTS = [case for case in SINGLE if case.is_default]
PRESETS = [
    Case(f"presets.{name}", SimpleNamespace(build=getattr(presets, name), State=algorithms.variant(each.variant).State))
    for name, each in usual_names.presets().items()
]
_NUM_CHECKED = itertools.count(1)


def variant_of(case):
    return case.name.partition("(")[0]


def value_of(case):
    """Return a label such as "period=3)", which is the same for all variants; "" for defaults and presets."""
    return case.name.partition("(")[2]


def _promises(case):
    """Return what decides which laws apply to a case."""
    constants = settings.bounded(case.num_workers)[0][2]
    has_bound = case.build().consistency_bound(constants, settings.params()) is not None
    return has_bound, case.loses_mass, case.is_adaptive, case.build().update_rule


@functools.cache
def combined(variant):
    """Return {case: its labels}: few cases of a variant, in which each value of its arguments meets the same laws.

    These cases test how arguments interact, and do not replace the single ones. One argument can hide the fault of
    another: with a period of 1, every step has bits for any dependence.

    Optimisers and step sizes rule out most laws. Variants take turns with them.
    """
    found = []
    for case in (case for case in OF_VARIANTS[variant] if case.is_plain and not case.is_default):
        promises = _promises(case)
        for number, (other, its_promises, values) in enumerate(found):
            if its_promises != promises or case.arguments.keys() & other.arguments.keys():
                continue
            both = Case(f"{other.name[:-1]}, {value_of(case)}", case.module, {**other.arguments, **case.arguments})
            if both.refusal() is None and _promises(both) == promises:
                found[number] = both, promises, {*values, value_of(case)}
                break
        else:
            found.append((case, promises, {value_of(case)}))
    others = [case for case in OF_VARIANTS[variant] if not case.is_plain]
    in_turn = others[list(OF_VARIANTS).index(variant) % max(len(others), 1) :][:1]
    return {case: values for case, _, values in found} | {case: {value_of(case)} for case in in_turn}


def mixed(variant):
    """Return the cases of `combined` that `elastic-jax check` does not have, since they change several arguments."""
    return [case for case, labels in combined(variant).items() if len(labels) > 1]


def shared_out(cases):
    """Return {label: the cases that have this value, in the order in which they are to be tried}.

    A value goes to the variant that has got the fewest so far; values that few variants take are given out first.
    """
    alike, load = {}, Counter()
    for case in cases:
        if not case.is_default and "step_size" not in case.arguments:
            alike.setdefault(value_of(case), []).append(case)
    for same in sorted(alike.values(), key=len):
        same.sort(key=lambda case: load[variant_of(case)])
        load[variant_of(same[0])] += 1
    return alike


def once_each(cases, *, always=(), in_ci=()):
    """Return test parameters, each a list of cases for `check_first`, that have every variant and every value once.

    Args:
        cases: the whole product. Those that are not chosen are marked `full`.
        always: cases that are chosen in any case.
        in_ci: names of further ones, which `.ci/run` checks.
    """
    chosen = {case: [case] for case in cases if case in always or case.name in in_ci}
    for same in shared_out(cases).values():
        chosen[same[0]] = same
    for default in DEFAULTS:
        own = [case for case in chosen if variant_of(case) == default.name]
        if not own:
            chosen[default] = [default]
    return [
        pytest.param(
            chosen.get(case, [case]),
            id=case.name,
            marks=[pytest.mark.ci] * (case.name in in_ci) + [pytest.mark.full] * (case not in chosen),
        )
        for case in cases
    ]


def check_first(law, cases, *, most=3):
    """Check a law for the first case, or skip with the reasons why it does not apply.

    Then neither its value nor its variant would be covered, so up to `most` cases are tried until one is, and so are
    the variant's defaults.
    """
    reasons = []

    def applies(case):
        try:
            if refusal := case.refusal():
                raise laws.DoesNotApply(refusal)
            law(case)
        except laws.DoesNotApply as reason:
            reasons.append(f"{case.name}: {reason}")
            return False
        except Exception as error:
            error.add_note(f"in the case {case.name}")
            raise
        finally:
            if next(_NUM_CHECKED) % 8 == 0:  # programs for many workers are large, but cases share many traces
                jax.clear_caches()
        return True

    if not applies(cases[0]):
        is_covered = any(map(applies, cases[1:most]))
        if value_of(cases[0]):
            applies(OF_VARIANTS[variant_of(cases[0])][0])
        if not is_covered:
            pytest.skip("; ".join(reasons))
