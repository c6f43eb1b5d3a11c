"""Bad input raises a `TypeError` or `ValueError` of the library that names the argument and its value."""

import inspect
import math
import pathlib

import jax
import jax.numpy as jnp
import networkx
import numpy as np
import optax
import pytest
from expected_errors import refuses, rejects
from hypothesis import given, settings, strategies as st

from elastic_jax import (
    algorithms,
    barriers,
    base,
    clocks,
    compensations,
    compressors,
    crashes,
    deadlines,
    delays,
    drops,
    links,
    members,
    mixings,
    periods,
    reads,
    schedules,
    shares,
    topologies,
)
from elastic_jax._core import arguments, hints

pytestmark = pytest.mark.slow


VARIANTS = algorithms.variants()
NUMBERS_OR_NOT = st.one_of(
    st.integers(),
    st.floats(),
    st.booleans(),
    st.none(),
    st.text(max_size=3),
    st.fractions(),
    st.lists(st.integers()),
    st.sampled_from([10**400, -(10**400), np.float32(0.5), np.int64(3), math.nan, math.inf, 1j, np.ones(2)]),
)
NOT_A_PART = st.one_of(
    st.integers(),
    st.floats(),
    st.booleans(),
    st.text(max_size=3),
    st.lists(st.integers(), max_size=2),
    st.sampled_from([object(), {}, (), np.ones(2), clocks, print]),
)
ABOVE_ZERO = st.one_of(
    st.floats(max_value=0),
    st.sampled_from([math.nan, math.inf, 10**400]),
    st.integers(max_value=0),
    st.booleans(),
    st.text(max_size=3),
    st.lists(st.floats(), max_size=2),
    st.sampled_from([1j, np.ones(2)]),
)


def not_an_integer(low):
    return st.one_of(
        st.integers(max_value=low - 1),
        st.floats(),
        st.booleans(),
        st.text(max_size=3),
        st.sampled_from([np.ones(1), np.array([3, 4]), (), 2.0]),
    )


OUTSIDE_UNIT = st.one_of(
    st.floats(max_value=0, exclude_max=True),
    st.floats(min_value=1, exclude_min=True),
    st.sampled_from([math.nan, math.inf, -1, 2, 10**400, True, "0.5", None, 1j, np.ones(2)]),
)

BAD = {
    "num_workers": not_an_integer(1) | st.none(),
    "step_size": ABOVE_ZERO,
    "optimizer": NOT_A_PART,
    "compressor": NOT_A_PART,
    "delays": NOT_A_PART,
    "compensation": NOT_A_PART,
    "leaf_delays": not_an_integer(0),
    "num_stages": not_an_integer(1),
    "leaf_stages": st.integers() | st.text(max_size=3),
    "clock": NOT_A_PART,
    "link": NOT_A_PART,
    "schedule": NOT_A_PART,
    "deadline": NOT_A_PART,
    "penalty": ABOVE_ZERO,
    **dict.fromkeys(("num_awaited", "num_functions", "threshold", "batch_size"), not_an_integer(1)),
    **dict.fromkeys(("first_exchange", "first_group_exchange", "chunk_size"), not_an_integer(1)),
    "proximal": st.floats(max_value=0, exclude_max=True) | st.sampled_from([math.nan, math.inf, True, "0.5"]),
    "fragments": st.integers(1, 9) | st.sampled_from([[0, 2], {"": 1}, (), print]),
    "staleness_compensation": ABOVE_ZERO,
    "topology": NOT_A_PART | st.none(),
    "local_steps": not_an_integer(1) | st.none(),
    "consensus_step_size": ABOVE_ZERO | st.floats(min_value=2, exclude_min=True),
    "reference_step_size": ABOVE_ZERO | st.floats(min_value=1, exclude_min=True),
    "elasticity": ABOVE_ZERO | st.floats(min_value=1),
    "num_groups": not_an_integer(1) | st.integers(min_value=5),
    "num_sampled": not_an_integer(1) | st.integers(min_value=5),
    "max_missing": not_an_integer(0),
    "max_lost": not_an_integer(0),
    "max_delay": not_an_integer(0),
    "oracle": st.none() | st.integers() | st.text(max_size=3),
}
"""{parameter of `build`: values that it must reject}. For other parameters, the values depend on the default."""


