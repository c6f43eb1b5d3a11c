"""The record of a run: what the user asked for, as plain data.

docs/run_folders.md lists what is compared when a run is resumed.

The hyper-parameters of an optax optimiser or schedule cannot be read back from the
object. The record has these entries instead:

- `program` is a checksum of the operations with all their constants. It is compared if
  the versions of JAX, optax and this library are unchanged. Otherwise the trials below
  are compared, which are the optimiser's updates for fixed gradients.
- `trial` and `trial_of_steps` hold the updates at steps up to 10⁶, spaced by 26 %.
- `trial_of_sizes` holds the updates for small and large gradients.
- `trial_of_products` holds all trials in full precision, if the optimiser multiplies
  matrices.
"""

import inspect
import json
from collections.abc import Callable, Collection, Mapping
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple

import optax

from elastic_jax import base
from elastic_jax._core import closures, descriptions
from elastic_jax._core.descriptions import as_record
from elastic_jax.base import Algorithm, Params, Problem, PyTree
from elastic_jax.metrics import Metric
from elastic_jax.run._storage.optimizer_trials import probe_optimizer

EXTENDABLE = "num_steps"
"""Setting that may grow: a run can be extended."""
CPU_DEVICES = "cpu_devices"
"""Entry among the flags of `train`, if the command has chosen the devices."""
MAY_CHANGE = (EXTENDABLE, "num_devices", "devices_per_worker", CPU_DEVICES)
"""Settings that may differ when a run is resumed; another mesh changes only rounding."""
DERIVED = ("per_gradient", "objective_weights")
"""Entries that follow from the others, and that `comparisons` reads."""
SHOWN = ("algorithm", "arguments", "measures", "metrics", "optimizers", *DERIVED)
"""Entries that are recorded only for readers.

They show the values bound in the algorithm and its metrics, and the settings of its
optimisers.
"""
_WITHOUT_EFFECT = frozenset({"own_optimizers"})
"""Arguments of `build` that do not affect the results."""


