"""Prepare a worst case for pages and figures: the inequality, both sides at each step, and the gradients."""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import numpy as np

from elastic_jax._core import pytrees
from elastic_jax._engine.xla import jit_fast_compile
from proofs_check import claims
from proofs_check.own import evaluation, functions, noise, objectives, paths
from proofs_check.own.statements import Statement
from proofs_check.record import Judgement
from proofs_check.report import TriedProblem
from proofs_check.worst_cases import saved
from proofs_check.worst_cases.saved import Instance

MOST_WORKERS = 4
"""Maximum number of gradients per step in a table."""
WIDE = 30.0
"""The axis is logarithmic if a side reaches this many times the marked value, which would otherwise look like 0."""
DEPTH = 1e-3
"""A logarithmic axis ends at this fraction of the smaller marked side, instead of reaching down to rounding."""


class GradientTable(NamedTuple):
    """A table of gradients, shortened if there are many."""

    steps: np.ndarray
    """int[r]. The step t of each row."""
    workers: np.ndarray
    """int[r]. The worker that computed each gradient."""
    ages: np.ndarray
    """int[r], steps. The staleness of each gradient's view."""
    coordinates: np.ndarray
    """int[c]. The coordinates that are shown."""
    entries: np.ndarray
    """float[r, c], gradient units."""
    norms: np.ndarray
    """float[r]. ‖g‖ of the whole gradient."""
    note: str
    """Sentences about what the table leaves out; "" if it is complete."""

    @property
    def gaps(self) -> np.ndarray:
        """int[...]. The rows before which steps are missing."""
        return np.flatnonzero(np.diff(self.steps) > 1) + 1