def bad_values(parameter):
    """Return values that a parameter of `build` must reject, according to its name or the type of its default."""
    if parameter.name in BAD:
        return BAD[parameter.name]
    if parameter.name == "period" and parameter.default is None:  # or `local_epochs`
        return not_an_integer(1)
    if isinstance(parameter.default, bool):
        if "float" in str(parameter.annotation):  # a flag, or a fraction
            return st.sampled_from([math.nan, math.inf, 0, 0.0, -0.5, 1.01, 2, "0.5", None, 1j, np.ones(2)])
        return st.one_of(st.none(), st.integers(), st.text(max_size=3), st.floats())
    if isinstance(parameter.default, int):
        return not_an_integer(0) | st.none()
    if isinstance(parameter.default, float):
        return st.sampled_from([math.nan, math.inf, -math.inf, True, "0.5", None, -1.0])
    return NOT_A_PART


BUILD_PARAMETERS = [
    (module, parameter)
    for module in VARIANTS.values()
    for parameter in inspect.signature(module.build).parameters.values()
]


@pytest.mark.parametrize(
    ("module", "parameter"),
    BUILD_PARAMETERS,
    ids=[f"{module.__name__.rpartition('.')[2]}-{parameter.name}" for module, parameter in BUILD_PARAMETERS],
)
@settings(deadline=None, max_examples=25)
@given(data=st.data())
def test_build_rejects(module, parameter, data):
    """Every parameter of every `build` rejects bad values."""
    value = data.draw(bad_values(parameter))
    given_arguments = {"num_workers": 4, parameter.name: value}
    oracle = given_arguments.pop("oracle", print)
    rejects(parameter.name, value, module.build, oracle, **given_arguments)


@pytest.mark.parametrize("module", VARIANTS.values(), ids=VARIANTS)
def test_build_rejects_a_step_size_with_an_optimizer(module):
    """Only one of the two can determine the step size."""
    rejects("step_size", 0.1, module.build, print, num_workers=4, step_size=0.1, optimizer=optax.sgd(0.1))


@pytest.mark.parametrize(
    "params",
    [
        jnp.arange(3),
        1,
        [1.0, "a"],
        {"w": [1, 2.0]},
        np.array(["a"]),
        np.array([1.0], object),
        1j,
        object(),
        {},
        None,
    ],
    ids=lambda params: repr(params)[:20],
)
def test_anything_but_a_tree_of_floats_is_rejected_as_parameters(params):
    """The error says which leaf is not a floating-point array."""
    refuses(r"params.*floating-point", arguments.float_params, "params", params)


@pytest.mark.parametrize("module", VARIANTS.values(), ids=VARIANTS)
def test_init_checks_its_parameters(module):
    algorithm = module.build(print, num_workers=4)
    refuses(r"params.*floating-point", algorithm.init, jax.random.key(0), {"w": [1, 2.0]})


BARRIERS = (barriers.number, barriers.own_norm_sum, barriers.own_norm_squared, barriers.missing_norm)
READS = {reads.masks: "rate", reads.largest: "fraction"}

PARTS = (
    (compressors, "Compressor"),
    (compensations, "Compensation"),
    (delays, "DelayModel"),
    (clocks, "Clock"),
    (barriers, "Barrier"),
    (crashes, "CrashModel"),
    (members, "MemberModel"),
    (periods, "Period"),
    (deadlines, "Deadline"),
    (drops, "DropModel"),
    (reads, "ReadModel"),
    (topologies, "Topology"),
    (mixings, "Mixing"),
    (shares, "Shares"),
    (schedules, "Schedule"),
    (links, "Link"),
)
"""(module, class that its constructors return)."""

GRAPHS = (
    *[(make, {"num_workers": 4}) for make in (topologies.complete, topologies.ring, topologies.star)],
    *[(make, {"num_workers": 4}) for make in (topologies.hypercube, topologies.exponential)],
    (topologies.torus, {"num_rows": 2, "num_columns": 2}),
    (topologies.erdos_renyi, {"num_workers": 4, "rate": 1.0}),
    (topologies.from_networkx, {"graph": networkx.path_graph(3)}),
    (topologies.from_adjacency, {"adjacency": ~np.eye(3, dtype=bool)}),
)
PUSHES = (shares.directed_ring, shares.one_peer_exponential, shares.all_to_all, shares.random_peers)
AVERAGES = (mixings.around_ring, mixings.average, mixings.exponential, mixings.one_peer_exponential)

