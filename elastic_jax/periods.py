"""Periods that change during a run: how many steps workers take until they average.

    H = `length(t)`, asked at t = 0 and right after each averaging; the next one is after step t + H

If a `build` gets `first_exchange=T`, the first averaging is after step T, and
`length(0)` is not called.

A `build` that accepts these periods also accepts a plain function of the step. For
example, `lambda t: 0.5 / step_size(t)` gives rounds that get longer as the step size
falls. Unlike a plain function, `post_local` also declares its longest period, which
bounds need.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeAlias, cast

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax._core import arguments, descriptions, limits
from elastic_jax._methods import timetables


class Period(NamedTuple):
    """A changing period, made by a call like `periods.post_local(8, start=1000)`."""

    length: Callable[[Array], Any]
    """`length(num_steps int32[]) -> int[]`: the period H at this step of the run.

    H is in steps. Fractions are rounded down, and values below 1 count as 1.
    """
    longest: int | None = None
    """The largest H of a run, in steps; None if unknown."""

    def after(self, num_steps: Array) -> Array:
        """Return the step of the next averaging: int32[].

        `num_steps` is the int32[] step of the averaging that just happened, or 0 at the
        start.
        """
        length = jnp.floor(jnp.asarray(self.length(num_steps))).astype(jnp.int32)
        return num_steps + jnp.clip(length, 1, limits.LARGEST - num_steps)  # the sum must not overflow


Periods: TypeAlias = int | tuple[int, ...] | Period
"""A period H, one period H_i for each worker, or a period that changes."""


@descriptions.part(name="periods.post_local")
def post_local(period: int, *, start: int) -> Period:
    """Post-local SGD: average after every step until `start`, then every H steps.

    Args:
        period: the later period H >= 1, in steps.
        start: the step >= 0 at which the period changes. In the source, this is the
            first decay of the step size.

    Source: Lin, Stich, Patel, Jaggi, Don't Use Large Mini-Batches, Use Local SGD, ICLR
    2020, arXiv 1808.07217 (second hand).
    """
    period = arguments.positive_integer("period", period)
    start = arguments.integer("start", start, low=0)
    return Period(partial(_post_local, period=period, start=start), period)


def _post_local(num_steps: Array, *, period: int, start: int) -> Array:
    return jnp.where(num_steps < start, 1, period)


def averagings(period: int | Period, num_steps: int, *, first_exchange: int | None = None) -> list[int]:
    """Return the steps, up to `num_steps`, after which workers average.

    Args:
        period: a period H in steps, or a period that changes.
        num_steps: the length of the run, >= 0.
        first_exchange: the step >= 1 after which workers first average, as in `build`.
            The default is after one period.

    Example:
        >>> from elastic_jax import periods
        >>> periods.averagings(periods.post_local(4, start=3), 16)
        [1, 2, 3, 7, 11, 15]
        >>> periods.averagings(4, 16, first_exchange=6)
        [6, 10, 14]
    """
    num_steps = arguments.integer("num_steps", num_steps, low=0, high=limits.LARGEST - 1)
    first = timetables.check(first_exchange)
    checked_period = cast("int | Period", check(period, num_workers=1))
    longest = checked_period.longest if isinstance(checked_period, Period) else checked_period
    if isinstance(longest, int):  # an integer in a list takes 40 bytes
        limits.check_memory(40 * (num_steps // longest), "the list of steps", {"num_steps": num_steps})

    if not isinstance(checked_period, Period):
        return list(range(first or checked_period, num_steps + 1, checked_period))
    steps = [first or int(checked_period.after(jnp.int32(0)))]
    while steps[-1] <= num_steps:
        steps.append(int(checked_period.after(jnp.int32(steps[-1]))))
    return steps[:-1]


def check(
    period: int | Sequence[int] | Callable[[Array], Any] | Period, *, num_workers: int, has_own: bool = False
) -> Periods:
    """Validate a period and return it.

    A function of the step becomes a `Period` whose longest H is unknown.

    Args:
        period: the value that was passed to `build`.
        num_workers: the number of workers n.
        has_own: whether each worker may have its own period.

    Raises:
        TypeError, ValueError: if `period` is not an accepted kind of period, or is a
            function that does not return a number for a traced step.
    """
    if callable(period):
        period = Period(period)
    if not isinstance(period, Period):
        if has_own:
            return arguments.one_or_each("period", period, num_workers=num_workers)
        return arguments.positive_integer("period", period)

    try:
        length = jax.eval_shape(period.length, jax.ShapeDtypeStruct((), jnp.int32))
    except jax.errors.ConcretizationTypeError as error:
        raise TypeError(
            f"period = {period.length!r} needs the value of the step, which is traced; write conditions with jnp.where"
        ) from error
    if not (hasattr(length, "shape") and length.shape == () and jnp.issubdtype(length.dtype, jnp.number)):
        raise TypeError(f"period(step) = {arguments.describe(length)}; it must be a number of steps")
    return period
