"""Seconds of a step in a real experiment, compared with what `elastic-jax reproduce NAME --dry-run` expects.

The experiment trains as usual, and each run is stopped once its speed is known.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from unittest import mock

import jax

from elastic_jax import costs, dry_run, run
from elastic_jax.problems import cnn
from experiments import families_on_digits
from tools.accelerator.findings import Finding, attempt

EXPERIMENT = "families_on_digits"
SIZES = {"small": "smoke", "full": "paper"}
"""{size: size of the experiment}."""
SECONDS = {"small": 1.0, "full": 20.0}
"""{size: seconds that a run continues after its first chunk}."""
NUM_SETTINGS = {"small": 1, "full": 3}
LIMIT = 3.0
"""Largest factor, up or down, at which an estimate still tells minutes from hours."""
DEFAULT = "h100"
"""Accelerator to estimate for if this device is not in `KINDS`."""
KINDS = {"A100": "a100", "H100": "h100", "H200": "h200", "TPU v5 lite": "tpu-v5e", "TPU v6 lite": "tpu-v6e"}
"""{part of a device's name in JAX: name in `costs.ACCELERATORS`}."""


class Measured(Exception):  # noqa: N818  (it names what happened)
    """Ends a run whose speed is known."""


class Pace:
    """Measure the speed of a run as its `watch`, see `run.run`, and end it after some seconds."""

    def __init__(self, seconds: float) -> None:
        """Count `seconds` from the end of the first chunk, which may include warming up."""
        self._seconds = seconds
        self._marks: list[tuple[float, int]] = []

    def __call__(self, num_steps: int, _seen: object) -> None:
        """Note the end of a chunk."""
        self._marks.append((time.perf_counter(), num_steps))
        if self._marks[-1][0] - self._marks[0][0] >= self._seconds:
            raise Measured

    @property
    def num_steps(self) -> int:
        """Number of steps after the first chunk."""
        return self._marks[-1][1] - self._marks[0][1] if self._marks else 0

    @property
    def seconds_per_step(self) -> float:
        """Mean time of these steps.

        Raises:
            ValueError: the run ended with its first chunk.
        """
        if not self.num_steps:
            raise ValueError("the run ended with its first chunk, which is not timed")
        return (self._marks[-1][0] - self._marks[0][0]) / self.num_steps


def check_estimates(size: str) -> Iterator[Finding]:
    """Compare measured and estimated seconds of a step in some settings of the experiment."""
    config = families_on_digits.SIZES[SIZES[size]]
    problem = cnn.build(num_workers=config.num_workers, batch_size=config.batch_size)
    settings = [setting for setting in families_on_digits.settings(config) if not setting[2]]
    for label, variant, parts in settings[: NUM_SETTINGS[size]]:
        case = f"{EXPERIMENT}, size {SIZES[size]}, {label}"
        train = partial(families_on_digits.train, config, problem, label, variant, parts)
        yield attempt(case, compare, train, SECONDS[size])


def compare(case: str, train: Callable[[], object], seconds: float) -> Finding:
    """Estimate `train()`, which calls `run.run` once, and then run it for some seconds."""
    kind = jax.devices()[0].device_kind
    known = next((name for part, name in KINDS.items() if part in kind), None)
    accelerator = costs.ACCELERATORS[known or DEFAULT]
    with dry_run.recording(accelerator) as programs:
        train()
    planned = max(programs, key=lambda program: program.num_steps)
    estimated = planned.cost.seconds(accelerator) / planned.num_steps
    pace = Pace(seconds)
    with mock.patch.object(run, "run", partial(run.run, watch=pace)), suppress(Measured):
        train()
    measured = pace.seconds_per_step
    note = f"{1e3 * measured:.3g} ms a step; the estimate for {accelerator.name} is {1e3 * estimated:.3g} ms"
    if known is None:
        note += f", which {kind} is not"
    details = {"step_ms": 1e3 * measured, "estimated_ms": 1e3 * estimated, "num_steps": pace.num_steps}
    factor = max(measured / estimated, estimated / measured)
    return Finding(case, factor, "times apart", None if known is None else LIMIT, note, details=details)
