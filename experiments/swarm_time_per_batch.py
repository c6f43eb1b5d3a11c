"""How does the time per batch grow with the number of workers?

Simulated seconds per batch, which is one gradient of each worker, by the model of `meeting_times`, for n = 2, 4, ...,
256. A gradient takes c = 0.1 s on average, of which a share r is random, exponential: r = 0, 1/2, 1. Parameters are
those of a ResNet-18, 11 689 512 numbers of 32 bits. A message has a latency of 50 µs, on a link of 10 or of 1 Gbit/s.
Communication does not overlap with computation, and encoding takes no time. These values are chosen, not measured. The
methods are

    all-reduce, local SGD   all wait for the slowest, in each step or after H = 3 steps; ring all-reduce
    D-PSGD                  on a ring, or with one peer a round, of the exponential graph
    SGP                     one peer a round; a worker waits for the messages that it should receive
    AD-PSGD                 pairs, after every gradient of one of the two
    SwarmSGD                pairs, H = 3 gradients of each worker between two meetings, unquantised, or by a lattice of
                            8 or 4 bits; blocking: the two wait for each other, non-blocking: the one that is asked
                            continues

The experiment does not ask how much progress a batch makes. A claim is judged by its 95 % band over seeds, which is
simultaneous if many are judged.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from matplotlib.figure import Figure

from elastic_jax import algorithms, bands, base, clocks, compressors, dry_run, figures, links
from elastic_jax._reports.console import report
from elastic_jax.algorithms.decentralized import _exchanges
from elastic_jax.problems import quadratic
from experiments.parts import jobs, meeting_times, panels, ratios, record, tables
from experiments.parts.averaging_time import Link
from experiments.parts.experiment import Result, Results, experiment, question_of
from experiments.parts.judging import PAPER, Claim, End, around, at_least, at_most, claim, listed, near
from experiments.parts.meeting_times import Compute, Span, Timed

QUESTION = question_of(__doc__)
ANSWER = "Not at all in a swarm; with all-reduce a batch takes up to twice as long with 256 workers as with 8."
CAPTION = "Messages are not quantised. r is the share of the compute time that is random."
ALL_REDUCE = "all-reduce"
LOCAL = "local SGD"
RING = "D-PSGD, ring"
ONE_PEER = "D-PSGD, one peer"
SGP = "SGP, one peer"
AD_PSGD = "AD-PSGD"
BLOCKING = "SwarmSGD, blocking"
NON_BLOCKING = "SwarmSGD, non-blocking"
FAMILIES = (ALL_REDUCE, LOCAL, RING, ONE_PEER, SGP, AD_PSGD, BLOCKING, NON_BLOCKING)
SWARMS = (BLOCKING, NON_BLOCKING)
LIBRARY = "the library's methods"
WHOLE = 32
"""Bits of a number that is not quantised."""
CONSTANT = 1.1
"""Largest growth factor of a time that does not depend on n."""
TOLERANCE = 0.01
"""Tolerance of times, beyond their bands."""
SAVED = 0.05
"""Tolerance of the difference of two times."""
ROUNDING = 1e-9


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment."""

    num_workers: tuple[int, ...] = (2, 4, 8, 16, 32, 64, 128, 256)
    """Numbers of workers, all even."""
    reference: int = 8
    """One of these n, with which the largest is compared."""
    randomness: tuple[float, ...] = (0.0, 0.5, 1.0)
    """r: the share of a gradient's time that is exponential."""
    compute_seconds: float = 0.1
    """c: of a gradient, on average."""
    num_params: int = 11_689_512
    """Parameters of a ResNet-18 for ImageNet."""
    bandwidths: tuple[float, ...] = (1e10, 1e9)
    """Bits per second of each worker's link, in each direction."""
    latency: float = 5e-5
    """Latency of a message, seconds."""
    local_steps: int = 3
    """H."""
    bits: tuple[int, ...] = (8, 4)
    """Bits of a number on the lattice."""
    warm_up: int = 30
    """Batches before the measurement."""
    batches: int = 120
    """Smallest number of batches after the warm-up."""
    gradients: int = 6000
    """Smallest number of gradients in these batches; with few workers there are more batches."""
    num_seeds: int = 16
    seed: int = 0


