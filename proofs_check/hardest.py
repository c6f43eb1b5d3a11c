"""Worst-case instances of the declared bounds, as cases for statements. `worst_cases.bounds` finds and stores them."""

import functools
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np

from elastic_jax import delays, reads
from elastic_jax._core import arguments
from elastic_jax.base import Algorithm, Oracle
from elastic_jax.compressors.compressor import Compressor, scoped
from proofs_check import cases, kinds, settings
from proofs_check.cases import Case
from proofs_check.function_families import Member
from proofs_check.kinds import KINDS
from proofs_check.settings import Parts, Setting

FOUND = Path(__file__).parent / "worst_cases" / "bounds" / "found"
"""Folder of the instances that ship with this package."""


def shrinking(lost: float) -> Compressor:
    """Return C(w) = (1 - √γ) w, with γ = `lost` in (0, 1), which loses as much of every message as γ allows."""
    return scoped(
        "leaf",
        compress=lambda _, vector: (1 - lost**0.5) * vector,
        bits=lambda size, width: size * width,
        contraction=lambda _: 1 - lost,
        variance=lambda _: None,
        is_pathwise=True,
        is_shrinking=True,
    )


_SHRUNK = {"compressor": shrinking(0.75), "error_feedback": True}

PARTS: Parts = {
    **settings.PARTS,
    "a delay of one, stand-ins": {"delays": delays.constant(1), "substitute": True},
    "shrunk messages with memory": _SHRUNK,
    "delays, shrunk messages with memory": {"delays": delays.constant(1), "fifo": True, **_SHRUNK},
    "oldest reads, shrunk messages with memory": {"reads": reads.oldest(3), **_SHRUNK},
}
"""`settings.PARTS`, plus two kinds of worst case.

The first is a compressor that loses as much of every message as it is allowed to. The
second is a delay of one step with substitution, so that a view is missing only the
noise of one step.
"""


def tried() -> list[Setting]:
    """Return all settings: each registered variant with its defaults, and with each of `PARTS` that it accepts."""
    return settings.every(PARTS)


def setting_of(name: str) -> Setting:
    """Return the setting in `tried()` with this name. Raises `ValueError` if there is none."""
    by_name = {setting.name: setting for setting in tried()}
    return by_name[arguments.one_of("setting", name, list(by_name))]


def build(kind: str, setting: str, step_size: float, oracle: Oracle | None = None) -> Algorithm:
    """Build the algorithm of a setting for instances of this kind. `oracle` overrides the kind's oracle."""
    spec = KINDS[arguments.one_of("kind", kind, KINDS)]
    return settings.build(setting_of(setting), oracle or spec.oracle, spec.num_workers, step_size)


def stored(applies_to: Callable[[Algorithm], bool]) -> Iterator[Case]:
    """Run the saved instances of all settings to which a statement applies.

    Args:
        applies_to: returns whether the statement applies to an algorithm. It receives the algorithm of the setting,
            built for `two_samples`.
    """
    by_name = {setting.name: setting for setting in tried()}
    by_path = {path: by_name.get(_load_instance(path)[0]["method"]) for path in sorted(FOUND.glob("*.npz"))}
    applicable = (path for path, setting in by_path.items() if setting and applies_to(cases.built(setting)))
    yield from map(_run_saved_instance, cases.subset(applicable))


def as_case(kind: str, setting: str, step_size: float, variables: kinds.Variables, seed: int) -> Case:
    """Run a setting on the gradients or the noise in `variables`, with the schedule of `seed`."""
    algorithm = build(kind, setting, step_size)
    run = kinds.lay_out(KINDS[kind], algorithm, variables, seed)
    return Case(f"{setting} on the hardest {kind} that was found", algorithm, run, KINDS[kind].stated, step_size)


def _load_instance(path: Path) -> tuple[dict[str, Any], Member]:
    with np.load(path) as file:
        return json.loads(str(file["fields"])), Member(file["function."], file["noise"], file["start"], file["optimum"])


@functools.cache
def _run_saved_instance(path: Path) -> Case:
    fields, member = _load_instance(path)
    kind = fields["statement"]
    return as_case(kind, fields["method"], fields["notes"]["step_size"], KINDS[kind].variables(member), fields["seed"])