class ShownCase(NamedTuple):
    """A problem with its check, both sides, and the run in which left / right is largest at `place`."""

    statement: Statement
    instance: Instance
    check: Judgement
    left: np.ndarray
    """E left, with shape [], [T] or [T, k]. Entries that are left out are infinite or NaN."""
    right: np.ndarray
    """E right, with the same shape."""
    params: np.ndarray
    """float[T + 1, d]. x_t."""
    grads: np.ndarray
    """float[T, k, d]. The gradients that the method received."""
    workers: np.ndarray
    """int[T, k]. The workers that computed them; negative for an empty slot."""
    staleness: np.ndarray
    """int[T, k], steps."""
    file: Path | None = None
    """Where the problem is saved."""

    @property
    def place(self) -> tuple[int, ...]:
        """Index of the entry that the check refers to; 0 on the axes that the check does not name."""
        return _parse_place(self.check, self.left.ndim)

    @property
    def axis(self) -> str:
        """The label of the first axis of both sides, with the other indices of `place`."""
        name = "step t" if len(self.left) - len(self.grads) in (0, 1) else "entry t of the sides"
        others = zip("ij", self.place[1:], self.left.shape[1:], strict=False)
        return ", ".join([name, *(f"{axis} = {index}" for axis, index, size in others if size > 1)])

    def curves(self) -> np.ndarray:
        """Return both sides along their first axis, through `place`: float[2, N], NaN where a side is not finite."""
        line: Any = (slice(None), *self.place[1:])
        both = np.stack([np.atleast_1d(side)[line] for side in (self.left, self.right)])
        return np.where(np.isfinite(both), both, np.nan)

    def floor(self) -> float | None:
        """Return the lower end of a logarithmic axis for `curves`, > 0; None if a linear axis shows `place` well."""
        curves = self.curves()
        marked = curves[:, self.place[0] if self.place else 0]
        values = curves[~np.isnan(curves)]
        if not (marked > 0).any() or values.min() < -np.nanmax(marked) or values.max() < WIDE * np.nanmax(marked):
            return None
        return float(max(values.min(), DEPTH * marked[marked > 0].min()))

    def saved_as(self, file: Path) -> ShownCase:
        """Save the problem with its run, as "run.grads" and so on; return the case with the name of its file."""
        with TemporaryDirectory() as folder, np.load(saved.save(self.instance, Path(folder))) as stored:
            arrays = dict(stored)
        arrays |= {f"run.{name}": getattr(self, name) for name in ("params", "grads", "workers", "staleness")}
        if law := noise.law(self.instance.member):
            arrays |= {"noise.values": law.values, "noise.probabilities": law.probabilities}
        file.parent.mkdir(parents=True, exist_ok=True)
        np.savez_compressed(file, **arrays)
        return self._replace(file=file)

    def gradients(self, *, most_rows: int, most_columns: int) -> GradientTable:
        """Tabulate the gradients of the first steps and of the steps up to `place`, in their largest coordinates."""
        num_steps, num_active, dim = self.grads.shape
        place = (*self.place, None, None)
        slots = np.arange(min(num_active, MOST_WORKERS))
        if place[1] is not None and len(slots) <= place[1] < num_active:
            slots[-1] = place[1]
        num_shown = min(num_steps, max(most_rows // len(slots), 2))
        end = max(num_steps if place[0] is None else min(place[0] + 1, num_steps), num_shown)
        steps = np.concatenate([np.arange(num_shown // 3), np.arange(end - num_shown + num_shown // 3, end)])

        t, slot = (grid.ravel() for grid in np.meshgrid(steps, slots, indexing="ij"))
        t, slot = (indices[self.workers[t, slot] >= 0] for indices in (t, slot))
        rows = self.grads[t, slot]
        coordinates = np.sort(np.argsort(-np.abs(rows).max(axis=0, initial=0.0), kind="stable")[:most_columns])

        parts = {
            f"{len(steps)} of {num_steps} steps": len(steps) < num_steps,
            f"{len(slots)} of {num_active} workers": len(slots) < num_active,
            f"the {len(coordinates)} largest of {dim} coordinates": len(coordinates) < dim,
        }
        selection = ", ".join(text for text, is_cut in parts.items() if is_cut)
        notes = []
        if self.check.seeds > 1:
            notes.append(
                f"These are the gradients of the worst run found; both sides are means over {self.check.seeds:,}."
            )
        if self.instance.family is functions.SKEWED and (law := noise.law(self.instance.member)):
            notes.append(f"The noise is {law.as_text()}. {start_text(self.instance)}".strip())
        if selection:
            notes.append(f"Shown: {selection}.")

        ages = self.staleness[t, slot]
        norms = np.linalg.norm(rows, axis=1)
        return GradientTable(t, self.workers[t, slot], ages, coordinates, rows[:, coordinates], norms, " ".join(notes))


def case(statement: Statement, instance: Instance, check: Judgement, sides: tuple[Any, Any] | None = None) -> ShownCase:
    """Run a problem again to show it.

    Args:
        statement: as `statements.load` returns it.
        instance: the problem.
        check: the problem's check.
        sides: both sides in the runs of the check, [S, ...]; None to get them from `saved.run`.
    """
    rerun = partial(saved.run, statement, instance, num_seeds=max(check.seeds, saved.NUM_SEEDS))
    with np.errstate(invalid="ignore", over="ignore"):  # places that are left out
        left, right = (np.asarray(np.mean(side, axis=0)) for side in sides or rerun()[:2])

    # in an arbitrary run, such as the one in which all workers have the same noise, nothing may go wrong
    with claims.as_numpy():
        ratios = evaluation.ratios(*rerun(num_seeds=paths.NUM_SEEDS)[:2])
        worst = int(ratios[:, *_parse_place(check, left.ndim)].argmax())
    params, grads, workers, staleness = saved.first_steps(statement, instance, worst)
    return ShownCase(statement, instance, check, left, right, params, grads, workers, staleness)


def start_text(instance: Instance) -> str:
    """Return a sentence with x_0, f and ∇f there, to check a first step by hand; "" if they have many entries."""
    member = instance.member
    if len(member.start) > noise.MOST_PRINTED:
        return ""
    with claims.as_numpy():
        values, slopes = map(np.asarray, evaluate_mean(instance.family, member, member.start[None]))
    start, slope = map(noise.vector_text, (member.start, slopes[0]))
    return f"The run starts at x_0 = {start}, where f - f* = {values[0]:.6g} and ∇f = {slope}."


evaluate_mean = jit_fast_compile(functions.mean, static_argnames="family")


def _parse_place(check: Judgement, ndim: int) -> tuple[int, ...]:
    indices = [int(index) for index in re.findall(r"\b[tij] = (\d+)", check.where)]
    return (*indices, *[0] * ndim)[:ndim]


def of_problem(statement: Statement, problem: TriedProblem, check: Judgement) -> ShownCase:
    """Return the case for a problem that `prove` tried, with its check."""
    family = problem.family
    member = pytrees.take(problem.batch, problem.place)
    if family is objectives.EITHER and not member.function[-1]:  # a random function, in the family that can be saved
        family = functions.RIDGES
        member = member._replace(function=member.function[0])
    return case(statement, Instance(check.id, check.name, family, member, problem.seed), check, problem.sides)


def code(side: Callable[[Any], Any], name: str) -> str:
    """Return the code of a side: the returned expression if that is its whole body, otherwise its definition.

    A side without a source, such as a `functools.partial`, is shown as a call of `name`.
    """
    try:
        source = textwrap.dedent(inspect.getsource(side)).strip()
        [node] = ast.parse(source).body
    except (OSError, TypeError, SyntaxError, ValueError):
        return f"{name}(run)"
    if isinstance(node, ast.FunctionDef) and not node.decorator_list:
        skips_docstring = ast.get_docstring(node) is not None and len(node.body) > 1
        first = node.body[1 if skips_docstring else 0]
        if isinstance(first, ast.Return) and first.lineno > node.lineno:
            return textwrap.dedent("\n".join(source.splitlines()[first.lineno - 1 :])).removeprefix("return ")
    return source
