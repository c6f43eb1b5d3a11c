"""The value of every variant's B, from the formula in its docstring. The laws only show that it is large enough."""

import math

import numpy as np
import pytest

from elastic_jax import algorithms, base, mixings, topologies
from elastic_jax._core import by_name
from in_numpy.tiny import oracle

ALPHA, M, SIGMA, L = 0.01, 3.0, 0.2, 2.3
EYE, RING = np.eye(4), topologies.ring(4).mixing_matrix
LAZY = (EYE + RING) / 2
MEMORY = "compressor=top_k(0.84) error_feedback=True"
HELD = 0.4 / 0.6  # √γ/(1 - √γ)
APART = 2 * (1 - 1 / 4)  # the length of ū - u^i
STALE = math.sqrt(3 * 7)  # with exponential times, E s² = (n - 1)(2 n - 1)
FIRST = "period=3 first_exchange=5"


def summed(matrix, period=1, *, is_late=False):
    """Return how far the gradients of all earlier steps can move a worker from the mean, just before a mixing."""
    effects = [abs(np.linalg.matrix_power(matrix, k) - 1 / len(matrix))[0, :4].sum() for k in range(400)]
    return period * sum(effects) - (0 if is_late else effects[0])


def recurring(first, second, one_back, two_back):
    """Return the same if a gradient has the effects `first`, `second`, and then those of a linear recurrence."""
    effects = [first @ (EYE - 1 / 4), second @ (EYE - 1 / 4)]
    while len(effects) < 1000:
        effects.append((one_back @ effects[-1] - two_back @ effects[-2]) @ (EYE - 1 / 4))
    return np.abs(effects)[:, 0].sum()


def corrected(matrix, two_back, first):
    return recurring(first, 2 * matrix @ first - first, 2 * matrix, two_back)


FRESH = "synchronous data_parallel demo ef21 inexact_admm layerwise_straggler power k_sync k_batch_sync malenia rennala"
IN_UNITS_OF_M = {
    **dict.fromkeys(FRESH.split(), 0),
    f"synchronous {MEMORY}": HELD,
    "crash": 1 / 4,
    "crash crashes=worst(3) substitute=True": 2 * 3 / 4,
    "elastic_scheduling": 3 / 4,
    "elastic_scheduling substitute=True": APART,
    "elastic_scheduling barrier=missing_norm(0.3)": 0.3,
    "elastic_scheduling barrier=own_norm_sum(0.5)": 1,
    "elastic_scheduling barrier=everything()": 0,
    "lossy": math.sqrt(0.3 + 0.3**2) / 0.9 / 4,
    "lossy drops=alternating() substitute=True": 2 * 3 / 4,
    "lossy piggyback=False max_missing=5": 5 / 4,
    "lossy piggyback=False": None,
    "asynchronous": 3,
    f"asynchronous {MEMORY}": 3 + HELD,
    f"asynchronous {MEMORY} fifo=False": 3 * (1 + HELD) + HELD,
    "asynchronous drops=random(0.1) max_lost=5 substitute=True": 2 * (12 + 5) / 4,
    "asynchronous drops=random(0.1)": None,
    "delayed": 4,
    "delayed compensation=fixed()": None,
    "pipeline leaf_delays=3 prediction=0.5": 4.5,
    "shared_memory reads=ages(3)": 3,
    f"shared_memory reads=ages(3) {MEMORY}": 4 * HELD + 3 * (1 + HELD),
    **dict.fromkeys(("parameter_server", "ia2", "adasync", "delay_adaptive", "scheduled schedule=pure"), STALE),
    **{f"{name} link=link(0.1)": None for name in ("parameter_server", "ia2", "adasync", "adsaga", "k_async")},
    "adasync waiting=k_sync": 0,
    "k_async num_awaited=3": math.sqrt(5) / 3,
    "k_async num_awaited=2 clock=constant()": 1,
    "k_batch_async num_awaited=2": math.sqrt(3 / 4 * 25 / 16) / (7 / 16),
    "k_batch_async num_awaited=2 clock=constant()": 2,
    "adsaga": STALE + 3 + 1 / 16,
    "adsaga clock=constant() num_functions=2": 3 * 3 - 3 * 4 / 8,
    "fedbuff clock=constant() local_steps=2": 2 * 3 + 1,
    "fedbuff outer_optimizer=sgd(2.0)": None,
    "ringleader": 6,
    "ringmaster stops=True": 3,
    "ringmaster": None,
    "local": APART * 3,
    "local period=(2,3,2,3) worker_weights=(1,2,3,4)": 2 * 0.9 * 5,
    "local first_exchange=9 warmup_steps=2 group_size=2": 6,
    "local num_sampled=3": 2 * (4 / (1 - math.sqrt(1 / 3)) - 1),
    "clipped_local": APART * 3,
    f"clipped_local {FIRST} max_length=0.003": APART * 4 / 10,
    "cocod": APART * 7,
    "cocod first_exchange=6": APART * 9,
    f"cooperative {FIRST}": APART * 4,
    "elastic_averaging": summed(mixings.elastic(4).constant_matrix, 4),
    f"elastic_averaging {FIRST} combine_first=True": summed(mixings.elastic(4).constant_matrix, 5, is_late=True),
    f"federated_averaging {FIRST} num_sampled=3 worker_weights=(1,2,3,4)": 2 * (1 - 1 / 8) * 4,
    "federated_averaging proximal=200.0": APART * 3,
    "federated_averaging proximal=201.0": None,
    "hierarchical merge=0.2": (16 / 0.8 - 4) + APART * 3,
    "hierarchical group_optimizer=sgd(2.0)": None,
    "outer_optimizer overlap=2": APART * 5,
    "outer_optimizer merge=0.6": APART * 9,
    "overlap_local": 3 * (1 + 0.4 / 2) + 4 * APART * 0.4 / 0.6,
    "overlap_local anchor_decay=0.5": None,
    "scaffold": 2 * APART * 7,
    "scaffold num_sampled=2": None,
    "scaffold period=(1,2,3,4)": None,
    "normalized_averaging period=(1,2,3,6)": APART * 5,
    "scaffnew mean_period=1": 0,
    "sparta fraction=0.84": APART * HELD,
    **dict.fromkeys(("scaffnew", "asynchronous_elastic_averaging", "asynchronous_gossip", "swarm mode=lagged")),
    "gossip": summed(RING),
    f"gossip {FIRST} combine_first=True": summed(RING, 5, is_late=True),
    "gossip mixing=one_peer_exponential period=3": 2 * (2 * 3 - 1),
    "choco consensus_step_size=0.5 quantize_first=False": summed(LAZY, is_late=True),
    "choco compressor=top_k(0.5)": None,
    "decentlam momentum=0.5": recurring(RING, (RING + EYE / 2) @ RING, RING + EYE / 2, EYE / 2),
    "decentlam is_corrected=False": summed(RING) / 0.1,
    "exact_diffusion": corrected(LAZY, LAZY, LAZY),
    "exact_diffusion combine_first=True": corrected(LAZY, LAZY, EYE),
    "exact_diffusion period=2": None,
    "gradient_tracking": corrected(RING, RING @ RING, RING @ RING),
    "gradient_tracking order=half": corrected(RING, RING @ RING, RING),
    "lead": corrected(LAZY, LAZY, LAZY),
    "noloco momentum=0.0": 0.7 * 4 * 2 / (1 - math.sqrt(1 - 2 / 3 * (1 - 0.3**2))) + APART * 3,
    "noloco topology=ring": None,
    "push_sum shares=directed_ring": summed((EYE + np.roll(EYE, 1, axis=0)) / 2),
    "push_sum shares=directed_ring num_pushes=2": summed(
        np.linalg.matrix_power((EYE + np.roll(EYE, 1, axis=0)) / 2, 2)
    ),
    "quasi_global_momentum momentum=0.0": summed(RING),
    "quasi_global_momentum": None,
    "swarm local_steps=3": max(np.roots([1 / 3, -6, -9])) / 2 + 2,
    "swarm parallel=True": 2 * (2 / (1 - math.sqrt(1 / 3)) - 1),
}
"""{variant and arguments: B/M for four workers}."""
WITH_THE_SAME_DATA = {
    "crash substitute=True": 1.5 * SIGMA / 4,
    "lossy substitute=True max_missing=5": 1.5 * SIGMA * 5 / 4,
    "asynchronous substitute=True": 1.5 * SIGMA * 3,
    "asynchronous substitute=True delays=constant(12)": 2 * 9 * M,  # 6 α L K/n is above 1
    "elastic_scheduling substitute=True": 1.5 * SIGMA * 3 / 4,
    "elastic_scheduling substitute=True barrier=own_norm_sum(0.5)": SIGMA * math.sqrt(9 / 8 * 3 / 4),
    "elastic_scheduling barrier=own_norm_squared(0.84)": 0.4 * M + math.hypot(SIGMA * 0.75**0.5, APART * L * ALPHA * M),
}
"""{variant and arguments: B if σ and L are known too}."""