ASSIGNING = (schedules.pure, schedules.random, schedules.shuffled, schedules.shuffled_once)
TO_ALL = (schedules.k_sync, schedules.k_async, *ASSIGNING)
SCHEDULES = (*TO_ALL, schedules.k_batch_sync, schedules.k_batch_async, schedules.k_batch_fresh)
ENDS = {"inner": "outer", "outer": "inner"}
FILE = pathlib.Path(__file__)
TABLE = schedules.Round(*np.zeros((6, 3, 1), np.int32), np.ones(3, np.float32))
BELOW_ZERO = st.one_of(
    st.floats(max_value=0, exclude_max=True), st.sampled_from([math.nan, math.inf, True, "0.5", None, 1j, np.ones(2)])
)
NO_POSITIVE_NUMBERS = st.one_of(
    st.floats(), st.text(max_size=3), st.sampled_from([(), [], (1.0, 0.0), (1.0, -1.0), (1.0, "a"), [math.nan], None])
).filter(lambda value: value is not None)

PART_PARAMETERS = [
    (compressors.top_k, {"fraction": 0.5}, "fraction", ABOVE_ZERO | st.floats(min_value=1, exclude_min=True)),
    (compressors.top_k, {"fraction": 0.5}, "scope", NOT_A_PART),
    (compressors.top_k, {"fraction": 0.5}, "values", NOT_A_PART),
    (compressors.four_means, {}, "scope", NOT_A_PART),
    (compressors.random_k, {"fraction": 0.5}, "fraction", ABOVE_ZERO | st.integers(min_value=2)),
    (compressors.random_k, {"fraction": 0.5}, "is_scaled", st.integers() | st.none() | st.text(max_size=3)),
    (compressors.random_k, {"fraction": 0.5}, "scope", NOT_A_PART),
    (compressors.scaled_sign, {}, "scope", NOT_A_PART),
    (compressors.two_means, {}, "scope", NOT_A_PART),
    (compressors.sign_l2, {}, "scope", NOT_A_PART),
    (compressors.qsgd, {}, "num_levels", not_an_integer(1) | st.integers(min_value=2**23 + 1) | st.none()),
    (compressors.qsgd, {"num_levels": 4}, "scope", NOT_A_PART),
    (compressors.terngrad, {}, "scope", NOT_A_PART),
    (compressors.power, {}, "rank", not_an_integer(1)),
    (compressors.power, {"rank": 1}, "num_iterations", not_an_integer(1)),
    (compressors.power_sgd, {}, "rank", not_an_integer(1)),
    (compressors.power_sgd, {}, "min_compression_rate", ABOVE_ZERO | st.floats(max_value=1, exclude_max=True)),
    (compressors.chunk_top_k, {}, "k", not_an_integer(1)),
    (compressors.chunk_top_k, {"k": 1}, "chunk_size", not_an_integer(1)),
    (compressors.chunk_top_k, {"k": 1}, "values", NOT_A_PART),
    (compressors.powers_of_two, {}, "num_bits", not_an_integer(2) | st.integers(min_value=9) | st.none()),
    (compressors.powers_of_two, {}, "scope", NOT_A_PART),
    (compressors.lattice, {}, "num_levels", not_an_integer(3) | st.integers(min_value=2**16 + 1) | st.none()),
    (compressors.lattice, {}, "distance", ABOVE_ZERO),
    (compressors.lattice, {}, "margin", ABOVE_ZERO | st.floats(max_value=1, exclude_max=True) | st.none()),
    (compressors.lattice, {}, "rounding", NOT_A_PART),
    (compressors.lattice, {}, "is_rotated", st.integers() | st.none() | st.text(max_size=3)),
    (
        compressors.contracted,
        {},
        "compressor",
        NOT_A_PART | st.sampled_from([compressors.top_k(0.5), None]),
    ),
    (compensations.fixed, {}, "strength", ABOVE_ZERO),
    (compensations.adaptive, {}, "strength", ABOVE_ZERO),
    (compensations.adaptive, {}, "decay", OUTSIDE_UNIT | st.just(1.0)),
    (delays.constant, {}, "delay", not_an_integer(0)),
    (delays.uniform, {}, "max_delay", not_an_integer(0)),
    (delays.uniform, {"max_delay": 3}, "min_delay", not_an_integer(0) | st.integers(min_value=4)),
    (delays.geometric, {"max_delay": 3}, "mean", ABOVE_ZERO),
    (delays.geometric, {"mean": 1.0}, "max_delay", not_an_integer(0)),
    (delays.heavy_tailed, {"max_delay": 3}, "shape", ABOVE_ZERO),
    (delays.heavy_tailed, {"shape": 1.0}, "max_delay", not_an_integer(0)),
    (delays.alternating, {}, "max_delay", not_an_integer(0)),
    (delays.largest_late, {}, "max_delay", not_an_integer(0)),
    *[(make, {}, "fraction", OUTSIDE_UNIT) for make in BARRIERS],
    *[(make, {"fraction": 0.5}, name, NOT_A_PART) for make in BARRIERS for name in ("over", "order")],
    (barriers.everything, {}, "over", NOT_A_PART),
    (barriers.trace, {"recorded": [[[True]]]}, "over", NOT_A_PART),
    (crashes.random, {"rate": 0.1}, "max_crashes", not_an_integer(0)),
    (crashes.random, {"max_crashes": 1}, "rate", OUTSIDE_UNIT),
    (crashes.random, {"max_crashes": 1, "rate": 0.1}, "reach", OUTSIDE_UNIT),
    (crashes.worst, {}, "max_crashes", not_an_integer(0)),
    (crashes.worst, {"max_crashes": 1}, "at", not_an_integer(0)),
    (members.random, {"mean_absent": 9.0}, "mean_present", ABOVE_ZERO | st.floats(max_value=1, exclude_max=True)),
    (members.random, {"mean_present": 9.0}, "mean_absent", ABOVE_ZERO | st.floats(max_value=1, exclude_max=True)),
    (members.from_csv, {"path": FILE}, "num_workers", not_an_integer(1)),
    (members.from_csv, {"path": FILE, "num_workers": 2}, "step_seconds", ABOVE_ZERO),
    (periods.post_local, {"start": 9}, "period", not_an_integer(1)),
    (periods.post_local, {"period": 8}, "start", not_an_integer(0)),
    (schedules.k_batch_async, {"num_workers": 4}, "members", NOT_A_PART),
    (deadlines.uniform, {}, "rate", OUTSIDE_UNIT),
    (deadlines.after, {}, "seconds", ABOVE_ZERO | st.none()),
    (deadlines.after, {"seconds": 1.0}, "clock", NOT_A_PART),
    (drops.random, {}, "rate", OUTSIDE_UNIT | st.sampled_from([1, 1.0])),
    *[
        (make, {}, "max_delay", not_an_integer(0))
        for make in (reads.ages, reads.whole, reads.oldest, reads.alternating)
    ],
    *[(make, {name: 0.5}, "max_delay", not_an_integer(0)) for make, name in READS.items()],
    *[(make, {"max_delay": 2}, name, OUTSIDE_UNIT) for make, name in READS.items()],
    (clocks.exponential, {}, "mean", ABOVE_ZERO),
    (clocks.shifted_exponential, {}, "shift", BELOW_ZERO),
    (clocks.shifted_exponential, {}, "mean", ABOVE_ZERO),
    (clocks.constant, {}, "seconds", ABOVE_ZERO),
    (clocks.pareto, {}, "shape", ABOVE_ZERO),
    (clocks.uniform, {}, "low", BELOW_ZERO),
    (clocks.uniform, {"low": 0.5}, "high", ABOVE_ZERO | st.floats(max_value=0.5)),
    (clocks.weibull, {}, "shape", ABOVE_ZERO),
    (clocks.half_normal, {}, "scale", ABOVE_ZERO),
    (clocks.gamma, {}, "shape", ABOVE_ZERO),
    *[(make, {"shape": 2.0}, "scale", ABOVE_ZERO) for make in (clocks.pareto, clocks.weibull, clocks.gamma)],
    (clocks.hyperexponential, {"probabilities": (0.5, 0.5)}, "means", NO_POSITIVE_NUMBERS),
    (clocks.hyperexponential, {"means": (1.0, 2.0)}, "probabilities", NO_POSITIVE_NUMBERS),
    (clocks.in_a_row, {"number": 2}, "clock", NOT_A_PART),
    (clocks.in_a_row, {"clock": clocks.constant()}, "number", not_an_integer(1) | st.none()),
    (clocks.per_worker, {"speeds": (1.0, 2.0)}, "clock", NOT_A_PART),
    (clocks.per_worker, {"clock": clocks.constant()}, "speeds", NO_POSITIVE_NUMBERS),
    *[(make, {}, "num_workers", not_an_integer(1)) for make in SCHEDULES],
    *[(make, {"num_workers": 4}, "clock", NOT_A_PART) for make in SCHEDULES],
    *[(make, {"num_workers": 4}, "num_awaited", not_an_integer(1)) for make in SCHEDULES],
    *[(make, {"num_workers": 4}, "num_awaited", st.integers(min_value=5)) for make in TO_ALL],
    *[(make, {"num_workers": 4}, "num_jobs", not_an_integer(1)) for make in ASSIGNING],
    (schedules.replay, {"num_workers": 4}, "table", NOT_A_PART),
    (schedules.replay, {"table": TABLE}, "num_workers", not_an_integer(1)),
    (links.link, {}, "latency", BELOW_ZERO),
    (links.link, {}, "bandwidth", ABOVE_ZERO),
    (links.link, {}, "all_reduce", NOT_A_PART),
    (links.link, {}, "is_half_duplex", st.integers() | st.none() | st.text(max_size=3)),
    (links.over_tcp, {}, "bandwidth", ABOVE_ZERO | st.none()),
    (links.over_tcp, {"bandwidth": 1e9}, "latency", BELOW_ZERO.filter(lambda value: value is not None)),
    *[(links.groups, {other: links.link(), "group_size": 2}, name, NOT_A_PART) for name, other in ENDS.items()],
    (links.groups, {"inner": links.link(), "outer": links.link()}, "group_size", not_an_integer(1)),
    (links.from_csv, {"path": FILE}, "num_workers", not_an_integer(2)),
    (links.from_csv, {"path": FILE, "num_workers": 2}, "latency", BELOW_ZERO.filter(lambda value: value is not None)),
    (schedules.in_groups, {}, "num_workers", not_an_integer(1)),
    (schedules.in_groups, {"num_workers": 4}, "max_wait", BELOW_ZERO),
    (schedules.in_groups, {"num_workers": 4}, "clock", NOT_A_PART),
    (clocks.from_csv, {"path": FILE}, "num_workers", not_an_integer(1)),
    (schedules.from_csv, {"path": FILE}, "num_workers", not_an_integer(1)),
    (schedules.from_csv, {"path": FILE, "num_workers": 2}, "num_awaited", not_an_integer(1)),
    (topologies.complete, {}, "num_workers", not_an_integer(1)),
    (topologies.ring, {}, "num_workers", not_an_integer(1)),
    (topologies.star, {}, "num_workers", not_an_integer(1)),
    (topologies.hypercube, {}, "num_workers", not_an_integer(1) | st.sampled_from([3, 5, 6, 12])),
    (topologies.torus, {"num_columns": 2}, "num_rows", not_an_integer(1)),
    (topologies.torus, {"num_rows": 2}, "num_columns", not_an_integer(1)),
    (topologies.exponential, {}, "num_workers", not_an_integer(1)),
    (topologies.erdos_renyi, {"rate": 1.0}, "num_workers", not_an_integer(1)),
    (topologies.erdos_renyi, {"num_workers": 3}, "rate", OUTSIDE_UNIT),
    (topologies.erdos_renyi, {"num_workers": 3, "rate": 1.0}, "seed", not_an_integer(0)),
    (topologies.from_networkx, {}, "graph", NOT_A_PART),
    (topologies.lazy, {}, "topology", NOT_A_PART),
    (topologies.lazy, {"topology": topologies.ring(4)}, "share", OUTSIDE_UNIT | st.just(0.0)),
    *[(make, others, "weights", NOT_A_PART) for make, others in GRAPHS],
    *[(make, {}, "num_workers", not_an_integer(1)) for make in AVERAGES],
    *[(make, {}, "topology", NOT_A_PART) for make in (mixings.constant, mixings.pairs, mixings.matchings)],
    (mixings.elastic, {}, "num_workers", not_an_integer(1)),
    (mixings.elastic, {"num_workers": 4}, "elasticity", ABOVE_ZERO | st.floats(min_value=0.4)),
    (mixings.sampled, {"num_sampled": 1}, "num_workers", not_an_integer(1)),
    (mixings.sampled, {"num_workers": 4}, "num_sampled", not_an_integer(1) | st.integers(min_value=5)),
    (mixings.hierarchical, {"group_size": 2, "every": 2}, "num_groups", not_an_integer(1)),
    (mixings.hierarchical, {"num_groups": 2, "every": 2}, "group_size", not_an_integer(1)),
    (mixings.hierarchical, {"num_groups": 2, "group_size": 2}, "every", not_an_integer(1)),
    (mixings.matcha, {"budget": 0.5}, "topology", NOT_A_PART),
    (mixings.matcha, {"topology": topologies.ring(4)}, "budget", OUTSIDE_UNIT | st.just(0.0)),
    (
        mixings.matcha,
        {"topology": topologies.ring(4), "budget": 0.5},
        "optimal",
        st.none() | st.integers() | st.text(max_size=3),
    ),
    (mixings.communication, {}, "mixing", NOT_A_PART),
    (mixings.communication, {"mixing": mixings.average(4)}, "period", not_an_integer(1)),
    (mixings.communication, {"mixing": mixings.average(4)}, "is_sent_first", st.none() | st.integers()),
    *[(make, {}, "num_workers", not_an_integer(1)) for make in PUSHES],
    (shares.from_networkx, {}, "graph", NOT_A_PART),
    (shares.of_topology, {}, "topology", NOT_A_PART),
]


