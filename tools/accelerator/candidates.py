"""The candidates of the race. Each changes `START`, so its time does not depend on the table of choices."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from elastic_jax._engine import choices
from elastic_jax.benchmarks.rows import GPT, LENET, RESNET, VGG, Row

START = choices.PLAIN._replace(convolutions="summed", groups_lanes=True)
WIDE_PIXELS = (4, 8, 64)


class Candidate(NamedTuple):
    """One way to compute a row."""

    chosen: Mapping[str, Any] = {}
    """Changes to `START`."""
    problem: Mapping[str, Any] = {}
    """Changes to the arguments of the problem."""
    options: Mapping[str, Any] = {}
    """Further arguments of `run.run`."""


CANDIDATES = {
    "summed": Candidate(),
    "mapped": Candidate({"convolutions": "mapped"}),
    "patches": Candidate({"convolutions": "patches"}),
    "narrow patches": Candidate({"narrow_convolutions": "patches"}),
    **{
        f"narrow patches, wide from {pixels} pixels": Candidate(
            {"narrow_convolutions": "patches", "wide_pixels": pixels}
        )
        for pixels in WIDE_PIXELS
    },
    "workers in turn": Candidate(problem={"strategy": "map"}),
    "stacked leaves": Candidate({"stacks_leaves": True}),
    "seeds in turn": Candidate(options={"seed_strategy": "loop"}),
    "cuDNN's attention": Candidate({"attention": "cudnn"}),
    "cuDNN's attention, targets by comparing": Candidate({"attention": "cudnn", "picks_by_comparing": True}),
    "cuDNN's attention, targets by comparing, matrices": Candidate(
        {"attention": "cudnn", "picks_by_comparing": True, "multiplies_matrices": True}
    ),
}

_FORMS = ("summed", "mapped", "patches", "workers in turn")
_WIDE = tuple(name for name in CANDIDATES if "wide" in name)
RACES: Mapping[Row, tuple[str, ...]] = {
    RESNET: (*_FORMS, "narrow patches"),
    GPT: (
        "summed",
        "cuDNN's attention",
        "cuDNN's attention, targets by comparing",
        "cuDNN's attention, targets by comparing, matrices",
    ),
    VGG: (*_FORMS, "narrow patches", *_WIDE),
    RESNET._replace(method="top 1 %"): ("summed", "stacked leaves"),
    RESNET._replace(method="server", seeds=8): ("summed", "seeds in turn"),
    LENET: _FORMS,
    Row("LeNet", "FedAvg", 100, 50, 16): ("summed", "patches"),
}
"""{row: its candidates}."""

EVALUATED = Row("ResNet-20", "local SGD", 16, 256)
EVALUATIONS = {"one block": {"evaluated_bytes": 0}, "256 MiB of blocks": {"evaluated_bytes": 2**28}}
