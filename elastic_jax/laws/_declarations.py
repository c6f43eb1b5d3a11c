"""The laws that declarations name what exists, and that the live checks hold."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import jax
import jax.numpy as jnp
from jax import Array, lax

from elastic_jax import base, stacked
from elastic_jax._core import pytrees
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._methods import declarations
from elastic_jax.laws import dependence, runs, settings
from elastic_jax.laws.cases import Case
from elastic_jax.run._start import init_metric_carry, moment_of

if TYPE_CHECKING:
    from proofs_check.live import Check, Verdict

FAR = 1e12
"""The value of ‖x‖² from which a run counts as unstable, and is no longer judged.

The step size of the laws is too large for some correct methods, such as a long delay.
"""
NUM_STEPS = 200
"""The length of a run, unless two periods are longer."""
NUM_SEEDS = 3
"""The number of runs in each setting."""


@dataclasses.dataclass(frozen=True)
class Coverage:
    """The declarations and shifts that the live checks of a case have compared."""

    declared: Sequence[Any]
    """The entries of `INVARIANTS` whose checks could have failed."""
    has_unchecked_shift: bool
    """True if a step reported a shift of x that no check compared."""


COVERAGES: WeakKeyDictionary[Case, Coverage] = WeakKeyDictionary()
"""The coverage of each case on which `law_live_checks` has run."""


def law_names(case: Case) -> None:
    """Every field and argument that a declaration names exists."""
    mistakes = declarations.find_mistakes(case.build(), case.state_shapes)
    assert not mistakes, " ".join(mistakes)


def law_live_checks(case: Case) -> None:
    """Short runs pass all checks of `train --prove`, among them those of the `INVARIANTS`.

    If the variant declares its optimiser states, the updates must also be those of its
    optimiser.
    """
    # imported late, since `proofs_check` imports this package
    from proofs_check.live.chosen import for_laws
    from proofs_check.live.verdict import describe_violations

    verdicts = _judge(case, for_laws(case.build(), settings.params()))
    if violated := [each for each in verdicts if each.verdict == "violated"]:
        hint = "correct the step, or change or delete the declaration if your method is another"
        raise AssertionError(f"{describe_violations(violated)}; {hint}")


def _judge(case: Case, checks: Sequence[Check]) -> list[Verdict]:
    """Return the worst verdicts of runs on quadratics and with bounded gradients."""
    from proofs_check import live
    from proofs_check.live import carried

    num_steps = max(NUM_STEPS, dependence.two_periods(case))
    metric: Any = live.metric(checks, num_steps)
    simulate = jit_fast_compile(partial(_simulate, case.build(), metric, num_steps))
    keys, _ = runs.batch_of(case.num_workers)
    problems = [settings.quadratics(case.num_workers), settings.bounded(case.num_workers)[-1][1]] * NUM_SEEDS
    results = [simulate(keys[runs.BOUNDED + number], data) for number, data in enumerate(problems)]
    values = jax.tree.map(lambda leaf: leaf[:, None], pytrees.stack_on_host(results))  # [seeds, 1 measurement, ...]

    verdicts = live.verdicts(checks, values)
    made = [check for check, each in zip(checks, verdicts, strict=True) if each.verdict in ("holds", "violated")]
    declared = [getattr(check.measure, "declaration", None) for check in made]
    COVERAGES[case] = Coverage(declared, bool(values[carried.SUMS]["num_shifts"].any()))
    return verdicts


def _simulate(algorithm: base.Algorithm, metric: Any, num_steps: int, keys: Array, data: settings.Setting) -> Any:
    """Return the one measurement of the live checks that covers a whole run."""

    def advance(t: Array, carry: tuple[Any, Any]) -> tuple[Any, Any]:
        state, records = carry
        key = base.step_key(keys, t)
        new_state, info = algorithm.step(key, state, data)
        moment = moment_of(algorithm, t, data, key, state, new_state, info)._replace(is_last=t == num_steps - 1)
        is_unstable = stacked.norm_sq(moment.params) > FAR
        return lax.cond(is_unstable, lambda: carry, lambda: (new_state, metric.measure.update(records, moment)))

    state = algorithm.init(keys[0], settings.params())
    start = state, init_metric_carry(metric, algorithm, state)
    return metric.measure.read(lax.fori_loop(jnp.int32(0), jnp.int32(num_steps), advance, start)[1])
