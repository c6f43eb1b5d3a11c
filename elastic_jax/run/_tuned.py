"""The results of `run.tune` and `run.study`."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from elastic_jax import bands
from elastic_jax._metrics import weighting
from elastic_jax._reports.plain_data import of_band, plain
from elastic_jax.run._results import Sweep
from elastic_jax.run._sweeps import find_varying_number


class Tuned(NamedTuple):
    """One method at the P points of its grid."""

    method: str
    """Its name."""
    sweep: Sweep
    metric: str
    """The metric that ranks the points."""
    folder: Path
    optimal_value: float | None = None
    """f*, if the metric is the objective and the problem knows its minimum."""
    bounds: Mapping[str, np.ndarray] = {}
    """{"bound" or "declared_bound": float[P]} if the metric is a distance; NaN for no bound."""

    @property
    def other_metrics(self) -> list[str]:
        """The final values that are shown next to the metric."""
        final = self.sweep.final
        names = ["test_accuracy", *(["objective", weighting.METRIC] if weighting.METRIC in final else [])]
        return [name for name in names if name in final and name != self.metric]

    def bands(self, metric: str) -> list[bands.Band]:
        """Return a metric's last value at each point, with its interval; ∞ if a run has diverged."""
        diverged = bands.Band(*(np.array(np.inf),) * 3)
        return [bands.of_metric(metric, row) if np.isfinite(row).all() else diverged for row in self.sweep.last(metric)]

    def ranking(self) -> np.ndarray:
        """Return the indices of the points, int[P], the best first."""
        return np.argsort(self.sweep._costs(self.metric).mean(axis=1), kind="stable")

    def rows(self) -> list[dict[str, Any]]:
        """Return {algorithm, point, value, low, high, num_seeds, num_diverged} for each point.

        The bounds and the `other_metrics` follow. A point is {name: value as text}, and
        a number that is not finite is None.
        """
        last = self.sweep.last(self.metric)
        others = {name: np.array([band.middle for band in self.bands(name)]) for name in self.other_metrics}
        return [
            {"algorithm": self.method, "point": self.sweep.texts(index), **of_band(band)}
            | {"num_seeds": last.shape[1], "num_diverged": int(np.isinf(last[index]).sum())}
            | {name: plain(column[index]) for name, column in {**self.bounds, **others}.items()}
            for index, band in enumerate(self.bands(self.metric))
        ]

    @property
    def gives_advice(self) -> bool:
        """False for distances, of which the smallest is not the best, and if nothing was varied."""
        return not self.bounds and list(self.sweep.points[0]) != ["num_workers"]

    def best(self) -> dict[str, Any] | None:
        """Return the best of the `rows`; None if a run has diverged at every point.

        It also has `edges`, the names whose best value is at an end of the grid, and
        `ties`, the points that the seeds cannot distinguish from it.
        """
        row = self.rows()[self.ranking()[0]]
        if row["value"] is None:
            return None
        if not self.gives_advice:
            return row | {"edges": [], "ties": []}
        best, points = self.sweep.best(self.metric), self.sweep.points
        edges = [name for name in points[0] if name in best.edges or _is_at_edge(name, best.point, points)]
        return row | {"edges": edges, "ties": [self.sweep.texts(points.index(point)) for point in best.ties]}


def _is_at_edge(name: str, best: Mapping[str, Any], points: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether the best of parts such as "sgd(0.1)" has their smallest or largest number."""
    tried = list(dict.fromkeys(point[name] for point in points))
    parts = find_varying_number(tried)
    return parts is not None and parts[0][tried.index(best[name])] in (min(parts[0]), max(parts[0]))


class Tuning(NamedTuple):
    """The result of `run.tune`."""

    metric: str
    """The metric that ranks the points."""
    grids: Sequence[Tuned]
    """One for each method that has a grid.

    A method has several if an argument changes its number of gradients in a step.
    """
    chosen: Mapping[str, Mapping[str, Any]] | None
    """{method: its `Tuned.best`}; None unless several methods were compared.

    A method that has diverged at every point is left out.
    """
    folders: Mapping[str, Path]
    """{method: the folder of its runs at that point}, if they have not diverged.

    `comparisons.read` takes these folders.
    """
    shown: tuple[str, ...] = ()
    """The metrics by which these runs are to be compared; () for the default."""


class Study(NamedTuple):
    """The result of `run.study`; `comparisons.study_rows` makes a table of it."""

    settings: Sequence[Mapping[str, str]]
    """{name: value as text} of each problem."""
    tunings: Sequence[Tuning]
    """The result for each problem."""
