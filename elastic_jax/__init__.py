"""Distributed SGD as pure JAX functions over stacked per-worker parameters, with numerical checks of its theory.

After `import elastic_jax as ej`, each module is imported when it is first used.

Methods:            `presets` by their usual names; `algorithms`, one module for each variant
Your own loop:      `as_optax`, which makes an optax optimiser of a method; `own_loop`; `recorder`
The library's loop: `run`, `metrics`; `oracles` for your loss, `problems`, `data`, `optimizers`
Messages:           `compressors`, `periods`, `topologies`, `mixings`, `shares`
Delays and faults:  `delays`, `reads`, `drops`, `crashes`, `members`, `barriers`, `compensations`
Simulated time:     `clocks`, `links`, `schedules`, `deadlines`, `planning`
Results:            `comparisons`, `tables`, `figures`, `bands`, `stability`
Devices:            `devices`, `processes`, `dry_run`, `costs`
Your own variant:   `base`, `stacked`, `keys`, `routes`, `invariants`, `laws`

The package `proofs_check` checks runs, and the statements of the theory.
"""

import sys as _sys
from typing import TYPE_CHECKING

from elastic_jax import _namespaces

if TYPE_CHECKING:
    from elastic_jax import (
        algorithms as algorithms,
        bands as bands,
        barriers as barriers,
        base as base,
        clocks as clocks,
        comparisons as comparisons,
        compensations as compensations,
        compressors as compressors,
        costs as costs,
        crashes as crashes,
        data as data,
        deadlines as deadlines,
        delays as delays,
        devices as devices,
        drops as drops,
        dry_run as dry_run,
        figures as figures,
        invariants as invariants,
        keys as keys,
        laws as laws,
        links as links,
        members as members,
        metrics as metrics,
        mixings as mixings,
        optimizers as optimizers,
        oracles as oracles,
        own_loop as own_loop,
        periods as periods,
        planning as planning,
        presets as presets,
        problems as problems,
        processes as processes,
        reads as reads,
        recorder as recorder,
        routes as routes,
        run as run,
        schedules as schedules,
        shares as shares,
        stability as stability,
        stacked as stacked,
        tables as tables,
        topologies as topologies,
    )
    from elastic_jax.own_loop import as_optax as as_optax

__version__ = "0.6.0"

_namespaces.import_on_demand(__name__)
_namespaces.hide_imports(_sys.modules[__name__])
