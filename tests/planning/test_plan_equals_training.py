"""The law of the planner: it gives the seconds that a long run measures, and the closed form where there is one."""

import inspect
import itertools
import zlib
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from wording import says

from elastic_jax import (
    algorithms,
    clocks,
    compressors,
    crashes,
    deadlines,
    links,
    members,
    metrics,
    mixings,
    planning,
    run,
    schedules,
)
from elastic_jax._core import usual_names
from elastic_jax.planning import _simulation

pytestmark = pytest.mark.slow


N = 4
PARAMS = [jnp.zeros((4, 4), jnp.float32)] * 3
METHODS = [
    *algorithms.variants(),
    *(
        pytest.param(name, marks=() if name in ("ddp", "fedadam") else pytest.mark.full)
        for name in usual_names.presets()
    ),
]
"""Every variant, and some presets: the planner knows a preset only as a call of its variant."""
LOG = np.random.default_rng(0).uniform(0.5, 1.5, (N, 6000))
LOG[2, 4500:] *= 3
"""Step times of a job in which a worker slows down late."""
INPUTS = {
    "log": {"clock": clocks.recorded(LOG[:, ::20])},
    "random times": {"clock": clocks.per_worker(clocks.gamma(4, 0.25), (1, 1, 0.5, 2))},
    "groups": {"link": links.groups(links.link(0.01, 1e5), links.link(0.2, 300.0), 2)},
    "compressor": {"compressor": compressors.top_k(0.25)},
    "overlap": {"overlap": 1},
    "fragments": {"num_fragments": 2},
    "members": {"members": members.random(12, 6)},
    "period": {"period": 8},
    "sample": {"num_sampled": 2},
    "warm-up": {"warmup_steps": 5000},
}
CLUSTER = {"clock": clocks.constant(1.0), "link": links.link(0.1, 1000.0)}
NUM_STEPS = 30_000


def oracle(keys, views, data, workers):
    return jnp.ones(workers.shape, jnp.float32), jax.tree.map(jnp.zeros_like, views)


def takes(name):
    return inspect.signature(algorithms.variant(name).build).parameters


def built(name, clock, link, **bound):
    """Return a method, and what `metrics.total_seconds` needs for it."""
    times = {"clock": clock, "link": link}
    if "schedule" in takes(name):
        bound, times = {"schedule": schedules.pure(N, clock=clock), **bound}, {"link": link}
    own = {argument: value for argument, value in times.items() if argument in takes(name)}
    return algorithms.variant(name).build(oracle, num_workers=N, **bound, **own), {} if own else times


