"""Find performance cliffs by comparing common jobs with jobs that need as much work.

Many clients, several seeds or a metric should not cost more than they need. Each case
measures two jobs alternately, through the public functions and commands, and bounds the
ratio of their medians.

What the rows measure:

- A step is timed in the second chunk of `run.run`, so without compilation. With seeds,
  its time is divided by their number.
- The memory of an objective is the bytes of the shards on the device, plus the
  temporaries of the compiled objective.
- Peak memory is the largest resident size of a new process that builds the problem and
  takes 8 steps on the CPU.
- Compiling is the wall time of a run of one step, in a new process without a cache.
"""

import multiprocessing
import re
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from elastic_jax import algorithms, base, compressors, data, delays, metrics, mixings, oracles, run, stacked, topologies
from elastic_jax.benchmarks import _first_results, _own_loop, timing
from elastic_jax.problems import supervised
from proofs_check import live

SMALL = (64, 128, 10)
"""Widths of a perceptron with 9,610 parameters."""
DEEP = (64, 280, 280, 10)
"""Widths of a perceptron with 99,690 parameters."""
WIDE = (784, 128, 10)
"""Widths of a perceptron with 101,770 parameters."""
MANY_LEAVES = (64, *[44] * 49, 10)
"""Widths of a perceptron with 100 leaves and 98,350 parameters."""
ENTRY_WISE = (100_000,)
"""No layers, but one vector, whose loss is a sum over its entries."""
PLAN = "plan --algorithm local_sgd,gossip_sgd --num-parameters 31M --bandwidth 1Gbit --step-seconds 25ms"
MOST_PROCESSES = 3
"""Rounds of a case that starts a process for each measurement, which takes seconds."""


class Job(NamedTuple):
    """One side of a ratio."""

    variant: str = "synchronous_sgd"
    num_workers: int = 8
    widths: tuple[int, ...] = DEEP
    arguments: Mapping[str, Any] = {}
    """Arguments of the variant's `build`."""
    mixing: Callable[[int], mixings.Mixing] | None = None
    """Makes one more argument, from the number of workers."""
    chunk: int = 200
    """Steps that are timed at once; a multiple of the variant's period."""
    seeds: int | None = None
    metric: Callable[..., metrics.Metric] | None = None
    """`metric(algorithm, params, problem)`."""
    is_host_fed: bool = False
    batch_size: int = 32
    num_examples: int | None = None
    """Examples of all workers; by default a batch for each, and at least 2,048."""
    alpha: float | None = None
    """Concentration of a Dirichlet split; None for equal shards."""


class Meter(NamedTuple):
    """A way to measure a job."""

    prepare: Callable[[Job], Callable[[], float]]
    """Returns a function that measures the job once."""
    unit: str
    most_rounds: int = sys.maxsize


class Case(NamedTuple):
    """A job, the job that it is compared with, and the largest ratio that is promised."""

    name: str
    against: str
    limit: float
    meter: Meter
    job: Job
    changes: Mapping[str, Any]
    """The fields in which the other job differs."""


class Row(NamedTuple):
    """The medians of a case, in `unit`; `ratio` is `value` over `baseline`."""

    name: str
    against: str
    value: float
    baseline: float
    unit: str
    ratio: float
    limit: float
    is_met: bool


def choose(name: str, words: Sequence[str], cases: Sequence[Any]) -> list[Any]:
    """Return the cases whose names contain one of the words, ignoring letter case.

    Without words, return all cases.

    Raises:
        ValueError: if a word does not occur in any name. The message calls the argument
            `name`.
    """
    for word in words:
        if not any(word.lower() in case.name.lower() for case in cases):
            subjects = ", ".join(dict.fromkeys(re.split("[:,]", case.name)[0] for case in cases))
            raise ValueError(f"{name} = {word!r} is in the name of no case; the names begin with {subjects}")
    return [case for case in cases if any(word.lower() in case.name.lower() for word in words or ("",))]


def measure(case: Case, num_rounds: int) -> Row:
    """Measure both jobs of a case alternately.

    Each job is measured `num_rounds` >= 1 times, or as often as its meter allows.
    """
    sides = [case.meter.prepare(job) for job in (case.job, case.job._replace(**case.changes))]
    value, baseline = timing.medians_in_turn(sides, min(num_rounds, case.meter.most_rounds))
    ratio = value / baseline
    return Row(case.name, case.against, value, baseline, case.meter.unit, ratio, case.limit, ratio <= case.limit)


def _loss(params: Sequence[tuple[Array, Array]], batch: tuple[Array, Array]) -> Array:
    hidden, labels = batch
    for number, (kernel, bias) in enumerate(params):
        hidden = (jax.nn.relu(hidden) if number else hidden) @ kernel + bias[None]
    return jnp.mean(optax.softmax_cross_entropy_with_integer_labels(hidden, labels))


