"""Draw docs/counterexample.png: the worst case that `elastic-jax tighten` finds for old_gradients.py, with τ = 4.

    python docs/_site/counterexample.py

That case moves along one axis only, on which f(x) = x²/2 and x_0 = 1.
"""

from itertools import pairwise
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import algorithms, delays, figures, metrics, oracles, run

DELAY = 4
STEP_SIZE = 0.3
NUM_STEPS = 8


def draw(path: Path) -> None:
    """Run delayed gradient descent, and save its steps on the parabola with the claimed bound."""
    oracle = oracles.from_loss(lambda x, _: x**2 / 2)
    algorithm = algorithms.delayed_sgd.build(oracle, num_workers=1, step_size=STEP_SIZE, delays=delays.constant(DELAY))
    iterates = {"x": metrics.metric(lambda moment: moment.params, 1)}
    result = run.run(
        algorithm, jnp.ones(()), jnp.zeros(1), num_steps=NUM_STEPS, key=jax.random.key(0), metrics=iterates
    )
    points = [(x, x**2 / 2) for x in (*result.history["x"][1], float(result.params))]
    bound = 1 / (4 * STEP_SIZE * NUM_STEPS + 2)

    with figures.paper():
        figure, (axis,) = figures.flat_panels(1, height=2.6)
        grid = np.linspace(-1.15, 1.15, 200)
        axis.plot(grid, grid**2 / 2, color="0.75")
        axis.plot(*np.transpose(points), "o", color=figures.COLORS[0])
        for start, end in pairwise(points):
            axis.annotate("", end, start, arrowprops={"arrowstyle": "->", "color": figures.COLORS[0]})
        axis.axhline(bound, color=figures.COLORS[1], linestyle="--")
        axis.text(0, bound + 0.015, f"claimed: at most {bound:.3f}", color=figures.COLORS[1], ha="center")
        for text, point in (("start", points[0]), (f"after {NUM_STEPS} steps: {points[-1][1]:.2f}", points[-1])):
            axis.annotate(text, point, (8, 0), textcoords="offset points", va="center")
        axis.set(xlabel="x", ylabel="f(x) − f*", title=f"Gradients that are {DELAY} steps old overshoot the minimum")
        figures.save(figure, path)


if __name__ == "__main__":
    draw(Path(__file__).parents[1] / "counterexample.png")
