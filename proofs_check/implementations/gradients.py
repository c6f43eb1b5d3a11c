"""Replay a job's recorded gradients through a method, and judge the first step that differs."""

import contextlib
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import cached_property, partial
from itertools import islice, repeat
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree

from elastic_jax import base, stacked
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._methods import cuts, given
from elastic_jax.base import Algorithm
from proofs_check.implementations import adapters, jobs, late_starts, near_misses, readings
from proofs_check.implementations.comparison import ComparedSteps, Stop, compare
from proofs_check.implementations.finding import Finding
from proofs_check.implementations.replay import Compared, Precision, Replay, is_compressed
from proofs_check.recorded import shown
from proofs_check.recorded.steps import infer_finfo

FLOAT32 = float(np.finfo(np.float32).eps)
LONGEST_WAIT = 10_000
"""Number of steps past the end of the recording that are searched for the first exchange."""
LOSS_SCALE = 100
"""Gradients of this size, or moves this many times too small, suggest a loss scale."""
NUM_LISTED = 4
"""Maximum number of names or steps that a message lists."""
USE_WATCH = "`Recorder.watch` records such a job"
USE_ROUNDS = "`Recorder.record_round` records such a job"


def check(job: jobs.Job, build: Callable[..., Algorithm], *, of_updates: bool = False) -> Finding:
    """Return whether a job takes the steps of the method that `build` makes from an oracle.

    With `of_updates`, the job's rows are the workers' updates instead of their
    gradients, and `build` uses `optax.sgd(1)` as the workers' optimiser. The result
    then says nothing about gradients or about that optimiser.
    """
    with float64_on_cpu(), jax.numpy_dtype_promotion("standard"), np.errstate(all="ignore"):
        checker = _Checker(job, build, of_updates=of_updates)
        for joined in job.with_earlier_jobs() if checker.comparison.stop else ():
            longer = _Checker(joined, build, of_updates=of_updates)
            if longer.comparison.num_agreeing > joined.num_steps - job.num_steps:
                return longer.find()
        return checker.find()