@pytest.mark.parametrize(
    ("make", "others", "name", "values"),
    PART_PARAMETERS,
    ids=[f"{make.__module__}.{make.__name__}-{name}" for make, _, name, _ in PART_PARAMETERS],
)
@settings(deadline=None, max_examples=25)
@given(data=st.data())
def test_parts_reject(make, others, name, values, data):
    """Every parameter of every part rejects bad values."""
    value = data.draw(values)
    rejects(name, value, make, **{**others, name: value})


def test_every_part_is_tested():
    """A new constructor of a part, or a new parameter of one, needs an entry in `PART_PARAMETERS`."""
    judged = {(make, name) for make, _, name, _ in PART_PARAMETERS}
    parts = [
        (module, function)
        for module, kind in PARTS
        for function in vars(module).values()
        if inspect.isfunction(function)
        and hints.of_result(function) == (getattr(module, kind),)
        and not function.__name__.startswith(("_", "check"))
    ]
    missing = [
        f"{function.__name__}-{name}"
        for _, function in parts
        for name in inspect.signature(function).parameters
        if (function, name) not in judged and name not in ("grid", "name", *TABLES)
    ]
    assert len(parts) >= 25
    assert not missing


TABLES = ("recorded", "adjacency", "matrix", "matrices", "times", "path")
"""Parameters that are tables of numbers or files with tables, which have their own tests.

The library itself provides the parameters `grid` and `name`.
"""


