"""Every size has a limit: a huge value is cheap, or is refused in one line that names argument, value and limit."""

import contextlib
import dataclasses
import inspect
import math
import pathlib
import re
import sys
from collections.abc import Sequence
from functools import partial
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from commands import exit_status
from expected_errors import HOME, refuses
from test_bad_commands import COMMANDS, Begun, begin, place  # noqa: F401  # a fixture
from wording import says

from elastic_jax import (
    algorithms,
    base,
    clocks,
    crashes,
    delays,
    devices,
    drops,
    members,
    metrics,
    mixings,
    optimizers,
    periods,
    planning,
    problems,
    reads,
    run,
    schedules,
    stability,
    stacked,
    topologies,
)
from elastic_jax._core import by_name, hints, limits, sparse_matrices, usual_names
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._io import text_blocks
from elastic_jax._metrics import timing
from elastic_jax.cli import _training
from elastic_jax.cli.flags import Distributed
from elastic_jax.planning import _horizon, _rows
from elastic_jax.problems import finite_sum, normalization, sequences
from elastic_jax.run import _launch

pytestmark = pytest.mark.slow


HUGE = (10**8, 10**9, 2**31 - 1, 2**31, 10**10, 10**20)
MEMORY = limits.Memory(10**9, "of this test")
OF_HOST = limits.host_memory
KEY = jax.random.key(0)
PARAMS = {"weight": jnp.ones((6, 10)), "bias": jnp.ones(40)}
CONSTANTS = base.Constants(smoothness=1.0, grad_variance=1.0, grad_second_moment=1.0, heterogeneity=1.0)
BUILDS = {name: algorithms.variant(name).build for name in [*algorithms.variants(), *usual_names.presets()]}


@pytest.fixture(autouse=True)
def little_memory(monkeypatch):
    """Let the library see 1 GB. On Linux, an allocation that it misses fails, instead of filling the machine."""
    monkeypatch.setattr(limits, "host_memory", lambda: MEMORY)
    if sys.platform != "linux":
        yield
        return
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    used = int(pathlib.Path("/proc/self/statm").read_text().split()[5]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_DATA, (used + 4 * 10**9 if soft == resource.RLIM_INFINITY else soft, hard))
    yield
    resource.setrlimit(resource.RLIMIT_DATA, (soft, hard))


def sizes_of(function):
    """Return the names of the arguments that may be an integer, or several."""
    sizes = {int, Sequence[int], tuple[int, ...]}
    return [name for name in inspect.signature(function).parameters if sizes & set(hints.of_argument(function, name))]


def assert_named(line, name, value):
    """Assert that a message is one line with the argument, its value and another number, the limit."""
    assert "\n" not in line, line
    assert name in line, line
    assert str(value) in line, line
    assert re.search(r"\d", line.replace(str(value), "")), line


def refusal(work, name, value):
    """Return the message with which the library refuses `work()`; None if it is done, or has begun."""
    try:
        work()
    except Begun:
        return None
    except (ValueError, TypeError) as error:
        line, trace = str(error), error.__traceback__
    else:
        return None
    while trace.tb_next:
        trace = trace.tb_next
    assert pathlib.Path(trace.tb_frame.f_code.co_filename).is_relative_to(HOME), line
    assert_named(line, name, value)
    return line


def oracle(keys, views, data, workers):
    """Return gradients that differ between workers."""
    grads = jax.tree.map(lambda leaf: jax.vmap(lambda row, i: row - i.astype(row.dtype))(leaf, workers), views)
    return jnp.zeros(workers.shape), grads


def seconds_of(algorithm):
    """Return the metric of simulated seconds, which keeps the messages that are on their way."""
    return {
        "seconds": metrics.total_seconds(1, clock=None if timing.find_clock_argument(algorithm) else clocks.constant())
    }


@pytest.fixture
def start(monkeypatch):
    """Return a function that traces the run and the bound of a variant, and asserts that the run would be small."""

    def small(layout, *_, **__):
        assert stacked.num_bytes(layout.state) * (layout.num_lanes or 1) < MEMORY.num_bytes
        assert layout.shapes.workers.size * stacked.num_bytes(PARAMS) < MEMORY.num_bytes
        raise Begun

    def start(build, **given):
        algorithm = build(oracle, **{"num_workers": 4, **given})
        with contextlib.suppress(Begun):
            run.run(algorithm, PARAMS, num_steps=3, key=KEY, metrics=seconds_of(algorithm))
        bound = algorithm.consistency_bound(CONSTANTS, PARAMS)
        assert bound is None or bound >= 0

    monkeypatch.setattr(_launch, "_create_loop", small)
    return start


