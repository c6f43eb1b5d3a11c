"""Turn the declared bound of a setting into a statement, and save, load and rerun its worst cases."""

import functools
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np

from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax.base import Algorithm
from proofs_check import cases, kinds, settings
from proofs_check.cases import Case
from proofs_check.hardest import (
    FOUND as FOUND,
    as_case,
    build as build,
    setting_of as setting_of,
    tried as tried,
)
from proofs_check.kinds import KINDS, Kind
from proofs_check.own.statements import Method, Statement
from proofs_check.settings import Setting
from proofs_check.worst_cases import ledger, saved

STEP_SIZE = cases.STEP_SIZE
"""α for bounds that hold for any step size."""


class HardestInstance(NamedTuple):
    """The instance of a setting that comes closest to its bound."""

    kind: str
    """A key of `kinds.KINDS`."""
    setting: str
    """The name of a setting in `tried()`."""
    step_size: float
    """α."""
    seed: int
    """Seed of the schedule."""
    ratio: float
    """The largest E‖x_t - v_t^i‖² / bound, over steps and workers."""
    step: int
    """The step with this ratio."""
    worker: int
    """The worker with this ratio."""
    variables: Mapping[str, np.ndarray]
    """The arrays that were optimised by the search; see `kinds`."""
    largest_tree_distance: int | None = None
    """The largest `Ledger.tree_distances` of the schedule, counted in gradients; None if they are not defined."""
    mean_tree_distance: float | None = None
    """The mean of those tree distances, counted in gradients."""

    def as_saved(self) -> saved.Instance:
        """Return it as an instance of `statement(kind, setting, step_size)`, with the other fields as notes."""
        notes = self._asdict()
        kind, setting, seed, variables = (notes.pop(name) for name in ("kind", "setting", "seed", "variables"))
        spec = KINDS[kind]
        return saved.Instance(kind, setting, spec.family, spec.member(variables), seed, has_jax_keys=True, notes=notes)

    def save(self, folder: Path) -> Path:
        """Save all fields as KIND_SETTING.npz in `folder`, which is created if necessary. Return the path."""
        return saved.save(self.as_saved(), folder)


def load(path: Path) -> HardestInstance:
    """Load an instance that was saved by `HardestInstance.save`. Raises `ValueError` for any other file."""
    instance = saved.load(
        path, without_format=lambda fields, arrays: HardestInstance(**fields, variables=arrays).as_saved()
    )
    if not instance.notes:
        raise ValueError(f"{path} is a counterexample to the statement {instance.statement!r}, not to a declared bound")
    variables = KINDS[instance.statement].variables(instance.member)
    return HardestInstance(
        instance.statement, instance.method, seed=instance.seed, variables=variables, **instance.notes
    )


def statement(kind: str, setting: str, step_size: float) -> Statement:
    """Return the claim E‖x_t - v_t^i‖² <= α² B² for all t and i, with the bound that a setting declares."""
    return _cached_statement(kind, setting_of(setting), step_size)


@functools.cache  # the same object, so that it is compiled once
def _cached_statement(kind: str, setting: Setting, step_size: float) -> Statement:
    spec = KINDS[kind]
    declared_bound = bound(spec, build(kind, setting.name, step_size))
    module = next(variant for variant in settings.variants().values() if variant.build is setting.build)
    methods = {setting.name: Method(setting.name, module, {**setting.arguments, "step_size": step_size})}
    claim = f"{setting.name} keeps the bound that it declares"
    sides = lambda run: run.distances_sq, lambda _: declared_bound
    return Statement(
        kind, claim, claim, "", spec.constants, methods, *sides, num_steps=spec.num_steps, num_workers=spec.num_workers
    )


def problem(instance: HardestInstance) -> tuple[Statement, saved.Instance]:
    """Return the arguments of `saved.run` for an instance, projected onto the constraints of its kind."""
    claim = statement(instance.kind, instance.setting, instance.step_size)
    with float64_on_cpu():
        variables = jax.device_get(KINDS[instance.kind].allowed(instance.variables))
    return claim, instance._replace(variables=variables).as_saved()


def replay(instance: HardestInstance) -> float:
    """Run an instance again, and return E‖x_t - v_t^i‖² / bound at its recorded step and worker."""
    return float(_ratios(instance)[instance.step, instance.worker])


def measured(instance: HardestInstance) -> HardestInstance:
    """Rerun an instance, and return it with its largest ratio. Its step and worker change only if others are worse."""
    ratios = _ratios(instance)
    step = instance.step
    worker = instance.worker
    if worker >= ratios.shape[1] or not ratios[step, worker] >= ratios.max() * (1 - ledger.ROUNDING):
        step, worker = divmod(int(np.argmax(ratios)), ratios.shape[1])
    return instance._replace(ratio=float(ratios[step, worker]), step=step, worker=worker)


def _ratios(instance: HardestInstance) -> np.ndarray:
    sides = saved.run(*problem(instance))
    return np.asarray(np.mean(sides.left, axis=0) / np.mean(sides.right, axis=0))


def bound(kind: Kind, algorithm: Algorithm) -> float:
    """Return α² B² for the constants of this kind, or infinity if the variant does not declare a bound."""
    declared = algorithm.consistency_bound(kind.constants, kinds.start(algorithm))
    return float("inf") if declared is None else float(declared)


def rerun(instance: HardestInstance) -> Case:
    """Run an instance again, as a case for statements."""
    return as_case(instance.kind, instance.setting, instance.step_size, instance.variables, instance.seed)