@pytest.mark.parametrize(
    ("make", "name"),
    [
        (topologies.from_adjacency, "adjacency"),
        (topologies.from_matrix, "matrix"),
        (mixings.cycle, "matrices"),
        (shares.from_matrix, "matrix"),
        (shares.cycle, "matrices"),
    ],
)
@pytest.mark.parametrize(
    "value", [3, None, True, "ab", [], {}, [1.0, 2.0], [[1.0, 2.0]], [["a"]], object(), [[math.nan]], [[], [1.0]]]
)
def test_a_matrix_is_square_and_finite(make, name, value):
    """For any other value, the library's own error begins with the argument."""
    refuses(rf"{name}(\[0\])?(\[0\])? (=|is) ", make, value)


@pytest.mark.parametrize("recorded", [[], [1, 2], [[0.5]], [[-1]], [["a"]], None, 3, [[[0.5]]], [[[[0]]]]])
def test_a_trace_is_a_table_of_delays(recorded):
    """A trace holds integers >= 0 of shape [num_steps, num_workers], or one per receiver and sender."""
    with pytest.raises((TypeError, ValueError), match=r"^recorded .*integers"):
        delays.trace(recorded)


def test_a_model_that_may_exceed_max_delay_is_rejected():
    """Delays are never clamped, since the buffer would have lost the view."""
    with pytest.raises(ValueError, match=r"^delays .* 5 .*max_delay = 4"):
        delays.check_fits(delays.uniform(5), max_delay=4, num_workers=2)
    with pytest.raises(ValueError, match=r"^delays .* 3 .*num_workers = 2"):
        delays.check_fits(delays.trace([[1, 2, 3]]), max_delay=None, num_workers=2)
    assert delays.check_fits(delays.uniform(5), max_delay=None, num_workers=2) == 5
    assert delays.check_fits(delays.uniform(5), max_delay=7, num_workers=2) == 7


