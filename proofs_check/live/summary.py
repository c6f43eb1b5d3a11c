"""The answer to "is this run elastically consistent?": a short table, a sentence and a figure."""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import jax
import numpy as np

from elastic_jax._io import files, texts
from elastic_jax.base import Algorithm, Params
from elastic_jax.run import Result
from proofs_check import listing
from proofs_check.live import carried
from proofs_check.live.chosen import Variant, promised
from proofs_check.live.verdict import Verdict, as_json

if TYPE_CHECKING:
    from matplotlib.figure import Figure

WIDTH = 80
BOUND = "EC:P4"
TITLES = {
    "finite": "parameters and views are finite",
    "weights": "each gradient has its proper weight",
    "updates": "updates follow from the gradients",
    "EC:P8": "delays and faults are within limits",
    "EC:I1": "x moves by the weighted updates",
    "EC:I11": "no update is lost or counted twice",
    BOUND: "views stay within the bound",
}
"""{id: row of the table}; other checks have the name of their statement."""
COUNTED = {
    "holds": ("check holds", "checks hold"),
    "violated": ("is violated", "are violated"),
    "undecided": ("is hidden by rounding", "are hidden by rounding"),
    "vacuous": ("has nothing to compare", "have nothing to compare"),
    "skipped": ("does not apply", "do not apply"),
}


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

    @property
    def constant(self) -> float | None:
        """B = max ‖x - v‖ / α, gradient units; None without a constant α."""
        return float(np.nanmax(self.distances, initial=0)) / self.step_size if self.step_size else None

    @property
    def bound(self) -> float | None:
        """The B that the theory allows for the whole run; None if it does not have one."""
        return None if self.bounds is None else float(self.bounds[-1])

    def __repr__(self) -> str:
        lines = [f"{'checked in every step':<40}{'verdict':<26}would notice", "-" * WIDTH]
        for each in self.verdicts:
            title = textwrap.shorten(TITLES.get(each.id) or listing.name(each.statement) or each.what, 39)
            verdict = each.verdict + f" from step {each.first_violated} on" * (each.first_violated is not None)
            percent = float(f"{100 * (each.resolution or 0):.2g}")
            size = "" if each.resolution is None else f"{percent:g} %" if percent else "any error"
            lines += [f"{title:<39} {verdict:<25} {size}".rstrip()] * (each.verdict != "skipped")
        counts = Counter(each.verdict for each in self.verdicts)
        counted = [f"{counts[name]} {words[counts[name] != 1]}" for name, words in COUNTED.items() if counts[name]]
        return "\n".join([*lines, "", *textwrap.wrap(f"{self._answer()} {', '.join(counted)}.", WIDTH)])

    def _answer(self) -> str:
        verdicts = {each.id: each.verdict for each in self.verdicts}
        if self.result.divergence is not None or verdicts["finite"] == "violated":
            return "This run has diverged, so it does not have a constant B."
        is_whole = carried.DISTANCES in self.result.history[carried.NAME][1]
        where = f"In all {self.result.num_steps} steps" if is_whole else f"In the {len(self.steps)} measured steps"
        if self.constant is None:
            return f"{where}, ‖x − v‖ ≤ {np.nanmax(self.distances, initial=0):.3g}. There is no B: {self.reason}."
        measured = f"{where}, ‖x − v‖ ≤ αB with B = {self.constant:.3g}."
        if self.bound is None:
            return f"{measured} The theory does not bound B in a single run: {self.reason}."
        if verdicts[BOUND] == "violated":
            return f"{measured} Views exceed what the theory allows for the gradients up to their step."
        allowed = f"{measured} The theory allows {self.bound:.3g}"
        if self.constant > self.bound and verdicts[BOUND] != "holds":
            return f"{allowed}; this run cannot show whether the excess is only rounding."
        if "violated" in verdicts.values():
            return f"{allowed}, but the run violates what that bound assumes."
        return f"{allowed}{', up to rounding' * (self.constant > self.bound)}, so this run is elastically consistent."

    def draw(self) -> Figure:
        """Draw ‖x - v‖ / α of each worker over the steps, under its bound; without a constant α, ‖x - v‖."""
        from elastic_jax import figures  # Matplotlib is slow to import

        figure, (axis,) = figures.flat_panels(1, height=2.8)
        num_shown = self.distances.shape[1]
        for worker, own in enumerate(self.distances.T / (self.step_size or 1)):
            look = figures.CURVES[worker] if num_shown <= 8 else {"color": figures.COLORS[0], "alpha": 0.4}
            label = f"worker {worker}" if num_shown <= 8 else "workers"
            axis.plot(self.steps[~np.isnan(own)], own[~np.isnan(own)], label=label, **{**look, "linewidth": 0.8})
        if self.bounds is not None:
            axis.plot(
                self.steps, self.bounds, color="black", linewidth=2, label="bound, for the largest gradient so far"
            )
        unit = " / α (gradient units)" if self.step_size else " (parameter units)"
        axis.set(xlabel="steps", ylabel=f"‖x − v‖{unit}", title="largest distance since the previous point")
        figures.legend(figure, [axis], columns=5)
        return figure

    def save(self, folder: Path | str) -> None:
        """Write proofs.json, and the figure as consistency.png and .pdf; of several processes, only the first does."""
        from elastic_jax import figures

        if jax.process_index() == 0:
            place = files.expanded(folder)
            answer = {"constant": self.constant, "bound": self.bound, "reason": self.reason}
            with figures.paper():
                figures.save_twice(self.draw(), place / "consistency")
            record = {"proofs": as_json(self.verdicts), "consistency": answer}
            (place / "proofs.json").write_text(texts.as_json(record), encoding="utf-8")


def of_run(algorithm: Algorithm, params: Params, result: Result, verdicts: Sequence[Verdict]) -> Summary:
    """Return the summary of a run with `live.metric`; of `params`, only the shapes matter."""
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
    if isinstance(bound, str) or not step_size:
        reason = bound if isinstance(bound, str) else "α is 0"
        return Summary(result, verdicts, steps, distances, step_size, None, reason)
    moments = np.asarray(values["largest_grad"], float).reshape(-1, len(steps)).max(axis=0)
    return Summary(result, verdicts, steps, distances, step_size, np.sqrt(bound * moments) / step_size, "")