def values_for(case):
    """Return the largest int32, a huge value below it and one above it; the name of the case seeds the draws."""
    random = np.random.default_rng(list(case.encode()))
    return HUGE[2], HUGE[random.integers(2)], HUGE[random.integers(3, 6)]


OF_VARIANTS = [f"{variant}-{name}" for variant, build in BUILDS.items() for name in sizes_of(build)]


@pytest.mark.parametrize("case", OF_VARIANTS)
def test_sizes_of_variants_and_presets(case, start):
    variant, name = case.split("-")
    for value in values_for(case):
        refusal(partial(start, BUILDS[variant], **{name: value}), name, value)


def constructors():
    """Yield (argument of `build`, constructor) for all parts that are made from numbers."""
    for argument, module in by_name.PARTS.items():
        for function in by_name.constructors_in(module).values():
            if module != "optax" and argument != "quantizer":
                required = [each.name for each in inspect.signature(function).parameters.values() if is_required(each)]
                if set(required) <= set(SMALL):
                    yield argument, function


def is_required(parameter):
    return parameter.default is parameter.empty


SMALL = {
    **dict.fromkeys(("num_rows", "num_columns", "num_groups", "group_size", "num_sampled", "every"), 2),
    **dict.fromkeys(("max_delay", "delay", "period", "start", "k", "rank", "number", "num_levels"), 3),
    **dict.fromkeys(("rate", "mean", "shape", "fraction"), 0.9),
    "num_workers": 4,
    "max_crashes": 1,
    "clock": clocks.constant(1.0),
}
"""Valid values for the required arguments of parts."""
OF_PARTS = {
    f"{argument}-{make.__name__}-{name}": (argument, make, name)
    for argument, make in constructors()
    for name in sizes_of(make)
}


@pytest.mark.parametrize("case", OF_PARTS)
def test_sizes_of_parts(case, start):
    """The part is given to the first variant that takes its kind."""
    argument, make, name = OF_PARTS[case]
    build = next(each for each in BUILDS.values() if argument in inspect.signature(each).parameters)
    given = {each.name: SMALL[each.name] for each in inspect.signature(make).parameters.values() if is_required(each)}

    def work(value):
        part = make(**given | {name: value})
        with contextlib.suppress(TypeError) if argument == "delays" else contextlib.nullcontext():
            start(build, **{argument: part})

    for value in values_for(case):
        refusal(partial(work, value), name, value)


PROBLEMS = {name: problems.problem(name).build for name in problems.names()}
PROBLEMS |= {make.__name__: make for make in (sequences.chain, sequences.copying)}
OF_PROBLEMS = [f"{problem}-{name}" for problem, build in PROBLEMS.items() for name in sizes_of(build)]


@pytest.mark.parametrize("case", OF_PROBLEMS)
def test_sizes_of_problems(case, monkeypatch):
    """Searches for minimisers and checks of models are left out: they come after the sizes, and take long."""
    problem, name = case.split("-")
    monkeypatch.setattr(finite_sum, "minimise_if_small", begin)
    monkeypatch.setattr(normalization, "check", lambda *_: None)
    monkeypatch.setattr(normalization, "has_batch_statistics", lambda *_: False)
    takes = inspect.signature(PROBLEMS[problem]).parameters
    given = {"num_workers": 2} if "num_workers" in takes else {}
    for value in values_for(case):
        size = (value,) if isinstance(takes[name].default, tuple) else value
        refusal(partial(PROBLEMS[problem], **given | {name: size}), name, value)


@pytest.mark.parametrize(
    ("problem", "name", "value"),
    [("mlp", "widths", (10**7,)), ("resnet", "width", 10**6), ("transformer", "hidden_width", 10**7)],
)
def test_a_model_that_is_too_large_has_shapes_but_no_parameters(problem, name, value):
    init = PROBLEMS[problem](num_workers=2, **{name: value}).init
    assert stacked.num_bytes(jax.eval_shape(init, KEY)) > MEMORY.num_bytes
    assert says(refusal(partial(init, KEY), name, value), "memory … the parameters")