def test_an_unknown_name_proposes_the_closest():
    """The error also lists all known names, or says where they are."""
    with pytest.raises(ValueError, match=r"'delayed_sgd'.*`elastic-jax list`"):
        algorithms.variant("delaid_sgd")
    with pytest.raises(ValueError, match=r"^scope = 'zzz' .*'leaf', 'chunk', 'model'$"):
        compressors.top_k(0.5, scope="zzz")


@settings(deadline=None)
@given(NUMBERS_OR_NOT)
def test_checks_return_what_is_valid_and_reject_the_rest(value):
    """A check either returns the same value as a plain Python number or raises. It never returns another number."""
    checks = {
        "integer": lambda: arguments.integer("x", value, low=-3, high=8),
        "real": lambda: arguments.real("x", value, above=-2.0, high=1e300),
        "fraction": lambda: arguments.fraction("x", value),
        "step_size": lambda: arguments.step_size("x", value),
        "flag": lambda: arguments.flag("x", value),
        "one_of": lambda: arguments.one_of("x", value, ["a", "bc"]),
    }
    for name, check in checks.items():
        try:
            result = check()
        except (TypeError, ValueError) as error:
            message = str(error)
        else:
            message = f"x = {value!r}"
            assert result == value or result == float(value)
            assert type(result) in (int, float, bool, str)
            assert {
                "integer": lambda x: -3 <= x <= 8,
                "fraction": lambda x: 0 < x <= 1,
                "real": lambda x: -2 < x <= 1e300,
                "step_size": lambda x: 0 < x < math.inf,
                "flag": lambda x: x in (True, False),
                "one_of": lambda x: x in ("a", "bc"),
            }[name](result)
        assert message.startswith(f"x = {value!r}"), (name, message)


