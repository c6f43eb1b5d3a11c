"""Every registered variant with its defaults, with each of its parts, and at its limit. None is listed by name."""

from types import SimpleNamespace

from elastic_jax import algorithms, presets
from elastic_jax._core import usual_names
from elastic_jax.laws import settings
from elastic_jax.laws.cases import Case, at_its_limit, of_module


def of_presets():
    """Yield each preset with its defaults."""
    for name, preset in usual_names.presets().items():
        module = SimpleNamespace(build=getattr(presets, name), State=algorithms.variant(preset.variant).State)
        yield Case(f"presets.{name}", module)


def thinned(cases, every):
    """Yield each value of an argument with one in `every` of the variants that take it; variants take turns."""
    alike = {}
    for case in cases:
        if not case.is_default and "step_size" not in case.arguments:
            alike.setdefault(case.name.partition("(")[2], []).append(case)
    for place, same in enumerate(alike.values()):
        step = 16 if "optimizer" in same[0].arguments else every  # all variants take one
        yield from same[place % min(step, len(same)) :: step]


def _in_turn(cases):
    """Return one in eighteen of the variants that take an argument, for every fourth argument."""
    alike = {}
    for case in cases:
        alike.setdefault(case.name.partition("(")[2], []).append(case)
    return {
        case for place, same in enumerate(alike.values()) if place % 4 == 0 for case in same[place % len(same) :: 18]
    }


def _promises(case):
    """Return what decides which laws apply to a case."""
    constants = settings.bounded(case.num_workers)[0][2]
    has_bound = case.build().consistency_bound(constants, settings.params()) is not None
    return has_bound, case.loses_mass, case.is_adaptive, case.build().update_rule


def _together(cases, place):
    """Return fewer cases of one variant, in which each value of its own arguments still meets the same laws.

    Optimisers and step sizes rule out most laws. Variants take turns with them, by their `place`.
    """
    combined = []
    for case in (case for case in cases if case.is_plain and not case.is_default):
        promises = _promises(case)
        for number, (other, its_promises) in enumerate(combined):
            if its_promises != promises or case.arguments.keys() & other.arguments.keys():
                continue
            name = f"{other.name[:-1]}, {case.name.partition('(')[2]}"
            both = Case(name, case.module, {**other.arguments, **case.arguments})
            if both.refusal() is None and _promises(both) == promises:
                combined[number] = both, promises
                break
        else:
            combined.append((case, promises))
    others = [case for case in cases if not case.is_plain]
    return [*(case for case, _ in combined), *others[place % max(len(others), 1) :][:1]]


_OF_VARIANTS = [list(of_module(name, module)) for name, module in algorithms.variants().items()]
SINGLE = [case for cases in _OF_VARIANTS for case in cases]
"""Cases in which at most one argument differs from its default."""
DEFAULTS = [case for case in SINGLE if case.is_default]
COMBINED = [case for place, cases in enumerate(_OF_VARIANTS) for case in _together(cases, place)]
CASES = list(dict.fromkeys([*SINGLE, *COMBINED]))
LIMITS = [case for name, module in algorithms.variants().items() for case in at_its_limit(name, module)]
IN_CI = {*DEFAULTS, *COMBINED, *LIMITS}
"""Cases that `.ci/run` checks; `make check-all` has all."""
SLOW = ({case for case in CASES if not case.is_default} - _in_turn(SINGLE)) | (set(LIMITS) - {*LIMITS[::16], *DEFAULTS})
"""Cases that `make test` leaves out."""
SLOW_RUNS = set(CASES) - set(DEFAULTS[::8])
"""Cases that `make test` leaves out for laws that compile a program per case."""
