"""The law of cost for every variant, and for each value of an argument with a variant that takes it."""

import inspect
import math
from functools import partial
from types import SimpleNamespace

import networkx
import numpy as np
import pytest

from elastic_jax import algorithms, clocks, compressors, laws, mixings, schedules, shares, topologies
from elastic_jax.laws.cases import PARTS, Case
from laws.cases import DEFAULTS, PRESETS, SINGLE, check_first, once_each

pytestmark = pytest.mark.slow


def _sparse(n):
    return topologies.from_networkx(networkx.random_regular_graph(4, n, seed=0))


USUAL = {
    "compressor=top 1 %, error_feedback=True": lambda _: {
        "compressor": compressors.top_k(0.01),
        "error_feedback": True,
    },
    "clock=a time each": lambda n: {"clock": clocks.recorded(np.linspace(1, 5, n)[:, None])},
    "schedule=random, 2 awaited": lambda n: {"schedule": schedules.random(n, num_awaited=2)},
    "num_sampled=10, worker_weights=a weight each": lambda n: {"num_sampled": 10, "worker_weights": range(1, n + 1)},
    "num_sampled=10, optimizer=momentum": lambda _: {"num_sampled": 10, "optimizer": PARTS["optimizer"]["momentum"]},
    "period=one each": lambda n: {"period": (1, 2, 4, 2) * (n // 4)},
    "mixing=a sparse graph": lambda n: {"mixing": mixings.constant(_sparse(n))},
    "mixing=exponential": lambda n: {"mixing": mixings.exponential(n)},
    "mixing=matchings": lambda n: {"mixing": mixings.matchings(topologies.ring(n))},
    "mixing=pairs of a ring": lambda n: {"mixing": mixings.pairs(topologies.ring(n))},
    "mixing=sampled": lambda n: {"mixing": mixings.sampled(n, 10)},
    "mixing=hierarchical": lambda n: {"mixing": mixings.hierarchical(n // 4, 4, every=3)},
    "topology=a sparse graph": lambda n: {"topology": _sparse(n)},
    "topology=torus": lambda n: {"topology": topologies.torus(math.isqrt(n), math.isqrt(n))},
    "shares=a sparse graph": lambda n: {"shares": shares.of_topology(_sparse(n))},
}
"""{label: the arguments for n workers}."""


def _build(module, given, oracle, *, num_workers, **more):
    arguments = given(max(num_workers, 16))
    if "optimizer" in arguments:
        more.pop("step_size", None)
    return module.build(oracle, num_workers=max(num_workers, 16), **arguments, **more)


def _usual():
    for label, given in USUAL.items():
        names = given(16).keys()
        for name, module in algorithms.variants().items():
            if names <= inspect.signature(module.build).parameters.keys():
                yield Case(f"{name}({label})", SimpleNamespace(build=partial(_build, module, given)))


IN_CI = ("asynchronous_elastic_averaging_sgd", "scaffold_sgd(num_sampled=2)", "fedbuff_sgd(members=random)")
"""A table that is read twice, one that is written once in a round, and one in which any row may be written."""


# Only with its defaults is every variant also checked with metrics.
@pytest.mark.parametrize("cases", once_each([*SINGLE, *_usual(), *PRESETS], always=DEFAULTS, in_ci=IN_CI))
def test_a_step_costs_what_its_active_workers_need(cases):
    check_first(laws.law_cost, cases)
