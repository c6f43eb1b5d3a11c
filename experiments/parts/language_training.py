"""Train a small language model with low-communication methods.

Learning rates, splits and seeds are arguments of the compiled program, so that one program serves all runs of a
setting. Data-parallel training takes one AdamW step on the mean gradient of all workers: an outer AdamW with H = 1
whose inner step is the gradient itself. Learning rates are constant, so a run stopped early equals a shorter run.
"""

import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array, lax

from elastic_jax import base, clocks, compressors, data, links, metrics, optimizers, stacked
from elastic_jax._io import files
from elastic_jax._methods import stored
from elastic_jax.algorithms import fedbuff_sgd, noloco_sgd, outer_optimizer_sgd, swarm_sgd
from elastic_jax.data import help_pages, stand_ins
from elastic_jax.data.dataset import default_root, find_file
from elastic_jax.problems import language_model, sequences
from elastic_jax.run._tunable import Tunable
from experiments.parts import arrangements, curves, jobs, runs, training_in_time

CHAIN = "chain"
"""Name of a synthetic language, which replaces the text at size smoke."""
LANGUAGES = "help_en_de"
"""Name of a text whose first half is English and whose second half is German."""
SCORES_AT_ONCE = 2**27
"""Maximum number of logits that are evaluated at once: held-out windows x positions x subwords."""
ALIKE = "iid"
DIFFERENT = "by_label"
"""The splits: `ALIKE` draws windows from the whole text, and `DIFFERENT` gives each worker its own part."""


class Rates(NamedTuple):
    """Learning rates of the inner and the outer optimiser."""

    inner: Any
    outer: Any = None


class Server(NamedTuple):
    """The compute and communication times of the workers, for methods with a schedule."""

    clock: clocks.Clock
    """The compute time of a gradient, in seconds."""
    copy_seconds: float
    """The time to send all parameters, in seconds."""


class Setting(NamedTuple):
    """A setting, which has its own compiled program."""

    way: str
    """A key of `WAYS`."""
    num_workers: int
    period: int
    """H, the number of local steps in a round."""
    server: tuple[str, float] = ("", 0.0)
    """The distribution of compute times and the bandwidth, if they determine the order of the workers."""


Build = Callable[..., base.Algorithm]
"""`build(setting, server, rate, **shared)` builds a method.

`rate` is the outer learning rate, or None for the default. `shared` holds the variant's
arguments `oracle`, `num_workers`, and `optimizer` or `step_size`.
"""


class Way(NamedTuple):
    """One method of training."""

    build: Build
    outer_rate: float | None = None
    """The outer learning rate at which the search starts; None without an outer optimiser."""
    meets: str = "together"
    """Workers synchronise all "together", in "pairs", or through a "server"."""
    overlap: int = 0
    """Number of steps that are computed while a message is in flight."""
    is_constant: bool = False
    """True if the outer rate is a constant of the program, which is then compiled for each rate."""


def _data_parallel(*_: Any, optimizer: optax.GradientTransformation | None = None, **shared: Any) -> base.Algorithm:
    return outer_optimizer_sgd.build(outer_optimizer=optimizer, period=1, **shared | {"step_size": 1.0})


def diloco(own: Setting, _: Server, rate: Any, *, momentum: float | None = 0.9, **others: Any) -> base.Algorithm:
    """Build DiLoCo. `momentum` is the outer optimiser's Nesterov momentum, or None. `others` go to the variant."""
    outer = None if rate is None else optax.sgd(rate, momentum=momentum, nesterov=True)
    return outer_optimizer_sgd.build(period=own.period, outer_optimizer=outer, **others)


def _asynchronous(setting: Setting, server: Server, rate: Any, *, is_delayed: bool, **shared: Any) -> base.Algorithm:
    if rate is None:
        outer = None
    elif is_delayed:
        outer = optimizers.delayed_nesterov(rate, num_pushes=setting.num_workers)
    else:
        outer = optax.sgd(rate, momentum=0.9, nesterov=True)
    return fedbuff_sgd.build(
        outer_optimizer=outer,
        local_steps=local_steps(setting, server),
        staleness_exponent=0.0,
        clock=server.clock,
        link=links.link(server.copy_seconds),
        **shared,
    )


def _noloco(setting: Setting, _: Server, rate: Any, **shared: Any) -> base.Algorithm:
    outer = {} if rate is None else {"outer_step_size": rate}
    return noloco_sgd.build(period=setting.period, **outer, **shared)