LOCAL = partial(BUILDS["local_sgd"], oracle, num_workers=4)
RUN = {"params": PARAMS, "num_steps": 3, "key": KEY}
FUNCTIONS = {
    partial(run.run, LOCAL(), run_dir=None, **RUN): ("num_steps", "seeds", "chunk"),
    partial(run.sweep, LOCAL, over={"step_size": [0.1, 0.2]}, **RUN): ("num_steps", "seeds", "chunk"),
    partial(delays.record, delays.uniform(2), KEY, num_steps=2, num_workers=4): ("num_steps", "num_workers"),
    partial(drops.record, drops.random(0.5), KEY, num_steps=2, num_workers=4): ("num_steps", "num_workers"),
    partial(members.record, members.random(4, 2), KEY, num_steps=2, num_workers=9): ("num_steps", "num_workers"),
    partial(crashes.record, crashes.worst(1), KEY, num_steps=2, num_workers=9): ("num_steps", "num_workers"),
    partial(reads.record, reads.oldest(2), KEY, params=PARAMS): ("num_steps",),
    partial(schedules.record, schedules.k_async(4), KEY): ("num_rounds",),
    partial(mixings.measured_contraction, mixings.sampled(4, 2), key=KEY): ("num_draws",),
    partial(periods.averagings, 2): ("num_steps",),
    partial(metrics.curvature, None, 1): ("num_iterations",),
    partial(metrics.critical_batch_size, 1): ("batch_size",),
    partial(metrics.loss): ("every",),
    partial(optimizers.delayed_nesterov, 0.1): ("num_pushes",),
    partial(stability.largest_step_size, BUILDS["local_sgd"]): ("num_workers",),
    partial(devices.request_cpu_devices): ("num_devices",),
}


@pytest.mark.parametrize(
    ("function", "name"), [(function, name) for function, names in FUNCTIONS.items() for name in names]
)
def test_sizes_of_runs_records_and_metrics(function, name, start):
    for value in HUGE:
        refusal(partial(function, **{name: value}), name, value)


@pytest.mark.parametrize("part", [delays, drops, members, crashes, reads])
def test_a_record_names_a_key_that_is_a_number(part):
    [call] = [each for each in FUNCTIONS if each.func is part.record]
    with pytest.raises(TypeError, match=r"key = 0 .*typed"):
        part.record(call.args[0], 0, **call.keywords | {"num_steps": 2})


@pytest.mark.parametrize(
    ("part", "model", "size"),
    [(delays, delays.uniform(2), "40 GB"), (drops, drops.random(0.5), "10 GB"), (crashes, crashes.worst(1), "10 GB")],
)
def test_a_record_counts_every_pair_of_workers(part, model, size, start, monkeypatch):
    monkeypatch.setattr(base, "step_key", mock.Mock(side_effect=Begun))
    with pytest.raises(ValueError, match=rf"memory.*record.* {size};"):
        part.record(model, KEY, num_steps=10**4, num_workers=10**3)


@pytest.mark.parametrize(
    ("build", "given"),
    [
        ("delayed_sgd", {"max_delay": 10**5, "seeds": 10**3}),
        ("synchronous_sgd", {"num_workers": 10**4, "seeds": 10**3}),
        ("k_batch_sync_sgd", {"num_awaited": 10**7}),
        ("rennala_sgd", {"batch_size": 10**7}),
        ("outer_optimizer_sgd", {"period": 10**9, "overlap": 10**9 - 1}),
        ("gossip_sgd", {"num_workers": 10**4, "mixing": mixings.exponential}),
    ],
)
def test_products_of_sizes_name_their_factors(build, given, start):
    settings = {"num_workers": 4} | {name: value for name, value in given.items() if name != "seeds"}

    def train():
        algorithm = BUILDS[build](oracle, **settings)
        # "auto" would take a loop where only the batch is too large
        run.run(algorithm, **RUN, seeds=given.get("seeds"), seed_strategy="vmap", metrics=seconds_of(algorithm))

    with pytest.raises(ValueError, match=r"memory .* 1 GB \(of this test\)$") as caught:
        train()
    for name, value in given.items():
        assert callable(value) or f"{name} = {value}" in str(caught.value)


