"""Report whether a run is elastically consistent.

The report consists of a short table, three paragraphs and a figure.
"""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import jax
import numpy as np

from elastic_jax._io import files, texts
from elastic_jax.base import Algorithm, Constants, Params, Problem
from elastic_jax.run import Result
from proofs_check import listing
from proofs_check.live import carried, routed, theorem
from proofs_check.live.answer import Answer, MeasuredRun
from proofs_check.live.variant import Variant, promised
from proofs_check.live.verdict import Verdict, as_json

if TYPE_CHECKING:
    from matplotlib.figure import Figure

WIDTH = 80
TITLES = {
    "finite": "x, views and memories are finite",
    "weights": "each gradient has its proper weight",
    "gradients": "gradients are computed at the views",
    "mixing": "mixing is as its matrix says",
    "updates": "updates follow from the gradients",
    "EC:P8": "delays and faults are within limits",
    "EC:I1": "x moves by the weighted updates",
    "EC:I2": "views miss exactly the late gradients",
    "EC:I11": "no update is lost or counted twice",
    "route": "updates take the declared route",
    "optimizers": "optimiser states change as declared",
    "EC:X1": "views stay within the declared bound",
    "EC:P11": "missed updates bound the distance",
}
"""{statement: title of its row}. Any other check is listed by its statement's name."""


@dataclass(frozen=True, repr=False, eq=False)
class Summary:
    """The report on a checked run, over all its seeds.

    Print it to see the table of checks and the conclusions, as `train --prove` shows
    them.
    """

    verdicts: Sequence[Verdict]
    steps: np.ndarray
    """int64[m]. The measured steps."""
    distances: np.ndarray
    """float[m, w], parameter units. Each worker's largest ‖x - v‖ per measurement.

    The maximum is over the steps since the previous entry of `steps`. It is NaN for a
    worker that was not active. With more than 32 workers, the last column also covers
    all further workers.
    """
    step_size: float | None
    """The step size α; None unless the optimiser is SGD with a constant step size."""
    bounds: np.ndarray | None
    """float[m], gradient units. The constant B that the variant guarantees.

    At each measurement, M is the largest ‖g‖ so far.
    """
    reason: str
    """The reason why `bounds` is None, if it is."""
    answer: Answer | None = None
    """The three paragraphs under the table."""

    @property
    def is_consistent(self) -> bool:
        """True if the run is shown to be elastically consistent.

        False means only that consistency was not shown, not that it was refuted.
        """
        return self.answer is not None and self.answer.is_consistent

    @property
    def distance_in_updates(self) -> float | None:
        """The distance of the views from x, in units of the length of an update.

        It is √(Σ_t ‖x - v‖² / Σ_t ‖u‖²), where each term is a mean over workers. It is
        None for a run that was begun with version 0.3 or earlier.
        """
        return float(self.answer.root_ratio("distance_sq").middle) if self.answer and self.answer.sums else None

    @property
    def bound_in_updates(self) -> float | None:
        """The route's bound on `distance_in_updates`; None without a route."""
        return float(self.answer.root_ratio("bound_sq").middle) if self.answer and self.answer.has_bound else None

    @property
    def curvature_distance(self) -> float | None:
        """The mean of `metrics.curvature_distance` over the last quarter of the run.

        This value, C, is in loss units. It is None if it was not measured.
        """
        return self.answer.curvature_distance if self.answer else None

    @property
    def rate(self) -> theorem.Rate | None:
        """The convergence theorem, evaluated over the run.

        It is None if the theorem does not apply, or if L or σ² is unknown.
        """
        return self.answer.rate if self.answer and not isinstance(self.answer.rate, str) else None

    @property
    def constant(self) -> float | None:
        """The measured B = max ‖x - v‖ / α, in gradient units; None unless α is constant."""
        return float(np.nanmax(self.distances, initial=0)) / self.step_size if self.step_size else None

    @property
    def bound(self) -> float | None:
        """The B that the theory allows for the whole run; None if it gives no bound."""
        return None if self.bounds is None else float(self.bounds[-1])

    def __repr__(self) -> str:
        lines = [f"{'checked in every step':<40}{'verdict':<15}smallest detectable error", "-" * WIDTH]
        for check in self.verdicts:
            if check.verdict == "skipped":
                continue
            title = TITLES.get(check.statement) or listing.name(check.statement) or check.what
            if check.what == routed.EQUATIONS:
                title = f"{check.id.replace('_', ' ')}: as in its equations"
            title = textwrap.shorten(title, 39)
            verdict = check.verdict
            if check.first_violated is not None:
                verdict += f" from step {check.first_violated} on"
            resolution = ""
            if check.resolution is not None:
                percent = float(f"{100 * check.resolution:.2g}")
                resolution = f"{percent:g} %" if percent else "any error"
            lines.append(f"{title:<39} {verdict:<14} {resolution}".rstrip())

        for question, answer in (self.answer.parts() if self.answer else {}).items():
            lines += ["", question]
            for paragraph in answer.splitlines():
                lines += [f"  {line}" for line in textwrap.wrap(paragraph, WIDTH - 2, break_on_hyphens=False)]
        return "\n".join(lines)

    def draw(self) -> Figure:
        """Plot the distance ‖x - v‖ against the steps.

        The first panel shows each worker's largest distance, with the declared bound.
        If the variant has a route, a second panel shows the root mean square over
        workers, with the route's bound.
        """
        from elastic_jax import figures  # Matplotlib is slow to import

        answer = self.answer if self.answer and self.answer.has_bound else None
        figure, axes = figures.flat_panels(2 if answer else 1, height=2.8)
        if answer:
            axes[1].plot(self.steps, np.sqrt(answer.per_step("distance_sq")), color="0.6", label="all workers")
            axes[1].plot(self.steps, np.sqrt(answer.per_step("bound_sq")), "k--", label="bound by missed updates")
            axes[1].set(
                xlabel="steps", ylabel="‖x − v‖ (parameter units)", title="root mean square since the previous point"
            )

        axis = axes[0]
        num_curves = self.distances.shape[1]
        for worker, distances in enumerate(self.distances.T / (self.step_size or 1)):
            style = figures.CURVES[worker] if num_curves <= 8 else {"color": figures.COLORS[0], "alpha": 0.4}
            label = f"worker {worker}" if num_curves <= 8 else "workers"
            is_active = ~np.isnan(distances)
            axis.plot(self.steps[is_active], distances[is_active], label=label, **{**style, "linewidth": 0.8})
        if self.bounds is not None:
            axis.plot(self.steps, self.bounds, color="black", linewidth=2, label="declared bound")
        unit = " / α (gradient units)" if self.step_size else " (parameter units)"
        axis.set(xlabel="steps", ylabel=f"‖x − v‖{unit}", title="largest distance since the previous point")
        figures.legend(figure, axes, columns=4)
        return figure

    def save(self, folder: Path | str) -> None:
        """Write the verdicts and the figures to `folder`.

        The verdicts go to proofs.json, and the figure to consistency.png and .pdf. If
        there is a `rate`, its figure goes to rate.png and .pdf. In a run with several
        processes, only the first process writes.
        """
        from elastic_jax import figures

        if jax.process_index() == 0:
            path = files.expand_path(folder)
            names = "constant", "bound", "reason", "distance_in_updates", "bound_in_updates", "is_consistent"
            answer = {name: getattr(self, name) for name in (*names, "curvature_distance")}
            with figures.paper():
                figures.save_twice(self.draw(), path / "consistency")
                if self.rate:
                    figures.save_twice(self.rate.draw(), path / "rate")
            record = {"proofs": as_json(self.verdicts), "consistency": answer}
            (path / "proofs.json").write_text(texts.as_json(record), encoding="utf-8")


