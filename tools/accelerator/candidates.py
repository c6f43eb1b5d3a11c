"""The candidates of the race. Each changes `START`, so its time does not depend on the table of choices."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from elastic_jax._engine import choices
from elastic_jax.benchmarks.rows import GPT, LENET, RESNET, VGG, Row

START = choices.PLAIN._replace(convolutions="summed", groups_lanes=True)
IN_GRAPHS = ("FUSION", "CUBLAS", "CUBLASLT", "CUDNN", "CUSTOM_CALL", "CONDITIONAL", "DYNAMIC_SLICE_FUSION")
"""Kinds of operations in all candidates' CUDA graphs. Unlike XLA_FLAGS, a program's options take only a whole list."""


class Candidate(NamedTuple):
    """One way to compute a row."""

    chosen: Mapping[str, Any] = {}
    """Changes to `START`."""
    problem: Mapping[str, Any] = {}
    """Changes to the arguments of the problem."""
    options: Mapping[str, Any] = {}
    """Further arguments of `run.run`."""


def _graphs(*kinds: str, mode: str | None = None) -> dict[str, Any]:
    options = {
        "xla_gpu_enable_command_buffer": ",".join((*IN_GRAPHS, *kinds)),
        "xla_gpu_graph_min_graph_size": 1,
    }
    return {
        "loop_options": tuple((options | ({"xla_gpu_command_buffer_scheduling_mode": mode} if mode else {})).items())
    }


CANDIDATES = {
    "summed": Candidate(),
    "mapped": Candidate({"convolutions": "mapped"}),
    "patches": Candidate({"convolutions": "patches"}),
    "narrow patches": Candidate({"narrow_convolutions": "patches"}),
    "narrow padded": Candidate({"narrow_convolutions": "padded"}),
    "wide patches": Candidate({"wide_convolutions": "patches"}),
    "workers in turn": Candidate(problem={"strategy": "map"}),
    "workers unrolled": Candidate(_graphs("CONVOLUTION", mode="CONCURRENT"), {"strategy": "unrolled", "chunk": 4}),
    "pooling by comparing": Candidate({"pools_by_comparing": True}),
    "graphs with convolutions": Candidate(_graphs("CONVOLUTION")),
    "graphs with loops": Candidate(_graphs("CONVOLUTION", "WHILE")),
    "concurrent graphs": Candidate(_graphs("CONVOLUTION", mode="CONCURRENT")),
    "concurrent regions": Candidate(_graphs("CONVOLUTION", mode="CONCURRENT_REGIONS")),
    "8 steps for each test": Candidate(_graphs("CONVOLUTION") | {"steps_per_test": 8}),
    "top-k by sorting": Candidate({"longest_sorted": 2**31}),
    "stacked leaves": Candidate({"stacks_leaves": True}),
    "stacked leaves, top-k by sorting": Candidate({"stacks_leaves": True, "longest_sorted": 2**31}),
    "seeds in turn": Candidate(options={"seed_strategy": "loop"}),
    "cuDNN's attention": Candidate({"attention": "cudnn"}),
    "cuDNN's attention, targets by comparing": Candidate({"attention": "cudnn", "picks_by_comparing": True}),
    "cuDNN's attention, targets by comparing, matrices": Candidate(
        {"attention": "cudnn", "picks_by_comparing": True, "multiplies_matrices": True}
    ),
    "patches, pooling by comparing": Candidate({"convolutions": "patches", "pools_by_comparing": True}),
}

_FORMS = ("summed", "mapped", "patches", "narrow padded", "workers in turn")
_LAUNCHES = ("graphs with convolutions", "graphs with loops", "concurrent graphs", "8 steps for each test")
RACES: Mapping[Row, tuple[str, ...]] = {
    RESNET: (*_FORMS, "narrow patches", "workers unrolled", *_LAUNCHES, "concurrent regions"),
    GPT: (
        "summed",
        "cuDNN's attention",
        "cuDNN's attention, targets by comparing",
        "cuDNN's attention, targets by comparing, matrices",
    ),
    VGG: (*_FORMS, "narrow patches", "wide patches", "pooling by comparing"),
    RESNET._replace(method="top 1 %"): (
        "summed",
        "top-k by sorting",
        "stacked leaves",
        "stacked leaves, top-k by sorting",
    ),
    RESNET._replace(method="server", seeds=8): ("summed", "seeds in turn"),
    LENET: (*_FORMS, "pooling by comparing", *_LAUNCHES),
    Row("LeNet", "FedAvg", 100, 50, 16): ("summed", "patches", "narrow padded", "patches, pooling by comparing"),
}
"""{row: its candidates}."""

EVALUATED = Row("ResNet-20", "local SGD", 16, 256)
EVALUATIONS = {"one block": {"evaluated_bytes": 0}, "256 MiB of blocks": {"evaluated_bytes": 2**28}}