@pytest.mark.parametrize("share_schedule", [False, True])
def test_many_seeds_get_the_same_keys_from_one_program(share_schedule, monkeypatch):
    def given_to_lane(most):
        monkeypatch.setattr(_launch, "MAX_STACKED_KEYS", most)
        monkeypatch.setattr(_launch, "start_lane", started := mock.Mock(side_effect=Begun))
        with pytest.raises(Begun):
            run.sweep(LOCAL, over={"step_size": [0.1, 0.2]}, seeds=3, share_schedule=share_schedule, **RUN)
        return [jax.random.key_data(keys) for keys in started.call_args.args[2:4]]

    np.testing.assert_equal(*jax.device_get([given_to_lane(most) for most in (2, 3)]))


def test_a_sweep_counts_its_points_before_it_builds_them():
    refuses(r"over .*10{20} values of period; .* 100000", run.sweep, begin, over={"period": range(10**20)}, **RUN)
    refuses(
        r"over .*1000 values of a .*1000 values of b",
        run.sweep,
        begin,
        over=dict.fromkeys("ab", range(1000)),
        **RUN,
    )


NEVER = ("period", "global_period", "first_exchange", "warmup_steps", "threshold", "max_missing")
"""Arguments that a short run cannot tell from any other number of steps beyond its end."""


@pytest.mark.parametrize(
    "case", [case for case in OF_VARIANTS if case.endswith(tuple(f"-{name}" for name in NEVER)) and "_sgd-" in case]
)
def test_the_largest_value_means_never(case):
    """Sums and products of the largest value must not overflow."""
    variant, name = case.split("-")

    def trained(value):
        algorithm = BUILDS[variant](oracle, num_workers=4, **{name: value})

        def one(state, key):
            state, info = algorithm.step(key, state, ())
            return state, (info.views, info.bits_sent)

        return jit_fast_compile(
            lambda: jax.lax.scan(one, algorithm.init(KEY, jnp.ones(2)), jax.random.split(KEY, 9))[1]
        )()

    largest = 2**30 if name == "warmup_steps" else limits.LARGEST
    jax.tree.map(np.testing.assert_array_equal, trained(largest), trained(1023))  # the same remainders by 2^k


def test_a_period_that_changes_does_not_overflow():
    assert periods.averagings(periods.post_local(limits.LARGEST, start=2), 10) == [1, 2]


@pytest.mark.parametrize("number", [65, (65, 3, 70)])
def test_many_draws_in_a_row_are_a_loop_with_the_same_times(number, monkeypatch):
    draw = partial(clocks.in_a_row(clocks.exponential(), number).draw, KEY, *jnp.int32([[0, 1, 2], [4, 5, 6]]))
    looped = draw()
    assert len(jax.make_jaxpr(draw)().eqns) < 30
    monkeypatch.setattr(clocks, "_MOST_UNROLLED", 100)
    np.testing.assert_allclose(looped, draw(), rtol=1e-6)


FLAGS = [
    (command, f"--{field.name.replace('_', '-')}")
    for command, (flags, _) in COMMANDS.items()
    for field in dataclasses.fields(flags)
    # those of several processes would connect to them; the planner has its own limits
    if re.search(r"\bint\b", str(field.type)) and command != "plan"
    if not (issubclass(flags, Distributed) and field.name in ("num_processes", "process"))
    if field.name != "mean_of_last"  # its limit is the number of a finished run's measurements
]
WITH_EPOCHS = ["--algorithm", "local_sgd", "--problem", "mlp", "--data", "digits", "--measure", "test_accuracy"]
NEEDED = {
    ("train", "--num-rounds"): ["--algorithm", "local_sgd", "--problem", "quadratic"],
    ("train", "--measure-last-epochs"): WITH_EPOCHS,
    ("sweep", "--measure-last-epochs"): [
        *WITH_EPOCHS,
        "--algorithm",
        "local_sgd,gossip_sgd",
        "--over",
        "step_size=0.1",
    ],
}
"""The rest of the command, for flags that only some commands can have."""


