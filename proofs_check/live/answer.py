"""The answer about a checked run, in three parts: its steps, the distance of its views, and what follows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

import numpy as np

from elastic_jax import bands
from elastic_jax._methods import view_gaps
from elastic_jax.base import Constants
from elastic_jax.routes._route import UNDECLARED
from elastic_jax.run import Result
from proofs_check.live import carried
from proofs_check.live.variant import Variant, declared_distance, promised
from proofs_check.live.verdict import Verdict

COUNTED = {
    "holds": ("check holds", "checks hold"),
    "violated": ("is violated", "are violated"),
    "undecided": ("is hidden by rounding", "are hidden by rounding"),
    "vacuous": ("has nothing to compare", "have nothing to compare"),
    "skipped": ("does not apply", "do not apply"),
}
ASSUMPTIONS = "if the losses are L-smooth, α ≤ 1/L, and gradients are unbiased with bounded variance"


class Answer:
    """The findings of a checked run."""

    def __init__(
        self, variant: Variant, result: Result, verdicts: Sequence[Verdict], largest: float, constants: Constants
    ) -> None:
        """`largest` is the largest ‖x - v‖ of the run, and `constants` are those that its problem knows."""
        self.variant = variant
        self.result = result
        self.verdicts = verdicts
        self.largest = largest
        self.smoothness = constants.smoothness
        self.counts = Counter(verdict.verdict for verdict in verdicts)

        self.steps, self.values = result.history[carried.NAME]
        # [seeds, measurements]; a run that an earlier version began has no sums
        self.sums = {
            name: np.atleast_2d(sums).astype(float) for name, sums in self.values.get(carried.SUMS, {}).items()
        }
        self.largest_grads = np.sqrt(np.atleast_2d(self.values["largest_grad"]).max(axis=0))

        self.declared = declared_distance(variant.algorithm, variant.params, self.largest_grads[-1], constants)
        self.is_of_mean = isinstance(promised(variant), str)
        self.no_route = next(
            (check.reason for check in verdicts if check.id == "route" and check.verdict == "skipped"), ""
        )
        self.has_bound = bool(self.sums) and not self.no_route
        is_finite = all(check.verdict != "violated" for check in verdicts if check.id == "finite")
        self.has_diverged = result.divergence is not None or not is_finite

    def parts(self) -> dict[str, str]:
        """Return {question: its answer}."""
        return {
            "Did every step do what the method declares?": " ".join(self._describe_steps()),
            "How far are the views from x?": "\n".join(self._describe_distances()),
            "What follows?": self._why_no_theorem() or f"{self._describe_consistency()}\n{self._describe_theorem()}",
        }

    def root_ratio(self, numerator: str, denominator: str = "update_sq") -> bands.Band:
        """Return the root of the quotient of two sums over the run, with its interval over the seeds; 0/0 is 0."""
        numerators, denominators = (self.sums[name].sum(axis=1) for name in (numerator, denominator))
        with np.errstate(all="ignore"):
            return bands.of_root_mean(np.where(numerators == 0, 0, numerators / denominators))

    def per_step(self, name: str) -> np.ndarray:
        """Return the mean of a sum's terms over seeds, and over the steps since the measurement before: float[m]."""
        return np.asarray(self.sums[name].mean(axis=0) / np.diff(self.steps, prepend=-1))

    @property
    def is_consistent(self) -> bool:
        """Whether the run is shown to be elastically consistent."""
        return not (self._why_no_theorem() or self._why_not_established())

    def _describe_steps(self) -> Iterator[str]:
        if self.counts["violated"]:
            first = min(check.first_violated for check in self.verdicts if check.first_violated is not None)
            yield f"No, from step {first} on."
        elif self.counts["undecided"]:
            yield "Undecided."
        else:
            yield "Yes, as far as checked." if self._why_unchecked() else f"Yes, all {self.result.num_steps} steps."

        tallies = [
            f"{count} {singular if count == 1 else plural}"
            for name, (singular, plural) in COUNTED.items()
            if (count := self.counts[name])
        ]
        yield f"{', '.join(tallies)}."

        if self._why_unchecked():
            yield f"Which updates a view misses is not checked: {self._why_unchecked()}."
        if self.no_route == UNDECLARED:
            yield (
                "If one of `elastic_jax.routes` fits, a line such as `ROUTE = routes.local` in its module adds that "
                "check, and a bound for any optimiser."
            )

    def _why_unchecked(self) -> str:
        """Return why the run was not compared with a route, or its views with its state; "" if both were."""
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

        covers_all_steps = carried.DISTANCES in self.values
        where = (
            f"In all {self.result.num_steps} steps" if covers_all_steps else f"In the {len(self.steps)} measured steps"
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

    def _exceeds_declared(self) -> bool:
        """Return whether a step exceeds a bound for every run, or the mean over steps one on the expectation."""
        if not self.is_of_mean:
            return any(check.id == "EC:P4" and check.verdict == "violated" for check in self.verdicts)
        if not self.sums or not self.declared:
            return False
        return bool(self.sums["distance_sq"].sum(axis=1).mean() / self.result.num_steps > self.declared**2)

    def _why_no_theorem(self) -> str:
        """Return why no convergence theorem applies, whatever the distance; "" if nothing stands in the way."""
        if self.has_diverged:
            return "No convergence theorem applies: the run has diverged."
        if self.counts["violated"]:
            return "Nothing: the run violates what the theory assumes."
        if self._seems_to_diverge():
            growth = f"its largest gradient grew from {self.largest_grads[0]:.3g} to {self.largest_grads[-1]:.3g}"
            return f"No convergence theorem applies: the run seems to diverge, as {growth}, and the bounds with it."
        if reason := _describe_lost_updates(self.variant):
            return f"No convergence theorem applies: {reason}."
        if self.counts["undecided"]:
            return "Nothing: rounding could hide an error as large as the updates or the bound."
        if not self.variant.step_size:
            return (
                "No convergence theorem applies: they are for plain SGD, given by `step_size`, and not for an "
                "optimiser such as Adam or momentum. On an L-smooth loss, the distance biases a gradient by at most "
                "L ‖x − v‖."
            )
        if not self.sums:
            return "Nothing: the run began without the measurements that a conclusion needs."
        if self.sums["num_other_moves"].any() and not _discards_residual(self.variant):
            return (
                "No theorem of elastic consistency applies: x does not move by −α times the gradients of its step "
                "alone, as with an outer optimiser, or with corrected or biased updates."
            )
        return ""

    def _seems_to_diverge(self) -> bool:
        """Return whether the run seems to diverge, although its numbers are finite. This is a rule of thumb."""
        half = np.searchsorted(self.steps, self.steps[-1] // 2, side="right") - 1
        first, halfway, last = self.largest_grads[[0, half, -1]]
        losses = self.per_step("loss") if self.sums else np.zeros(1)
        if losses[-1] < losses[0]:  # gradients also grow on the way down from a plateau
            return bool(last > 100 * halfway)
        return bool(last > 1.5 * halfway or last > 10 * first)

    def _why_not_established(self) -> str:
        """Return why the run has not kept a bound that is known in advance; "" if it has."""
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
        return ""

    def _describe_consistency(self) -> str:
        if doubt := self._why_not_established():
            return f"Elastic consistency is not established: {doubt}."
        return (
            "With bounded gradients the declared bound does not grow with the run, so this run is elastically "
            "consistent."
        )

    def _describe_theorem(self) -> str:
        step_size = self.variant.step_size
        if callable(step_size):  # the largest α of a schedule, from at most 100 of the measured steps
            stride = len(self.steps) // 100 + 1
            step_size = max(float(step_size(t)) for t in self.steps[::stride])
        if self.smoothness and step_size * self.smoothness > 1:
            return f"No convergence theorem applies: α = {step_size:.3g} is above 1/L = {1 / self.smoothness:.3g}."

        noise = " The compressor is unbiased, and adds to that variance." if _discards_residual(self.variant) else ""
        if np.all(self.per_step("num_parallel") == 1):
            return f"The rate of SGD plus a term in the measured distances (EC:X8) applies {ASSUMPTIONS}.{noise}"
        if np.all(self.per_step("num_single") == 1) and not self.variant.not_sgd:
            return f"For workers with the same data, the rate for single steps (EC:X7) applies {ASSUMPTIONS}.{noise}"
        return (
            "No rate is concluded: that needs the mean gradient of all workers in every step, or a single gradient "
            "and a constant α."
        )


def _discards_residual(variant: Variant) -> bool:
    """Return whether updates are compressed, and what the compressor leaves out is not kept."""
    is_kept = variant.declared.get("error_feedback", True) or view_gaps.UNMIXED in variant.reasons
    return bool(variant.declared["lost"] > 0 and not is_kept)


def _describe_lost_updates(variant: Variant) -> str:
    """Return how the arguments make the method lose updates permanently; "" if they do not."""
    declared = variant.declared
    if _discards_residual(variant) and declared["compressor"].variance_factor(variant.params) is None:
        return "the compressor is biased, and without error feedback what it leaves out is lost"
    has_budget = declared.get("max_missing", declared.get("max_lost")) is not None
    can_drop = not variant.no_route and "drops" in declared and declared["drops"].max_consecutive != 0
    if can_drop and not (has_budget or declared.get("piggyback")):
        return "dropped updates are permanently lost, so the bound grows with the run"
    return ""
