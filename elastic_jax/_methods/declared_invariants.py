"""Bind the invariants of a variant to its arguments, for the laws and the live checks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from elastic_jax._methods import declarations
from elastic_jax.base import Algorithm
from elastic_jax.invariants import Invariant
from elastic_jax.routes import Route


class DeclaredInvariants:
    """A variant's `INVARIANTS`, with the values of the arguments that they name."""

    def __init__(self, algorithm: Algorithm, arguments: Mapping[str, Any]) -> None:
        """Bind the declared invariants.

        Args:
            algorithm: an algorithm that the variant has built.
            arguments: the algorithm's arguments, as {name: value}.

        Raises:
            TypeError: an entry of `INVARIANTS` is neither an invariant nor equations.
        """
        declared = declarations.of(algorithm)
        declared.check_invariants(algorithm.name)
        entries = declared.valid_invariants

        self.arguments = arguments
        self.equations = [entry for entry in entries if isinstance(entry, Route)]
        self.entries = [entry for entry in entries if isinstance(entry, Invariant)]
        if declared.by_layers is not None:
            self.entries.append(Invariant("by_layers", arguments={"is_corrected": declared.by_layers}))

    def first(self, kind: str) -> Invariant | None:
        """Return the first invariant of this kind, or None."""
        return next((invariant for invariant in self.entries if invariant.kind == kind), None)

    def argument(self, invariant: Invariant | None, role: str, default: Any = None) -> Any:
        """Return the value of the argument that has this role in an invariant."""
        if invariant is None or role not in invariant.arguments:
            return default
        return self.arguments.get(invariant.arguments[role], default)

    @property
    def warmup_steps(self) -> int:
        """Number of initial steps in which gradients are averaged uncompressed.

        The number is 0 if no invariant names a warm-up.
        """
        return max((self.argument(invariant, "warmup") or 0 for invariant in self.entries), default=0)

    def lossy_compressor(self) -> Any:
        """Return C if the updates are declared to be C(-α g), without error feedback.

        Otherwise return None.
        """
        invariant = self.first("compressed_updates")
        return None if self.argument(invariant, "error_feedback") else self.argument(invariant, "compressor")