def _swarm(setting: Setting, *_: Any, **shared: Any) -> base.Algorithm:
    return swarm_sgd.build(local_steps=setting.period, parallel=True, **shared)


OVERLAP = 5
DATA_PARALLEL = "data-parallel AdamW"
DILOCO = "DiLoCo"
STREAMING = "streaming DiLoCo, 4 bits"
ASYNCHRONOUS = "asynchronous DiLoCo"
DELAYED = "asynchronous, delayed Nesterov"
NOLOCO = "NoLoCo"
SWARM = "SwarmSGD"
WAYS: Mapping[str, Way] = {
    DATA_PARALLEL: Way(_data_parallel),
    DILOCO: Way(diloco, 0.7),
    STREAMING: Way(
        partial(diloco, num_fragments=2, overlap=OVERLAP, merge=0.5, compressor=compressors.powers_of_two(4)),
        0.7,
        overlap=OVERLAP,
    ),
    ASYNCHRONOUS: Way(partial(_asynchronous, is_delayed=False), 0.03, "server"),
    DELAYED: Way(partial(_asynchronous, is_delayed=True), 0.7, "server"),
    NOLOCO: Way(_noloco, 0.7, "pairs", is_constant=True),
    SWARM: Way(_swarm, meets="pairs"),
}


@stand_ins.in_dry_runs(lambda **_: "gcide")
def two_languages(name: str = LANGUAGES) -> Path:
    """Write LibreOffice's help as one text, all English sentences and then all German ones, next to the pairs file."""
    pairs = find_file(name, default_root(), LANGUAGES, help_pages.PAIRS, "a file of pairs")
    path = pairs.with_name("languages.txt")
    if not path.exists():
        fields = [line.split("\t") for line in pairs.read_text(encoding="utf-8").splitlines()]
        text = "".join(f"{line[side]}\n" for side in (1, 2) for line in fields)
        files.write_shared(path, lambda draft: draft.write_text(text, encoding="utf-8"))
    return path


def local_steps(own: Setting, server: Server) -> tuple[int, ...]:
    """Return the local steps of each worker: H for the fastest, fewer for slower ones."""
    return clocks.steps_by_speed(server.clock, num_workers=own.num_workers, most=own.period)


@dataclass(frozen=True)
class Sizes:
    """The model, its text and its training: a base class for the `Config` of an experiment."""

    text: str = "gcide"
    """Name of a text in `data.load_text`, or "help_en_de" for two languages; "chain" does not need a download."""
    num_subwords: int = 500
    length: int = 32
    """Tokens in a window."""
    num_train: int = 50_000
    """Number of training windows."""
    num_test: int = 512
    width: int = 64
    num_heads: int = 4
    num_layers: int = 1
    num_workers: int = 8
    batch_size: int = 4
    """Windows per gradient."""
    num_steps: int = 300
    """Gradients per worker, on average."""
    period: int = 20
    """H."""
    num_points: int = 24
    """Maximum number of loss measurements after the start."""
    weight_decay: float = 0.01
    num_seeds: int = 5
    seed: int = 0
    is_bfloat16: bool = False
    """If true, the model computes in bfloat16; parameters stay in float32."""
    strategy: str = "auto"
    """The oracle's `strategy`; "map" evaluates one worker at a time and needs the least memory."""

    def load(self) -> data.Dataset:
        """Load the windows of the text; warn if it has fewer than `num_train`."""
        if self.text == CHAIN:
            return sequences.chain(length=self.length, num_train=self.num_train, num_test=self.num_test)
        dataset = data.load_text(
            two_languages() if self.text == LANGUAGES else self.text,
            num_subwords=self.num_subwords,
            length=self.length,
            num_train=self.num_train,
            num_test=self.num_test,
        ).dataset
        num_found = len(dataset.train_inputs)
        if num_found < self.num_train:
            warnings.warn(
                f"num_train = {self.num_train}, but {self.text} has only {num_found} training windows of {self.length} "
                "tokens; all of them are used",
                stacklevel=2,
            )
        return dataset

    def problem(self, dataset: data.Dataset, **others: Any) -> base.Problem:
        """Build the model. `others` are the arguments of `language_model.build` that are not fields."""
        return language_model.build(
            dataset=dataset,
            width=self.width,
            num_heads=self.num_heads,
            num_layers=self.num_layers,
            hidden_width=4 * self.width,
            is_bfloat16=self.is_bfloat16,
            strategy=self.strategy,
            **others,
        )


