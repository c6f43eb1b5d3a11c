"""SG:I2. For special arguments, servers that wait for K gradients coincide: K-async with K = n is synchronous SGD.

Setting
    Two variants run on the same noisy, non-linear gradients, with the same keys. "Recorded" means that the times of all
    gradients come from a table, so that both variants use the same ones. In the other cases, both variants already draw
    the same random times.

Statement (SG:I2, equality), in every run, for every t: parameters, ages of views, and seconds if both have a clock
    K = n:      K-async = K-sync = synchronous SGD,
    K = 1:      K-batch-async = K-async = parameter-server SGD = `pure` assignment (recorded),
    K:          `pure` assignment that waits for K jobs = K-async (recorded),
    B = K:      Rennala with stops = K-batch-sync,
    R = ∞:      Ringmaster = parameter-server SGD,
    R = 1:      Ringmaster with stops = K-sync with K = 1; without stops it equals Rennala with B = 1 in the steps
                that apply a gradient (recorded, no noise),
    H = 1, a = 0:   FedBuff = K-batch-async; with K = 1 it is parameter-server SGD (recorded),
    M = ∞:      delay-adaptive SGD, by both rules = SGD on the same schedule,
    C = ∞:      K-async and K-batch-async with smaller steps for distant gradients = the same without them,
    schedules:  SGD on the schedule of a variant = the variant; SGD on the table of its rounds = the variant (recorded).

Why
    These methods differ only in which workers the server waits for, which it stops, and when workers read. For these
    arguments, the two methods agree in all three respects. With R = 1 and stops, the first gradient makes all others
    too late, and all workers start again at x_{t+1}. Without stops, late gradients arrive, are left out, and their
    workers start again at x_t, as in Rennala.

Source
    Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018, arXiv 1803.01113 (read), for K = n and
    K = 1; Tyurin, Richtárik, Optimal Time Complexities, 2023, arXiv 2305.12387 (second hand); Maranjyan, Tyurin,
    Richtárik, Ringmaster ASGD, 2025, arXiv 2501.16168 (second hand); Mishchenko et al., Asynchronous SGD Beats
    Minibatch SGD, 2022, arXiv 2206.07638 (second hand); Islamov, Safaryan, Alistarh, AsGrad, 2024, arXiv 2310.20452
    (read). The other cases are derived above.
"""

import functools
from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from elastic_jax import clocks, schedules
from elastic_jax._core import by_name
from elastic_jax.clocks import Clock
from elastic_jax.laws.quick_keys import quick_key
from proofs_check import cases
from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.theory.stale_gradients import runs
from proofs_check.theory.stale_gradients.settings import StaleSetting
from proofs_check.watched import Watched

ID = "SG:I2"
NAME = "special cases of K-async"

NUM_WORKERS = 4
NUM_RUNS = 4
NUM_STEPS = 40
SETTING = StaleSetting("", NUM_WORKERS, 1, 0.3, curvature=(1.0, 0.2), rational=0.5)
SILENT = SETTING._replace(noise=0.0, growth=0.0)
RECORDED = clocks.recorded(np.random.default_rng(0).exponential(size=(NUM_WORKERS, 4 * NUM_STEPS)) + 0.01)


class Pair(NamedTuple):
    """Two variants that should coincide, each written as on the command line: its name and arguments of its `build`.

    A schedule takes its number of gradients from `num_awaited`.
    """

    left: str
    right: str
    clock: Clock | None = None
    """The clock that both variants use; None if their default clocks already draw the same times."""
    is_replayed: bool = False
    """True to record each schedule as a table and replay that table."""
    is_silent: bool = False
    """True to run without gradient noise and compare only the parameters."""


PURE = "scheduled_sgd schedule=pure"
FEDBUFF = "fedbuff_sgd local_steps=1 staleness_exponent=0.0"
PAIRS = {
    "K-async, K = n, and K-sync": Pair("k_async_sgd num_awaited=4", "k_sync_sgd num_awaited=4"),
    "K-sync, K = n, and synchronous SGD": Pair("k_sync_sgd num_awaited=4", "synchronous_sgd"),
    "K-batch-async, K = 1, and K-async": Pair("k_batch_async_sgd", "k_async_sgd", RECORDED),
    "K-async, K = 1, and a parameter server": Pair("k_async_sgd", "parameter_server_sgd", RECORDED),
    "pure assignment and a parameter server": Pair(f"{PURE} num_awaited=1", "parameter_server_sgd", RECORDED),
    "pure assignment, b = 2, and K-async": Pair(f"{PURE} num_awaited=2", "k_async_sgd num_awaited=2", RECORDED),
    "Rennala with stops and K-batch-sync": Pair(
        "rennala_sgd batch_size=3 stops=True", "k_batch_sync_sgd num_awaited=3"
    ),
    "Ringmaster, R = ∞, and a parameter server": Pair("ringmaster_sgd threshold=1000000", "parameter_server_sgd"),
    "Ringmaster, R = ∞, with stops, and a parameter server": Pair(
        "ringmaster_sgd threshold=1000000 stops=True", "parameter_server_sgd", RECORDED
    ),
    "Ringmaster, R = 1, with stops, and K-sync": Pair("ringmaster_sgd threshold=1 stops=True", "k_sync_sgd"),
    "Ringmaster, R = 1, and Rennala": Pair(
        "ringmaster_sgd threshold=1", "rennala_sgd batch_size=1", RECORDED, is_silent=True
    ),
    "FedBuff of single steps and K-batch-async": Pair(f"{FEDBUFF} num_awaited=2", "k_batch_async_sgd num_awaited=2"),
    "FedBuff of single steps, K = 1, and a parameter server": Pair(
        f"{FEDBUFF} num_awaited=1", "parameter_server_sgd", RECORDED
    ),
    "K-async, C = ∞": Pair("k_async_sgd num_awaited=2 staleness_compensation=1e6", "k_async_sgd num_awaited=2"),
    "K-batch-async, C = ∞": Pair(
        "k_batch_async_sgd num_awaited=2 staleness_compensation=1e6", "k_batch_async_sgd num_awaited=2"
    ),
    **{
        f"delay-adaptive, M = ∞, {rule}, and its schedule": Pair(
            f"delay_adaptive_sgd schedule=pure num_awaited=2 threshold=1000000 rule={rule}", f"{PURE} num_awaited=2"
        )
        for rule in ("proportional", "drop")
    },
    **{
        f"the {what} of {name}": Pair(
            f"scheduled_sgd schedule={name} num_awaited=3", f"{name}_sgd num_awaited=3", clock, is_replayed
        )
        for name in ("k_sync", "k_batch_sync", "k_async", "k_batch_async")
        for what, clock, is_replayed in (("schedule", None, False), ("table", RECORDED, True))
    },
    "the schedule of Rennala": Pair("scheduled_sgd schedule=k_batch_fresh num_awaited=3", "rennala_sgd batch_size=3"),
}
"""{label: pair}. To test another special case, add a line here."""