def test_checks_accept_what_is_valid():
    """Negative control: a check that rejects everything would pass the tests above."""
    assert arguments.integer("x", np.int64(3), low=3, high=3) == 3
    assert arguments.real("x", 0, low=0.0) == 0.0
    assert arguments.fraction("x", 1) == 1.0
    assert arguments.step_size("x", 1e-300) == 1e-300
    schedule = optax.constant_schedule(0.1)
    assert arguments.step_size("x", schedule) is schedule
    assert arguments.flag("x", False) is False
    assert arguments.one_of("x", "a", ["a"]) == "a"
    assert arguments.instance("x", 1, int, "") == 1
    assert arguments.function("x", print, "") is print


def test_params_are_copied():
    """Donating the state never deletes the caller's arrays. A Python float is a valid parameter, too."""
    held = jnp.ones(3)
    copied = arguments.float_params("params", {"w": held, "b": 1.0})
    assert copied["w"].unsafe_buffer_pointer() != held.unsafe_buffer_pointer()
    assert copied["b"].dtype == jnp.result_type(float)
    assert arguments.float_params("params", held.astype(jnp.bfloat16)).dtype == jnp.bfloat16


def test_compressors_and_clocks_default_to_nothing_special():
    """None means the identity compressor and memoryless times.

    For a value of the wrong type, the error names a constructor.
    """
    assert compressors.check(None).bits(jnp.zeros(2, jnp.float32)) == 64
    assert clocks.check(None, num_workers=2).means(2).tolist() == [1.0, 1.0]
    with pytest.raises(TypeError, match=r"compressors\.top_k"):
        compressors.check(0.1)
    with pytest.raises(TypeError, match=r"clocks\.exponential"):
        clocks.check(1.0, num_workers=2)


