"""The result of comparing a job with a method: as text, as plain data, and as a page."""

from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

import numpy as np

from elastic_jax._io import texts
from proofs_check.implementations import pages


@dataclass(frozen=True, repr=False, eq=False)
class Finding:
    """The verdict on a recorded job. Printing it shows the answer."""

    verdict: str
    """ "agrees", "differs" or "undecided"."""
    lines: list[str]
    """The answer; the last line has the verdict."""
    curves: np.ndarray
    """float[steps, 2], parameter units. The difference and tolerance of the entry where their ratio is largest."""
    first_differing_step: int | None = None
    difference: dict[str, Any] | None = None
    """{worker, parameter, recorded, expected} in the first differing step."""
    instead: str | None = None
    """A description of a slightly different method with which all steps agree, if one was found."""
    steps_needed: int | None = None
    """The number of steps needed to reach the first exchange, if the recording is shorter than that."""
    resolution: float | None = None
    """The typical tolerance of a step, relative to the largest change of an entry in that step."""
    warnings: list[str] = field(default_factory=list)

    def __repr__(self) -> str:
        return "\n".join(map(texts.as_one_line, [*(f"Warning: {warning}" for warning in self.warnings), *self.lines]))

    def as_data(self) -> dict[str, Any]:
        """Return what `--json` writes."""
        return {each.name: getattr(self, each.name) for each in fields(self) if each.name != "curves"}

    def write_page(self, path: str | Path) -> None:
        """Write an HTML page with the answer and a plot of the difference and its tolerance."""
        from elastic_jax import figures  # Matplotlib is slow to import

        with figures.paper():
            figure, (axis,) = figures.flat_panels(1, height=3.2)
            differences, allowances = np.where(self.curves > 1e-30, self.curves, np.nan).T
            axis.plot(differences, ".", markersize=3, label="difference")
            axis.plot(allowances, color="black", linewidth=0.8, label="allowance")
            axis.set(yscale="log", xlabel="step", ylabel="worst entry (parameter units)")
            figures.legend(figure, [axis], columns=2)
            pages.write(path, "Your implementation", str(self).splitlines()[::-1], figure)
