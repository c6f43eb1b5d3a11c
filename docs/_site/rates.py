"""Write docs/statements/tightness.md, with the worst case found for each rate that the library states."""

from __future__ import annotations

import statements

from elastic_jax import devices
from proofs_check import listing
from proofs_check.worst_cases import rates, stored
from proofs_check.worst_cases.stored import Closest

PAGE = statements.TIGHTNESS
INTRODUCTION = """# How tight the rates are

How much smaller could a convergence rate be? For each rate that the library states, this table has the worst case that
a search has found: a function of the class, a start and a schedule on which the measured value comes closest to the
claimed bound. A ratio is **exact** if [a checked upper bound](../own_statement.md#exact-ratios) shows that no problem
gives more, for this method and these T and n. Any other ratio is only the largest that was found. At 1 the bound is
attained, so its constants cannot be improved. You can search for the worst case of
[a rate of your own](../own_statement.md)
in the same way.

Each method is run with the largest step size that the rate allows. Unless the table says otherwise, functions are
smooth with $L = 1$, gradients are exact, and strongly convex functions have $c = 0.1$, or 0.9 where the rate prescribes
the step size for T steps. Functions have d = 4 parameters.

| in the name of a form | meaning |
|---|---|
| sharp, proved | the constants of this project's proof |
| published | the constants of the source, which was [read or is known at second hand](../sources.md) |
| paper as recalled | the shape of a paper's theorem as quoted from memory; the paper's own constants may differ |
| our constants | the same shape, with the constants of this project's proof |
| a-priori B, measured B | B is the variant's declared bound, or is measured in the run |
| any α, prescribed α | for every small enough step size, or for the one that the theorem chooses for T steps |
| full participation | every step uses the gradients of all n workers; none is lost |

| rate | form | functions | method | $\\alpha$ | T | n | measured / claimed |
|---|---|---|---|---|---|---|---|
"""
END = """
`python -m proofs_check.worst_cases.stored EC:T2.2` searches again for the worst cases of the statement with this code.
"""


def write() -> None:
    """Write the page."""
    PAGE.write_text(page(), encoding="utf-8")


def page() -> str:
    """Return the page in Markdown."""
    found = [row for rate in rates.RATES if (row := stored.closest(rate)) is not None]
    return INTRODUCTION + "\n".join(map(_row, found)) + "\n" + END


def _row(row: Closest) -> str:
    constants, ratio = row.rate.constants, row.check.ratio or 0.0
    convexity = constants.strong_convexity
    kind = "any gradients" if constants.smoothness is None else "not convex"
    if convexity is not None:
        kind = "strongly convex" if convexity else "convex"
    noisy = ", $\\sigma^2 = 1$" if constants.grad_variance else ""
    different = ", different for each worker" if constants.heterogeneity else ""
    schedules = ", mean over schedules" if row.rate.averages_schedules else ""
    shown = f"{ratio:.3f}" if ratio >= 0.001 else f"{ratio:.0e}"
    shown = f"**{shown}**, exact" if row.is_exact else shown if row.check.is_exact else f"{shown}, an estimate"
    link = statements.link(row.rate.id, "")
    run = f"`{row.rate.variant}` | {row.rate.given['step_size']:.3g} | {row.check.steps} | {row.rate.num_workers}"
    form = listing.form(row.rate.id, row.form)
    return f"| {link} | {form} | {kind}{noisy}{different}{schedules} | {run} | {shown} |"


if __name__ == "__main__":
    devices.use_float64_on_cpu()
    write()
