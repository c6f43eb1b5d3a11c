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

import lazy_loader

__version__ = "0.6.0"

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