@pytest.mark.parametrize(("command", "flag"), FLAGS)
def test_sizes_of_commands(command, flag, place, capsys, tmp_path):  # noqa: F811
    for value in values_for(command + flag):
        more = ["--run-dir", tmp_path / str(value)] * (command in ("train", "sweep"))
        more += ["--num-devices", 1] * (flag != "--num-devices" and command == "bench")  # JAX has started already
        with contextlib.suppress(Begun):
            given = NEEDED.get((command, flag), COMMANDS[command][1])
            status = exit_status(*command.split(), *given, *more, flag, value)
            line = capsys.readouterr().err.strip()
            assert status == 2, line
            assert_named(line.replace("_", "-"), flag.removeprefix("--").removeprefix("num-"), value)


@pytest.mark.parametrize("name", ["max_delay", "seed"])
def test_ranges_of_a_sweep(name, capsys):
    for value in HUGE:
        assert exit_status("sweep", *COMMANDS["sweep"][1], "--over", f"{name}=0:{value}") == 2
        assert_named(capsys.readouterr().err.strip(), name, value)


@pytest.mark.parametrize(
    "error", [MemoryError(), jax.errors.JaxRuntimeError("RESOURCE_EXHAUSTED: Out of memory\nmore")]
)
def test_what_no_estimate_foresaw_is_one_line_with_the_large_numbers(error, monkeypatch, capsys):
    monkeypatch.setattr(_training, "train", mock.Mock(side_effect=error))
    assert exit_status("train", *COMMANDS["train"][1], "--set", "step_size=0.00001", "max_delay=50000") == 2
    pattern = r"elastic-jax: .*memory.* --set max_delay=50000(: .*memory)?;.* 1 GB \(of this test\)\n"
    assert re.fullmatch(pattern, capsys.readouterr().err)


@pytest.mark.skipif(sys.platform != "linux", reason="reads files of Linux")
def test_the_memory_of_the_host_is_at_most_its_address_space(monkeypatch):
    assert 10**9 < OF_HOST().num_bytes < math.inf
    monkeypatch.setattr("resource.getrlimit", lambda _: (10**8, -1))
    assert re.match(r"0 GB .* 0\.1 GB .*ulimit -v", str(OF_HOST()))
    refuses(r"num_devices = 100: .*memory.*threads", devices.request_cpu_devices, 100)
    refuses(r"num_workers = 10000: .*memory.*mixing matrix", topologies.ring, 10_000)


def test_train_refuses_a_large_model_before_it_draws_the_parameters(capsys):
    model = ["--problem", "mlp", "--problem-set", "widths=[1000000]"]
    assert exit_status("train", "--algorithm", "local_sgd", *model) == 2
    assert re.match(r"elastic-jax: widths.0 = 1000000, .*parameters.*state", capsys.readouterr().err)


def test_the_page_states_the_limits_of_the_code():
    page = (HOME.parent / "docs" / "limits.md").read_text().partition("\n## Sizes\n")[2].partition("\n#")[0]
    stated = dict(re.findall(r"^\| (.*?) \| ([\d,]+|none) \|", page, re.MULTILINE))
    named = {", ".join(f"`{name}`" for name in names): most for names, most in limits.LIMITS.items()}
    others = {
        "any other integer, such as a period": limits.LARGEST,
        "`num_steps`": run.INIT - 1,
        "gradients of a worker in one step; delays drawn from a table": limits.MOST_IN_STEP,
        "workers of a graph": sparse_matrices.MOST_WORKERS,
        "iterations of `compressors.power`; `every` of `mixings.hierarchical`": limits.MOST_UNROLLED,
        "words of `sequences.chain`": limits.MOST_IN_CHAIN,
        "points of a sweep": limits.MOST_POINTS,
        "bytes of a table in a file, unpacked": text_blocks.MOST_BYTES,
        "steps times workers in a log of members": members.LONGEST,
        "`plan`: parameters": _rows.MOST_PARAMETERS,
        "`plan`: workers": planning.MOST_WORKERS,
        "`plan`: workers of variants with their own clock": math.isqrt(_horizon.MOST_WORK),
        "`plan`: workers that wait for single messages, as in gossip": _horizon.MOST_IN_GRAPH,
        "`plan`: steps of a period, a cycle of periods or a warm-up": planning.MOST_PERIOD,
        "`plan`: these steps times the workers, or their pairs": _horizon.MOST_WORK,
        "`plan`: workers times the steps that a message is in flight": _horizon.MOST_IN_FLIGHT,
    }
    assert stated == {what: "none" if most == math.inf else f"{most:,}" for what, most in (named | others).items()}