def test_an_optimizer_is_made_from_a_step_size():
    """The step size defaults to 0.1. With an explicit optimiser it is unknown."""
    assert base.make_optimizer(None, None)[0] == 0.1
    assert base.make_optimizer(0.5, None)[0] == 0.5
    assert base.make_optimizer(None, optax.adam(0.1))[0] is None
    accumulating = optax.MultiSteps(optax.sgd(0.1), 4)
    assert base.make_optimizer(None, accumulating)[1] == accumulating.gradient_transformation()


def test_invalid_graphs():
    """The error names the problem: directed or parallel edges, no nodes, disconnected parts, or an edge to itself."""
    with pytest.raises(ValueError, match="undirected"):
        topologies.from_networkx(networkx.DiGraph([(0, 1)]))
    with pytest.raises(ValueError, match="parallel"):
        topologies.from_networkx(networkx.MultiGraph([(0, 1), (0, 1)]))
    with pytest.raises(ValueError, match="no nodes"):
        topologies.from_networkx(networkx.Graph())
    with pytest.raises(ValueError, match="2 parts"):
        topologies.from_networkx(networkx.Graph([(0, 1), (2, 3)]))
    with pytest.raises(ValueError, match=r"^graph = .* 1 to itself.* 1;"):
        topologies.from_networkx(networkx.Graph([(0, 1), (1, 1)]))


@pytest.mark.parametrize(
    ("make", "value", "message"),
    [
        (shares.from_matrix, [[1.5, 0.5], [-0.5, 0.5]], r"^matrix .*-0.5 .*\[1, 0\]"),
        (
            shares.from_matrix,
            [[0.5, 0.3], [0.5, 0.3]],
            r"^matrix .*column.* 1,.* 0.6;",
        ),
        (shares.from_matrix, [[0.0, 0.5], [1.0, 0.5]], r"^matrix .* 0 at \[0, 0\]"),
        (shares.from_matrix, [[1.0, 0.5], [0.0, 0.5]], r"^matrix = .* 2 parts .*strongly"),
        (shares.cycle, [np.eye(2), [[0.5, 0.0], [0.5, 1.0]]], "^matrices = .* 2 parts"),
        (shares.cycle, [np.eye(2), np.eye(3)], r"^matrices = 2 .*shapes .*same"),
        (shares.from_networkx, networkx.path_graph(3), r"^graph = .* Graph;.*directed"),
        (shares.from_networkx, networkx.MultiDiGraph([(0, 1), (1, 0)]), "^graph = .* without parallel edges"),
        (shares.from_networkx, networkx.DiGraph(), "^graph = .* has no nodes"),
        (shares.from_networkx, networkx.DiGraph([(0, 1)]), "^graph = .* has 2 parts"),
        (shares.of_topology, topologies.star(6, weights="best_constant"), r"^topology .*entry -"),
    ],
)
def test_invalid_shares(make, value, message):
    """The error names the problem: a negative share, lost mass, a worker that keeps nothing, or disconnected parts."""
    with pytest.raises(ValueError, match=message):
        make(value)


def test_a_wrong_part_gives_a_short_error_however_large_it_is():
    """If a matrix is given instead of a mixing, its numbers do not hide the expected type."""
    with pytest.raises(TypeError) as caught:
        mixings.check(topologies.ring(40).mixing_matrix, num_rows=40)
    message = str(caught.value)
    assert "\n" not in message
    assert len(message) < 400
    assert "a Mixing" in message


@pytest.mark.parametrize("value", ["  ", " a  b ", "\n \t", "x" * 150])
def test_an_error_shows_the_value_unchanged(value):
    """Blanks are kept, and the error stays on one line."""
    with pytest.raises(TypeError, match="be a function") as caught:
        arguments.function("oracle", value, "(x) -> y")
    assert str(caught.value).startswith(f"oracle = {value!r} is a str")