@dataclass(frozen=True, repr=False, eq=False, kw_only=True)
class RunSummary(Summary):
    """The report on a run of the library's loop, with the run's result."""

    result: Result


def of_run(
    algorithm: Algorithm,
    params: Params,
    result: Result,
    verdicts: Sequence[Verdict],
    problem: Problem | None = None,
    *,
    all_entries: bool = False,
) -> RunSummary:
    """Return the summary of a run that was measured with `live.metric`; see `of_measured`."""
    has_diverged = result.divergence is not None
    measured = MeasuredRun(result.state, result.params, result.history, result.num_steps, result.final, has_diverged)
    summary = of_measured(algorithm, params, measured, verdicts, problem, all_entries=all_entries)
    return RunSummary(**vars(summary), result=result)


def of_measured(
    algorithm: Algorithm,
    params: Params,
    measured: MeasuredRun,
    verdicts: Sequence[Verdict],
    problem: Problem | None = None,
    *,
    limits: Sequence[str] = (),
    all_entries: bool = False,
) -> Summary:
    """Return the summary of measured steps.

    Only the shapes of `params` matter. `limits` are caveats to print with the summary.
    `all_entries` is the argument with which the checks were chosen.
    """
    steps, values = measured.history[carried.NAME]
    if carried.DISTANCES in values:
        squares = values[carried.DISTANCES]
    elif "consistency_distance_sq" in measured.history:  # `train` of an earlier version has measured some steps
        squares = measured.history["consistency_distance_sq"][1]
    else:
        raise ValueError("the stored run was begun without the distances of its views; use another run_dir")
    squares = np.asarray(squares, float).reshape(-1, *squares.shape[-2:]).max(axis=0)

    variant = Variant(algorithm, params, all_entries=all_entries)
    step_size = None if variant.not_sgd else variant.declared["step_size"]
    bound = variant.not_sgd or promised(variant)
    distances = np.sqrt(np.where(squares < 0, np.nan, squares))
    constants = Constants() if problem is None else problem.constants
    answer = Answer(variant, measured, verdicts, float(np.nanmax(distances, initial=0)), constants, limits)

    bounds = None
    if isinstance(bound, str):
        reason = bound
    elif not step_size:
        reason = "α is 0"
    else:
        reason = ""
        moments = np.asarray(values["largest_grad"], float).reshape(-1, len(steps)).max(axis=0)
        bounds = np.sqrt(bound * moments) / step_size
    return Summary(verdicts, steps, distances, step_size, bounds, reason, answer)