def _classifier(job: Job) -> tuple[base.Problem, Any]:
    """Return a perceptron on random examples, and the examples on the host."""
    random = np.random.default_rng(0)
    count = job.num_examples or max(2048, job.num_workers * job.batch_size)
    inputs = random.standard_normal((count, job.widths[0]), np.float32)
    labels = np.arange(count, dtype=np.int32) % job.widths[-1]
    layers = [
        (random.standard_normal((fan_in, fan_out), np.float32) / fan_in**0.5, np.zeros(fan_out, np.float32))
        for fan_in, fan_out in pairwise(job.widths)
    ]
    with data.without_padding():
        problem = supervised.build(
            init=lambda _: jax.device_put(layers),
            loss=_loss,
            examples=(inputs, labels),
            labels=None if job.alpha is None else _owners(random, count, job),
            num_workers=job.num_workers,
            batch_size=None if job.is_host_fed else job.batch_size,
            split="iid" if job.alpha is None else "by_worker",
        )
    return problem, (inputs, labels)


def _owners(random: np.random.Generator, count: int, job: Job) -> np.ndarray:
    """Return each example's worker, with the sizes of a Dirichlet split, except that each worker has a batch."""
    shares = random.dirichlet(np.full(job.num_workers, job.alpha), job.widths[-1]).mean(axis=0)
    sizes = job.batch_size + random.multinomial(count - job.num_workers * job.batch_size, shares)
    return np.repeat(np.arange(job.num_workers), sizes)


def _runner(job: Job) -> Callable[..., run.Result]:
    """Return `run.run` for a job, which still needs `num_steps`; each call is a new run."""
    n = job.num_workers
    key = jax.random.key(0)
    if len(job.widths) == 1:  # not `problems.quadratic`, whose loss the compiler does not fuse with the read of a view
        oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        problem = None
        params = jnp.zeros(job.widths, jnp.float32)
        examples = jnp.ones((n, 1), jnp.float32)
    else:
        problem, on_host = _classifier(job)
        oracle = problem.oracle
        params = problem.init(key)
        examples = on_host if job.is_host_fed else problem.data

    arguments = dict(job.arguments)
    if job.mixing:
        arguments["mixing"] = job.mixing(n)
    algorithm = algorithms.variant(job.variant).build(oracle, num_workers=n, step_size=0.001, **arguments)
    run_metrics = {"measured": job.metric(algorithm, params, problem)} if job.metric else None

    def start(**options: Any) -> run.Result:
        feed = data.batches(examples, num_workers=n, batch_size=job.batch_size) if job.is_host_fed else examples
        return run.run(
            algorithm, params, feed, key=key, seeds=job.seeds, metrics=run_metrics, progress=False, **options
        )

    return start


def _step_timer(job: Job) -> Callable[[], float]:
    """Measure a step of one seed in the second chunk of a run.

    The first chunk compiles, and touches new memory.
    """
    start = _runner(job)

    def milliseconds() -> float:
        ends: dict[int, float] = {}
        start(num_steps=2 * job.chunk, chunk=job.chunk, watch=lambda done, _: ends.update({done: time.perf_counter()}))
        return 1e3 * (ends[2 * job.chunk] - ends[job.chunk]) / (job.chunk * (job.seeds or 1))

    return milliseconds


def _objective_timer(job: Job) -> Callable[[], float]:
    problem = _classifier(job)[0]
    evaluate = partial(problem.objective, problem.init(jax.random.key(0)), problem.data)
    return lambda: 1e3 * timing.medians([evaluate], 1)[0]


def _objective_memory(job: Job) -> Callable[[], float]:
    """Measure the shards on the device, and the temporaries of the objective."""
    problem = _classifier(job)[0]
    program = jax.jit(problem.objective).lower(problem.init(jax.random.key(0)), problem.data).compile()
    buffers = program.memory_analysis()
    if buffers is None:
        raise NotImplementedError(f"the compiler for {jax.default_backend()} does not report its memory")
    size = stacked.num_bytes(problem.data) + buffers.temp_size_in_bytes
    return lambda: size / 1e6


def _time_first_step(job: Job) -> float:
    """Return the seconds of a one-step run, which are spent tracing and compiling."""
    start = _runner(job)
    begin = time.perf_counter()
    start(num_steps=1)
    return time.perf_counter() - begin


