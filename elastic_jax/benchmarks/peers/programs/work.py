"""The work that both sides of a comparison do, and how it is timed.

This file defines the sizes, the numbers, and the model in plain JAX. A program times
the work whenever it is asked to, so that programs in different environments can
alternate.

This file and the `with_*.py` scripts run in the Python of a peer, which does not have
elastic_jax.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

LOCAL_STEPS = 10
BATCH_SIZE = 32
NUM_EXAMPLES = 64
"""Number of examples of each worker."""
STEP_SIZE = 0.01


class Federated(NamedTuple):
    """A classifier, a multi-layer perceptron, trained by federated averaging."""

    num_workers: int
    widths: tuple[int, ...]
    """Features, units of the hidden layers, classes."""

    def data(self) -> tuple[np.ndarray, np.ndarray]:
        """Return inputs float32[n, m, d] and labels int32[n, m]."""
        random = np.random.default_rng(0)
        shape = (self.num_workers, NUM_EXAMPLES)
        inputs = random.standard_normal((*shape, self.widths[0]), np.float32)
        return inputs, random.integers(0, self.widths[-1], shape).astype(np.int32)

    def params(self) -> list[tuple[np.ndarray, np.ndarray]]:
        """Return (kernel, bias) of each layer."""
        random = np.random.default_rng(1)
        sizes = zip(self.widths[:-1], self.widths[1:], strict=True)
        return [
            (0.05 * random.standard_normal((first, second), np.float32), np.zeros(second, np.float32))
            for first, second in sizes
        ]


FEDERATED = {
    "logistic": Federated(100, (20, 2)),
    "softmax": Federated(32, (784, 10)),
    "mlp": Federated(32, (784, 200, 10)),
}


def loss(params: Any, batch: Any) -> Any:
    """Return the mean cross-entropy of (inputs [b, d], labels int32[b])."""
    import jax
    import jax.numpy as jnp

    hidden, labels = batch
    for number, (kernel, bias) in enumerate(params):
        hidden = (jax.nn.relu(hidden) if number else hidden) @ kernel + bias[None]
    return -jnp.mean(jnp.take_along_axis(jax.nn.log_softmax(hidden), labels[:, None], axis=1))


SAMPLED = Federated(1000, (784, 200, 10))
"""Its workers hold `unequal_shards`, and only `NUM_SAMPLED` of them take part in a round."""
NUM_SAMPLED = 10
Shard = tuple[np.ndarray, np.ndarray]


def unequal_shards() -> list[Shard]:
    """Return the pixels uint8[m_i, d] and labels int32[m_i] of each worker.

    A worker has 60 examples on average. They are one batch with random labels, and a
    Dirichlet(0.1) share of the other examples of each class.
    """
    random = np.random.default_rng(0)
    n = SAMPLED.num_workers
    num_pixels, *_, num_classes = SAMPLED.widths
    counts = random.multinomial((60 - BATCH_SIZE) * n // num_classes, random.dirichlet(np.full(n, 0.1), num_classes))
    counts += random.multinomial(BATCH_SIZE, np.full(num_classes, 1 / num_classes), n).T
    labels = [np.repeat(np.arange(num_classes, dtype=np.int32), class_counts) for class_counts in counts.T]
    return [
        (random.integers(0, 256, (len(shard_labels), num_pixels), np.uint8), shard_labels) for shard_labels in labels
    ]


def loss_of_pixels(params: Any, batch: Any) -> Any:
    """Return the loss of a batch of `unequal_shards`."""
    pixels, labels = batch
    if len(labels) != BATCH_SIZE:
        raise ValueError(f"a batch has {len(labels)} examples; it must have {BATCH_SIZE}")
    return loss(params, (pixels.astype(np.float32) / 128 - 1, labels))


def check_rounds(two_rounds: Callable[[list[Shard]], tuple[Any, Any]]) -> None:
    """Check that a library does the work of `SAMPLED`.

    Two rounds of the library must equal two rounds of a plain loop. Libraries draw
    different clients and batches. The loop therefore takes the library's clients, and
    each shard is filled with copies of its first example.

    Args:
        two_rounds: a function that takes the shards, and returns the workers of both
            rounds, int[2, NUM_SAMPLED], and the parameters.

    Raises:
        ValueError: if the library does other work.
    """
    import jax
    from jax.flatten_util import ravel_pytree

    shards = [(np.repeat(x[:1], len(x), 0), np.repeat(y[:1], len(y))) for x, y in unequal_shards()]
    drawn, params = two_rounds(shards)
    first, second = (set(map(int, workers)) for workers in drawn)
    if not len(first) == len(second) == NUM_SAMPLED or first == second:
        raise ValueError(f"the rounds have the workers {first} and {second}; each must draw its own {NUM_SAMPLED}")
    start, as_tree = ravel_pytree(SAMPLED.params())
    step = jax.jit(lambda x, batch: x - STEP_SIZE * jax.grad(lambda x: loss_of_pixels(as_tree(x), batch))(x))
    server: Any = start
    for workers in (first, second):
        sent = []
        for pixels, labels in (shards[worker] for worker in workers):
            local = server
            for _ in range(LOCAL_STEPS):
                local = step(local, (pixels[:BATCH_SIZE], labels[:BATCH_SIZE]))
            sent.append(local)
        server = np.average(sent, 0, [len(shards[worker][1]) for worker in workers]).astype(np.float32)
    error = np.linalg.norm(ravel_pytree(params)[0] - server) / np.linalg.norm(server - start)
    if not error < 1e-4:
        raise ValueError(f"two rounds differ from federated averaging by {error:.2g} of the distance covered")


DIMENSION = 10


def quadratics(num_workers: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the coefficients of f_i(x) = xᵀ A_i x / 2 + b_iᵀ x.

    A is [n, d, d] and positive definite, and b is [n, d].
    """
    random = np.random.default_rng(0)
    roots = random.standard_normal((num_workers, DIMENSION, DIMENSION)) / DIMENSION**0.5
    return roots @ np.swapaxes(roots, 1, 2) + np.eye(DIMENSION), random.standard_normal((num_workers, DIMENSION))