SIZES: Mapping[str, Config] = {
    "smoke": Config(
        num_workers=(2, 8, 16), randomness=(0.0, 1.0), bandwidths=(1e9,), batches=60, gradients=3000, num_seeds=6
    ),
    "small": Config(),
    "paper": Config(
        num_workers=(2, 4, 8, 16, 32, 64, 128, 256, 512, 1024),
        randomness=(0.0, 0.25, 0.5, 1.0),
        bandwidths=(1e11, 1e10, 1e9),
        warm_up=100,
        batches=600,
        gradients=60_000,
        num_seeds=32,
    ),
}


class Method(NamedTuple):
    """One line of the figure."""

    family: str
    """One of `FAMILIES`."""
    bits: int = WHOLE
    """Bits of each number that is sent."""

    @property
    def name(self) -> str:
        """Return its name."""
        return self.family if self.bits == WHOLE else f"{self.family}, {self.bits} bits"


class Setting(NamedTuple):
    """A panel of the figure."""

    bandwidth: float
    randomness: float

    @property
    def name(self) -> str:
        """Return its name."""
        return f"{self.bandwidth / 1e9:g} Gbit/s, r = {self.randomness:g}"


def measure(config: Config, run_dir: Path) -> Results:
    """Simulate all methods in all settings; the last result, `LIBRARY`, compares the simulation with the library."""

    def compare_with_library() -> list[Result]:
        comparison = record.kept(run_dir, "library", partial(library, config))
        dry_run.end()  # the simulation runs on the host
        return [{"method": LIBRARY, **comparison}]

    def measure_setting(setting: Setting, n: int) -> list[Result]:
        report(f"{setting.name}, n = {n}")
        piece = f"{setting.bandwidth:g}_{setting.randomness:g}_{n}"
        times = record.kept(run_dir, piece, partial(seconds, config, setting, n))
        return [result(config, setting, method, n, times[method.name]) for method in methods(config)]

    comparison, *rows = jobs.join(
        compare_with_library, lambda: jobs.concatenate(measure_setting, settings(config), config.num_workers)
    )
    return Results([*rows, comparison])


def result(config: Config, setting: Setting, method: Method, num_workers: int, seconds: np.ndarray) -> Result:
    """Return the seconds per batch, with the expected value if it is known."""
    return {
        "setting": setting.name,
        **setting._asdict(),
        "method": method.family,
        "bits": method.bits,
        "workers": num_workers,
        "expected": expected(config, setting, method, num_workers),
        "seconds": seconds,
    }


def settings(config: Config) -> list[Setting]:
    """Return the settings of all panels."""
    return [Setting(bandwidth, share) for bandwidth in config.bandwidths for share in config.randomness]


def methods(config: Config) -> list[Method]:
    """Return all lines of a panel."""
    quantised = [Method(family, bits) for family in SWARMS for bits in config.bits]
    return [Method(family) for family in FAMILIES] + quantised


def compute(config: Config, setting: Setting) -> Compute:
    """Return the time of a gradient."""
    return Compute(config.compute_seconds, setting.randomness)


