"""Time whole commands of `train` against PyTorch programs that train and test the same model.

Each process starts with an empty compilation cache, and is timed until it exits. PyTorch
gets the data set as arrays in a file; `train` reads it as usual.
"""

import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import numpy as np

from elastic_jax import data
from elastic_jax.benchmarks._first_results import time_python
from elastic_jax.benchmarks.peers import PROGRAMS
from elastic_jax.data.dataset import ROOT_VARIABLE, default_root

MOST_ROUNDS = 3
"""A round of all commands takes about ten minutes."""


class Command(NamedTuple):
    """A training job, as flags of `train` and as a PyTorch program."""

    work: str
    flags: str
    script: str
    load: Callable[[], data.Dataset]
    num_steps: int


def _load_dictionary() -> data.Dataset:
    return data.load_text("gcide").dataset


_RESNET = (
    "DDP on ResNet-20, CIFAR-10",
    "--algorithm DDP --problem resnet --data cifar10 --num-workers 4 --set optimizer=sgd(0.1,0.9) "
    "--problem-set norm=batch is_augmented=True weight_decay=5e-4",
    "with_pytorch_resnet.py",
    partial(data.load, "cifar10"),
)
COMMANDS = (
    Command(*_RESNET, num_steps=60),
    Command(*_RESNET, num_steps=1000),
    Command(
        "DiLoCo on the language model, GCIDE",
        "--algorithm DiLoCo --problem language_model --data gcide --num-workers 4 --set period=5 "
        "--problem-set width=96 num_heads=4 num_layers=3 hidden_width=384",
        "with_pytorch_diloco.py",
        _load_dictionary,
        num_steps=200,
    ),
)


class Row(NamedTuple):
    """Median seconds from start to exit. `ratio` is our time over PyTorch's."""

    work: str
    num_steps: int
    ours_seconds: float
    theirs_seconds: float
    ratio: float


def compare(command: Command, dataset: data.Dataset, python: Path, *, num_rounds: int) -> Row:
    """Run both sides alternately.

    Args:
        command: one of `COMMANDS`.
        dataset: the result of its `load`.
        python: a Python that has PyTorch.
        num_rounds: the number of runs of each side, >= 1.

    Raises:
        RuntimeError: a process fails; the message has its last line.
    """
    num_steps = str(command.num_steps)
    train = "-m", "elastic_jax.cli", "train", *command.flags.split(), "--num-steps", num_steps
    root = {ROOT_VARIABLE: str(default_root())}
    seconds = []
    with tempfile.TemporaryDirectory(prefix="elastic_jax_") as folder:
        arrays = Path(folder, "data.npz")
        np.savez(arrays, dataset.train_inputs, dataset.train_targets, dataset.test_inputs, dataset.test_targets)
        for number in range(num_rounds):
            home = Path(folder, str(number))
            ours = time_python(home, *train, "--run-dir", str(home / "run"), python=None, **root)
            theirs = time_python(home, str(PROGRAMS / command.script), str(arrays), num_steps, python=python)
            seconds.append((ours, theirs))
    ours, theirs = map(median, zip(*seconds, strict=True))
    return Row(command.work, command.num_steps, ours, theirs, ours / theirs)