def trained(name, folder=None, num_steps=NUM_STEPS, **given):
    """Return the seconds per step of a run, after its first fifth."""
    algorithm, times = built(name, **given)
    measured = {"seconds": metrics.total_seconds(num_steps // 5, **times)}
    common = {"key": jax.random.key(1), "metrics": measured, "progress": False, "run_dir": folder}
    steps, seconds = run.run(algorithm, PARAMS, (), num_steps=num_steps, **common).history["seconds"]
    return (seconds[-1] - seconds[1]) / (steps[-1] - steps[1])


def planned(name, clock, link=None, *, num_workers=N, **bound):
    bound = {"schedule": schedules.pure(N), **bound} if "schedule" in takes(name) else bound
    (row,) = planning.plan(name, num_workers=num_workers, params=PARAMS, clock=clock, link=link, bound=bound)
    shares = row.compute_share, row.straggler_share, row.latency_share, row.bandwidth_share
    assert all(0 <= share <= 1 for share in shares)
    return row


def two_inputs(name, seed):
    """Return a random pair of inputs with which a method can be built."""
    pairs = [{**CLUSTER, **first, **second} for first, second in itertools.combinations(INPUTS.values(), 2)]
    for place in np.random.default_rng([zlib.crc32(name.encode()), seed]).permutation(len(pairs)):
        try:
            built(name, **pairs[place])
        except (TypeError, ValueError):
            continue
        return pairs[place]
    raise AssertionError(name)


@pytest.mark.parametrize("name", METHODS)
def test_a_plan_of_a_run_gives_the_seconds_that_the_run_measures(name, tmp_path):
    given = two_inputs(name, 0)
    seconds = trained(name, tmp_path, **given)
    row = planning.plan_run(run.read(tmp_path), num_workers=N, params=PARAMS, clock=given["clock"], link=given["link"])
    assert row.seconds_per_step == pytest.approx(seconds, rel=0.02)
    assert 0 < row.compute_share <= 1


@pytest.mark.parametrize("name", ["streaming_diloco", "hierarchical_averaging", "scheduled_sgd"])
def test_a_plan_of_a_name_does_so_too(name):
    given = two_inputs(name, 1)
    assert planned(name, **given).seconds_per_step == pytest.approx(trained(name, **given), rel=0.02)


# Closed forms.

S = 32.0 * 48
INNER, OUTER = links.link(0.001, 1e6), links.link(0.1, 1e3)
GROUPS = links.groups(INNER, OUTER, 4)


def ring(link, m, bits=S):
    return 2 * (m - 1) * link.latency + 2 * (m - 1) / m * bits / link.bandwidth


HALF = compressors.top_k(0.5)
FORMS = {
    "two levels": ("hierarchical_sgd", GROUPS, {"global_period": 2000}, ring(INNER, 4) / 4 + ring(OUTER, 2) / 8000),
    "two levels on one link": ("hierarchical_sgd", OUTER, {}, ring(OUTER, 4) / 4 + ring(OUTER, 2) / 16),
    "a group on two machines": ("hierarchical_sgd", GROUPS, {"num_groups": 1}, (ring(INNER, 4) + ring(OUTER, 2)) / 4),
    "PyTorch's two levels": (
        "hierarchical_averaging",
        GROUPS,
        {"group_size": 4},
        ring(INNER, 4) / 2 + ring(OUTER, 2) / 8,
    ),
    "gradients in groups": (
        "post_local_sgd",
        GROUPS,
        {"group_size": 4},
        ring(INNER, 4) + (ring(INNER, 4) + ring(OUTER, 2)) / 4,
    ),
    "a gather on one machine": (
        "synchronous_sgd",
        links.groups(INNER, OUTER, 8),
        {"compressor": HALF},
        7 * INNER.seconds(HALF.bits(PARAMS)),
    ),
    "a gather on two": ("synchronous_sgd", GROUPS, {"compressor": HALF}, 7 * OUTER.seconds(HALF.bits(PARAMS))),
    "gossip on one machine": ("gossip_sgd", links.groups(INNER, OUTER, 8), {}, INNER.seconds(2 * S)),
    "gossip on two": ("gossip_sgd", GROUPS, {}, OUTER.seconds(2 * S)),
    "a shared uplink": (
        "gossip_sgd",
        GROUPS,
        {"mixing": mixings.cycle([(np.eye(8) + np.roll(np.eye(8), 4, 0)) / 2])},
        OUTER.seconds(4 * S),
    ),
    "one of each machine": (
        "local_sgd",
        GROUPS,
        {"members": members.trace([[1, 0, 0, 0, 1, 0, 0, 0]])},
        ring(OUTER, 2) / 4,
    ),
    "an overlap": ("outer_optimizer_sgd", OUTER, {"period": 10, "overlap": 2}, (ring(OUTER, 8) - 2) / 10),
    "a round in flight": ("cocod_sgd", links.link(5000.0), {"period": 30_000}, (70_000 - 30_000) / 30_000),
    "states of Adam": (
        "local_sgd",
        OUTER,
        {"optimizer": optax.adam(0.1), "opt_states_at_averaging": "averaged"},
        ring(OUTER, 8, 3 * S) / 4,
    ),
    "late crashes": ("crash_sgd", OUTER, {"crashes": crashes.worst(3, at=20_000)}, ring(OUTER, 5)),
    "a late absence": (
        "local_sgd",
        OUTER,
        {"period": 1, "members": members.trace([[1] * 8] * 6000 + [[1, 1] + [0] * 6] * 18_000)},
        ring(OUTER, 8) / 4 + 3 * ring(OUTER, 2) / 4,
    ),
}


@pytest.mark.parametrize("form", FORMS)
def test_a_plan_gives_the_closed_form(form):
    name, link, bound, waiting = FORMS[form]
    row = planned(name, clocks.constant(1.0), link, num_workers=8, **bound)
    assert row.seconds_per_step - 1 == pytest.approx(waiting, rel=1e-4)


@pytest.mark.ci
def test_all_of_a_log_counts_and_its_slow_worker_is_named():
    row = planned("synchronous_sgd", clocks.recorded(LOG))
    assert row.seconds_per_step == pytest.approx(LOG.max(axis=0).mean(), rel=1e-6)
    assert row.compute_share == pytest.approx(LOG.mean() / LOG.max(axis=0).mean(), rel=1e-6)
    assert (row.slowest_worker, row.standard_error) == (2, 0)
    alone = planned("parameter_server_sgd", clocks.recorded(LOG), links.link(0.25))
    assert alone.seconds_per_step == pytest.approx(1 / np.sum(1 / (LOG.mean(axis=1) + 0.5)), rel=0.005)
    assert alone.compute_share == pytest.approx(np.mean(LOG.mean(axis=1) / (LOG.mean(axis=1) + 0.5)), rel=0.005)


def test_a_log_that_is_too_long_is_sampled_all_over(monkeypatch):
    monkeypatch.setattr(_simulation, "_WORK_OF_LOG", 0)
    row = planned("synchronous_sgd", clocks.recorded(LOG))
    assert row.seconds_per_step == pytest.approx(LOG.max(axis=0).mean(), rel=0.01)
    assert "Stretches" in row.remarks[0]


@pytest.mark.parametrize(
    ("name", "clock", "link", "bound", "seconds"),
    [
        ("scaffnew_sgd", clocks.constant(1.0), links.link(100.0), {"mean_period": 600.0}, 2.0),
        ("synchronous_sgd", clocks.hyperexponential((1.0, 5000.0), (0.9999, 0.0001)), None, {}, 25 / 12 + 2),
        ("synchronous_sgd", clocks.exponential(), None, {}, 25 / 12),
        ("parameter_server_sgd", clocks.exponential(), links.link(0.5), {}, 0.5),
    ],
)
def test_the_standard_error_covers_the_distance_from_the_mean(name, clock, link, bound, seconds):
    row = planned(name, clock, link, **bound)
    assert abs(row.seconds_per_step - seconds) <= 4 * row.standard_error <= 0.25 * seconds


def test_many_asynchronous_workers_are_past_their_start():
    row = planned("parameter_server_sgd", clocks.constant(1.0), links.link(0.5), num_workers=3000)
    assert (row.seconds_per_round, row.compute_share) == pytest.approx((2, 0.5), rel=1e-3)


@pytest.mark.each_value_once
@pytest.mark.parametrize("clock", [clocks.per_worker(clocks.constant(), (1, 1, 1, 0.1)), clocks.pareto(1.5)])
@pytest.mark.parametrize("name", ["k_sync_sgd", "k_async_sgd", "rennala_sgd"])
def test_fast_workers_and_cancelled_gradients_keep_a_share_below_one(name, clock):
    assert planned(name, clock, links.link(0.1)).compute_share < 0.99


def test_the_causes_of_waiting_are_told_apart():
    row = planned("synchronous_sgd", clocks.constant(1.0), OUTER)
    assert row.latency_share == pytest.approx(0.6 / row.seconds_per_step)
    assert row.bandwidth_share == pytest.approx(1.5 * S / 1e3 / row.seconds_per_step)
    assert (row.straggler_share, row.slowest_worker) == (0, None)


def test_a_deadline_gets_the_clock_of_the_plan():
    late = {"deadline": deadlines.after(1.5), "is_corrected": False}
    row = planned("layerwise_straggler_sgd", clocks.constant(2.0), links.link(0.5), **late)
    assert row.seconds_per_step == pytest.approx(4.5)
    with pytest.raises(ValueError, match=r"clock.*schedule="):
        planned("scheduled_sgd", clocks.constant(), schedule=schedules.pure(N, clock=clocks.constant()))


# The size of a model.

sized = partial(planning.plan, num_workers=N, clock=clocks.constant(1.0))


@pytest.mark.parametrize("name", METHODS)
def test_a_model_may_have_more_parameters_than_int32_counts(name):
    (row,) = sized(name, num_parameters=7e9, link=links.link(0.0, 1e9))
    assert row.seconds_per_round > 1 or "no effect" in " ".join(row.remarks)
    assert row.bits_per_step > 1e6


def test_what_one_vector_assumes_is_said():
    power, streamed, plain = sized(["power_sgd", "streaming_diloco", "diloco"], num_parameters=10**8)
    assert "buffers" in sized("local_sgd", params=PARAMS, buffer_bytes=8)[0].remarks[0]
    assert says(power.remarks[0], "depend … layers")
    assert "equal size" in streamed.remarks[0]
    assert (streamed.bits_per_step, plain.remarks) == (pytest.approx(32e8 / 100), ())


# Periods.

SETTINGS = {"num_workers": N, "params": PARAMS, "clock": clocks.constant(1.0), "link": links.link(10.0)}


@pytest.mark.parametrize(
    ("name", "bound", "period"),
    [
        ("outer_optimizer_sgd", {"overlap": 4}, 57),
        ("outer_optimizer_sgd", {"overlap": 70}, 71),
        ("outer_optimizer_sgd", {"num_fragments": 3, "period": 5}, 181),
        ("hierarchical_averaging", {"global_period": 200}, 25),
    ],
)
def test_the_smallest_period_fits_the_other_arguments(name, bound, period):
    """An all-reduce of four workers takes 60 s, and one of two 20 s."""
    assert planning.smallest_period(0.501, name, bound=bound, **SETTINGS) == period


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"clock": clocks.recorded([[1.0], [1.0], [3.0], [1.0]]), "link": None}, "rank 2 is slower"),
        ({"most": 16}, "latency … period 16, … 21.1%"),
        ({"bound": {"num_sampled": 2}}, "only some"),
    ],
)
def test_no_period_comes_with_its_reason(changes, reason):
    found = planning.period_for(0.9, "fedavg" if "bound" in changes else "local_sgd", **{**SETTINGS, **changes})
    assert found.period is None
    assert says(found.reason, reason)


