"""Settings to test: every registered variant, with its defaults and with each part that the theory covers.

Nothing depends on the name of a variant. The signature of its `build` determines which parts it takes.
"""

import functools
import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from types import ModuleType
from typing import Any, NamedTuple, cast

from elastic_jax import algorithms, barriers, clocks, compressors, crashes, delays, drops, reads, shares
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax.base import Algorithm, Oracle
from elastic_jax.laws.cases import Case

Parts = Mapping[str, Mapping[str, Any]]
"""{label: arguments of `build`}."""


_TOP_K = {"compressor": compressors.top_k(0.25)}
_MEMORY = {**_TOP_K, "error_feedback": True}


def _uneven(num_workers: int) -> shares.Shares:
    """Return shares in which each worker pushes to the next, and worker 0 to all. The rows of P do not sum to 1."""
    import networkx  # slow to import, and `train --prove` imports this module

    ring = networkx.cycle_graph(num_workers, create_using=networkx.DiGraph)
    ring.add_edges_from((0, other) for other in range(1, num_workers))
    return shares.from_networkx(ring)


PARTS: Parts = {
    "top-k with memory": _MEMORY,
    "a constant delay": {"delays": delays.constant(2)},
    "delays out of order": {"delays": delays.alternating(2), "fifo": False},
    "delays by size": {"delays": delays.largest_late(2)},
    "delays, stand-ins": {"delays": delays.uniform(2), "fifo": True, "substitute": True},
    "delays, drops": {"delays": delays.constant(1), "drops": drops.alternating(), "max_lost": 2},
    "delays, top-k": {"delays": delays.constant(1), "fifo": True, **_TOP_K},
    "delays, top-k with memory": {"delays": delays.constant(1), "fifo": True, **_MEMORY},
    "delays out of order, top-k with memory": {"delays": delays.alternating(2), "fifo": False, **_MEMORY},
    "a barrier for none": {"barrier": barriers.number(0.0)},
    "a barrier for none, stand-ins": {"barrier": barriers.number(0.0), "substitute": True},
    "a barrier by size": {"barrier": barriers.number(0.5, order="largest_last")},
    "a barrier by the missing norm": {"barrier": barriers.missing_norm(0.5)},
    "a barrier over layers": {"barrier": barriers.own_norm_squared(0.5)},
    "a barrier over layers by sums": {"barrier": barriers.own_norm_sum(0.5, order="random")},
    "a barrier over layers, stand-ins": {"barrier": barriers.own_norm_squared(0.5), "substitute": True},
    "a barrier for no layer": {"barrier": barriers.number(0.0, over="layers")},
    "a barrier for no layer, stand-ins": {"barrier": barriers.number(0.0, over="layers"), "substitute": True},
    "equal times": {"clock": clocks.constant()},
    "oldest reads": {"reads": reads.oldest(3)},
    "reads, top-k": {"reads": reads.masks(3, 0.5), **_TOP_K},
    "reads by size, top-k with memory": {"reads": reads.largest(2, 0.5), **_MEMORY},
    "crashes": {"crashes": crashes.worst(1)},
    "crashes, stand-ins": {"crashes": crashes.worst(1), "substitute": True},
    "drops": {"drops": drops.alternating(), "piggyback": True},
    "drops, stand-ins": {"drops": drops.alternating(), "piggyback": True, "substitute": True},
    "drops for ever": {"drops": drops.alternating(), "piggyback": False},
    "drops for ever, a budget, stand-ins": {
        "drops": drops.alternating(),
        "piggyback": False,
        "max_missing": 3,
        "substitute": True,
    },
    "predicted weights": {"prediction": 1.0},
    "late pushes": {"delay": 2},
    "uneven shares": {"shares": _uneven},
    "uneven shares, late": {"shares": _uneven, "delay": 1},
}
"""{label: arguments}. Each entry is passed to every `build` that accepts all of its arguments."""


class Setting(NamedTuple):
    """A variant with arguments of its `build`."""

    name: str
    build: Callable[..., Algorithm]
    arguments: Mapping[str, Any]

    def __hash__(self) -> int:
        """Hash the name, so that algorithms and runs of a setting can be cached."""
        return hash(self.name)


def made(setting: Setting, oracle: Oracle, num_workers: int, step_size: float) -> Algorithm:
    """Build the algorithm of a setting, in float64."""
    with float64_on_cpu():
        return setting.build(oracle, num_workers=num_workers, step_size=step_size, **setting.arguments)


build = cast(Callable[[Setting, Oracle, int, float], Algorithm], functools.cache(made))
"""Cached version of `made`, so that each algorithm is compiled only once."""


class NoVariant(LookupError):  # noqa: N818  # not an error if only one variant is tested
    """A statement does not apply to any of the tested variants."""


_only: ContextVar[Mapping[str, ModuleType] | None] = ContextVar("only", default=None)


def variants() -> Mapping[str, ModuleType]:
    """Return {name: module} of the variants to test: the registered ones, unless `only` selects a single one."""
    return _only.get() or algorithms.variants()


def builds(*arguments: str) -> Iterator[tuple[str, Callable[..., Algorithm]]]:
    """Yield (variant, its `build`) for each variant whose `build` takes all of these arguments."""
    for name, module in variants().items():
        if set(arguments) <= inspect.signature(module.build).parameters.keys():
            yield name, module.build


def builds_with_field(field: str) -> dict[str, Callable[..., Algorithm]]:
    """Return {variant name: its `build`} for each variant whose `State` has this field."""
    return {name: module.build for name, module in variants().items() if field in module.State._fields}


@contextmanager
def only(what: str | None) -> Iterator[str]:
    """Restrict the statements to a single variant, registered or not, within this context.

    Args:
        what: the variant, in any form that `algorithms.variant` accepts, such as
            "./my_sgd.py". A preset stands for the variant that it calls. None selects
            all registered variants.

    Yields:
        The variant's name, which starts the name of each setting, or "" if all variants are tested.
    """
    module = None if what is None else algorithms.variant(algorithms.underlying(what))
    name = "" if module is None else module.__name__.rpartition(".")[2]
    if module is not None:
        Case(name, module, is_default=True).refusal()  # raises if the module does not have an algorithm to test
    token = _only.set(None if module is None else {name: module})
    try:
        yield name
    finally:
        _only.reset(token)


def every(parts: Parts = PARTS) -> list[Setting]:
    """Return every variant with its defaults, followed by the same variant with each of `parts` that it accepts."""
    variant_settings = []
    for name, module in variants().items():
        parameters = inspect.signature(module.build).parameters
        variant_settings.append(Setting(name, module.build, {}))
        variant_settings += [
            Setting(f"{name} ({label})", module.build, part)
            for label, part in parts.items()
            if part.keys() <= parameters.keys() and _has_channels(part, parameters)
        ]
    return variant_settings


def _has_channels(part: Mapping[str, Any], parameters: Mapping[str, Any]) -> bool:
    """Return False if the part has per-channel delays but the variant's `build` does not take `fifo`."""
    return "fifo" in parameters or not any(getattr(value, "is_paired", False) for value in part.values())
