"""Replay a job's recorded gradients through a method, and judge the first step that differs."""

import contextlib
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from itertools import islice, repeat, tee
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import base, compressors
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._methods import cuts, given, roles
from elastic_jax.base import Algorithm
from proofs_check.implementations import jobs, near_misses
from proofs_check.implementations.finding import Finding
from proofs_check.implementations.replay import Compared, Precision, Replay
from proofs_check.recorded import shown
from proofs_check.recorded.steps import infer_finfo

FLOAT32 = float(np.finfo(np.float32).eps)
LONGEST_WAIT = 10_000
"""Steps beyond the recording in which the first exchange is looked for."""


def check(job: jobs.Job, build: Callable[..., Algorithm], *, of_updates: bool = False) -> Finding:
    """Return whether a job takes the steps of the method that `build` makes from an oracle.

    With `of_updates`, the job's rows are the workers' updates instead of their gradients, and `build` has
    `optax.sgd(1)` as their optimiser. Nothing is then said about gradients or about that optimiser.
    """
    with float64_on_cpu(), jax.numpy_dtype_promotion("standard"), np.errstate(all="ignore"):
        return _Checker(job, build, of_updates=of_updates).find()


class _Checker:
    def __init__(self, job: jobs.Job, build: Callable[..., Algorithm], *, of_updates: bool) -> None:
        self.job = job
        self.of_updates = of_updates
        algorithm = build(given.oracle)
        bound = base.hyper_parameters(algorithm)
        if job.is_sample and bound.get("num_fragments", 1) > 1 and bound.get("fragments") is None:
            whole = [jax.ShapeDtypeStruct(shape, jnp.float32) for shape in job.shapes.values()]
            numbers = cuts.assign_by_size(whole, bound["num_fragments"])
            build = partial(build, fragments=dict(zip(job.shapes, numbers, strict=True)))
            algorithm = build(given.oracle)
        self.algorithm = algorithm
        self.is_compressed = not all(map(compressors.is_identity, roles.parts(bound, compressors.Compressor)))

        try:
            needs = given.trace_needs(build, job.zeros())
        except given.RefusedError as error:
            raise self._refusal(error.reason) from None
        if needs.num_rows != job.num_rows:
            raise self._refusal(f"the recording has {job.num_rows} gradients in a step, and it takes {needs.num_rows}")
        if needs.uses_losses:
            raise self._refusal("it needs the losses")
        self.replay = Replay(algorithm, job.zeros(), self._precision())

    def find(self) -> Finding:
        """Compare the steps until one differs."""
        curves, resolutions = [], []
        num_averaged = 0
        finding = None
        rows, copies = tee(self.job.read())
        for t, (recorded, (_, step)) in enumerate(zip(rows, self.replay.steps(copies), strict=True)):
            ratios = np.nan_to_num(np.abs(step.changes) / step.allowed, nan=np.inf)
            worst = np.unravel_index(np.argmax(ratios), ratios.shape)
            curves.append((abs(step.changes[worst]), step.allowed[worst]))
            resolutions += [step.allowed.mean() / step.move] if step.move > 0 else []
            if not np.isfinite(step.expected).all():
                finding = _undecided(f"the gradients before step {t} make the method's own views overflow or NaN")
            elif ratios[worst] > 1:
                finding = self._explain(
                    t, step, recorded[0], worst, is_averaged=num_averaged == t > 0 and not self.of_updates
                )
            if finding:
                break
            num_averaged += self.job.num_rows > 1 and bool(np.all(recorded[1] == recorded[1][0]))

        resolution = float(np.median(resolutions)) if resolutions else None
        warnings = list(self.job.warnings)
        if not self.of_updates and num_averaged >= min(10, len(curves)):
            warnings.append(shown.describe_equal_grads(num_averaged, len(curves), "each worker's part in a message"))
        finding = finding or self._conclude(resolution)
        return replace(finding, curves=np.array(curves), resolution=resolution, warnings=warnings)

    def _precision(self) -> Precision:
        views, grads = (
            float(infer_finfo(np.stack(rows)).eps) for rows in zip(*islice(self.job.read(), 8), strict=True)
        )
        coarse = grads if grads > views and not self.is_compressed else 0.0
        in_sums = 0.0 if self.is_compressed else self.job.num_rows * views / 2
        # schedules of optax are in float32, also in float64
        return Precision(views, max(512 * min(views, FLOAT32), 4 * FLOAT32, coarse), coarse or in_sums)

    def _refusal(self, reason: str) -> ValueError:
        return ValueError(
            f"{self.algorithm.name} with these arguments cannot be replayed from gradients alone: {reason}. Replay an "
            "asynchronous job from a log of its arrivals, or use the checks without --algorithm; see "
            "docs/recorded_runs.md"
        )

    def _conclude(self, resolution: float | None) -> Finding:
        """Return the finding about a job in which no step differs."""
        zeros = np.zeros_like(next(self.job.read())[1], float)
        pushes = np.where(np.arange(len(zeros))[:, None] == 0, 1.0, zeros)  # of the first worker alone
        probe = self.replay.steps(repeat((zeros, pushes), self.job.num_steps + LONGEST_WAIT))
        others = slice(len(zeros) > 1, None)
        needed = next((t + 1 for t, (_, step) in enumerate(probe) if step.expected[others].any()), None)
        agree = f"all {self.job.num_steps} steps agree"
        if needed is None or needed > self.job.num_steps:
            length = needed or f"more than {self.job.num_steps + LONGEST_WAIT}"
            reason = f"{agree}, but the recording ends before the first exchange; it needs {length} steps"
            return replace(_undecided(reason), steps_needed=needed)
        if resolution is None or resolution >= 1:
            return _undecided(f"{agree}, but the job's rounding could hide an error as large as its moves")

        notice = f"In a typical step, this would notice an error of {resolution:.1e} of the step's largest move."
        unseen = f"Not checked: how the job computes its {'updates' if self.of_updates else 'gradients'}"
        unseen += ", and other entries" * self.job.is_sample
        return Finding("agrees", [notice, f"{unseen}.", f"Passed: {agree} with {self.algorithm.name}."], np.empty(0))

    def _explain(self, t: int, step: Compared, views: np.ndarray, worst: Any, *, is_averaged: bool) -> Finding:
        """Return the finding about the first step that exceeds its allowance, or refuse the job."""
        name = self.algorithm.name
        draws = zip(*(self.replay.steps(islice(self.job.read(), t + 64), seed=seed) for seed in range(4)), strict=True)
        if self.replay.uses_key(step.expected) and any(
            len({each.expected.tobytes() for _, each in steps}) > 1 for steps in draws
        ):
            raise self._refusal("it draws its schedule or its compression at random")
        if is_averaged and self.is_compressed:
            raise self._refusal("it compresses each worker's own gradient, and the recorded ones are already averaged")

        lines = []
        if (self.job.is_sample or self.job.entries is None) and self._couples_entries(t, step):
            remedy = "record whole parameters by `Recorder(..., num_entries=None)`, or gradients after clipping"
            if self.job.is_sample:
                raise ValueError(
                    f"{name} with these arguments couples entries, and only a sample is recorded; {remedy}"
                )
            lines.append(f"The method couples entries. If the file has a sample, or several tensors as one: {remedy}.")
        if t > 0 and self._is_near_tie(t, step):
            return _undecided(f"{t} steps agree, but rounding decides step {t}, as at a near tie in top-k")

        difference: dict[str, Any] = {
            "worker": int(step.workers[worst[0]]),
            "parameter": self.job.name_entry(int(worst[1])),
            "recorded": float(views[worst]),
            "expected": float(step.expected[worst]),
        }
        seen = "Worker {worker} has {parameter} = {recorded:.9g}, and the method {expected:.9g}".format(**difference)
        lines.append(f"{seen}. Rounding explains {step.allowed[worst]:.1e}.")
        instead = self._find_near_miss(t) if t else None
        are_equal = [bool(np.all(np.abs(rows - rows[0]) <= step.allowed)) for rows in (views, step.expected)]
        if instead:
            lines.append(f"All {self.job.num_steps} steps agree if {instead}.")
        elif are_equal[0] != are_equal[1]:
            start = "The workers start unequal" if t == 0 else "The job's workers are {}equal here, unlike the method's"
            lines.append(start.format("un" * are_equal[1]) + ".")
        lines.append(f"Failed: the views first differ from those of {name} in step {t}, counted from 0.")
        return Finding("differs", lines, np.empty(0), t, difference, instead)

    def _couples_entries(self, t: int, step: Compared) -> bool:
        """Return whether huge gradients in every other entry change the views of the remaining ones by step t."""
        factors = np.resize([1.0, 1e6], step.expected.shape[1])
        changed = _last(self.replay.steps((views, factors * grads) for views, grads in islice(self.job.read(), t + 1)))
        return not np.allclose(changed[1].expected[:, ::2], step.expected[:, ::2], rtol=1e-12, atol=0)

    def _is_near_tie(self, t: int, step: Compared) -> bool:
        """Return whether changes of the last digits, in the 8 steps before, move all differing entries as far."""
        start = max(t - 8, 1)
        carry = _last(self.replay.steps(islice(self.job.read(), start)))[0]
        recent = list(islice(self.job.read(), start - 1, t + 1))
        random = np.random.default_rng(0)

        def shake(leaf: Any) -> Any:
            size = 32 * self.replay.precision.views
            return leaf * (1 + size * random.uniform(-1, 1, leaf.shape)) if leaf.dtype == np.float64 else leaf

        carry = carry if start > 1 else None
        is_explained = ~step.is_off
        for _ in range(16):
            shaken = carry
            for views, grads in recent[carry is not None :]:
                shaken, last = _last(self.replay.steps([(views, shake(grads.astype(float)))], carry=shaken))
                shaken = shaken._replace(states=jax.tree.map(shake, jax.device_get(shaken.states)))
            is_explained |= np.abs(last.expected - step.expected) >= np.abs(step.changes) / 2
        return bool(is_explained.all())

    def _find_near_miss(self, first: int) -> str | None:
        def steps(algorithm: Algorithm, number: int | None = None) -> Iterable[Any]:
            replay = Replay(algorithm, self.job.zeros(), self.replay.precision, jit_fast_compile)
            return replay.steps(islice(self.job.read(), number))

        candidates = near_misses.candidates(
            self.algorithm, first, lambda each: _last(steps(each, first + 1))[1].changes, of_updates=self.of_updates
        )
        with contextlib.suppress(TypeError, ValueError):  # an optimiser cannot be scaled
            for text, algorithm in candidates:
                with contextlib.suppress(TypeError, ValueError, AttributeError):  # the step does not take the change
                    if not any(step.is_off.any() for _, step in steps(algorithm)):
                        return text
        return None


def _last(items: Iterable[Any]) -> Any:
    return deque(items, maxlen=1)[0]


def _undecided(reason: str) -> Finding:
    return Finding("undecided", [f"Undecided: {reason}."], np.empty(0))
