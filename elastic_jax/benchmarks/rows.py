"""The main job at the size of an accelerator: rows of work, and the floor of each.

`elastic-jax bench --rows` and `make accelerator` time them through `run.run` with default
arguments. Inputs are random, since the cost of a step does not depend on their values.

The *floor* of a row is the time of one model on all examples of a step, plus one read and
one write of the active workers' state at the measured rate of a copy.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from elastic_jax import algorithms, base, compressors, data, presets, problems, run, stacked
from elastic_jax.benchmarks import timing
from elastic_jax.data import stand_ins

STEP_SIZE = 1e-3
MOMENTUM = 0.9
PERIOD = 4
"""Steps between two exchanges of local SGD, FedAvg and DiLoCo."""
FRACTION = 0.01
"""Share of each leaf that top-k sends."""


class Model(NamedTuple):
    """A network and the shape of its examples."""

    problem: str
    shape: tuple[int, ...]
    """The shape of an image, or (tokens of a window,)."""
    num_classes: int
    arguments: Mapping[str, Any] = {}


_GPT = {"width": 768, "num_heads": 12, "num_layers": 12, "hidden_width": 3072, "positions": "learnt"}
_SMALL_GPT = _GPT | {"width": 16, "num_heads": 2, "num_layers": 1, "hidden_width": 32}
MODELS = {
    "full": {
        "ResNet-20": Model("resnet", (32, 32, 3), 10),
        "VGG-11": Model("vgg", (32, 32, 3), 10, {"depth": 11}),
        "LeNet": Model("lenet", (28, 28, 1), 10),
        "GPT-2": Model("language_model", (1024,), 50304, _GPT),  # the vocabulary, rounded up to a multiple of 64
        "WRN-16-4": Model("wide_resnet", (32, 32, 3), 10, {"depth": 16, "widen_factor": 4, "norm": "batch"}),
        "CNN": Model("cnn", (32, 32, 3), 10, {"channels": (16, 32, 64)}),
    },
    "small": {
        "ResNet-20": Model("resnet", (8, 8, 3), 10, {"depth": 8}),
        "VGG-11": Model("vgg", (8, 8, 3), 10, {"depth": 11, "channels": (16, 32)}),
        "LeNet": Model("lenet", (20, 20, 1), 10),
        "GPT-2": Model("language_model", (8,), 32, _SMALL_GPT),
        "WRN-16-4": Model("wide_resnet", (8, 8, 3), 10, {"depth": 10, "widen_factor": 1, "norm": "batch"}),
        "CNN": Model("cnn", (8, 8, 3), 10),
    },
}
"""{size: {name: model}}. The size "small" only shows that a row runs."""

_SGD = optax.sgd(STEP_SIZE, MOMENTUM)
METHODS: Mapping[str, Callable[..., base.Algorithm]] = {
    "local SGD": partial(algorithms.local_sgd.build, optimizer=_SGD, period=PERIOD),
    "gossip": partial(algorithms.gossip_sgd.build, optimizer=_SGD),
    "top 1 %": partial(
        algorithms.synchronous_sgd.build, optimizer=_SGD, compressor=compressors.top_k(FRACTION), error_feedback=True
    ),
    "FedAvg": partial(presets.fedavg, optimizer=_SGD, period=PERIOD),
    "server": partial(algorithms.parameter_server_sgd.build, optimizer=_SGD),
    "swarm": partial(algorithms.swarm_sgd.build, optimizer=_SGD),
    "DiLoCo": partial(presets.diloco, step_size=STEP_SIZE, period=PERIOD),
    "one model": partial(algorithms.synchronous_sgd.build, step_size=STEP_SIZE),
}
_ACTIVE = {"server": 1, "swarm": 2}
"""{method: workers that compute in a step}, if not all do."""


class Row(NamedTuple):
    """A method on a model."""

    model: str
    method: str
    num_workers: int
    batch_size: int
    seeds: int = 1
    is_bfloat16: bool = True
    size: str = "full"

    @property
    def name(self) -> str:
        """The row as text, such as "LeNet, FedAvg, 10 × 64, 16 seeds"."""
        remarks = [f"{self.seeds} seeds"] * (self.seeds > 1) + ["float32"] * (not self.is_bfloat16)
        return ", ".join([self.model, self.method, f"{self.num_workers} × {self.batch_size}", *remarks])

    @property
    def num_active(self) -> int:
        """The number of workers that compute in a step."""
        return _ACTIVE.get(self.method, self.num_workers)

    @property
    def num_examples(self) -> int:
        """The number of examples in a step of all seeds."""
        return self.seeds * self.num_active * self.batch_size

    def as_one_model(self) -> "Row":
        """Return plain SGD with one model on as many examples."""
        return self._replace(method="one model", num_workers=1, batch_size=self.num_examples, seeds=1)

    def at(self, size: str) -> "Row":
        """Return the row at the size "full" or "small"."""
        if size == "full":
            return self
        return self._replace(num_workers=min(self.num_workers, 4), batch_size=2, seeds=min(self.seeds, 2), size=size)


RESNET = Row("ResNet-20", "local SGD", 16, 32)
VGG = Row("VGG-11", "gossip", 16, 32)
LENET = Row("LeNet", "FedAvg", 10, 64)
GPT = Row("GPT-2", "DiLoCo", 4, 8)
ROWS = (
    RESNET,
    RESNET._replace(is_bfloat16=False),
    RESNET._replace(method="gossip"),
    RESNET._replace(method="top 1 %"),
    VGG,
    *(Row("LeNet", "FedAvg", n, b, seeds) for n, b in ((10, 64), (100, 50)) for seeds in (1, 16)),
    *(RESNET._replace(method=method, seeds=seeds) for method in ("server", "swarm") for seeds in (1, 8)),
    GPT,
)


def dataset(row: Row) -> data.Dataset:
    """Return random examples, a period of batches for each worker."""
    model = MODELS[row.size][row.model]
    random = np.random.default_rng(0)
    count = PERIOD * row.num_workers * row.batch_size
    if len(model.shape) == 1:
        tokens = stand_ins.tokens((count, model.shape[0] + 1), model.num_classes)
        inputs, targets = tokens[:, :-1], tokens[:, 1:]
    else:
        inputs = random.integers(256, size=(count, *model.shape), dtype=np.uint8)
        targets = random.integers(model.num_classes, size=count, dtype=np.int32)
    return data.Dataset("random", inputs, targets, inputs[:2], targets[:2], model.num_classes)


def build(row: Row, **changes: Any) -> tuple[base.Problem, base.Algorithm]:
    """Return the problem of a row, with `changes` to the arguments of its `build`, and its method."""
    model = MODELS[row.size][row.model]
    given = {"dataset": dataset(row), "batch_size": row.batch_size, "is_bfloat16": row.is_bfloat16, **model.arguments}
    problem = problems.problem(model.problem).build(num_workers=row.num_workers, **given | changes)
    return problem, METHODS[row.method](problem.oracle, num_workers=row.num_workers)


def training(row: Row, runner: Callable[..., Any] = run.run, **changes: Any) -> partial[Any]:
    """Return the call of `runner` that trains a row until its `watch` ends it; `changes` are as in `build`."""
    problem, algorithm = build(row, **changes)
    key = jax.random.key(0)
    seeds = row.seeds if row.seeds > 1 else None
    options = {"num_steps": 10**9, "key": key, "seeds": seeds, "progress": False}
    return partial(runner, algorithm, problem.init(key), problem.data, **options)


def state_bytes(row: Row) -> int:
    """Return the bytes of the active workers' share of the state, over all seeds."""
    problem, algorithm = build(row)
    state = jax.eval_shape(lambda key: algorithm.init(key, problem.init(key)), jax.random.key(0))
    return row.seeds * stacked.num_bytes(state) * row.num_active // row.num_workers