def _peak_memory(job: Job) -> float:
    """Return the peak resident size of this process after a run, in MB."""
    _runner(job)(num_steps=job.chunk)
    status = Path("/proc/self/status")
    if status.exists():  # on Linux, `getrusage` counts the peak of the parent process, too
        return int(status.read_text(encoding="utf-8").partition("VmHWM:")[2].split()[0]) * 1024 / 1e6
    import resource  # not on Windows

    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e6  # macOS counts bytes


def _start_cold() -> None:
    """Make this process ignore the compiled programs of other processes.

    Also leave the accelerator to the process that holds it.
    """
    jax.config.update("jax_enable_compilation_cache", False)
    jax.config.update("jax_platforms", "cpu")


def _subprocess_meter(function: Callable[[Job], float], job: Job) -> Callable[[], float]:
    def measure_once() -> float:
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), _start_cold) as process:
            return process.submit(function, job).result()

    return measure_once


def _plan_timer(job: Job) -> Callable[[], float]:
    def seconds() -> float:
        with tempfile.TemporaryDirectory(prefix="elastic_jax_") as folder:
            flags = "--num-workers", str(job.num_workers), "--figure", str(Path(folder, "plan"))
            command = "-m", "elastic_jax.cli", *PLAN.split(), *flags
            return _first_results.time_python(Path(folder), *command, JAX_PLATFORMS="cpu")

    return seconds


def _own_loop_timer(job: Job) -> Callable[[], float]:
    step, (carry, batches) = _own_loop.compile_step(job.variant or None, job.num_workers)

    def take_chunk() -> Any:
        nonlocal carry
        for _ in range(job.chunk):
            carry = step(carry, batches)
        return carry

    return lambda: 1e3 * timing.medians([take_chunk], 1, calls=1)[0] / job.chunk


def _own_loop_memory(job: Job) -> Callable[[], float]:
    """Measure all buffers of the step.

    The hand-written step is allowed one more copy of the views.
    """
    step, ((params, _), _) = _own_loop.compile_step(job.variant or None, job.num_workers)
    buffers = step.memory_analysis()
    size = buffers.argument_size_in_bytes + buffers.temp_size_in_bytes
    size += buffers.output_size_in_bytes - buffers.alias_size_in_bytes
    return lambda: (size + (0 if job.variant else stacked.num_bytes(params))) / 1e6


STEP = Meter(_step_timer, "ms")
OBJECTIVE = Meter(_objective_timer, "ms")
OBJECTIVE_MEMORY = Meter(_objective_memory, "MB", 1)
PEAK_MEMORY = Meter(partial(_subprocess_meter, _peak_memory), "MB", 1)
COMPILATION = Meter(partial(_subprocess_meter, _time_first_step), "s", MOST_PROCESSES)
PLANNING = Meter(_plan_timer, "s", MOST_PROCESSES)


def _case(subject: str, what: str, against: str, limit: float, job: Job, meter: Meter = STEP, **changes: Any) -> Case:
    """Return a case, named after its subject, its variant if it runs one, and its model."""
    names = {SMALL: "small", DEEP: "deep", WIDE: "wide", MANY_LEAVES: "100 leaves", ENTRY_WISE: "entry-wise loss"}
    variant = "" if meter in (OBJECTIVE, OBJECTIVE_MEMORY) else f"`{job.variant}`, "
    return Case(f"{subject}: {variant}{what} ({names[job.widths]})", against, limit, meter, job, changes)


def _many_worker_cases() -> Iterator[Case]:
    server = Job("parameter_server_sgd", 256)
    elastic = "asynchronous_elastic_averaging_sgd"
    job = server._replace(widths=WIDE, metric=lambda *_: metrics.consistency_distance_sq(1))
    yield _case("metric", "256 workers, `consistency_distance_sq(1)`", "no metric", 2, job, metric=None)
    job = server._replace(metric=lambda *arguments: live.metric(live.checks(*arguments), 10))
    yield _case("prove", "256 workers, the checks of `--prove`", "no checks", 8, job, metric=None)
    servers = (server.variant, "fedbuff_sgd", "k_async_sgd", "ringmaster_sgd", elastic)
    for job in (*(Job(variant, 256, ENTRY_WISE) for variant in servers), Job(elastic, 256)):
        yield _case("workers", "256 workers", "16 workers", 2, job, num_workers=16)
    # the first chunk fills all slots
    job = Job("asynchronous_sgd", 8, WIDE, {"delays": delays.uniform(128)}, chunk=128)
    yield _case("delays", "up to 128", "up to 8", 2, job, arguments={"delays": delays.uniform(8)})


