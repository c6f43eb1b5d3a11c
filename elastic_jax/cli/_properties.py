"""Derive the properties by which users choose a variant.

They follow from the variant's contract and the arguments of its `build`.
"""

from __future__ import annotations

import inspect
from functools import cache
from typing import NamedTuple

from elastic_jax import algorithms, routes
from elastic_jax._methods import declarations
from elastic_jax.routes._following import arguments_of, call_with

GRAPH = {"topology", "mixing", "shares"}
CLOCK = {"clock", "schedule"}
COPES_WITH = {
    "stragglers": CLOCK | {"delays", "barrier", "deadline"},
    "slow links": {"period", "mean_period", "local_steps", "compressor", "quantizer", "rank"},
    "crashes": {"crashes", "members"},
    "lost messages": {"drops"},
}
"""{difficulty: arguments of `build`}. Any one of the arguments copes with it."""


class Properties(NamedTuple):
    """The properties of one variant."""

    needs: list[str]
    """Any of "server", "graph" and "clock"."""
    copes_with: list[str]
    """Any keys of `COPES_WITH`, and "non-IID data"."""


@cache
def properties(name: str) -> Properties:
    """Return the properties of a registered variant."""
    module = algorithms.variant(name)
    arguments = set(inspect.signature(module.build).parameters)
    collective = module.build(print, num_workers=4).communication.collective
    is_timed = bool(arguments & CLOCK)
    has_graph = bool(arguments & GRAPH)
    needs = {"server": collective == "server" or (is_timed and not has_graph), "graph": has_graph, "clock": is_timed}
    copes = {difficulty: bool(arguments & remedies) for difficulty, remedies in COPES_WITH.items()}
    copes["stragglers"] |= collective == "none"  # no worker ever waits
    copes["non-IID data"] = bool(declarations.read(module).exact)
    return Properties(*([label for label, holds in labels.items() if holds] for labels in (needs, copes)))


def describe_route(name: str) -> str:
    """Describe a registered variant's route in Markdown.

    The text also lists the variant's options that the route does not cover.
    """
    module = algorithms.variant(name)
    declared = declarations.read(module).route
    if isinstance(declared, str):
        return "–"
    uncovered = call_with(declared.uncovered, arguments_of(module.build(print, num_workers=4)))
    options = ", ".join(f"`{option}`" for option in uncovered if option in inspect.signature(module.build).parameters)
    route = f"`{declared}`" if hasattr(routes, str(declared)) else "its own"
    return f"{route}, but not with {options}" if options else route
