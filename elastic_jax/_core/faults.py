"""Faults of a loss that are refused, unless the user allows them by name."""

from collections.abc import Collection

from elastic_jax._core import arguments

NAMES = ("fixed_noise", "trained_state", "unweighted_microbatches", "inexact_measure")


def check_names(allow_faults: str | Collection[str]) -> tuple[str, ...]:
    """Return the argument `allow_faults` as a tuple of `NAMES`."""
    names = allow_faults if isinstance(allow_faults, list | tuple | set | frozenset) else (allow_faults,)
    return tuple(sorted(arguments.one_of("allow_faults", name, NAMES) for name in names))


def refuse(name: str, description: str, allowed: Collection[str]) -> None:
    """Raise a `ValueError` that describes the fault `name`, unless it is allowed."""
    if name not in allowed:
        raise ValueError(f"{description}. If this is meant, pass allow_faults={name!r} where you give the loss")