def tried() -> Iterator[Recording]:
    """Yield all pairs."""
    for label in cases.subset(PAIRS, number=4):
        yield _run_pair(label, PAIRS[label])


def _run_pair(label: str, pair: Pair) -> Recording:
    both = tuple(_run_method(method, pair.clock, pair.is_replayed, pair.is_silent) for method in pair[:2])
    return Recording(label, both, NUM_RUNS, NUM_STEPS, claims=CLAIMS[:1] if pair.is_silent else ())


@functools.cache
def _run_method(method: str, clock: Clock | None, is_replayed: bool, is_silent: bool) -> Watched:
    variant, *words = method.split()
    arguments = by_name.assignments(words, flag=method)
    if "schedule" in arguments:
        schedule = arguments["schedule"](NUM_WORKERS, num_awaited=arguments.pop("num_awaited"), clock=clock)
        if is_replayed:
            table = schedules.record(schedule, quick_key(0), NUM_STEPS)
            schedule = schedules.replay(table, num_workers=NUM_WORKERS)
        arguments["schedule"] = schedule
    elif clock is not None:
        arguments["clock"] = clock

    setting = (SILENT if is_silent else SETTING)._replace(variant=variant)
    algorithm = runs.built(setting, **arguments)
    return runs.watch(method, algorithm, setting, num_runs=NUM_RUNS, num_steps=NUM_STEPS).runs


def applied_params(both: Sequence[Watched], place: int) -> np.ndarray:
    """Return x_{t+1} of `both[place]` for the steps that apply a gradient, truncated to the pair's shortest run."""
    is_applied = [(run.weights > 0).any(axis=2) for run in both]
    num_applied = min(int(mask.sum(axis=1).min()) for mask in is_applied)
    rows = zip(both[place].params[:, 1:], is_applied[place], strict=True)
    return np.stack([params[mask][:num_applied] for params, mask in rows])


def ages(run: Watched) -> np.ndarray:
    """Return staleness plus 1, sorted in descending order. The 1 keeps the comparison from being vacuous at age 0."""
    return 1 - np.sort(-run.staleness)


def have_clocks(both: Sequence[Watched]) -> bool:
    """Return whether both variants declare a clock or a schedule."""
    return all(hasattr(run, "clock") or hasattr(run, "schedule") for run in both)


CLAIMS = (
    Claim("parameters", "equality", partial(applied_params, place=0), partial(applied_params, place=1)),
    Claim("ages", "equality", lambda both: ages(both[0]), lambda both: ages(both[1])),
    Claim("seconds", "equality", lambda both: both[0].elapsed, lambda both: both[1].elapsed, applies_to=have_clocks),
)


def bugs() -> Bugs:
    """Plant wrong K, R, B, M, C and a, and pairs of which one variant waits or stops workers and the other does not."""
    wrong = {
        "K = n - 1": Pair("k_async_sgd num_awaited=3", "k_sync_sgd num_awaited=3"),
        "K = 2, where one begins anew at once": Pair(
            "k_batch_async_sgd num_awaited=2", "k_async_sgd num_awaited=2", RECORDED
        ),
        "pure assignment, which waits, and K-batch-async": Pair(
            f"{PURE} num_awaited=2", "k_batch_async_sgd num_awaited=2", RECORDED
        ),
        "Rennala without stops": Pair("rennala_sgd batch_size=3", "k_batch_sync_sgd num_awaited=3", RECORDED),
        "Ringmaster, R = 2": Pair("ringmaster_sgd threshold=2", "parameter_server_sgd"),
        "Ringmaster, R = 1 not strict": Pair("ringmaster_sgd threshold=1 stops=True is_strict=False", "k_sync_sgd"),
        "Ringmaster, R = 2, and Rennala": Pair(
            "ringmaster_sgd threshold=2", "rennala_sgd batch_size=1", RECORDED, is_silent=True
        ),
        "delay-adaptive, M = 1": Pair(
            "delay_adaptive_sgd schedule=pure num_awaited=2 threshold=1", f"{PURE} num_awaited=2"
        ),
        "FedBuff, which weighs old pushes less": Pair(
            "fedbuff_sgd local_steps=1 num_awaited=2", "k_batch_async_sgd num_awaited=2"
        ),
        "C = 0.001": Pair("k_async_sgd num_awaited=2 staleness_compensation=0.001", "k_async_sgd num_awaited=2"),
    }
    for name, pair in wrong.items():
        yield Bug(name, _run_pair(name, pair), CLAIMS[:1])
