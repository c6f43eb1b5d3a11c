"""Model the time per batch of parallel training, from compute times, links and waiting.

A worker computes one gradient in C = c (1 - r) + c r E seconds, E exponential with mean 1: constant times for r = 0,
those of `clocks.exponential` for r = 1, and E C = c always. Its link sends one message at a time, and can receive one
at the same time. A message takes m = latency + transfer; a worker that waits for one does not compute. A batch is n
gradients. Worker i, which begins at f_i, has its gradient at a_i = f_i + C_i, and starts again

    all-reduce, local SGD   when all have H gradients, and 2 (n - 1) messages of 1/n have gone round: max_j a_j + A
    D-PSGD on a ring        max(a_{i-1}, a_i, a_{i+1}) + latency + 2 transfer
    D-PSGD, one peer        max(a_i, a_{i+d}) + m, d = 1, 2, 4, ... in turn: it has sent and received
    SGP, one peer           max(a_i, arrival of the message of i + d): it continues while its message is sent

and in pairs, which do not have rounds (`asking`, `waiting`):

    asking      a worker with k gradients asks a random worker; the exchange takes m, during which the other worker
                continues to compute, and neither exchanges with a third: a worker that asks one of them waits until
                both are free, first come, first served, and can answer others meanwhile
    waiting     a worker with H gradients picks one that is computing and not yet picked, and waits until it has its
                H gradients; the exchange takes m, and both start again

AD-PSGD asks after every gradient. A worker that asks after 2 H gradients is asked as often as it asks, and so meets
another worker every H gradients on average: this is non-blocking SwarmSGD. `waiting` is its blocking form. Both have
n/(2 H) meetings per batch, like `swarm_sgd`.

Sources of the methods: `elastic_jax.algorithms`. The time model is specific to this module. It ignores that computation
can hide communication, and the time to encode messages.
"""

import heapq
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np

from elastic_jax import clocks
from experiments.parts import averaging_time

BLOCK = 4096
"""Number of random numbers that are drawn at once."""


class Compute(NamedTuple):
    """The distribution of the compute time of a gradient."""

    mean: float
    """The mean time c > 0, in seconds."""
    randomness: float
    """r, in [0, 1]: the share of c that is exponential."""

    def draw(self, random: np.random.Generator, num_steps: int, shape: tuple[int, ...]) -> np.ndarray:
        """Draw the total seconds of `num_steps` >= 1 gradients, with the given shape."""
        fixed = self.mean * (1 - self.randomness) * num_steps
        if self.randomness == 0:
            return np.full(shape, fixed)
        return fixed + self.mean * self.randomness * random.standard_gamma(num_steps, shape)


