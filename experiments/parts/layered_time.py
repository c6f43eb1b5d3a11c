"""Model the time of an iteration whose layers are computed one after the other and sent over one link.

A machine computes the forward pass, layer 0 first, then the backward pass, last layer first. The gradient of a layer
can be sent as soon as it is computed, and the link carries one layer at a time. The next forward pass

    plain           starts when all layers have arrived
    cross-barrier   waits, in each layer, only for that layer
    elastic         starts when the backward pass is finished and the required number of layers of this round, and
                    all layers of the previous round, have arrived; it does not wait after that

Plain and elastic send layers in the order in which they are computed. In that order the
layer that is needed first arrives last, and the cross-barrier gains nothing. It is
meant for a link that always picks the ready layer that is needed first.

Source: Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), for the elastic scheduler; Peng
et al., ByteScheduler, SOSP 2019 (recalled), for the cross-barrier and its order.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np


class Layers(NamedTuple):
    """The times of each layer in seconds, from the first layer to the last. Each field is float[m]."""

    forward: np.ndarray
    """Time to compute the layer, >= 0."""
    backward: np.ndarray
    """Time to compute the layer's gradient, >= 0."""
    link: np.ndarray
    """Time to send the layer's gradient to all workers and receive the mean, >= 0."""


def plain(layers: Layers) -> float:
    """Return the seconds of an iteration that waits for all layers."""
    computed_at = made_at(layers)
    return float(arrivals(layers, computed_at).max(initial=computed_at[0])) + float(np.sum(layers.forward))


def cross_barrier(layers: Layers, *, needed_first: bool = True) -> float:
    """Return the seconds of an iteration whose forward pass waits in each layer only for that layer.

    Args:
        layers: the times of each layer.
        needed_first: if true, the link sends the ready layer that is needed first; else in the order computed.
    """
    computed_at = made_at(layers)
    arrived_at = arrivals(layers, computed_at, needed_first=needed_first)
    now = float(computed_at[0])  # the backward pass is finished
    for layer, seconds in enumerate(layers.forward):
        now = max(now, arrived_at[layer]) + seconds
    return now


def elastic(layers: Layers, num_awaited: Sequence[int]) -> np.ndarray:
    """Return the seconds of each of T iterations that wait for the first `num_awaited` layers of their round: float[T].

    Args:
        layers: the times of each layer.
        num_awaited: int[T], each in [0, m]: number of layers of the round that must have arrived; m gives `plain`.
    """
    start = 0.0
    link_free = 0.0
    previous_arrival = 0.0
    durations = []
    for awaited in num_awaited:
        computed_at = start + float(np.sum(layers.forward)) + made_at(layers)
        arrived_at = arrivals(layers, computed_at, link_free=link_free)[::-1]  # in the order sent
        next_start = max(computed_at[0], previous_arrival, *arrived_at[:awaited])
        previous_arrival = link_free = arrived_at[-1]
        durations.append(next_start - start)
        start = next_start
    return np.array(durations)


def made_at(layers: Layers) -> np.ndarray:
    """Return when each gradient is computed, seconds from the start of the backward pass: float[m]."""
    return np.cumsum(layers.backward[::-1])[::-1]


def arrivals(layers: Layers, made: np.ndarray, *, link_free: float = 0.0, needed_first: bool = False) -> np.ndarray:
    """Return when each layer has arrived, float[m]; the link is never idle while a computed layer is unsent.

    Args:
        layers: the times of each layer.
        made: float[m], when each gradient is computed. The last layer's is computed first.
        link_free: when the link has sent all earlier messages.
        needed_first: as in `cross_barrier`; a layer that is being sent is not interrupted.
    """
    arrived_at = np.zeros(len(made))
    unsent = list(range(len(made)))
    while unsent:
        oldest = unsent[-1]  # the unsent layer that was computed first
        start = max(link_free, made[oldest])
        chosen = min(layer for layer in unsent if made[layer] <= start) if needed_first else oldest
        unsent.remove(chosen)
        link_free = arrived_at[chosen] = start + layers.link[chosen]
    return arrived_at