def copy_rate(size: str, pace: timing.Pace) -> float:
    """Return the bytes per second that the device reads and writes when it copies an array."""
    array = jax.random.uniform(jax.random.key(0), (2**28 if size == "full" else 2**16,))
    return 2 * array.nbytes / pace.of_calls(partial(jax.jit(jnp.negative), array)).seconds_per_step


def floor_seconds(one_model_seconds: float, num_state_bytes: int, bytes_per_second: float) -> float:
    """Return the floor of a row, from the time of `as_one_model`, its `state_bytes` and the `copy_rate`."""
    return one_model_seconds + 2 * num_state_bytes / bytes_per_second


class Timed(NamedTuple):
    """The median time of a row's step, and its ratio to the floor."""

    name: str
    size: str
    step_ms: float
    floor_ms: float
    ratio: float
    compile_s: float


def measure(row: Row, num_rounds: int) -> Timed:
    """Time a row and its floor, in `num_rounds` >= 1 rounds each."""
    pace, one_model = (timing.Pace(num_rounds).of(training(work)) for work in (row, row.as_one_model()))
    floor = floor_seconds(one_model.seconds_per_step, state_bytes(row), copy_rate(row.size, timing.Pace(num_rounds)))
    step = pace.seconds_per_step
    return Timed(row.name, row.size, 1e3 * step, 1e3 * floor, step / floor, pace.compile_seconds)
