"""Seconds of a step in a real experiment, compared with what `elastic-jax reproduce NAME --dry-run` expects.

The experiment trains as usual, and each run is stopped once its speed is known.
"""

from collections.abc import Callable, Iterator
from functools import partial
from unittest import mock

import jax

from elastic_jax import costs, dry_run, run
from elastic_jax.problems import cnn
from experiments import families_on_digits
from tools.accelerator import speed
from tools.accelerator.findings import Finding, attempt

EXPERIMENT = "families_on_digits"
SIZES = {"small": "smoke", "full": "paper"}
"""{size: size of the experiment}."""
NUM_SETTINGS = {"small": 1, "full": 3}
LIMIT = 1.5
"""Largest factor, up or down."""
DEFAULT = "h100"
"""Accelerator to estimate for if this device is not in `KINDS`."""
KINDS = {"A100": "a100", "H100": "h100", "H200": "h200", "TPU v5 lite": "tpu-v5e", "TPU v6 lite": "tpu-v6e"}
"""{part of a device's name in JAX: name in `costs.ACCELERATORS`}."""


def check_estimates(size: str) -> Iterator[Finding]:
    """Compare measured and estimated seconds of a step in some settings of the experiment."""
    config = families_on_digits.SIZES[SIZES[size]]
    problem = cnn.build(num_workers=config.num_workers, batch_size=config.batch_size)
    settings = [setting for setting in families_on_digits.settings(config) if not setting[2]]
    for label, variant, parts in settings[: NUM_SETTINGS[size]]:
        case = f"{EXPERIMENT}, size {SIZES[size]}, {label}"
        train = partial(families_on_digits.train, config, problem, label, variant, parts)
        yield attempt(case, compare, train, size)


def compare(case: str, train: Callable[[], object], size: str) -> Finding:
    """Estimate `train()`, which calls `run.run` once, and then time it."""
    kind = jax.devices()[0].device_kind
    known = next((name for part, name in KINDS.items() if part in kind), None)
    accelerator = costs.ACCELERATORS[known or DEFAULT]
    with dry_run.recording(accelerator) as programs:
        train()
    planned = max(programs, key=lambda program: program.num_steps)
    estimated = planned.cost.seconds(accelerator) / planned.num_steps

    def train_watched(watch: Callable[..., None]) -> None:
        with mock.patch.object(run, "run", partial(run.run, watch=watch)):
            train()

    measured = speed.new_pace(size).of(train_watched).seconds_per_step
    note = f"{1e3 * measured:.3g} ms a step; the estimate for {accelerator.name} is {1e3 * estimated:.3g} ms"
    if known is None:
        note += f", which {kind} is not"
    details = {"step_ms": 1e3 * measured, "estimated_ms": 1e3 * estimated}
    factor = max(measured / estimated, estimated / measured)
    return Finding(case, factor, "times apart", None if known is None else LIMIT, note, details=details)