def identifying_entries(run: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of a record that identify the run."""
    return drop_entries(run, (*SHOWN, "asked")) | dict(run.get("asked", {}))


def drop_entries(config: Mapping[str, Any], names: tuple[str, ...]) -> dict[str, Any]:
    """Return the record without `names` and the command-line flags that may change."""
    remaining = {name: value for name, value in config.items() if name not in names}
    if isinstance(remaining.get("config"), dict):
        remaining["config"] = {name: value for name, value in remaining["config"].items() if name not in MAY_CHANGE}
    return remaining


def strip_entries(data: Any, names: Collection[str]) -> Any:
    """Return plain data without the entries of these names, at any depth."""
    if isinstance(data, dict):
        exempt = {"group_size"} if "function" in data else set()  # an argument of a step, not the field of a link
        return {
            name: strip_entries(value, names) for name, value in data.items() if name not in names or name in exempt
        }
    return [strip_entries(value, names) for value in data] if isinstance(data, list) else data


def without_changeable(run: Mapping[str, Any]) -> dict[str, Any]:
    """Return a record without what may differ when its run is resumed."""
    return dict(strip_entries(drop_entries(run, (*MAY_CHANGE, "backend")), {"mesh", "allow_faults"}))


def to_plain_data(config: Mapping[str, Any]) -> dict[str, Any]:
    return dict(json.loads(json.dumps(config, default=repr)))


Describe = Callable[[Any], Any]
"""`describe(value)`, as `descriptions.as_record` takes it."""


class Records(NamedTuple):
    """The settings of a run."""

    algorithm: Algorithm
    metrics: tuple[tuple[str, Metric], ...]
    params: Params
    """[...], the starting point."""
    config: Mapping[str, Any]
    """Further data that the caller records."""
    config_defaults: Mapping[str, Any]
    """Default values for keys of `config` that earlier records may not have."""
    settings: Mapping[str, Any]
    """All other settings that determine the results."""
    checksums: Mapping[str, str] = MappingProxyType({})
    """Checksums of what the settings cannot show, see `changes`."""
    data: PyTree = ()
    """The data that a step gets; only their shapes matter."""
    measure_loss: Callable[[], list[float] | None] = lambda: None
    """Returns the values of `loss_values`, if the run can have them."""
    on_change: str = "raise"
    """As in `run.run`."""

    def whole(self) -> dict[str, Any]:
        """Return the complete record."""
        responses = _cached_probe(self.params)
        bound = base.hyper_parameters(self.algorithm)
        optimizers = {name: value for name, value in bound.items() if isinstance(value, optax.GradientTransformation)}
        measures = as_record(dict(self.metrics), partial(_describe_by_call, responses=None))
        return {
            "config": self.config,
            "asked": {"arguments": _record_build_call(self.algorithm, responses), "measures": measures},
            **self.settings,
            "algorithm": descriptions.as_data(self.algorithm),
            "arguments": _record_arguments(self.algorithm, bound, responses),
            "measures": {name: as_record(metric) for name, metric in self.metrics},
            "metrics": {name: descriptions.as_data(metric) for name, metric in self.metrics},
            "optimizers": {name: closures.transforms(value) for name, value in optimizers.items()},
        }


def of_algorithm(algorithm: Algorithm, params: Params) -> dict[str, Any]:
    """Return a variant's name and its arguments, named as in `build`, as plain data.

    Args:
        algorithm: the algorithm that a variant's `build` returns.
        params: [...], the parameters. Only their shapes matter.
    """
    return _record_build_call(algorithm, _cached_probe(params))


def _record_build_call(algorithm: Algorithm, responses: Describe) -> dict[str, Any]:
    """Return the record of `of_algorithm`.

    A user's `build` can be edited, so every value that it binds counts as an argument.
    """
    bound = base.hyper_parameters(algorithm)
    declared = algorithm.arguments
    rebound = {
        name: value
        for name, value in bound.items()
        if declared and (name not in declared or value is not declared[name])
    }
    arguments = {"num_workers": algorithm.num_workers, **bound, **algorithm.asked, **rebound}
    names = names_in_build(algorithm)
    if names and names <= arguments.keys():
        arguments = {name: value for name, value in arguments.items() if name in names or name in rebound}
    return _record_arguments(algorithm, arguments, partial(_describe_by_call, responses=responses))


def names_in_build(algorithm: Algorithm) -> set[str]:
    """Return the argument names of a library variant; an empty set for any other."""
    module = base.module_of(algorithm)
    is_ours = module.__name__.startswith(f"{descriptions.LIBRARY}.algorithms.")
    return set(inspect.signature(module.build).parameters) - _WITHOUT_EFFECT if is_ours else set()


def _record_arguments(algorithm: Algorithm, values: Mapping[str, Any], describe: Describe) -> dict[str, Any]:
    is_plain_sgd = isinstance(values.get("step_size"), float)
    recorded = {name: value for name, value in values.items() if not (is_plain_sgd and name == "optimizer")}
    return {"variant": algorithm.name, **as_record(recorded, describe)}


def _describe_by_call(value: Any, *, responses: Describe | None) -> Any:
    """Describe an oracle or problem by its call, and an optimiser by `responses`."""
    call = getattr(value.oracle if isinstance(value, Problem) else value, "made_by", None)
    if call is None:
        return None if responses is None else responses(value)
    return {"part": call[0], **as_record(call[1], partial(_describe_by_call, responses=responses))}


def _cached_probe(params: Params) -> Describe:
    """Return `responses_of` for these parameters, computed once for each optimiser."""
    cache: dict[int, tuple[Any, Any]] = {}

    def describe(value: Any) -> Any:
        if id(value) not in cache:
            cache[id(value)] = (
                value,
                probe_optimizer(value, params=params),
            )  # with the value, so that its id is not reused
        return cache[id(value)][1]

    return describe