class _Checker:
    def __init__(self, job: jobs.Job, build: Callable[..., Algorithm], *, of_updates: bool) -> None:
        self.of_updates = of_updates
        algorithm = build(given.oracle)
        bound = base.hyper_parameters(algorithm)
        if job.is_sample and bound.get("num_fragments", 1) > 1 and bound.get("fragments") is None:
            whole = [jax.ShapeDtypeStruct(shape, jnp.float32) for shape in job.shapes.values()]
            numbers = cuts.assign_by_size(whole, bound["num_fragments"])
            build = partial(build, fragments=dict(zip(job.shapes, numbers, strict=True)))
            algorithm = build(given.oracle)
        self.name = algorithm.name

        def adapt(algorithm: Algorithm) -> Algorithm:
            return adapters.accept_dicts(algorithm, job.zeros())

        try:
            needs = given.trace_needs(lambda oracle: adapt(build(oracle)), job.zeros())
        except given.RefusedError as error:
            raise self._refusal(error.reason) from None
        if needs.num_rows != job.num_rows:
            reason = f"the recording has {job.num_rows} gradients in a step, and it takes {needs.num_rows}"
            if bound.get("num_sampled", algorithm.num_workers) < algorithm.num_workers:
                raise ValueError(f"{self.name} with sampled clients cannot be replayed: {reason}. {USE_ROUNDS}")
            raise self._refusal(reason)
        if needs.uses_losses:
            raise self._refusal("it needs the losses")

        replay = Replay(adapt(algorithm), job.zeros(), _infer_precision(job, is_compressed=is_compressed(algorithm)))
        plain = compare(job, replay, of_updates=of_updates)
        self.reading = readings.AssumedComparison(plain) if of_updates else readings.find_best(plain)
        self.comparison = self.reading.comparison
        self.job, self.replay = self.comparison.job, self.comparison.replay

    def find(self) -> Finding:
        """Return the finding, preceded by lines that say how the recording was interpreted."""
        curves, resolutions, stop = self.comparison.curves, self.comparison.resolutions, self.comparison.stop
        resolution = float(np.median(resolutions)) if resolutions else None
        warnings = list(self.job.warnings)
        if (num_averaged := self.comparison.num_averaged) >= min(10, len(curves)):
            warnings.append(shown.describe_equal_grads(num_averaged, len(curves), "each worker's part in a message"))
        finding = self._judge(stop) if stop else self._conclude(resolution)
        lines = [*self._describe_reading(), *finding.lines]
        return replace(finding, lines=lines, curves=np.array(curves), resolution=resolution, warnings=warnings)

    @cached_property
    def steps_needed(self) -> int | None:
        """Number of steps until one worker's gradient reaches another worker; None if that takes too long to find."""
        zeros = np.zeros_like(next(self.job.read())[1], float)
        pushes = np.where(np.arange(len(zeros))[:, None] == 0, 1.0, zeros)  # of the first worker alone
        probe = self.replay.steps(repeat((zeros, pushes), self.job.num_steps + LONGEST_WAIT))
        others = slice(len(zeros) > 1, None)
        needed = next((t + 1 for t, (_, step) in enumerate(probe) if step.expected[others].any()), None)
        if needed and self.reading.way == readings.UNCOUNTED:
            for t in np.flatnonzero(self.reading.skips.all(1)):
                needed += bool(t < needed - 1)
        return needed

    def _refusal(self, reason: str) -> ValueError:
        return ValueError(
            f"{self.name} with these arguments cannot be replayed from gradients alone: {reason}. Replay an "
            "asynchronous job from a log of its arrivals, or use the checks without --algorithm; see "
            "docs/recorded_runs.md"
        )

    def _describe_reading(self) -> list[str]:
        job, gaps, t = self.job, self.comparison.gaps, self.comparison.num_agreeing
        lines = []
        if job.restarts:
            lines.append(f"The job was restarted before {_list_steps(job.restarts)}; the earlier files are included.")
        if job.left_out:
            lines.append(f"Left out, since only some steps have them: {_list(job.left_out)}.")
        if unused := job.name_tensors(gaps.is_unused):
            lines.append(f"Left out, since they never have a gradient and do not move: {_list(unused)}.")
        if self.comparison.stop and (lacking := self._name_lacking()):
            lines.append(f"Not compared, since they have no gradient in some steps: {lacking}.")
        if (skips := self.reading.skips[:t]).any():
            cause = "" if self.reading.unproven[:t].any() else " after an overflow"
            lines.append(f"Taken as skipped{cause}: {_list_skips(skips)}; {self.reading.way}.")
        if self.comparison.stop and self.reading.lacks_proximal:
            lines.append("The recorded gradients are taken to hold the proximal term, which is not checked.")
        return lines

    def _name_lacking(self) -> str:
        """List the tensors that were excluded from the comparison although they are trained."""
        gaps = self.comparison.gaps
        return _list(self.job.name_tensors(gaps.is_set_aside & ~gaps.is_unused))

    def _describe_lacking(self) -> str:
        seems = "has no gradient" if self.job.first_missing is not None else "has zeros, as for no gradient,"
        names = _list(self.job.name_tensors(self.comparison.gaps.is_set_aside))
        return (
            f"the recording {seems} in some steps for {self._name_lacking() or names}. PyTorch skips such a "
            f"parameter, which cannot be replayed. {USE_WATCH}"
        )

    def _conclude(self, resolution: float | None) -> Finding:
        """Return the finding about a job in which no step differs."""
        job, needed = self.job, self.steps_needed
        agree = f"all {job.num_steps} steps agree"
        if needed is None or needed > job.num_steps:
            length = needed or f"more than {job.num_steps + LONGEST_WAIT}"
            reason = f"{agree}, but the recording ends before the first exchange; it needs {length} steps"
            return replace(_undecided(reason), steps_needed=needed)
        if resolution is None or resolution >= 1:
            return _undecided(f"{agree}, but the job's rounding could hide an error as large as its moves")
        if self._name_lacking():
            return _undecided(f"{agree} in the other parameters, but {self._describe_lacking()}")
        if self.reading.unproven.any():
            return _undecided(
                f"{agree} if the optimiser skipped {_list_skips(self.reading.unproven)}, but the recorded gradients "
                "are finite there. Either other entries overflowed, or `record` was called without a step, as for "
                f"each micro-batch. {USE_WATCH}"
            )
        if self.reading.lacks_proximal:
            return _undecided(
                f"{agree} with {self.name} if the recorded gradients already hold the proximal term, as they do when "
                "it is in the loss. The local steps and the averaging were checked, but not that term: a job without "
                "it looks the same. To check it, record the gradients of the loss without it"
            )

        notice = f"In a typical step, this would notice an error of {resolution:.1e} of the step's largest move."
        unseen = ["how the job computes its updates"]
        if not self.of_updates:
            unseen = ["how the job computes its gradients", "buffers such as BatchNorm's statistics"]
        unseen += ["other shards"] * job.is_shard + ["other entries"] * job.is_sample
        listed = ", ".join([*unseen[:-1], f"and {unseen[-1]}"]) if unseen[1:] else unseen[0]
        verdict = f"Passed: {agree} with {self.name}" + ", in the tensors that all steps have" * bool(job.left_out)
        if self.comparison.num_averaged == job.num_steps:
            verdict += (
                ", but the averaging was not checked, since all workers have the same recorded gradients. "
                "`Recorder.watch` sees each worker's own"
            )
        return Finding("agrees", [notice, f"Not checked: {listed}.", f"{verdict}."], np.empty(0))

    def _judge(self, stop: Stop) -> Finding:
        """Return the finding about the step that stops the comparison, or refuse the job."""
        job, t, step = self.job, stop.t, stop.step
        if reason := self._find_unequal_steps(t):
            return _undecided(
                f"{reason}. Clients that are sampled or take unequal numbers of local steps cannot be replayed; "
                f"{USE_ROUNDS}"
            )
        if not np.isfinite(step.expected).all():
            return _undecided(f"the gradients before step {t} make the method's own views overflow or NaN")
        if self.comparison.gaps.is_set_aside.all():
            return _undecided(f"{t} steps agree, but {self._describe_lacking()}")

        draws = zip(*(self.replay.steps(islice(job.read(), t + 64), seed=seed) for seed in range(4)), strict=True)
        if self.replay.uses_key(step.expected) and any(
            len({each.expected.tobytes() for _, each in steps}) > 1 for steps in draws
        ):
            raise self._refusal("it draws its schedule or its compression at random")
        if self.comparison.num_averaged == t > 0 and self.replay.is_compressed:
            raise self._refusal("it compresses each worker's own gradient, and the recorded ones are already averaged")

        lines = []
        if (job.is_sample or job.entries is None) and self._couples_entries(t, step):
            remedy = "record whole parameters by `Recorder(..., num_entries=None)`, or gradients after clipping"
            if job.is_sample:
                raise ValueError(
                    f"{self.name} with these arguments couples entries, and only a sample is recorded; {remedy}"
                )
            lines.append(f"The method couples entries. If the file has a sample, or several tensors as one: {remedy}.")
        if job.left_out and self._couples_tensors(t, step):
            return _undecided(f"{t} steps agree, but the method couples the tensors with those that are left out")
        if self._feels_missing_gradients(stop):
            return _undecided(f"{t} steps agree, but the method couples the parameters, and {self._describe_lacking()}")
        if t > 0 and self._is_near_tie(t, step):
            return _undecided(f"{t} steps agree, but rounding decides step {t}, as at a near tie in top-k")

        instead = self._find_near_miss(t) if t else None
        if not (instead or self.of_updates) and (sign := late_starts.find_sign(self.comparison, self._first_exchange)):
            return _undecided(
                f"the recording seems to begin in the middle of a job, as after a restart: {sign}. Record from the "
                "job's first step, or use `Recorder.watch`, which can begin anywhere"
            )
        return self._fail(stop, instead, lines)

    @property
    def _first_exchange(self) -> int:
        return (self.steps_needed or 0) - 1

    def _find_unequal_steps(self, t: int) -> str | None:
        """Return evidence that the workers' steps t belong to different rounds, as text; None if there is none."""
        are_unequal = len(set(self.job.lengths)) > 1
        # Without rounds, equal parameters in different steps are stale views.
        if (are_unequal or "period" in adapters.bound(self.replay.algorithm)) and (
            found := self.job.find_misalignment()
        ):
            return found
        # The files of a job that is killed differ by a step or so.
        if t == 0 and are_unequal and max(self.job.lengths) - min(self.job.lengths) > 1:
            return "the workers start unequal, and their files have unequal lengths"
        return None

    def _fail(self, stop: Stop, instead: str | None, hints: list[str]) -> Finding:
        job, (t, step, views, worst) = self.job, stop
        difference: dict[str, Any] = {
            "worker": int(step.workers[worst[0]]),
            "parameter": job.name_entry(worst[1]),
            "recorded": float(views[worst]),
            "expected": float(step.expected[worst]),
        }
        seen = "Worker {worker} has {parameter} = {recorded:.9g}, and the method {expected:.9g}".format(**difference)
        lines = [*hints, f"{seen}. Rounding explains {step.allowed[worst]:.1e}."]
        if job.entries is not None:
            differing = job.name_tensors(np.any(step.is_off, axis=0))
            compared = job.name_tensors(~self.comparison.gaps.is_set_aside)
            if len(differing) < len(compared):
                lines.append(f"Only {len(differing)} of {len(compared)} tensors differ here: {_list(differing)}.")

        are_equal = [bool(np.all(np.abs(rows - rows[0]) <= step.allowed)) for rows in (views, step.expected)]
        if instead:
            lines.append(f"All {job.num_steps} steps agree if {instead}.")
        elif are_equal[0] != are_equal[1]:
            start = "The workers start unequal" if t == 0 else "The job's workers are {}equal here, unlike the method's"
            lines.append(start.format("un" * are_equal[1]) + ".")
        if not self.of_updates and t and self._seems_loss_scaled(stop):
            lines.append("If the gradients are still multiplied by a loss scale, record them after `scaler.unscale_`.")
        is_in_exchange = t > 0 and are_equal[0] != are_equal[1] and step.move > 0
        if not (instead or self.of_updates or is_in_exchange) and (t == 0 or self._is_first_use(t)):
            lines.append("If the recording does not begin at the job's first step, use `Recorder.watch` instead.")
        lines.append(f"Failed: the views first differ from those of {self.name} in step {t}, counted from 0.")
        return Finding("differs", lines, np.empty(0), t, difference, instead)

    def _is_first_use(self, t: int) -> bool:
        """Return whether step t is the first one that depends on the state of the inner or the outer optimiser."""
        algorithm = self.replay.algorithm
        remembering = adapters.name_optimizers_with_moments(algorithm, self.job.zeros())
        # If the workers keep their moments, step 1 has shown that the start is fresh.
        is_kept = "optimizer" in remembering and "reset" not in map(adapters.bound(algorithm).get, near_misses.CHOICES)
        return t == 1 or (bool(remembering) and not is_kept and t == self._first_exchange)

    def _seems_loss_scaled(self, stop: Stop) -> bool:
        views, grads = _last(islice(self.job.read(), stop.t))
        move = np.max(np.abs(stop.views.astype(float) - views))
        return bool(np.max(np.abs(grads)) > LOSS_SCALE or 0 < LOSS_SCALE * move < stop.step.move)

    def _feels_missing_gradients(self, stop: Stop) -> bool:
        """Return whether different updates of the excluded entries would change the views of the other entries."""
        is_set_aside = self.comparison.gaps.is_set_aside
        optimizer = adapters.optimizers(self.replay.algorithm).get("optimizer")
        if optimizer is None or not is_set_aside.any():
            return False
        push = ravel_pytree(self.job.zeros())[1](jnp.where(is_set_aside, 1e3, 0.0))

        def update(*arguments: Any, **extra: Any) -> Any:
            updates, state = optimizer.update(*arguments, **extra)
            return stacked.add(updates, push), state

        pushed = self._replay(adapters.rebind(self.replay.algorithm, optimizer=optimizer._replace(update=update)))
        changed = _last(pushed.steps(islice(self.job.read(), stop.t + 1)))[1].expected
        return bool(np.any((np.abs(changed - stop.step.expected) > stop.step.allowed) & ~is_set_aside))

    def _couples_entries(self, t: int, step: Compared) -> bool:
        return self._reaches_others(t, step, np.resize([False, True], step.expected.shape[1]))

    def _couples_tensors(self, t: int, step: Compared) -> bool:
        """Return whether the method couples tensors. If there is only one tensor, test its entries instead."""
        first, *others = self.job.zeros().values()
        if not others:
            return self._couples_entries(t, step)
        return self._reaches_others(t, step, np.arange(step.expected.shape[1]) < first.size)

    def _reaches_others(self, t: int, step: Compared, is_huge: np.ndarray) -> bool:
        """Return whether huge gradients in some entries change the views of the remaining ones by step t."""
        factors = np.where(is_huge, 1e6, 1.0)
        changed = _last(self.replay.steps((views, factors * grads) for views, grads in islice(self.job.read(), t + 1)))
        return not np.allclose(changed[1].expected[:, ~is_huge], step.expected[:, ~is_huge], rtol=1e-12, atol=0)

    def _is_near_tie(self, t: int, step: Compared) -> bool:
        """Return whether rounding can explain the difference in step t, as at a near tie in top-k.

        The last digits are perturbed in the 8 preceding steps. Every differing entry
        must then move by at least half of its difference.
        """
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

    def _replay(self, algorithm: Algorithm) -> Replay:
        """Return the replay of a modified method, with the same interpretation of the recording."""
        replay = Replay(algorithm, self.job.zeros(), self.replay.precision, jit_fast_compile)
        return replay if self.replay.counts_void_steps else replay.without_void_steps()

    def _find_near_miss(self, first: int) -> str | None:
        zeros = self.job.zeros()

        def miss_of(algorithm: Algorithm) -> np.ndarray:
            _, step = _last(self._replay(algorithm).steps(islice(self.job.read(), first + 1)))
            return np.where(self.comparison.gaps.is_set_aside, 0.0, step.changes)

        def compare_with(algorithm: Algorithm) -> ComparedSteps:
            return compare(self.job, self._replay(algorithm), of_updates=self.of_updates)

        def agrees(algorithm: Algorithm) -> bool:
            other = compare_with(algorithm)
            is_nearer = other.num_agreeing > first or other.curves[-1][0] < 0.1 * self.comparison.curves[-1][0]
            if other.stop and is_nearer and (precise := adapters.with_float64_schedules(algorithm, zeros)):
                other = compare_with(precise)
            return other.stop is None

        candidates = near_misses.candidates(self.replay.algorithm, zeros, first, miss_of, of_updates=self.of_updates)
        with contextlib.suppress(TypeError, ValueError):  # an optimiser cannot be scaled
            for text, algorithm in candidates:
                with contextlib.suppress(TypeError, ValueError, AttributeError):  # the step does not take the change
                    if agrees(algorithm):
                        return text
        return None