TINY: dict[str, Any] = {
    "text": CHAIN,
    "length": 8,
    "num_train": 2000,
    "width": 16,
    "num_heads": 2,
    "num_workers": 4,
    "period": 10,
    "num_seeds": 3,
}
"""The fields of `Sizes` for size smoke."""
LARGE: dict[str, Any] = {
    "num_subwords": 24_000,
    "length": 1024,
    "num_train": 8815,
    "num_test": 512,
    "num_heads": 16,
    "batch_size": 8,
    "weight_decay": 0.1,
    "num_seeds": 3,
    "is_bfloat16": True,
    "strategy": "map",
}
"""The fields of `Sizes` for size paper with one worker, which uses all windows of the dictionary."""
MEDIUM: dict[str, Any] = LARGE | {
    "num_subwords": 4000,
    "length": 128,
    "num_train": 80_000,
    "num_test": 2048,
    "width": 256,
    "num_heads": 4,
    "num_layers": 4,
    "batch_size": 4,
    "strategy": "auto",
}
"""The fields of `Sizes` for size paper with several workers. The model has 4 million parameters.

In 10,000 steps, eight workers read the text four times.
"""


class Trained(NamedTuple):
    """The measurements of one run. The cost up to a measurement is the sum over the steps before it."""

    steps: np.ndarray
    """int[m]: steps before each measurement, from 0 to T."""
    losses: np.ndarray
    """float64[m]: held-out losses of x, nats per token."""
    gradients: np.ndarray
    """float64[T]: gradients per worker in each step, on average."""
    copies: np.ndarray
    """float64[T]: copies of all parameters that a worker sends in each step, on average."""
    seconds: np.ndarray
    """float64[T]: simulated seconds of each step for methods with a schedule; else 0."""
    distances_sq: np.ndarray
    """float64[T]: the mean ‖x - v‖²."""
    updates_sq: np.ndarray
    """float64[T]: the mean of squared norms of updates."""


class Trainer:
    """Trains language models, for any setting, data split and seed."""

    def __init__(
        self,
        sizes: Sizes,
        servers: Callable[[Setting], Server] = lambda _: Server(clocks.constant(), 0.0),
        *,
        seed: int,
        ways: Mapping[str, Way] = WAYS,
    ) -> None:
        """Load the text; `servers` returns the compute and message times of a setting."""
        self.sizes = sizes
        self.servers = servers
        self.seed = seed
        self.ways = ways
        self.dataset = replace(sizes, num_test=2 * sizes.num_test).load()
        self.held_out = [as_shards(self.dataset, half) for half in (0, 1)]
        self.problem = lru_cache(maxsize=8)(self._problem)
        self.program = cache(self._program)
        self.metrics = cache(self._metrics)

    def _problem(self, num_workers: int, split: str, number: int) -> base.Problem:
        return self.sizes.problem(
            self.dataset,
            num_workers=num_workers,
            batch_size=self.sizes.batch_size,
            split=split,
            seed=self.seed + number,
        )

    def _program(self, setting: Setting, constant: float | None) -> Tunable:
        problem = self.problem(setting.num_workers, ALIKE, 0)
        server = self.servers(setting)

        def build(inner: Any, outer: Any = constant) -> base.Algorithm:
            adam = optax.adamw(inner, weight_decay=self.sizes.weight_decay)
            return self.ways[setting.way].build(
                setting, server, outer, oracle=problem.oracle, num_workers=setting.num_workers, optimizer=adam
            )

        return Tunable(build)

    def _metrics(self, setting: Setting, half: int) -> dict[str, metrics.Metric]:
        loss = partial(mean_loss, self.problem(setting.num_workers, ALIKE, 0).objective, self.held_out[half])
        costs = metrics.metric(partial(_step_costs, setting.num_workers), 1)
        return {"losses": _losses_at(self.measured_steps(setting), loss), "costs": costs}

    def train(self, own: Setting, rates: Rates, number: int, *, split: str = ALIKE, half: int = 0) -> Trained:
        """Train seed `number` of a setting, and evaluate it on one half of the held-out windows."""
        constant_rate = rates.outer if self.ways[own.way].is_constant else None
        steps = self.measured_steps(own)
        problem = self.problem(own.num_workers, ALIKE, 0)
        key = runs.key_of(self.seed + 1, number)
        result = self.program(own, constant_rate).run(
            {"inner": rates.inner} if rates.outer == constant_rate else rates._asdict(),
            runs.start(problem, self.seed),
            self.problem(own.num_workers, split, number).data,
            num_steps=int(steps[-1]),
            key=key,
            init_key=base.step_key(key, int(steps[-1])),
            metrics=self.metrics(own, half),
            **jobs.run_options(),
        )
        final_loss = mean_loss(problem.objective, self.held_out[half], result.model_params)
        losses = np.append(result.history["losses"][1][-1], float(final_loss))
        return Trained(steps, losses, *np.asarray(result.history["costs"][1], np.float64))

    def measured_steps(self, own: Setting) -> np.ndarray:
        """Return the steps to measure at, int[m]. With a server, the run ends once enough gradients have arrived."""
        num_steps = self.sizes.num_steps
        if self.ways[own.way].meets == "server":
            num_steps = round(num_steps * own.num_workers / float(np.mean(local_steps(own, self.servers(own)))))
        return training_in_time.steps_of(num_steps, self.sizes.num_points)

    def declared(self, own: Setting) -> float | None:
        """Return the B that the method declares with plain SGD and instant messages, in units of an update's norm."""
        server = self.servers(own)._replace(copy_seconds=0.0)
        problem = self.problem(own.num_workers, ALIKE, 0)
        algorithm = self.ways[own.way].build(
            own, server, None, oracle=problem.oracle, num_workers=own.num_workers, step_size=1.0
        )
        bound = algorithm.consistency_bound(base.Constants(grad_second_moment=1.0), arrangements.param_shapes(problem))
        return None if bound is None else bound**0.5


