"""Run the cases of `calls.py` in PyTorch, in Flower and here, from the same parameters and on the same batches.

    make peers-table

runs this file, which writes docs/measurements/pytorch_and_flower.csv.

Compared are the parameters of every worker before every step. Nothing of theirs enters our run but the first Q of
PowerSGD, which is random. Nothing of ours enters theirs but the random samples of Flower's clients.
"""

import csv
import functools
import importlib.metadata
import io
import itertools
import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import calls
import jax
import jax.numpy as jnp
import numpy as np
import optax

from elastic_jax import algorithms, base, compressors, oracles, presets

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
TABLE = ROOT / "docs/measurements/pytorch_and_flower.csv"
CASES = calls.PYTORCH | calls.FLOWER
WIDTHS = (8, 12, 10, 3)
"""Layer widths. They differ, so the shape of a Q tells its matrix. The last matrix is left whole by default."""
NUM_STEPS = 21


@functools.cache
def problem():
    """Return inputs and targets [steps, workers, batch, ...], and the first parameters in PyTorch's layout."""
    draw = np.random.default_rng(0).standard_normal
    shapes = [shape for fan_in, out in itertools.pairwise(WIDTHS) for shape in ((out, fan_in), (out,))]
    inputs = draw((NUM_STEPS, 4, 5, WIDTHS[0]))
    targets = draw((NUM_STEPS, 4, 5, WIDTHS[-1])) + draw((4, 1, WIDTHS[-1]))  # workers have different data
    return inputs, targets, [0.3 * draw(shape) for shape in shapes]


def loss(params, batch):
    """Return the mean squared error of a tanh network."""
    hidden, targets = batch
    for depth, (weight, bias) in enumerate(zip(params[::2], params[1::2], strict=True)):
        hidden = (jnp.tanh(hidden) if depth else hidden) @ weight.T + bias[None]
    return jnp.mean((hidden - targets) ** 2)


def flat(params):
    """Return all parameters as one vector, in PyTorch's order."""
    return jnp.concatenate([leaf.ravel() for leaf in params])


def build(call):
    """Return the algorithm of one of our calls."""
    names = {"presets": presets, "compressors": compressors, "optax": optax, "sizes": calls.SIZES}
    names |= algorithms.variants() | {"oracle": oracles.from_loss(loss)}
    return eval(call.replace("(", "(oracle, num_workers=4, ", 1), names)


def by_us(algorithm, factors=()):
    """Return the active workers [steps, k], and their parameters before each step [steps, k, d]."""
    inputs, targets, start = problem()
    key = jax.random.key(0)
    state = algorithm.init(key, [jnp.asarray(leaf) for leaf in start])
    if factors:
        by_shape = {factor.shape: jnp.asarray(factor) for factor in factors}
        assert sorted(by_shape) == sorted(own.shape for own in state.factors), "other matrices are compressed"
        state = state._replace(factors=jax.tree.map(lambda own: by_shape[own.shape], state.factors))

    def advance(state, given):
        state, info = algorithm.step(base.step_key(key, given[0]), state, given[1])
        return state, (info.workers, jax.vmap(flat)(info.views))

    workers, views = jax.lax.scan(advance, state, (jnp.arange(NUM_STEPS), (inputs, targets)))[1]
    return np.asarray(workers), np.asarray(views)


def by_peer(script, cases):
    """Run all cases in one process or group of processes; return {case: (parameters [steps, k, d], first Qs)}."""
    with tempfile.TemporaryDirectory() as name:
        folder, (inputs, targets, start) = Path(name), problem()
        np.savez(folder / "problem.npz", inputs, targets, *start)
        (folder / "calls.json").write_text(json.dumps(cases))
        environment = os.environ | {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_HOME": name}
        ran = subprocess.run([sys.executable, HERE / script, folder], capture_output=True, text=True, env=environment)
        assert ran.returncode == 0, ran.stderr
        found = {}
        for case in cases:
            ranks = [_arrays(path) for path in sorted(folder.glob(f"{case}.*.npz"))]
            found[case] = np.stack([views for views, *_ in ranks], axis=1), ranks[0][1:]
        return found


def _arrays(path):
    with np.load(path) as file:
        return list(file.values())


@functools.cache
def by_pytorch():
    return by_peer("by_pytorch.py", {name: case.theirs for name, case in calls.PYTORCH.items()})


@functools.cache
def by_flower():
    cases = {}
    for name, case in calls.FLOWER.items():
        samples = by_us(build(case.ours))[0][:: calls.PERIOD].tolist()
        cases[name] = case.theirs | {"samples": samples, "period": calls.PERIOD, "sizes": calls.SIZES}
    return by_peer("by_flower.py", cases)


def difference(name, algorithm=None):
    """Return the largest difference of the peer from `algorithm`, by default the case's own."""
    theirs, factors = (by_pytorch if name in calls.PYTORCH else by_flower)()[name]
    _, ours = by_us(algorithm or build(CASES[name].ours), factors)
    assert ours.dtype == theirs.dtype == np.float64
    assert ours.shape == theirs.shape
    return np.abs(ours - theirs).max()


def as_csv(differences):
    """Return the table of all cases. `differences` has the text for each case."""
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(["peer", "its calls", "our call", "largest difference", "remark"])
    for package, title, cases in (("torch", "PyTorch", calls.PYTORCH), ("flwr", "Flower", calls.FLOWER)):
        for name, case in cases.items():
            theirs = "; ".join(case.theirs.values())
            writer.writerow([f"{title} {pinned(package)}", theirs, case.ours, differences[name], case.note])
    return text.getvalue()


def stated(table):
    """Return the differences that the stored table states, as text, in the order of the cases."""
    return [row["largest difference"] for row in csv.DictReader(io.StringIO(table))]


def pinned(package):
    """Return the version that the Makefile installs."""
    return re.search(rf"\b{package}==(\S+)", (ROOT / "Makefile").read_text(encoding="utf-8"))[1]


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    for peer in ("torch", "flwr"):
        if importlib.metadata.version(peer).partition("+")[0] != pinned(peer):
            sys.exit(f"{peer} is {importlib.metadata.version(peer)}; it must be {pinned(peer)}: run `make peers-table`")
    measured = {name: f"{difference(name):.0e}".replace("e-0", "e-").replace("0e+00", "0") for name in CASES}
    TABLE.write_text(as_csv(measured), encoding="utf-8")
