"""Conformance tests: the laws that every variant must obey.

Use them to check your own variant:

    import my_sgd
    from elastic_jax import laws

    for finding in laws.check(my_sgd):
        print(finding.law, finding.case, finding.verdict, finding.reason)

Each law is a function that raises `AssertionError` if a case breaks the law. It raises
`DoesNotApply` if the variant does not promise what the law asks for. A case is a
variant with one choice of arguments.

Most laws read the same run on small quadratics, which is compiled once per case.

docs/declarations.md lists the laws.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, NamedTuple
from weakref import WeakSet

import jax

from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._core.registry import with_users_line
from elastic_jax._core.tracing import usual_keys
from elastic_jax.laws import settings
from elastic_jax.laws._contract import (
    TOLERANCES as TOLERANCES,
    law_bytes as law_bytes,
    law_nothing_hidden as law_nothing_hidden,
    law_oblivious_schedule as law_oblivious_schedule,
    law_strategies as law_strategies,
    law_strategies_at_views as law_strategies_at_views,
    law_traces_once as law_traces_once,
    law_types as law_types,
    law_vmaps_over_seeds as law_vmaps_over_seeds,
)
from elastic_jax.laws._declarations import (
    law_live_checks as law_live_checks,
    law_names as law_names,
)
from elastic_jax.laws._global_step import (
    OWN_UPDATES as OWN_UPDATES,
    LooseBoundWarning as LooseBoundWarning,
    law_consistency as law_consistency,
    law_cooperative as law_cooperative,
    law_global_step as law_global_step,
    law_gradients as law_gradients,
    law_mass as law_mass,
    law_rest as law_rest,
    law_sgd_limit as law_sgd_limit,
    law_updates as law_updates,
)
from elastic_jax.laws._messages import (
    law_ages as law_ages,
    law_bits as law_bits,
    law_cost as law_cost,
    law_delays as law_delays,
    law_dependence as law_dependence,
    law_marks as law_marks,
    law_period as law_period,
    law_traffic as law_traffic,
    law_unused_slots as law_unused_slots,
)
from elastic_jax.laws._own_loop import law_own_loop as law_own_loop
from elastic_jax.laws._plan import (
    IN_ALL_CASES as IN_ALL_CASES,
    OF_MESSAGES as OF_MESSAGES,
    ON_DEFAULTS as ON_DEFAULTS,
    Plan,
    make_plan,
)
from elastic_jax.laws._precision import (
    MANY_STEPS as MANY_STEPS,
    MEAN_TOLERANCE as MEAN_TOLERANCE,
    START as START,
    law_half_precision as law_half_precision,
)
from elastic_jax.laws._routes import law_route as law_route
from elastic_jax.laws.cases import (
    Case as Case,
    at_its_limit as at_its_limit,
    of_module as of_module,
)
from elastic_jax.laws.runs import (
    DoesNotApply as DoesNotApply,
)
from elastic_jax.laws.settings import STEP_SIZE as STEP_SIZE

HOLDS = "holds"
BROKEN = "broken"
UNMET = "does not apply"
RUNS = "runs"
"""The `Finding.law` for a case that raises an error when it is built or takes a step.

Such a case has only this one finding.
"""


class Finding(NamedTuple):
    """The result of checking a law on a case."""

    law: str
    """Name of the law, e.g. "global step"."""
    claim: str
    """Statement of the law."""
    case: str
    """The variant with its arguments, e.g. "my_sgd(compressor=top_k)"."""
    verdict: str
    """"holds", "broken" or "does not apply"."""
    reason: str
    """The explanation of the verdict.

    For a broken law, it says what is wrong, with the first step and the numbers.
    Otherwise it says why the law does not apply, or gives a warning.
    """


def check(
    module: ModuleType, *, name: str | None = None, on_mesh: bool = False, at_scale: bool = False
) -> list[Finding]:
    """Check all laws on a variant, and return the findings.

    The variant is checked with its defaults, with each of its parts, and in its
    synchronous SGD limit. If it declares `invariants.optimizer_states`, the limit is
    also checked with momentum and with a schedule.

    This takes half a minute to a minute on two cores, mostly for compilation.

    Args:
        module: a module with a function `build(oracle, *, num_workers, ...)` that
            returns a `base.Algorithm`.
        name: the name of the variant; default the module's name.
        on_mesh: whether to check `law_traffic`, too. Breaking only this law makes a
            variant slow, not wrong.
        at_scale: whether to check `law_cost`, too. Breaking only this law also makes a
            variant slow, not wrong.
    """
    return list(findings(module, name=name, on_mesh=on_mesh, at_scale=at_scale))


def findings(
    module: ModuleType, *, name: str | None = None, on_mesh: bool = False, at_scale: bool = False
) -> Iterator[Finding]:
    """Yield the findings of `check` one by one."""
    name = module.__name__.rpartition(".")[2] if name is None else name
    return _carry_out(make_plan(name, module, on_mesh=on_mesh, at_scale=at_scale))


def _carry_out(plan: Plan) -> Iterator[Finding]:
    """Yield the finding of each law on each case."""
    with float64_on_cpu():  # laws are judged to 1e-12
        for case, case_laws in plan.items():
            is_declared_limit = case_laws == (law_sgd_limit,) and case.is_plain  # `build` may not reject it
            refusal = None if is_declared_limit else case.refusal()
            if refusal is None and not is_declared_limit and (error := _first_error(case)):
                yield Finding(RUNS, "The variant can be built, and takes a step.", case.name, BROKEN, error)
                if case.is_default:
                    return
                continue
            for law in case_laws:
                yield _check_law(law, case, refusal)


def _first_error(case: Case) -> str:
    """Return the error that a case raises before any law can be tried, or "".

    Every law would only repeat this error.
    """
    try:
        with usual_keys(True):
            data = settings.quadratics(case.num_workers)
            jax.eval_shape(case.build().step, jax.random.key(0), case.state_shapes, data)
            _ = case.invariants
    except Exception as error:
        return with_users_line(error)
    return ""


_NEED_USUAL_KEYS: WeakSet[Case] = WeakSet()


def _apply_with_key_fallback(law: Callable[[Case], Any], case: Case) -> None:
    """Apply a law, and fall back to JAX's own keys if the case rejects quick keys.

    All later laws of that case then get JAX's keys, because they share one run.
    """
    if case not in _NEED_USUAL_KEYS:
        try:
            law(case)
            return
        except (NotImplementedError, TypeError) as error:
            if "quick" not in str(error):
                raise
        _NEED_USUAL_KEYS.add(case)
    with usual_keys(True):
        law(case)


def _check_law(law: Callable[[Case], Any], case: Case, refusal: str | None = None) -> Finding:
    verdict = HOLDS
    reason = ""
    try:
        if refusal is not None:
            raise DoesNotApply(refusal)
        with warnings.catch_warnings(action="error", category=LooseBoundWarning):
            _apply_with_key_fallback(law, case)
    except LooseBoundWarning as warning:
        reason = str(warning)
    except DoesNotApply as error:
        verdict = UNMET
        reason = str(error)
    except AssertionError as error:
        verdict = BROKEN
        reason = str(error)
    except Exception as error:  # an error in the variant is reported like a broken law
        verdict = BROKEN
        reason = with_users_line(error)

    claim = (law.__doc__ or "").partition("\n")[0]
    return Finding(law.__name__.removeprefix("law_").replace("_", " "), claim, case.name, verdict, reason)