def as_shards(dataset: data.Dataset, half: int) -> base.Shards:
    """Return every other held-out window, in p equal parts whose logits fit into memory: leaves [p, 1, ...]."""
    num_windows, length = dataset.test_inputs[half::2].shape
    max_size = max(1, SCORES_AT_ONCE // (length * dataset.num_classes))
    size = max(divisor for divisor in range(1, num_windows + 1) if num_windows % divisor == 0 and divisor <= max_size)
    inputs, targets = (
        jnp.asarray(rows[half::2]).reshape(num_windows // size, 1, size, -1)
        for rows in (dataset.test_inputs, dataset.test_targets)
    )
    return base.Shards((inputs, targets), jnp.full((num_windows // size, 1), size, jnp.int32))


@partial(jax.jit, static_argnums=0)
def mean_loss(objective: Callable[..., Array], held_out: base.Shards, params: base.Params) -> Array:
    """Return the loss on the windows of `as_shards`, nats per token."""
    return jnp.mean(lax.map(partial(objective, params), held_out)).astype(jnp.float32)


def _losses_at(steps: np.ndarray, loss: Callable[[base.Params], Array]) -> metrics.Metric:
    """Return a metric that records the loss of the server's model, or else of x_t, at `steps[:-1]`: float32[m - 1]."""

    def update(losses: Array, moment: metrics.Moment) -> Array:
        is_due = moment.num_steps == steps[:-1].astype(np.int32)
        model = stored.model(moment.state, moment.params)
        return lax.cond(is_due.any(), lambda: jnp.where(is_due, loss(model), losses), lambda: losses)

    return metrics.metric(
        metrics.Running(lambda: jnp.full(len(steps) - 1, jnp.nan, jnp.float32), update), int(steps[-1])
    )


def _step_costs(num_workers: int, moment: metrics.Moment) -> tuple[Array, ...]:
    """Return the fields of `Trained` from `gradients` on, for one step."""
    info = moment.info
    is_active = info.workers >= 0
    return (
        jnp.sum(is_active, dtype=jnp.float32) / num_workers,
        jnp.sum(info.bits_sent) / (8.0 * stacked.num_bytes(moment.params) * num_workers),
        info.elapsed,
        jnp.mean(stacked.distances_sq(info.views, moment.params), where=is_active),
        jnp.mean(stacked.norms_sq(info.updates), where=is_active),
    )


def at(spent: np.ndarray, losses: np.ndarray, budget: float) -> float:
    """Interpolate the loss at `budget`, linearly in the log of the cost; NaN if the run ends before that.

    Args:
        spent: [m], the ascending costs. A budget below the first positive cost gets the loss at the last cost of 0.
        losses: [m], the loss at each cost.
        budget: > 0.
    """
    start = max(0, int(np.sum(spent == 0)) - 1)
    if curves.ends_before(spent, budget).any():
        return np.nan
    return float(np.interp(np.log(budget), np.log(spent[spent > 0]), losses[spent > 0], left=losses[start]))