CHANNELS = (16, 32, 64)
IMAGE = (32, 32, 3)
CNN_WORKERS = 8
CNN_BATCH = 16
RESNET_WORKERS = 4
MOMENTUM = 0.9
WEIGHT_DECAY = 5e-4


def random_images(num_workers: int) -> Shard:
    """Return pixels uint8[n m, *IMAGE] and labels int32[n m]."""
    random = np.random.default_rng(0)
    pixels = random.integers(0, 256, (num_workers * NUM_EXAMPLES, *IMAGE), dtype=np.uint8)
    return pixels, random.integers(0, 10, len(pixels)).astype(np.int32)


LANGUAGE_MODEL = {"width": 96, "num_heads": 4, "num_layers": 3, "hidden_width": 384}
NUM_TOKENS = 4000
LENGTH = 64
DILOCO_WORKERS = 4
DILOCO_PERIOD = 5
"""Short, so that every timing has an outer step."""


def random_windows() -> np.ndarray:
    """Return tokens int64[n m, t + 1], without the four special ones."""
    return np.random.default_rng(0).integers(4, NUM_TOKENS, (DILOCO_WORKERS * NUM_EXAMPLES, LENGTH + 1))


def whole_job() -> tuple[list[np.ndarray], int]:
    """Return the arrays and the steps of a program that was started with FILE.npz STEPS.

    The arrays are the inputs and targets for training, and then those for testing.
    """
    with np.load(sys.argv[1]) as arrays:
        return list(arrays.values()), int(sys.argv[2])


ROUND_SECONDS = 0.3
"""Target duration of the computation for one answer."""
FEWEST_UNITS = 5
"""Minimum units of work per answer, so that the overhead of a call counts little."""


def serve(*ways: Callable[[int], object]) -> None:
    """Answer each line on stdin with the seconds that one unit of work takes.

    Args:
        *ways: functions `compute(length)` that each do `length` units of the work. The
            fastest function counts.
    """

    def seconds(compute: Callable[[int], object], length: int) -> float:
        start = time.perf_counter()
        compute(length)
        return (time.perf_counter() - start) / length

    def fitting_length(compute: Callable[[int], object]) -> int:
        compute(1)  # compiles
        length = 1
        while (unit_seconds := seconds(compute, length)) * length < ROUND_SECONDS / 4:
            length *= 4
        return max(FEWEST_UNITS, round(ROUND_SECONDS / unit_seconds))

    lengths = list(map(fitting_length, ways))
    print("ready", flush=True)
    for _ in sys.stdin:
        print(min(map(seconds, ways, lengths)), flush=True)
