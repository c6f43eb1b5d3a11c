"""The answer to "is this run elastically consistent?": a short table, three paragraphs and a figure."""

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
from proofs_check.live.answer import Answer
from proofs_check.live.variant import Variant, promised
from proofs_check.live.verdict import Verdict, as_json

if TYPE_CHECKING:
    from matplotlib.figure import Figure

WIDTH = 80
TITLES = {
    "finite": "parameters and views are finite",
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
"""{statement: row of the table}; other checks have the name of their statement."""


@dataclass(frozen=True, repr=False, eq=False)
class Summary:
    """The checks of a run, over all its seeds. Printing it shows the table and the answer of `train --prove`."""

    result: Result
    verdicts: Sequence[Verdict]
    steps: np.ndarray
    """int64[m]."""
    distances: np.ndarray
    """float[m, w], parameter units: the largest ‖x - v‖ of each worker since the step before in `steps`; NaN if it was
    not active. With more than 32 workers, the last column also stands for all further ones."""
    step_size: float | None
    """α; None unless the optimiser is SGD with a constant step size."""
    bounds: np.ndarray | None
    """float[m], gradient units: the B that the variant guarantees, with M the largest ‖g‖ so far."""
    reason: str
    """Why `bounds` is None."""
    answer: Answer | None = None
    """The three paragraphs under the table."""

    @property
    def is_consistent(self) -> bool:
        """Whether the run is shown to be elastically consistent. False does not mean that it is shown not to be."""
        return self.answer is not None and self.answer.is_consistent

    @property
    def distance_in_updates(self) -> float | None:
        """√(Σ_t ‖x - v‖² / Σ_t ‖u‖²), with means over workers; None for a run that version 0.3 or earlier began."""
        return float(self.answer.root_ratio("distance_sq").middle) if self.answer and self.answer.sums else None

    @property
    def bound_in_updates(self) -> float | None:
        """The `distance_in_updates` that the variant's route allows; None without one."""
        return float(self.answer.root_ratio("bound_sq").middle) if self.answer and self.answer.has_bound else None

    @property
    def curvature_distance(self) -> float | None:
        """C of `metrics.curvature_distance`, loss units: its mean over the last quarter; None if not measured."""
        return self.answer.curvature_distance if self.answer else None

    @property
    def rate(self) -> theorem.Rate | None:
        """The convergence theorem, evaluated over the run; None if it does not apply, or L or σ² is unknown."""
        return self.answer.rate if self.answer and not isinstance(self.answer.rate, str) else None

    @property
    def constant(self) -> float | None:
        """B = max ‖x - v‖ / α, gradient units; None without a constant α."""
        return float(np.nanmax(self.distances, initial=0)) / self.step_size if self.step_size else None

    @property
    def bound(self) -> float | None:
        """The B that the theory allows for the whole run; None if it does not have one."""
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
        """Draw ‖x - v‖ over the steps: of each worker under the declared bound, and in the mean under the route's."""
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
        """Write proofs.json, the figure as consistency.png and .pdf, and likewise a `rate` as rate.png.

        Of several processes, only the first writes.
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


def of_run(
    algorithm: Algorithm,
    params: Params,
    result: Result,
    verdicts: Sequence[Verdict],
    problem: Problem | None = None,
    *,
    limits: Sequence[str] = (),
) -> Summary:
    """Return the summary of a run with `live.metric`; of `params`, only the shapes matter. `limits` are printed."""
    steps, values = result.history[carried.NAME]
    if carried.DISTANCES in values:
        squares = values[carried.DISTANCES]
    elif "consistency_distance_sq" in result.history:  # `train` of an earlier version has measured some steps
        squares = result.history["consistency_distance_sq"][1]
    else:
        raise ValueError("the stored run was begun without the distances of its views; use another run_dir")
    squares = np.asarray(squares, float).reshape(-1, *squares.shape[-2:]).max(axis=0)

    variant = Variant(algorithm, params)
    step_size = None if variant.not_sgd else variant.declared["step_size"]
    bound = variant.not_sgd or promised(variant)
    distances = np.sqrt(np.where(squares < 0, np.nan, squares))
    constants = Constants() if problem is None else problem.constants
    answer = Answer(variant, result, verdicts, float(np.nanmax(distances, initial=0)), constants, limits)

    bounds = None
    if isinstance(bound, str):
        reason = bound
    elif not step_size:
        reason = "α is 0"
    else:
        reason = ""
        moments = np.asarray(values["largest_grad"], float).reshape(-1, len(steps)).max(axis=0)
        bounds = np.sqrt(bound * moments) / step_size
    return Summary(result, verdicts, steps, distances, step_size, bounds, reason, answer)
