"""Train one network with many methods: data-parallel training, local steps, and outer optimisers.

Learning rates, splits and seeds are arguments of the compiled program, so that one program serves all runs of a method.
Data-parallel training takes one AdamW step on the mean gradient of all workers: an outer AdamW with H = 1 whose inner
step is the gradient itself.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np
import optax

from elastic_jax import base, compressors, data, metrics, stacked
from elastic_jax.algorithms import local_sgd, outer_optimizer_sgd
from elastic_jax.problems import cnn
from elastic_jax.run._tunable import Tunable
from experiments.parts import jobs, one_network, record, runs
from experiments.parts.images import Images

SYNCHRONOUS = "synchronous"
AVERAGING = "averaging"
NESTEROV = "Nesterov"
PUBLISHED = "Nesterov, as published"


class Outer(NamedTuple):
    """An outer optimiser."""

    make: Callable[[Any], optax.GradientTransformation]
    """Builds the optimiser from its learning rate."""
    rate: float
    """The learning rate at which the search starts. It is the published rate, if there is one."""


OUTER: Mapping[str, Outer] = {
    NESTEROV: Outer(partial(optax.sgd, momentum=0.9, nesterov=True), 0.7),
    "SlowMo": Outer(partial(optax.sgd, momentum=0.7), 1.0),
    "Adam": Outer(partial(optax.adam, b1=0.9, b2=0.99, eps=1e-3), 0.03),
}
"""The outer optimisers: DiLoCo's, SlowMo with its α and β, and Adam with FedAdam's moments and ε.

FedAdam is from Reddi et al., ICLR 2021, arXiv 2003.00295 (second hand).
"""

STATES = ("states averaged", "states reset")
"""Alternatives to keeping the inner optimisers' states when workers average."""
FRAGMENTS = "in fragments"
LATE = "in fragments, late"
FOUR_BITS = "in fragments, late, 4 bits"
STREAMING = (FRAGMENTS, LATE, FOUR_BITS)
METRICS = {"losses": metrics.loss(1), "bits": metrics.bits_sent(1)}


class Rates(NamedTuple):
    """Learning rates of the inner and the outer optimiser."""

    inner: float
    outer: float = 1.0


class Setting(NamedTuple):
    """One method of training."""

    method: str
    """`SYNCHRONOUS`, `AVERAGING`, `PUBLISHED` or one of `OUTER`."""
    period: int = 1
    variant: str = ""
    """One of `STATES` for averaging, one of `STREAMING` for Nesterov momentum; empty for the plain method."""

    @property
    def title(self) -> str:
        """The name to show in tables."""
        return ", ".join(filter(None, (self.method, self.variant)))

    @property
    def name(self) -> str:
        """The name to use in file names."""
        return record.piece_name(f"{self.title} {self.period}")


@dataclass(frozen=True)
class Sizes(Images):
    """The network, its data and its training: a base class for the `Config` of an experiment."""

    reduce: int = 4
    channels: tuple[int, ...] = (8, 16, 32)
    num_examples: int | None = 20_000
    num_test: int = 2000
    """Number of held-out images for the results; the learning-rate search uses as many others."""
    num_workers: int = 8
    batch_size: int = 8
    num_steps: int = 500
    weight_decay: float = 0.01
    num_fragments: int = 3
    overlap: int = 5
    merge: float = 0.5


class Trained(NamedTuple):
    """The measurements of one run."""

    loss: float
    """Loss at x after the last step, on the held-out images for the results."""
    search_loss: float
    """Loss at x after the last step, on the held-out images for the learning-rate search."""
    losses: np.ndarray
    """float64[T]: mean training loss of workers at their own parameters."""
    copies: np.ndarray
    """float64[T]: copies of all parameters that a worker sends in each step."""


class Trainer:
    """Trains the network, for any setting, data split and seed."""

    def __init__(self, sizes: Sizes, alphas: tuple[float, ...], *, num_seeds: int, seed: int) -> None:
        """Load and split the data."""
        self.sizes = sizes
        self.seed = seed
        loaded = replace(sizes, num_test=2 * sizes.num_test)
        network = one_network.build(loaded, num_workers=sizes.num_workers, batch_size=sizes.batch_size)
        self.problem, self.other = (_build_problem(sizes, network.dataset, half) for half in (0, 1))
        self.shards = one_network.split(network, alphas, num_seeds=num_seeds, seed=seed)
        self.program = cache(self._program)

    def _program(self, setting: Setting) -> Tunable:
        return Tunable(lambda **rates: build(self.problem.oracle, self.sizes, setting, Rates(**rates)))

    def train(self, alpha: float, setting: Setting, rates: Rates, number: int) -> Trained:
        """Train seed `number` of a setting; losses are not finite if it diverges."""
        key = runs.key_of(self.seed + 1, number)
        result = self.program(setting).run(
            rates._asdict(),
            runs.start(self.problem, self.seed),
            self.shards[alpha][number],
            num_steps=self.sizes.num_steps,
            key=key,
            init_key=base.step_key(key, self.sizes.num_steps),
            metrics=METRICS,
            **jobs.run_options(),
        )
        params = result.model_params
        losses, bits = (np.asarray(result.history[name][1], np.float64) for name in METRICS)
        return Trained(
            float(self.problem.evaluate(params)["test_loss"]),
            float(self.other.evaluate(params)["test_loss"]),
            losses,
            bits.max(axis=1) / (8 * stacked.num_bytes(params)),
        )


def _build_problem(sizes: Sizes, images: data.Dataset, half: int) -> base.Problem:
    """Build the problem, which evaluates on the first or the second half of the held-out images."""
    part = slice(half * sizes.num_test, (half + 1) * sizes.num_test)
    images = images._replace(test_inputs=images.test_inputs[part], test_targets=images.test_targets[part])
    return cnn.build(
        num_workers=sizes.num_workers,
        dataset=images,
        batch_size=sizes.batch_size,
        channels=sizes.channels,
        strategy="map",  # compiles the network once, not once for each worker
    )


def build(oracle: base.Oracle, sizes: Sizes, setting: Setting, rates: Rates) -> base.Algorithm:
    """Build the algorithm of a setting."""
    adam = optax.adamw(rates.inner, weight_decay=sizes.weight_decay)
    if setting.method == SYNCHRONOUS:
        return outer_optimizer_sgd.build(
            oracle, num_workers=sizes.num_workers, step_size=1.0, outer_optimizer=adam, period=1
        )
    common: dict[str, Any] = {"num_workers": sizes.num_workers, "optimizer": adam, "period": setting.period}
    if setting.method == AVERAGING:
        states = setting.variant.removeprefix("states ") or "kept"
        return local_sgd.build(oracle, opt_states_at_averaging=states, **common)
    outer = OUTER[NESTEROV if setting.method == PUBLISHED else setting.method]
    if setting.variant:
        common["num_fragments"] = sizes.num_fragments
    if setting.variant in (LATE, FOUR_BITS):
        common |= {"overlap": sizes.overlap, "merge": sizes.merge}
    if setting.variant == FOUR_BITS:
        common["compressor"] = compressors.powers_of_two(4)
    return outer_optimizer_sgd.build(oracle, outer_optimizer=outer.make(rates.outer), **common)