def constant(setting, **known):
    name, *assignments = setting.split()
    build = algorithms.variant(f"{name}_sgd").build
    algorithm = build(
        oracle, num_workers=4, step_size=ALPHA, **by_name.assignments(assignments, flag="--set", of=[build])
    )
    bound = algorithm.consistency_bound(base.Constants(grad_second_moment=M**2, **known), np.zeros(100))
    return bound and math.sqrt(bound) / ALPHA


@pytest.mark.parametrize(("setting", "factor"), IN_UNITS_OF_M.items(), ids=IN_UNITS_OF_M)
def test_b_in_units_of_m(setting, factor):
    assert constant(setting) == pytest.approx(factor and factor * M)


@pytest.mark.parametrize(("setting", "expected"), WITH_THE_SAME_DATA.items(), ids=WITH_THE_SAME_DATA)
def test_b_for_workers_with_the_same_data(setting, expected):
    known = {"grad_variance": SIGMA**2, "smoothness": L}
    assert constant(setting, **known, heterogeneity=0.0) == pytest.approx(expected)
    assert constant(setting, **known, heterogeneity=0.1) == constant(setting)


@pytest.mark.parametrize(
    ("setting", "missing"), [("crash", 1 / 4), ("lossy max_missing=5", 5 / 4), ("asynchronous", 3)]
)
def test_the_bound_for_the_same_data_needs_a_small_step_size(setting, missing):
    """6 α L K/n <= 1."""
    setting, largest = f"{setting} substitute=True", 1 / (6 * ALPHA * missing)
    known = {"grad_variance": SIGMA**2, "heterogeneity": 0.0}
    below, above = (constant(setting, smoothness=factor * largest, **known) for factor in (0.99, 1.01))
    assert below < above == constant(setting)


def test_every_variant_has_a_value():
    assert {f"{setting.split()[0]}_sgd" for setting in IN_UNITS_OF_M} == set(algorithms.variants())