# Inputs that are given twice, and limits.


@pytest.mark.parametrize(
    ("name", "given", "message"),
    [
        ("local_sgd", {"periods": (8,), "bound": {"period": 4}}, "period = 4 is given besides"),
        ("asgd", {"bound": {"clock": clocks.constant()}}, r"^clock .*whole plan"),
    ],
)
def test_an_input_that_is_given_twice_is_refused(name, given, message):
    with pytest.raises(ValueError, match=message):
        planning.plan(name, **SETTINGS, **given)


@pytest.mark.parametrize(
    ("name", "given", "message"),
    [
        ("local_sgd", {"periods": (10**8,)}, r"^period = 100000000 .* \[1, 10000000\]"),
        ("local_sgd", {"num_workers": 10**7}, r"^num_workers = 10000000 .* \[1, 1000000\]"),
        ("local_sgd", {"periods": (10**7,), "num_workers": 10**4}, "^period of local_sgd: .* at most 1000000$"),
        ("local_sgd", {"bound": {"warmup_steps": 10**9}}, "^warmup_steps of local_sgd: "),
        ("hierarchical_sgd", {"bound": {"period": 10**4, "global_period": 10**4}}, "period together of hier"),
        ("cocod_sgd", {"periods": (10**7,)}, r"period, overlap or delay.*cocod_sgd .* 1048575"),
        ("asgd", {"num_workers": 10**6}, r"^num_workers = 1000000 .* asgd; .* 100000$"),
        ("gossip_sgd", {"num_workers": 30_000}, r"^num_workers = 30000 .* gossip_sgd; .* 4096$"),
    ],
)
def test_a_plan_past_a_limit_is_refused(name, given, message):
    with pytest.raises(ValueError, match=message):
        planning.plan(name, **{**SETTINGS, **given})
