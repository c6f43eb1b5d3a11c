"""Test a non-default value for every argument of `build` that the parts in `settings` leave at its default.

Each argument is tested alone, because two arguments can hide each other's effect. The
runs are quick to compile: they use one schedule, and fixed gradients that move the
views as far from x_t as possible.
"""

import inspect
import warnings
from collections.abc import Mapping
from functools import cache
from typing import Any

import numpy as np
import optax

from elastic_jax import compensations, compressors, deadlines, links, members, mixings, schedules, topologies
from elastic_jax._core.arguments import ObjectiveWarning
from elastic_jax.base import Algorithm
from proofs_check import cases, kinds, settings
from proofs_check.cases import Case
from proofs_check.settings import Parts, Setting

KIND = kinds.KINDS["gradients"]

VALUES: Mapping[str, Any] = {
    "anchor_decay": 0.5,
    "batch_size": 3,
    "chunk_size": 2,
    "compensation": compensations.fixed(0.04),
    "compressor": compressors.top_k(0.25),
    "consensus_step_size": 0.3,
    "deadline": deadlines.after(0.3),
    "decay": 0.5,
    "distribution": "geometric",
    "elasticity": 0.2,
    "epsilon": 0.1,
    "first_exchange": 19,
    "fraction": 0.5,
    "fragments": {"0": 1, "": 0},
    "global_period": 2,
    "group_optimizer": optax.sgd(0.5),
    "group_size": 2,
    "leaf_delays": 3,
    "leaf_order": "names",
    "leaf_stages": {"0": 3, "": 0},
    "link": links.link(0.3),
    "local_steps": 3,
    "max_delay": 6,
    "max_length": 0.05,
    "members": members.random(4, 2),
    "mean_period": 3.0,
    "merge": 0.5,
    "mixing": mixings.one_peer_exponential,
    "mode": "non_blocking",
    "momentum": 0.3,
    "num_auxiliary": 1,
    "num_awaited": 2,
    "num_fragments": 2,
    "num_groups": 4,
    "num_pushes": 2,
    "num_sampled": 2,
    "num_stages": 6,
    "opt_states_at_averaging": "averaged",
    "opt_states_at_joining": "reset",
    "order": "half",
    "outer_optimizer": optax.sgd(1.0),
    "outer_step_size": 0.5,
    "overlap": 3,
    "period": 3,
    "pull": 0.3,
    "quantizer": compressors.lattice(16),
    "proximal": 0.5,
    "rank": 1,
    "reference_step_size": 0.5,
    "rho": 0.0,
    "rule": "drop",
    "schedule": schedules.random,
    "server_optimizer": optax.sgd(1.0, momentum=0.5),
    "server_step_size": 0.5,
    "staleness_compensation": 0.01,
    "staleness_exponent": 0.0,
    "threshold": 2,
    "topology": topologies.star,
    "waiting": "k_batch_async",
    "warmup_steps": 3,
    "weight_decay": 0.1,
    "window": 2.0,
    "worker_weights": (1.0, 2.0, 3.0, 4.0),
}
"""{argument: non-default value}, chosen for four workers. Boolean arguments are inverted instead."""

_LEAVING = {"members": members.random(4, 2)}
TOGETHER: Parts = {
    "penalty": {"penalty": 1 / cases.STEP_SIZE, "step_size": None},
    "balanced": {"topology": topologies.star, "balanced": False},
    "mean_over": {"compressor": compressors.top_k(0.25), "mean_over": "senders"},
    "first_group_exchange": {"first_exchange": 19, "first_group_exchange": 11},
    "min_members": {**_LEAVING, "min_members": 3},
    "opt_states_at_return": {**_LEAVING, "opt_states_at_return": "reset"},
}
"""{argument: arguments to pass together}, for an argument that replaces or requires another argument."""


def non_default_settings() -> list[Setting]:
    """Return a setting for each variant and argument that has a test value here and is not set by `settings.PARTS`."""
    covered = {(setting.build, name) for setting in settings.every() for name in setting.arguments}
    return [
        Setting(f"{variant} (another {name})", module.build, arguments)
        for variant, module in settings.variants().items()
        for name, parameter in inspect.signature(module.build).parameters.items()
        if (arguments := _non_default_arguments(parameter)) and (module.build, name) not in covered
    ]


def _non_default_arguments(parameter: inspect.Parameter) -> Mapping[str, Any]:
    """Return the arguments that give `parameter` a non-default value, or {} if this module does not list one."""
    name = parameter.name
    if isinstance(parameter.default, bool) and name not in TOGETHER:
        return {name: not parameter.default}
    return TOGETHER.get(name) or ({name: VALUES[name]} if name in VALUES else {})


def build(setting: Setting) -> Algorithm:
    """Build the algorithm of a setting, with an oracle that returns fixed gradients."""
    defaults = {"num_workers": KIND.num_workers, "step_size": cases.STEP_SIZE}
    with warnings.catch_warnings(action="ignore", category=ObjectiveWarning):
        return setting.build(KIND.oracle, **{**defaults, **setting.arguments})


def most_distant_case(setting: str, algorithm: Algorithm) -> Case:
    """Run several fixed gradient sequences, and return the case in which a view is furthest from x_t."""
    runs = [
        kinds.lay_out(KIND, algorithm, {"gradients": gradients}, 0)
        for gradients in (*_opposing_gradients(), *kinds.uneven_sequences())
    ]
    furthest = max(runs, key=lambda run: float(run.distances_sq.max()))
    return Case(f"{setting} on gradients that pull apart", algorithm, furthest, KIND.constants, cases.STEP_SIZE)


def is_random(algorithm: Algorithm) -> bool:
    """Return whether the distances of the views depend on the key, for the same gradients."""
    first, second = (kinds.lay_out(KIND, algorithm, {"gradients": _opposing_gradients()[0]}, seed) for seed in (0, 1))
    return not np.array_equal(first.distances_sq, second.distances_sq, equal_nan=True)


@cache
def _opposing_gradients() -> np.ndarray:
    """Return four sequences of gradients of norm 1, [4, T, n, d].

    The sign is flipped for every other worker, for the first worker, for the last
    worker, and for no worker, respectively.
    """
    signs = np.ones((4, KIND.num_workers))
    signs[0, ::2] = -1.0
    signs[1, 0] = -1.0
    signs[2, -1] = -1.0
    shape = len(signs), kinds.NUM_STEPS, KIND.num_workers, kinds.NUM_COORDINATES
    return np.broadcast_to(signs[:, None, :, None], shape) / np.sqrt(kinds.NUM_COORDINATES)