def measured(config: Config, num_workers: int) -> Span:
    """Return the batches that are measured."""
    return Span(config.warm_up, max(config.batches, -(-config.gradients // num_workers)))


def link(config: Config, setting: Setting, method: Method) -> Link:
    """Return the latency, and the transfer time of one message of the method."""
    connection = links.link(config.latency, setting.bandwidth)
    return Link(connection.latency, float(connection.seconds(message_bits(config, method.bits), num_messages=0)))


def exchange(config: Config, setting: Setting, method: Method) -> float:
    """Return m, the seconds of a message."""
    return meeting_times.message(link(config, setting, method))


@cache
def message_bits(config: Config, bits: int) -> float:
    """Return the bits of all parameters, as the library counts them."""
    quantizer = None if bits == WHOLE else compressors.lattice(2**bits)
    return _exchanges.message_bits(quantizer, jnp.zeros(config.num_params, jnp.float32))


def seconds(config: Config, setting: Setting, num_workers: int) -> record.Arrays:
    """Simulate all methods, each with its own random numbers: {method: float[S]}."""
    times = {}
    for number, method in enumerate(methods(config)):
        entropy = (config.seed, settings(config).index(setting), num_workers, number)
        times[method.name] = simulate(config, setting, method, num_workers, np.random.SeedSequence(entropy))
    return times


def simulate(
    config: Config, setting: Setting, method: Method, num_workers: int, entropy: np.random.SeedSequence
) -> np.ndarray:
    """Return the seconds per batch of one method: float[S]."""
    compute_time = compute(config, setting)
    method_link = link(config, setting, method)
    span = measured(config, num_workers)
    if method.family in (AD_PSGD, *SWARMS):
        simulator: Callable[..., Timed] = {
            AD_PSGD: partial(meeting_times.asking, num_steps=1),
            BLOCKING: partial(meeting_times.waiting, num_steps=config.local_steps),
            NON_BLOCKING: partial(meeting_times.asking, num_steps=2 * config.local_steps),
        }[method.family]
        generators = [np.random.default_rng(source) for source in entropy.spawn(config.num_seeds)]
        exchange_seconds = meeting_times.message(method_link)
        return np.array(
            [
                simulator(random, compute_time, exchange_seconds, num_workers=num_workers, span=span).seconds
                for random in generators
            ]
        )

    rounds = meeting_times.Rounds(
        np.random.default_rng(entropy), compute_time, method_link, num_workers, span, config.num_seeds
    )
    in_rounds: dict[str, Callable[[], np.ndarray]] = {
        ALL_REDUCE: rounds.together,
        LOCAL: partial(rounds.together, config.local_steps),
        RING: rounds.on_a_ring,
        ONE_PEER: rounds.with_one_peer,
        SGP: rounds.pushing,
    }
    return in_rounds[method.family]()


def library(config: Config) -> record.Arrays:
    """Measure the library's methods and the simulation, without message times and with exponential compute times.

    {meetings_library, meetings_blocking, meetings_non_blocking: of a swarm in a batch; seconds_library, seconds: of a
    batch of AD-PSGD}.
    """
    n = config.reference
    compute_time = Compute(config.compute_seconds, 1.0)
    problem = quadratic.build(num_workers=n, dim=2)
    swarm = algorithms.variant("swarm_sgd").build(
        problem.oracle, num_workers=n, local_steps=config.local_steps, mode="non_blocking"
    )
    clock = clocks.exponential(config.compute_seconds)
    gossip = algorithms.variant("asynchronous_gossip_sgd").build(problem.oracle, num_workers=n, clock=clock)

    span = measured(config, n)
    sources = np.random.SeedSequence((config.seed, n)).spawn(config.num_seeds)

    def repeat(simulator: Callable[..., Timed], steps: int) -> record.Arrays:
        run = partial(simulator, compute=compute_time, exchange=0.0, num_workers=n, num_steps=steps, span=span)
        return record.stack([run(np.random.default_rng(source))._asdict() for source in sources])

    # a batch is n gradients: n/2 steps of two workers, or n of one; a meeting is 2/n of parallel time
    half = n // 2
    return {
        "meetings_library": elapsed(swarm, problem, config, span.batches * half) * half / span.batches,
        "meetings_blocking": repeat(meeting_times.waiting, config.local_steps)["meetings"],
        "meetings_non_blocking": repeat(meeting_times.asking, 2 * config.local_steps)["meetings"],
        "seconds_library": elapsed(gossip, problem, config, span.batches * n) / span.batches,
        "seconds": repeat(meeting_times.asking, 1)["seconds"],
    }


def elapsed(algorithm: base.Algorithm, problem: base.Problem, config: Config, num_steps: int) -> np.ndarray:
    """Sum `Info.elapsed` over the given number of steps: float[S]."""
    root_key = jax.random.key(config.seed)

    def total(key: Array) -> Array:
        def body(state: base.PyTree, step: Array) -> tuple[base.PyTree, Array]:
            state, info = algorithm.step(jax.random.fold_in(key, step), state, problem.data)
            return state, info.elapsed

        start = algorithm.init(key, problem.init(root_key))
        return jnp.sum(lax.scan(body, start, jnp.arange(num_steps, dtype=jnp.uint32))[1])

    keys = jax.random.split(root_key, config.num_seeds)
    return np.asarray(jax.jit(jax.vmap(total))(keys), np.float64)


def expected(config: Config, setting: Setting, method: Method, num_workers: int) -> float:
    """Return the expected seconds per batch; NaN if unknown."""
    if method.family not in (ALL_REDUCE, LOCAL):
        return float("nan")
    return meeting_times.expected_together(
        compute(config, setting),
        link(config, setting, method),
        num_workers=num_workers,
        period=1 if method.family == ALL_REDUCE else config.local_steps,
    )


@listed
def claims(results: Results, config: Config) -> Iterator[Claim]:
    """Judge how times grow with the workers, the order of methods, and what quantisation saves."""
    max_workers = max(config.num_workers)
    for family in (ALL_REDUCE, LOCAL):
        rows = results.where(method=family)
        ratio = rows["seconds"] / rows["expected"]
        yield claim(f"{family}: seconds / expected, farthest from 1", ratio, near(1, TOLERANCE), id="closed_forms")
    for family in (AD_PSGD, *SWARMS):
        rows = results.where(method=family, workers=max_workers)
        names = [f"{row['bits']} bits, {row['setting']}" for row in rows]
        text = f"{family}: seconds with {max_workers} workers / with {config.reference}, largest ({{}})"
        band = growth(results.where(method=family), config, bands.simultaneous(len(rows)))
        yield claim(text, band, at_most(CONSTANT), names, source=PAPER, id="constant_time")

    unquantized = results.where(workers=max_workers, bits=WHOLE)
    for slow, fast, claim_id in (
        *((slower, NON_BLOCKING, "swarm_is_fastest") for slower in FAMILIES[:-1]),
        (ALL_REDUCE, ONE_PEER, "one_peer"),
        (RING, ONE_PEER, "one_peer"),
        (ONE_PEER, SGP, "push"),
    ):
        text = f"{slow} / {fast}: seconds with {max_workers} workers, smallest ({{}})"
        slower, faster = unquantized.where(method=slow), unquantized.where(method=fast)
        yield quotient_claim(text, slower, faster, 1 - ROUNDING, id=claim_id)

    for bandwidth in config.bandwidths:
        rows = results.where(bandwidth=bandwidth, workers=max_workers)
        for bits in config.bits:
            slower, faster = (rows.where(method=NON_BLOCKING, bits=number) for number in (WHOLE, bits))
            text = f"{NON_BLOCKING}: seconds unquantised / with {bits} bits, {max_workers} workers, smallest ({{}})"
            yield quotient_claim(text, slower, faster, worth(config, bandwidth, bits), end="high", id="quantization")
        yield saving_claim(rows.where(method=BLOCKING), config)
    yield from library_claims(results.only(method=LIBRARY))


def growth(own: Results, config: Config, level: float = bands.LEVEL) -> bands.Band:
    """Return the seconds with the most workers over those with `config.reference`."""
    most, reference = (own.where(workers=n)["seconds"] for n in (max(config.num_workers), config.reference))
    return ratios.of_means(most, reference, level)


def quotient_claim(
    text: str, slower: Results, faster: Results, least: float, *, end: End = "low", id: str = ""
) -> Claim:
    """Judge that one method takes at least `least` times as long as another in all settings."""
    band = ratios.of_means(slower["seconds"], faster["seconds"], bands.simultaneous(len(slower)))
    return claim(text, band, at_least(least, end), slower["setting"], id=id)


def worth(config: Config, bandwidth: float, bits: int) -> float:
    """Return the speed-up from fewer bits in a non-blocking swarm that never waits for a third worker, for any r."""
    setting = Setting(bandwidth, config.randomness[-1])
    whole, quantised = (
        meeting_times.without_waiting(
            compute(config, setting),
            exchange(config, setting, Method(NON_BLOCKING, number)),
            num_steps=2 * config.local_steps,
        )
        for number in (WHOLE, bits)
    )
    return whole / quantised


def saving_claim(own: Results, config: Config) -> Claim:
    """Judge that fewer bits save a blocking swarm the difference in message time once every H steps."""
    bits = config.bits[0]
    whole, quantised = (own.where(bits=number) for number in (WHOLE, bits))
    setting = Setting(whole["bandwidth"][0], whole["randomness"][0])
    saving_per_message = exchange(config, setting, Method(BLOCKING)) - exchange(config, setting, Method(BLOCKING, bits))
    saved = (whole["seconds"] - quantised["seconds"]) / (saving_per_message / config.local_steps)
    text = (
        f"{BLOCKING}: time saved by {bits} bits / (m - m')/H, {max(config.num_workers)} workers, farthest from 1 ({{}})"
    )
    return claim(text, saved, near(1, SAVED), whole["setting"], id="time_saved")


@listed
def library_claims(known: Result) -> Iterator[Claim]:
    """Judge that the simulation agrees with the library's methods."""
    for form in ("blocking", "non_blocking"):
        band = bands.of_mean(known[f"meetings_{form}"] / known["meetings_library"])
        text = f"swarm_sgd, {form.replace('_', '-')}: meetings per batch, simulation / library"
        yield Claim.of_band(
            text,
            f"1, within {TOLERANCE:g}",
            band,
            holds=abs(band.middle - 1) <= TOLERANCE,
            limits=around(1, TOLERANCE),
            id="library",
        )
    text = "asynchronous_gossip_sgd: seconds per batch without messages, simulation / library"
    yield claim(text, known["seconds"] / known["seconds_library"], near(1, TOLERANCE), id="library")


def table(results: Results, config: Config) -> list[tables.Titled]:
    """Show a line for each method and link."""
    max_workers = max(config.num_workers)
    lines = []
    for (bandwidth, family, bits), rows in results.where(method=FAMILIES).groups("bandwidth", "method", "bits"):
        line = {"": Method(family, bits).name, "Gbit/s": bandwidth / 1e9}
        for share, group in rows.groups("randomness"):
            values = group.only(workers=max_workers)["seconds"]
            # constant times do not have a band
            line[f"n = {max_workers}, r = {share:g}"] = values if np.ptp(values) > ROUNDING else values.mean()
            line[f"/ n = {config.reference}, r = {share:g}"] = growth(group, config).middle[0]
        lines.append(line)
    caption = "seconds per batch, and their ratio to those with fewer workers; 95 % confidence intervals"
    return [tables.over_seeds(lines, config.num_seeds, caption)]


def plot(results: Results, config: Config) -> Figure:
    """Draw seconds per batch against n, for the most random compute times: a panel for each link."""
    share = config.randomness[-1]
    shown = results.where(method=(ALL_REDUCE, LOCAL, SGP, AD_PSGD, *SWARMS), bits=WHOLE, randomness=share)
    figure, axes = figures.panels(1, len(config.bandwidths), height=3.1, sharey=True)
    for axis, (bandwidth, rows) in zip(axes.flat, shown.groups("bandwidth"), strict=True):
        panels.lines(axis, rows, "workers", "seconds", by="method")
        axis.axhline(config.compute_seconds, color=figures.GREY, linestyle="-.", label="compute time only")
        panels.logarithmic(axis, config.num_workers, title=f"{bandwidth / 1e9:g} Gbit/s, r = {share:g}")
    panels.label(axes, x="workers n", y="seconds per batch")
    figures.legend(figure, axes, columns=4)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
