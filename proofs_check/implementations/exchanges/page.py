"""Plot a job's description: the exchange times, the mixing matrix, the step sizes and the workers' distance."""

from pathlib import Path
from typing import Any

import numpy as np

from elastic_jax import figures
from proofs_check.implementations import pages
from proofs_check.implementations.exchanges import matrices, outer, report
from proofs_check.implementations.exchanges.description import Description
from proofs_check.implementations.exchanges.groups import Group
from proofs_check.implementations.exchanges.recordings import Rounds

MOST_LABELLED = 8
"""The largest number of workers for which the weights are printed in the matrix plot."""
MOST_VECTORS = 2000
"""Maximum number of marks in a row that are drawn as vector graphics. Longer rows are rasterised."""


def write(description: Description, lines: list[str], path: str | Path) -> None:
    """Write an HTML page with `lines` and the figure."""
    with figures.paper():
        figure, axes = figures.panels(2, 2, height=5.4)
        for draw, axis in zip(
            (_draw_exchanges, _draw_matrix, _draw_step_sizes, _draw_distances), axes.flat, strict=True
        ):
            draw(axis, description)
        pages.write(path, "What your job does", lines, figure)


def _name_groups(description: Description) -> list[tuple[str, Group]]:
    is_buffer = description.job.tensors.have_role("buffer")
    named = [("buffers" if is_buffer[each.numbers].all() else "parameters", each) for each in description.parameters]
    return named[: report.MOST_GROUPS] + [("gradients", each) for each in description.gradients[: report.MOST_GROUPS]]


def _draw_exchanges(axis: Any, description: Description) -> None:
    named = _name_groups(description)
    for row, (_, group) in enumerate(named):
        unfitted = sorted({*group.unexplained, *group.undetermined})
        for steps, color in ((np.setdiff1d(group.steps, unfitted), "C0"), (unfitted, "C3")):
            axis.vlines(steps, row - 0.3, row + 0.3, color=color, rasterized=len(steps) > MOST_VECTORS)
    axis.set_yticks(range(len(named)), [f"{kind} ({len(group.numbers)})" for kind, group in named])
    has_unfitted = any(group.unexplained or group.undetermined for _, group in named)
    axis.set(title="Exchanges" + " (red: not explained)" * has_unfitted, ylim=(max(len(named), 1) - 0.5, -0.5))
    _label_time(axis, description)


def _draw_matrix(axis: Any, description: Description) -> None:
    job, n = description.job, description.job.num_workers
    for kind, group in sorted(_name_groups(description), key=lambda each: each[0] == "buffers"):
        found = _find_matrix(group, description)
        if found is None:
            continue
        matrix, title = found
        largest = np.abs(matrix).max()
        image = axis.imshow(
            matrix, cmap="RdBu", vmin=-2.2 * largest, vmax=2.2 * largest, aspect="auto", interpolation="nearest"
        )
        if max(matrix.shape) <= MOST_LABELLED:
            for (row, column), weight in np.ndenumerate(matrix):
                axis.text(column, row, f"{weight:.2g}", ha="center", va="center", fontsize="small")
        else:
            axis.figure.colorbar(
                image, ax=axis, boundaries=np.linspace(min(matrix.min(), 0), largest, 33), format="%.2g"
            )
        axis.set(title=title.format(kind), xlabel="sender", ylabel="round" if isinstance(job, Rounds) else "receiver")
        axis.locator_params(integer=True, nbins=min(n, MOST_LABELLED))
        axis.grid(visible=False)
        return
    _leave_empty(axis, "Matrix", "none was fitted")


def _find_matrix(group: Group, description: Description) -> tuple[np.ndarray, str] | None:
    """Return the matrix that best represents a group's exchange, and a title with `{}` for the kind of tensors."""
    job, n = description.job, description.job.num_workers
    weights = group.outer.form.weights if group.outer else None
    counted = matrices.count(group.matrices)
    if not (weights or counted):
        return None
    if isinstance(job, Rounds):
        rows = np.zeros((description.num_steps, n))
        for place, r in enumerate(group.steps):
            sizes = job.sizes[r]
            row = outer.client_weights(weights, len(sizes), sizes)[None] if weights else group.matrices[place]
            if row is not None:
                rows[r] = report.spread_out(row, job.clients[r] or [*range(len(sizes))], n)
        return rows, "Weights of the clients"
    if weights:
        matrix = np.eye(n) if weights == "own" else np.tile(outer.client_weights(weights, n, None), (n, 1))
        return matrix, "Weights of the changes in the outer step"
    return counted[0][0], "Mixing of {}" + f", commonest of {len(counted)}" * (len(counted) > 1)


def _draw_step_sizes(axis: Any, description: Description) -> None:
    sizes = description.step_sizes
    if not np.isfinite(sizes).any():
        _leave_empty(axis, "Step sizes", "not recorded")
        return
    for course in {each.tobytes(): each for each in sizes.reshape(len(sizes), -1).T}.values():
        axis.plot(course)
    axis.set(title="Step sizes", ylim=(0, 1.1 * np.nanmax(sizes) or 1))
    _label_time(axis, description)


def _draw_distances(axis: Any, description: Description) -> None:
    title = "Distance from the workers' mean"
    if (distances := description.distances) is None:
        _leave_empty(axis, title, "no step moves them")
        return
    axis.plot(distances, clip_on=False, zorder=3)
    axis.set(title=title, ylabel="updates", ylim=(0, max(1.1 * distances.max(), 0.1)))
    _label_time(axis, description)


def _label_time(axis: Any, description: Description) -> None:
    axis.set(
        xlabel="round" if isinstance(description.job, Rounds) else "step", xlim=(-0.5, description.num_steps - 0.5)
    )
    axis.locator_params(axis="x", integer=True)


def _leave_empty(axis: Any, title: str, reason: str) -> None:
    axis.text(0.5, 0.5, reason, ha="center", va="center", color="grey", transform=axis.transAxes)
    axis.set(title=title, xticks=[], yticks=[])
