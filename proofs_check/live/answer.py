"""Write the conclusions about a checked run.

The text answers three questions. Did every step do what the method declares? How far
are the views from x? What follows for convergence?

C stands for the curvature-weighted distance of `metrics.curvature_distance`.
"""

from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from functools import cached_property
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np

from elastic_jax import bands, metrics
from elastic_jax._core import descriptions, skips
from elastic_jax._methods import declarations, view_gaps
from elastic_jax.base import Algorithm, Constants, Params, Problem, PyTree
from elastic_jax.drops import DropModel
from elastic_jax.run import _doubts
from elastic_jax.run._distances import declared_distance
from elastic_jax.run._scratch import Scratch
from elastic_jax.run._storage import run_folder
from proofs_check.live import carried, coverage, growth, places, routed, sums, theorem, trusted
from proofs_check.live.variant import Variant, fraction_lost, is_out_of_reach, promised
from proofs_check.live.verdict import Verdict

COUNTED = {
    "holds": ("check holds", "checks hold"),
    "violated": ("is violated", "are violated"),
    "undecided": ("is hidden by rounding", "are hidden by rounding"),
    "vacuous": ("could not have failed",) * 2,
    "skipped": ("does not apply", "do not apply"),
}
CURVATURE = "curvature_distance"
"""The name of the metric that measures C in a checked run."""
FEWEST_CURVATURES = 5
"""Number of measurements of C in the last quarter of a run for more than a rough value."""
ASSUMPTIONS = (
    "if the losses are L-smooth and bounded below, α ≤ 1/L, and, given the past, the workers' gradients are "
    "independent, unbiased and of bounded variance"
)


def extra_metrics(
    algorithm: Algorithm,
    checks: Sequence[carried.Check],
    problem: Problem | None,
    every: int,
    names: Container[str],
    run_dir: Any,
) -> dict[str, metrics.Metric]:
    """Return the metrics to add to a checked run: C and the sums for the rate.

    `names` are the metrics that the run already has. A resumed run keeps the metrics
    that it began with.
    """
    if isinstance(run_dir, Scratch):  # it does not record which metrics its run began with
        return {}
    added = {CURVATURE: metrics.curvature_distance(metrics.coprime_interval(algorithm))}
    # the rate reads x in every step; if that is a sum over many idle workers, no theorem covers non-IID data anyway
    is_costly = any(check.plan and check.plan.has_mean for check in checks)
    is_covered = problem is not None and (not is_costly or problem.constants.heterogeneity == 0)
    if problem and is_covered and theorem.is_wanted(algorithm, problem.constants, names):
        added[theorem.NAME] = theorem.rate_sums(problem, every)
    return run_folder.drop_newer_metrics(added, run_dir, *added)


class MeasuredRun(NamedTuple):
    """The outcome of a checked run, of `run.run` or of a user's own loop.

    The fields are as in `run.Result`.
    """

    state: PyTree
    params: Params
    history: Mapping[str, tuple[np.ndarray, PyTree]]
    num_steps: int
    final: Mapping[str, PyTree] = MappingProxyType({})
    has_diverged: bool = False