def _sampling_cases() -> Iterator[Case]:
    ten = {"num_sampled": 10}
    scaffold = Job("scaffold_sgd", 1000, SMALL, ten, batch_size=16)
    fedavg = scaffold._replace(variant="federated_averaging_sgd")
    for job in (scaffold, Job("scaffold_sgd", 1000, WIDE, ten, chunk=32)):
        yield _case("clients", "10 of 1,000", "10 of 10", 2, job, num_workers=10)
    job = fedavg._replace(num_workers=10_000, arguments=ten | {"period": 20})
    yield _case("clients", "10 of 10,000, period 20", "10 of 10", 3, job, num_workers=10)
    job = Job(fedavg.variant, 5000, WIDE, ten, chunk=8, batch_size=4, num_examples=20_000)
    yield _case("clients", "10 of 5,000, peak memory", "10 of 10", 1.5, job, PEAK_MEMORY, num_workers=10)
    for what, job in (
        ("10 of 1,000 clients", fedavg),
        ("256 workers", Job("parameter_server_sgd", 256)),
        ("64 workers", Job("parameter_server_sgd", 64, WIDE)),
    ):
        job = job._replace(is_host_fed=True)
        yield _case("data.batches", what, "data on the device", 2, job, is_host_fed=False)


def _seed_cases() -> Iterator[Case]:
    top_k = {"compressor": compressors.top_k(0.05), "error_feedback": True}
    for what, job in (
        ("DiLoCo with top 5 %, period 25", Job("outer_optimizer_sgd", 4, DEEP, top_k | {"period": 25}, chunk=25)),
        ("DiLoCo with top 5 %, period 50", Job("outer_optimizer_sgd", 4, WIDE, top_k | {"period": 50}, chunk=50)),
        ("32 workers", Job("ia2_sgd", 32, chunk=64)),
        ("8 workers", Job("adasync_sgd", chunk=64)),
    ):
        yield _case("seeds", f"{what}, each of 4 seeds", "one seed", 1.3, job._replace(seeds=4), seeds=None)


def _graph_cases() -> Iterator[Case]:
    for what, mixing in (
        ("a random graph of mean degree 12", lambda n: mixings.constant(topologies.erdos_renyi(n, min(1, 12 / n)))),
        ("matchings of a ring", lambda n: mixings.matchings(topologies.ring(n))),
    ):
        job = Job("gossip_sgd", 1024, SMALL, mixing=mixing, chunk=2, batch_size=16)
        yield _case("graphs", f"1,024 workers, {what}", "a ring", 2, job, mixing=mixings.around_ring)
    name = "plan: `local_sgd` and `gossip_sgd`, 80 workers"
    yield Case(name, "8 workers", 3, PLANNING, Job(num_workers=80), {"num_workers": 8})


def _shard_cases() -> Iterator[Case]:
    many = Job(num_workers=1000, widths=SMALL, batch_size=16, num_examples=60_000)
    few = Job(num_workers=500, widths=WIDE, batch_size=4, num_examples=10_000, alpha=0.1)
    for job in (*(many._replace(alpha=alpha) for alpha in (0.5, 0.1, 0.01)), few):
        what = f"{job.num_examples:,} examples in {job.num_workers:,} Dirichlet({job.alpha}) shards"
        for quantity, meter in (("time", OBJECTIVE), ("memory", OBJECTIVE_MEMORY)):
            yield _case("objective", f"{what}, {quantity}", "equal shards", 1.5, job, meter, alpha=None)


def _sparse_message_cases() -> Iterator[Case]:
    for variant in ("sparta_sgd", "demo_sgd"):
        job = Job(variant, widths=MANY_LEAVES)
        yield _case("compiling", "8 workers", "`synchronous_sgd`", 3, job, COMPILATION, variant="synchronous_sgd")
    job = Job("sparta_sgd", widths=WIDE, chunk=32)
    yield _case("sparse averaging", "8 workers", "`local_sgd`", 4.5, job, variant="local_sgd")


def _own_loop_cases() -> Iterator[Case]:
    timer = Meter(_own_loop_timer, "ms")
    job = Job("local_sgd", chunk=_own_loop.PERIOD)
    name = "as_optax: `local_sgd`, 8 workers, {} (CNN)".format
    yield Case(name("time"), "by hand", 1.15, timer, job, {"variant": ""})
    against = "by hand, and one copy of the views"
    yield Case(name("memory"), against, 1, Meter(_own_loop_memory, "MB", 1), job, {"variant": ""})
    job = Job("parameter_server_sgd", 256, chunk=20)
    yield Case(f"as_optax: `{job.variant}`, 256 workers (CNN)", "4 workers", 1.3, timer, job, {"num_workers": 4})


CASES = (
    *_many_worker_cases(),
    *_sampling_cases(),
    *_seed_cases(),
    *_graph_cases(),
    *_shard_cases(),
    *_sparse_message_cases(),
    *_own_loop_cases(),
)
