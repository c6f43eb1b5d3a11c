"""Runs of corrected methods on heterogeneous workers, recorded with the whole state at every step.

The objectives come from `duals.runs`. The gradient of worker i is h_i ∘ (v - c_i) +
tanh(v - c_i) plus noise, or only the first term.
"""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np

from elastic_jax._core import descriptions
from elastic_jax._methods import declarations
from proofs_check import cases, settings, watched
from proofs_check.claims import Plant, Recording
from proofs_check.planted import Taken, bug
from proofs_check.theory.duals import runs as of_duals
from proofs_check.theory.duals.runs import NUM_WORKERS

CORRECTIONS = ("duals", "trackers", "old_grads", "controls", "grad_estimates", "grad_means")
"""State fields that hold the corrections of workers."""

AT_REST: Mapping[str, Any] = {"num_steps": 4000, "noise": 0.0, "bend": 0.0}
"""Arguments of `run` for quadratics with exact gradients, and enough steps for the parameters to converge."""

run = partial(of_duals.run, num_runs=4, num_steps=24)
"""Run a variant on heterogeneous workers; see `duals.runs.run`."""


def correcting(*, plant: Plant = watched.unchanged, **sizes: Any) -> Iterator[Recording]:
    """Run each variant with each set of arguments in its `EXACT`, which lists those for which it converges to x*.

    Args:
        plant: plants a bug in each algorithm.
        **sizes: arguments of `run`.
    """
    candidates = (
        (f"{name} ({_label(arguments)})", module, arguments)
        for name, module in settings.variants().items()
        for arguments in declarations.read(module).exact
    )
    for setting, module, arguments in cases.subset(candidates, number=3):
        yield run(setting, module.build, plant=plant, **sizes, **arguments)


def _label(arguments: Mapping[str, Any]) -> str:
    return ", ".join(f"{name}={descriptions.as_text(value)}" for name, value in arguments.items()) or "defaults"


@bug
def scaled_corrections(step: Taken, *, factor: Any) -> Any:
    """Scale the corrections of all workers in every step."""
    new_state = step.new_state
    return new_state._replace(
        **{name: factor * getattr(new_state, name) for name in CORRECTIONS if hasattr(new_state, name)}
    )


forgetful = partial(scaled_corrections, factor=0.0)
FORGETFUL = {"{setting}: nothing is learnt": forgetful}
HASTY = {
    "{setting}: worker 0 has learnt a tenth too much": partial(
        scaled_corrections, factor=np.array([1.1] + (NUM_WORKERS - 1) * [1.0])[:, None]
    )
}
"""{name: bug} for `watched.in_all`. The bug multiplies the correction of worker 0 by 1.1 in every step."""
