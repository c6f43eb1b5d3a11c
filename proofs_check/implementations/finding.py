"""The result of comparing a job with a method: as text, as plain data, and as a page."""

from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

import numpy as np

from proofs_check.implementations import pages


@dataclass(frozen=True, repr=False, eq=False)
class Finding:
    """The verdict on a recorded job. Printing it shows the answer."""

    verdict: str
    """ "agrees", "differs" or "undecided"."""
    lines: list[str]
    """The answer; the last line has the verdict."""
    curves: np.ndarray
    """float[steps, 2], parameter units: the difference that is largest for its allowance, and that allowance."""
    first_differing_step: int | None = None
    difference: dict[str, Any] | None = None
    """{worker, parameter, recorded, expected} in that step."""
    instead: str | None = None
    """The near miss with which all steps agree."""
    steps_needed: int | None = None
    """The length of a recording that shows the first exchange, if this one is shorter."""
    resolution: float | None = None
    """The typical allowance of a step, relative to its largest move of an entry."""
    warnings: list[str] = field(default_factory=list)

    def __repr__(self) -> str:
        return "\n".join([*(f"Warning: {warning}" for warning in self.warnings), *self.lines])

    def as_data(self) -> dict[str, Any]:
        """Return what `--json` writes."""
        return {each.name: getattr(self, each.name) for each in fields(self) if each.name != "curves"}

    def write_page(self, path: str | Path) -> None:
        """Write an HTML page with the answer, and a plot of the difference under its allowance."""
        from elastic_jax import figures  # Matplotlib is slow to import

        with figures.paper():
            figure, (axis,) = figures.flat_panels(1, height=3.2)
            differences, allowances = np.where(self.curves > 1e-30, self.curves, np.nan).T
            axis.plot(differences, ".", markersize=3, label="difference")
            axis.plot(allowances, color="black", linewidth=0.8, label="allowance")
            axis.set(yscale="log", xlabel="step", ylabel="worst entry (parameter units)")
            figures.legend(figure, [axis], columns=2)
            pages.write(path, "Your implementation", str(self).splitlines()[::-1], figure)
