"""The result type of all parts: one measurement, with its limit if it has one."""

import traceback
from collections.abc import Callable
from typing import Any, NamedTuple


class Finding(NamedTuple):
    """One line of the table."""

    case: str
    value: float | None = None
    """None if nothing was measured; `note` says why."""
    unit: str = ""
    limit: float | None = None
    """The largest value that is accepted; None if nothing is promised."""
    note: str = ""
    is_error: bool = False
    """True if the case should have been measured and was not."""
    details: dict[str, Any] | None = None
    """Further numbers, for the JSON file."""

    @property
    def is_met(self) -> bool | None:
        """True if the value is within its limit, which NaN never is; None if there is nothing to compare."""
        if self.is_error:
            return False
        return None if self.limit is None or self.value is None else self.value <= self.limit


def attempt(case: str, measure: Callable[..., Finding], *arguments: Any) -> Finding:
    """Return `measure(case, *arguments)`, or its error as a finding, so that others go on."""
    try:
        return measure(case, *arguments)
    except Exception as error:
        traceback.print_exc()
        reason = str(error).strip().partition("\n")[0]
        return Finding(case, note=f"{type(error).__name__}: {reason}", is_error=True)