class Span(NamedTuple):
    """The measured batches, which follow a warm-up."""

    warm_up: int
    """Number of warm-up batches, >= 0."""
    batches: int
    """Number of measured batches after the warm-up, >= 1."""

    def turns(self, num_steps: int) -> tuple[int, int]:
        """Return the measured range [first, end) in turns of `num_steps` gradients per worker, rounded up."""
        first = -(-self.warm_up // num_steps)
        return first, first - (-self.batches // num_steps)


class Timed(NamedTuple):
    """The result of simulating a method in which workers meet in pairs."""

    seconds: float
    """Seconds per batch."""
    meetings: float
    """Meetings per batch."""


def message(link: averaging_time.Link) -> float:
    """Return m, the seconds of a message."""
    return link.latency + link.transfer


class Rounds(NamedTuple):
    """Simulations of the methods that have rounds. Each returns the seconds per batch: float[S]."""

    random: np.random.Generator
    compute: Compute
    link: averaging_time.Link
    num_workers: int
    span: Span
    seeds: int

    def together(self, period: int = 1) -> np.ndarray:
        """Simulate workers that all average every `period` steps. A period of 1 is large-batch SGD."""
        slowest = [self._draw(period).max(axis=1) for _ in range(*self.span.turns(period))]
        return (np.mean(slowest, axis=0) + averaging_time.all_reduce(self.link, num_workers=self.num_workers)) / period

    def on_a_ring(self) -> np.ndarray:
        """Simulate D-PSGD on a ring."""
        exchange = averaging_time.exchange(self.link) if self.num_workers > 2 else message(self.link)
        return self._simulate(
            lambda done, _: np.max([np.roll(done, shift, axis=1) for shift in (-1, 0, 1)], axis=0) + exchange
        )

    def with_one_peer(self) -> np.ndarray:
        """Simulate D-PSGD on the one-peer exponential graph."""
        return self._simulate(
            lambda done, number: np.maximum(done, self._peer_times(done, number)) + message(self.link)
        )

    def pushing(self) -> np.ndarray:
        """Simulate SGP on the one-peer exponential graph."""
        link_free = np.zeros((self.seeds, self.num_workers))

        def next_beginnings(done: np.ndarray, number: int) -> np.ndarray:
            sent = np.maximum(done, link_free) + self.link.transfer
            link_free[:] = sent
            return np.maximum(done, self._peer_times(sent, number) + self.link.latency)

        return self._simulate(next_beginnings)

    def _simulate(self, next_beginnings: Callable[[np.ndarray, int], np.ndarray]) -> np.ndarray:
        """Return the mean seconds per batch from the end of the warm-up to the end of the simulation.

        `next_beginnings(done float[S, n], t)` returns when workers start again, given when they finish round t.
        """
        warm_up, batches = self.span
        start_times = warm_up_ends = np.zeros((self.seeds, self.num_workers))
        for number in range(warm_up + batches):
            if number == warm_up:
                warm_up_ends = start_times
            start_times = next_beginnings(start_times + self._draw(1), number)
        return (start_times - warm_up_ends).mean(axis=1) / batches

    def _draw(self, num_steps: int) -> np.ndarray:
        return self.compute.draw(self.random, num_steps, (self.seeds, self.num_workers))

    def _peer_times(self, times: np.ndarray, number: int) -> np.ndarray:
        """Return for each worker the time of the peer whose message it receives in a round: [S, n]."""
        distance = 2 ** (number % (self.num_workers - 1).bit_length())
        return np.roll(times, -distance, axis=1)


def asking(
    random: np.random.Generator,
    compute: Compute,
    exchange: float,
    *,
    num_workers: int,
    num_steps: int,
    span: Span,
    is_exclusive: bool = True,
) -> Timed:
    """Simulate workers that request an exchange with a random peer after every `num_steps` gradients.

    Args:
        random: the generator for compute times and for the worker that is asked.
        compute: the compute time of a gradient.
        exchange: m, seconds >= 0.
        num_workers: n >= 2.
        num_steps: k >= 1.
        span: the batches that are measured.
        is_exclusive: if false, a worker answers any number of requests at once, and
            workers wait only for their own exchange.
    """
    times = _stream_draws(lambda: compute.draw(random, num_steps, (BLOCK,)))
    others = _stream_draws(lambda: random.integers(num_workers - 1, size=BLOCK))
    is_busy = [False] * num_workers
    # {waiting worker: (turn of its request, its partner)}, stored at both workers
    queues: list[dict[int, tuple[int, int]]] = [{} for _ in range(num_workers)]
    events = [(next(times), worker, -1) for worker in range(num_workers)]

    def start_exchange(now: float, worker: int, other: int) -> None:
        if is_exclusive:
            is_busy[worker] = is_busy[other] = True
        heapq.heappush(events, (now + exchange, worker, other))

    def after_steps(now: float, worker: int, turn: int) -> None:
        other = next(others)
        other += other >= worker  # skip the worker itself
        if is_busy[worker] or is_busy[other]:
            queues[worker][worker] = queues[other][worker] = (turn, other)
        else:
            start_exchange(now, worker, other)

    def after_meeting(now: float, worker: int, other: int) -> None:
        heapq.heappush(events, (now + next(times), worker, -1))
        is_busy[worker] = is_busy[other] = False
        asked = {**queues[worker], **queues[other]}  # no worker waits unless meetings are exclusive
        for requester, (_, partner) in sorted(asked.items(), key=lambda item: item[1][0]):
            if not (is_busy[requester] or is_busy[partner]):
                del queues[requester][requester], queues[partner][requester]
                start_exchange(now, requester, partner)

    return _simulate_events(events, after_steps, after_meeting, span, num_steps)


def waiting(
    random: np.random.Generator, compute: Compute, exchange: float, *, num_workers: int, num_steps: int, span: Span
) -> Timed:
    """Simulate workers that meet in pairs after `num_steps` gradients each. The first to finish waits for the other.

    Args:
        random: the generator for compute times and for the worker that is picked.
        compute: the compute time of a gradient.
        exchange: m, seconds >= 0.
        num_workers: n >= 2, even, so that there is always a partner.
        num_steps: H >= 1.
        span: the batches that are measured.

    Raises:
        ValueError: if the number of workers is odd.
    """
    if num_workers % 2:
        raise ValueError(f"num_workers = {num_workers}; must be even")
    times = _stream_draws(lambda: compute.draw(random, num_steps, (BLOCK,)))
    waits_for_it = [-1] * num_workers
    free = list(range(num_workers))  # workers that compute and are not picked
    slots = list(range(num_workers))  # in `free`
    events = [(next(times), worker, -1) for worker in range(num_workers)]
    uniforms = _stream_draws(lambda: random.random(BLOCK))

    def take(worker: int) -> None:
        """Remove a worker from `free` in constant time, by moving the last entry into its slot."""
        moved = free.pop()
        if moved != worker:
            free[slots[worker]] = moved
            slots[moved] = slots[worker]

    def after_steps(now: float, worker: int, _: int) -> None:
        if waits_for_it[worker] >= 0:
            heapq.heappush(events, (now + exchange, waits_for_it[worker], worker))
            waits_for_it[worker] = -1
        else:
            take(worker)
            chosen = free[int(next(uniforms) * len(free))]
            take(chosen)
            waits_for_it[chosen] = worker

    def after_meeting(now: float, *pair: int) -> None:
        for worker in pair:
            slots[worker] = len(free)
            free.append(worker)
            heapq.heappush(events, (now + next(times), worker, -1))

    return _simulate_events(events, after_steps, after_meeting, span, num_steps)


_Handler = Callable[[float, int, int], None]


def _simulate_events(
    events: list[Any], after_steps: _Handler, after_meeting: _Handler, span: Span, num_steps: int
) -> Timed:
    """Process events (time, worker, partner) in order of time, starting with one event for each worker.

    A partner of -1 marks the end of a worker's computation.
    """
    num_workers = len(events)
    heapq.heapify(events)
    first, last = (num_workers * turn for turn in span.turns(num_steps))
    num_turns = 0
    num_meetings = 0
    warm_up_end = 0.0
    warm_up_meetings = 0
    while True:
        now, worker, other = heapq.heappop(events)
        if other < 0:
            num_turns += 1
            if num_turns == first:
                warm_up_end = now
                warm_up_meetings = num_meetings
            if num_turns == last:
                num_batches = (last - first) * num_steps / num_workers
                return Timed((now - warm_up_end) / num_batches, (num_meetings - warm_up_meetings) / num_batches)
            after_steps(now, worker, num_turns)
        else:
            num_meetings += 1
            after_meeting(now, worker, other)


def expected_together(compute: Compute, link: averaging_time.Link, *, num_workers: int, period: int) -> float:
    """Return the mean of `Rounds.together`: E max of n sums of H exponentials is ∫ 1 - P(H, s)^n ds."""
    return (
        period * compute.mean * (1 - compute.randomness)
        + compute.mean * compute.randomness * slowest_of(num_workers, period)
        + averaging_time.all_reduce(link, num_workers=num_workers)
    ) / period


def slowest_of(num_workers: int, num_steps: int) -> float:
    """Return E max over n workers of the sum of `num_steps` exponentials of mean 1; for one step H_n = Σ 1/k."""
    return clocks.mean_of_kth(clocks.gamma(float(num_steps)), num_workers, num_workers)


def without_waiting(compute: Compute, exchange: float, *, num_steps: int) -> float:
    """Return c + m/k, the time per batch of `asking` for any n if no worker waits for a third one.

    With such waiting, it is a lower bound.
    """
    return compute.mean + exchange / num_steps


def _stream_draws(draw: Callable[[], np.ndarray]) -> Iterator[Any]:
    """Yield random numbers one at a time, drawing them in blocks."""
    while True:
        yield from draw().tolist()