def _infer_precision(job: jobs.Job, *, is_compressed: bool) -> Precision:
    views, grads = (float(infer_finfo(np.stack(rows)).eps) for rows in zip(*islice(job.read(), 8), strict=True))
    coarse = grads if grads > views and not is_compressed else 0.0
    in_sums = 0.0 if is_compressed else job.num_rows * views / 2
    # schedules of optax are in float32, also in float64
    return Precision(views, max(512 * min(views, FLOAT32), 4 * FLOAT32, coarse), coarse or in_sums)


def _list(items: Sequence[Any]) -> str:
    rest = f" and {len(items) - NUM_LISTED} more" * (len(items) > NUM_LISTED)
    return ", ".join(map(str, items[:NUM_LISTED])) + rest


def _list_steps(steps: Sequence[int]) -> str:
    return f"step{'s' * (len(steps) > 1)} {_list(steps)}"


def _list_skips(skips: np.ndarray) -> str:
    """Describe the skipped steps and their workers, given as bool[T, k]."""
    workers = np.flatnonzero(skips.any(0)).tolist()
    who = "all workers" if len(workers) == skips.shape[1] else f"worker{'s' * (len(workers) > 1)} {_list(workers)}"
    is_alike = len({column.tobytes() for column in skips.T[workers]}) == 1
    return f"{_list_steps(np.flatnonzero(skips.any(1)).tolist())} of {who if is_alike else 'some workers'}"


def _last(items: Iterable[Any]) -> Any:
    return deque(items, maxlen=1)[0]


def _undecided(reason: str) -> Finding:
    return Finding("undecided", [f"Undecided: {reason}."], np.empty(0))