class Answer:
    """The conclusions about a checked run, as numbers and as text."""

    def __init__(
        self,
        variant: Variant,
        measured: MeasuredRun,
        verdicts: Sequence[Verdict],
        largest: float,
        constants: Constants,
        limits: Sequence[str] = (),
    ) -> None:
        """Collect the measurements of a run.

        `largest` is the largest ‖x - v‖ of the run. `constants` are the known constants
        of the problem.
        """
        self.variant = variant
        self.measured = measured
        self.verdicts = verdicts
        self.largest = largest
        self.limits = limits
        self.constants = constants
        self.counts = Counter(verdict.verdict for verdict in verdicts)

        self.steps, self.values = measured.history[carried.NAME]
        # [seeds, measurements]; a run that an earlier version began has no sums
        self.sums = {
            name: np.atleast_2d(values).astype(float) for name, values in self.values.get(carried.SUMS, {}).items()
        }
        self.num_unskipped = np.diff(self.steps, prepend=-1)[None]  # [seeds or 1, measurements]
        if sums.UNSKIPPED in self.sums and not variant.step_size and skips.can_skip(variant.state):
            self.num_unskipped = np.rint(self.sums[sums.UNSKIPPED]).astype(int)
        turns = self.values.get(carried.TURNS)
        self.num_turns = None if turns is None else int(np.atleast_2d(turns)[:, -1].min())
        self.largest_grads = np.sqrt(np.atleast_2d(self.values["largest_grad"]).max(axis=0))

        curvature_steps, curvatures = measured.history.get(CURVATURE, (np.zeros(0), np.zeros(0)))
        self.late_curvatures = curvatures[..., curvature_steps >= 0.75 * self.steps[-1]]
        # a few measurements can all fall on the same phase of a round
        self.has_few_curvatures = self.late_curvatures.shape[-1] < FEWEST_CURVATURES

        self.declared = declared_distance(variant.algorithm, variant.params, self.largest_grads[-1], constants)
        self.is_of_mean = isinstance(promised(variant), str)
        self.no_route = next(
            (check.reason for check in verdicts if check.id == "route" and check.verdict == "skipped"), ""
        )
        self.has_bound = bool(self.sums) and not self.no_route
        is_finite = all(check.verdict != "violated" for check in verdicts if check.id == "finite")
        self.has_diverged = measured.has_diverged or not is_finite

    def parts(self) -> dict[str, str]:
        """Return {question: its answer}."""
        return {
            "Did every step do what the method declares?": "\n".join(
                [" ".join(self._describe_steps()), *self._describe_limits()]
            ),
            "How far are the views from x?": "\n".join(self._describe_distances()),
            "What follows?": self._why_no_theorem()
            or f"{self._describe_consistency()}\n{self._describe_theorem()}".strip(),
        }

    def root_ratio(self, numerator: str, denominator: str = "update_sq") -> bands.Band:
        """Return the square root of the ratio of two sums over the run.

        The result includes an interval over the seeds. 0/0 counts as 0.
        """
        numerators, denominators = (self.sums[name].sum(axis=1) for name in (numerator, denominator))
        with np.errstate(all="ignore"):
            return bands.of_root_mean(np.where(numerators == 0, 0, numerators / denominators))

    def per_step(self, name: str) -> np.ndarray:
        """Return the mean term of the sum `name` at each measurement, float[m].

        The mean is over the seeds, and over the steps since the previous measurement.
        """
        return np.asarray(self.sums[name].mean(axis=0) / np.diff(self.steps, prepend=-1))

    @property
    def is_consistent(self) -> bool:
        """True if the run is shown to be elastically consistent."""
        return not (self._why_no_theorem() or self._why_not_established())

    @property
    def curvature_distance(self) -> float | None:
        """The mean of C over the seeds and the last quarter of the run.

        It is None if C was not measured.
        """
        return float(np.mean(self.late_curvatures, dtype=float)) if self.late_curvatures.size else None

    @cached_property
    def rate(self) -> theorem.Rate | str:
        """The theorem evaluated over the run, or the reason why it could not be.

        The reason is "" if no theorem applies.
        """
        if self._why_no_theorem() or self._why_no_rate() or _discards_residual(self.variant):
            return ""
        num_averaged = self.variant.algorithm.num_workers if self._is_parallel() else 1
        if not self._is_parallel() and self.constants.heterogeneity != 0:
            return "It is not evaluated, since the problem does not declare that its workers have the same data."
        return (
            theorem.evaluate(self.measured.history, self.constants, num_averaged)
            if CURVATURE in self.measured.history
            else ""
        )

    def _describe_steps(self) -> Iterator[str]:
        if self.counts["violated"]:
            first = min(check.first_violated for check in self.verdicts if check.first_violated is not None)
            yield f"No, from step {first} on."
        elif self.counts["undecided"]:
            yield "Undecided."
        elif not self.counts["holds"]:
            yield "Nothing was checked."
        else:
            has_unseen = coverage.num_unseen(self.variant, self.num_turns or 1)
            is_partial = self._why_unchecked() or self._has_skipped_steps() or has_unseen
            yield "Yes, as far as checked." if is_partial else f"Yes, all {self.measured.num_steps} steps."

        tallies = [
            f"{count} {singular if count == 1 else plural}"
            for name, (singular, plural) in COUNTED.items()
            if (count := self.counts[name])
        ]
        yield f"{', '.join(tallies)}."
        yield from self._describe_skips()

        is_users = not descriptions.is_ours(getattr(self.variant.module, "build", None))
        violated = [check for check in self.verdicts if check.verdict == "violated"]
        for check in violated:
            if place := places.find_in(check.reason):
                yield f"In step {check.first_violated}, {check.statement} is violated {place}."
        if is_users and any(check.id == "route" or check.what == routed.EQUATIONS for check in violated):
            yield "If your method is meant to differ from its `ROUTE` or `INVARIANTS`, change or delete that entry."
        if is_users and any(check.id == "gradients" for check in violated):
            yield "If your method is meant to report other gradients, declare `invariants.own_grads`."
        if self._why_unchecked():
            yield f"Which updates a view misses is not checked: {self._why_unchecked()}."
        if self.no_route == declarations.NO_ROUTE and is_users:
            yield (
                "If one of `elastic_jax.routes` fits, a line such as `ROUTE = routes.local` in its module adds that "
                "check, and a bound for any optimiser."
            )

    def _has_skipped_steps(self) -> bool:
        """Return whether steps were skipped as a whole; see `_core.skips`."""
        counts = [check.num_steps for check in self.verdicts if check.id == "finite"]
        return skips.can_skip(self.variant.state) and any(count <= self.steps[-1] for count in counts)

    def _describe_skips(self) -> Iterator[str]:
        """Yield in how many steps an optimiser skipped a gradient, if it did."""
        num_steps = int(self.steps[-1]) + 1
        if num_skipped := num_steps - int(self.num_unskipped.sum(axis=1).min()):
            up_to = "up to " if len(self.num_unskipped) > 1 else ""
            yield f"An optimiser skipped a gradient in {up_to}{num_skipped} of the {num_steps} steps."
            if self._has_skipped_steps():
                yield "This method keeps gradients, so those steps were skipped as a whole, and not checked."

    def _describe_limits(self) -> Iterator[str]:
        """Yield what was taken on trust, or not declared."""
        has_shifts = self.sums["num_shifts"].any() if "num_shifts" in self.sums else True
        yield trusted.describe(self.variant, self.verdicts, has_unchecked_shift=bool(has_shifts))
        yield from coverage.describe_sample(self.variant, self.num_turns)
        if not (self.has_diverged or self.counts["violated"] or self.counts["undecided"]):
            yield from coverage.describe_hidden(self.variant, self.measured.params, self.verdicts)
        yield from self.limits
        is_users = not descriptions.is_ours(getattr(self.variant.module, "build", None))
        if is_users and self.variant.declarations.invariants is None:
            yield f"Not checked: {declarations.NO_INVARIANTS}."

    def _why_unchecked(self) -> str:
        """Return why the check of the route or of the views was skipped, or ""."""
        return self.no_route or next((check.reason for check in self.verdicts if check.id == "EC:I"), "")

    def _describe_distances(self) -> Iterator[str]:
        if self.has_diverged:
            yield "This run has diverged, so it does not have a constant B."
            return

        if self.sums:
            allowed = f"; the bound allows {self.root_ratio('bound_sq').middle:.3g}" if self.has_bound else ""
            yield f"Views are {bands.as_text(self.root_ratio('distance_sq'))} updates from x{allowed}."
            if self.sums["num_measured"].any():
                yield "That bound uses contractions that were measured in this run."
            if self.variant.step_size:
                constant = bands.as_text(self.root_ratio("weighted_distance_sq", "step_size_cubed"))
                yield f"In root mean square{', weighted by α' if self.variant.not_sgd else ''}, B = {constant}."
            if (num_seeds := len(self.sums["loss"])) > 1:
                yield f"These estimate expectations: means over {num_seeds} seeds, with 95 % intervals."

        if (curvature := self.curvature_distance) is not None and np.isfinite(curvature):
            loss = self._late_loss()
            yield f"Weighted by curvature, ‖x − v‖² ends at C = {curvature:.2g}, for a loss of {loss:.2g}."
            if self.has_few_curvatures:
                yield "The run is too short for more than a rough value of C."

        covers_all_steps = carried.DISTANCES in self.values
        where = (
            f"In all {self.measured.num_steps} steps"
            if covers_all_steps
            else f"In the {len(self.steps)} measured steps"
        )
        alpha = None if self.variant.not_sgd else self.variant.step_size
        measured = f"{where}, ‖x − v‖ ≤ {'αB with B = ' if alpha else ''}{self.largest / (alpha or 1):.3g}"
        if self.declared is None:
            yield f"{measured}."
            return
        condition = " in expectation" if self.declared and self.is_of_mean else ""
        yield f"{measured}; the variant declares {self.declared / (alpha or 1):.3g}{condition}."
        if self._exceeds_declared():
            yield "The mean over steps exceeds that." if self.is_of_mean else "Views exceed what the theory allows."

    def _late_loss(self) -> float:
        """Return the mean loss of the batches over about the last quarter of the run."""
        is_late = self.steps >= 0.75 * self.steps[-1]
        with np.errstate(invalid="ignore"):  # all steps may have been skipped
            return float(self.sums["loss"][:, is_late].mean() / self.num_unskipped[:, is_late].mean())

    def _exceeds_declared(self) -> bool:
        """Return whether the run exceeds the bound that the variant declares.

        A pathwise bound is compared with every step. A bound on the expectation is
        compared with the mean over steps.
        """
        if not self.is_of_mean:
            return any(check.id == "EC:P4" and check.verdict == "violated" for check in self.verdicts)
        if not self.sums or not self.declared:
            return False
        return bool(self.sums["distance_sq"].sum(axis=1).mean() / self.measured.num_steps > self.declared**2)

    def _why_no_theorem(self) -> str:
        """Return why no convergence theorem applies, whatever the distance, or ""."""
        if self.has_diverged:
            return "No convergence theorem applies: the run has diverged."
        if self.counts["violated"]:
            return "Nothing: the run violates what the theory assumes."
        if rise := self._describe_blow_up():
            return f"No convergence theorem applies: the run blew up or seems to diverge, as {rise}."
        if reason := _describe_lost_updates(self.variant):
            return f"No convergence theorem applies: {reason}."
        if self.counts["undecided"]:
            return "Nothing: rounding could hide an error as large as the updates or the bound."
        if not self.variant.step_size:
            return (
                "No rate is concluded: the theorems are for plain SGD, given by `step_size`, and not for an optimiser "
                "such as Adam or momentum. On an L-smooth loss, the distance biases a gradient by at most L ‖x − v‖."
            )
        if not self.sums:
            return "Nothing: the run began without the measurements that a conclusion needs."
        if own := self.variant.invariants.first("own_grads"):
            return f"No rate is concluded: the gradients are {own.text}, and not those at the views."
        if not self.sums["num_other_moves"].any() or _discards_residual(self.variant):
            return ""
        if _has_memories_outside_x(self.variant):
            return (
                "No rate is concluded for this x, which workers store: error feedback holds back a part of its moves. "
                "The theorems are about x with the memories added. `synchronous_sgd` with the same compressor and "
                "error feedback measures B for that x."
            )
        return (
            "No rate is concluded: x does not move by −α times the gradients of its step alone, as with an outer "
            "optimiser, or with corrected or biased updates."
        )

    def _describe_blow_up(self) -> str:
        """Describe how the run blew up although its numbers are finite, or return "".

        The test is a rule of thumb.
        """
        if rise := _doubts.objective_rise(self.measured.history, self.measured.final):
            return f"its {rise.name} rose from {rise.start:.3g} to {rise.end:.3g}"
        if not self.sums:
            return ""
        lengths = np.rint(self.num_unskipped.mean(axis=0)).astype(int)
        is_used = lengths > 0
        losses, updates = (self.sums[name].mean(axis=0)[is_used] for name in ("loss", "update_sq"))
        steps = np.cumsum(lengths[is_used]) - 1  # without the skipped ones
        if is_used.any() and (found := growth.find_blow_up(steps, losses, updates)):
            what = "loss" if growth.are_positive(losses) else "squared update"
            step = self.steps[is_used][np.searchsorted(steps, found.step)]
            return f"its mean {what} rose from {found.before:.3g} to {found.after:.3g} by step {step}"
        return ""

    def _why_not_established(self) -> str:
        """Return why the run is not shown to keep a bound known in advance, or ""."""
        if self._exceeds_declared():
            return "the run exceeds the declared bound"
        if self._why_unchecked():
            return "the steps were not checked against a route"
        if self.variant.not_sgd:
            return "it is defined for a constant step size"
        if self.declared is None:
            return "the variant declares no bound that holds however long the run is"
        if self.is_of_mean and (self.declared or self.sums["bound_sq"].any()):
            return "the declared bound is on an expectation, which `elastic-jax prove` tests"
        if is_out_of_reach(self.variant, self.measured.num_steps):
            return "the run is too short to test the declared bound, which it could not have exceeded"
        if not self.declared:  # views are x, so there is nothing that could grow
            return ""
        if not growth.has_windows(self.steps):
            return "the run has too few measurements to show whether the distance grows"
        if rise := growth.find_growth(self.steps, self.sums["distance_sq"].mean(axis=0)):
            return (
                f"the distance still grows, from {rise.before**0.5:.3g} to {rise.after**0.5:.3g} at the end of the run"
            )
        return ""

    def _describe_consistency(self) -> str:
        if doubt := self._why_not_established():
            return f"Elastic consistency is not established: {doubt}."
        return (
            "With bounded gradients the declared bound does not grow with the run, so this run is elastically "
            "consistent."
        )

    def _is_parallel(self) -> bool:
        return bool(np.all(self.per_step("num_parallel") == 1))

    def _why_no_rate(self) -> str:
        """Return why the step size or the kind of steps rules out a rate, or ""."""
        step_size = self.variant.step_size
        if callable(step_size):  # the largest α of a schedule, from at most 100 of the measured steps
            stride = len(self.steps) // 100 + 1
            step_size = max(float(step_size(t)) for t in self.steps[::stride])
        smoothness = theorem.smoothness(self.measured.history, self.constants)
        if smoothness and step_size * smoothness > 1:
            return f"No convergence theorem applies: α = {step_size:.3g} is above 1/L = {1 / smoothness:.3g}."
        if self._is_parallel() or (np.all(self.per_step("num_single") == 1) and not self.variant.not_sgd):
            return ""
        return (
            "No rate is concluded: that needs the mean gradient of all workers in every step, or a single gradient "
            "and a constant α."
        )

    def _describe_theorem(self) -> str:
        if reason := self._why_no_rate():
            return reason
        noise = " The compressor is unbiased, and adds to that variance." if _discards_residual(self.variant) else ""
        rate = (
            "The rate of SGD plus a term in the measured distances (EC:X8)"
            if self._is_parallel()
            else "For workers with the same data, the rate for single steps (EC:X7)"
        )
        return f"{rate} applies {ASSUMPTIONS}.{noise}\n{self.rate}".strip()


def _discards_residual(variant: Variant) -> bool:
    """Return whether updates are compressed and the residual is discarded."""
    return fraction_lost(variant.invariants.lossy_compressor(), variant.params)[0] > 0


def _has_memories_outside_x(variant: Variant) -> bool:
    """Return whether error feedback keeps residuals in a field that x excludes."""
    declared = variant.invariants
    has_feedback = declared.argument(declared.first("compressed_updates"), "error_feedback")
    return bool(has_feedback) and view_gaps.UNSENT not in variant.reasons


def _describe_lost_updates(variant: Variant) -> str:
    """Describe how the arguments make the method lose updates for good, or return ""."""
    declared = variant.invariants
    if _discards_residual(variant) and declared.lossy_compressor().variance_factor(variant.params) is None:
        return "the compressor is biased, and without error feedback what it leaves out is lost"
    drops = variant.part(DropModel)
    can_drop = not variant.no_route and drops is not None and drops.max_consecutive != 0
    has_budget = declared.argument(declared.first("budget"), "limit") is not None
    if can_drop and not (has_budget or variant.has("pendings")):
        return "dropped updates are permanently lost, so the bound grows with the run"
    return ""
