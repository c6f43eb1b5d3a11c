"""Plot the loss above its minimum for each variant with default arguments, compared with synchronous SGD."""

from __future__ import annotations

import shutil
from pathlib import Path

import executed
import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import reference

from elastic_jax import algorithms, base, figures
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.problems import quadratic

NUM_WORKERS, NUM_GRADIENTS, NUM_POINTS, NUM_SEEDS, STEP_SIZE = 8, 1600, 50, 10, 0.1
FOLDER = reference.FOLDER / "curves"


def write() -> None:
    """Write `reference/curves/NAME.svg` for each variant; plots of an unchanged library are kept with its notebooks."""
    kept = executed.folder() / "curves"
    kept.mkdir(exist_ok=True)
    draw([name for name in algorithms.variants() if not (kept / f"{name}.svg").exists()], kept)
    shutil.copytree(kept, FOLDER, dirs_exist_ok=True)


def draw(names: list[str], folder: Path) -> None:
    """Write `NAME.svg` for each of these variants."""
    if not names:
        return
    problem = quadratic.build(num_workers=NUM_WORKERS, dim=20, noise=1.0)
    usual = gaps("synchronous_sgd", problem)
    for name in names:
        with figures.paper():
            figure, axis = plt.subplots(figsize=(4, 1.8), layout="constrained")
            axis.semilogy(*usual, color=figures.GREY, linestyle=":", label="synchronous_sgd")
            axis.semilogy(*gaps(name, problem), color=figures.COLORS[0], label=name)
            axis.set(xlabel="gradients", ylabel="f(x) − f*")
            axis.legend()
            figure.savefig(folder / f"{name}.svg")
            plt.close(figure)


def gaps(name: str, problem: base.Problem) -> tuple[np.ndarray, np.ndarray]:
    """Return the number of gradients, and f(x) minus its minimum, averaged over seeds.

    The step size is the same per gradient: a step that applies k gradients uses k/n of it.
    """
    build = algorithms.variant(name).build
    params = jnp.full(20, 3.0)
    k = base.num_active(build(problem.oracle, num_workers=NUM_WORKERS), params, problem.data)
    algorithm = build(problem.oracle, num_workers=NUM_WORKERS, step_size=STEP_SIZE * k / NUM_WORKERS)
    num_steps = NUM_GRADIENTS // k

    def run(key: jax.Array) -> jax.Array:
        def advance(state: base.PyTree, t: jax.Array) -> tuple[base.PyTree, jax.Array]:
            value = problem.objective(algorithm.global_params(state), problem.data)
            return algorithm.step(base.step_key(key, t), state, problem.data)[0], value

        start = algorithm.init(base.step_key(key, num_steps), params)
        return jax.lax.scan(advance, start, jnp.arange(num_steps, dtype=jnp.int32))[1]

    values = jit_fast_compile(jax.vmap(run))(jax.random.split(jax.random.key(0), NUM_SEEDS))
    every = num_steps // NUM_POINTS
    shown = np.asarray(values).mean(axis=0)[::every]
    return np.arange(len(shown)) * every * k, shown - problem.constants.optimal_value


if __name__ == "__main__":
    write()
