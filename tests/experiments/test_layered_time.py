"""The time model of layers agrees with schedules worked out by hand."""

import numpy as np
import pytest

from experiments.parts import layered_time
from experiments.parts.layered_time import Layers

pytestmark = [pytest.mark.slow, pytest.mark.ci]


def layers(forward, backward, link) -> Layers:
    """Return three layers with equal times."""
    return Layers(*(np.full(3, float(seconds)) for seconds in (forward, backward, link)))


THREE = layers(1, 1, 2)
"""Gradients are ready 3, 2 and 1 s after the backward pass begins, that of the first layer last."""


def test_the_link_sends_layers_one_at_a_time_in_the_order_of_their_gradients():
    """The last layer is sent from 1 to 3, the middle one until 5, and the first until 7."""
    assert layered_time.made_at(THREE).tolist() == [3, 2, 1]
    assert layered_time.arrivals(THREE, layered_time.made_at(THREE)).tolist() == [7, 5, 3]


def test_with_priority_the_link_sends_the_first_layer_as_soon_as_it_is_ready():
    """At 3, the link is free and the first layer is ready, so it overtakes the middle layer."""
    arrivals_at = layered_time.arrivals(THREE, layered_time.made_at(THREE), needed_first=True)
    assert arrivals_at.tolist() == [5, 7, 3]


def test_a_busy_link_delays_and_an_idle_one_waits():
    quick = layers(1, 1, 0.5)
    assert layered_time.arrivals(quick, layered_time.made_at(quick)).tolist() == [3.5, 2.5, 1.5]
    assert layered_time.arrivals(quick, layered_time.made_at(quick), link_free=4.0).tolist() == [5.5, 5, 4.5]


def test_plain_waits_for_the_last_message_and_then_computes():
    """All messages have arrived at 7, and the forward pass takes 3."""
    assert layered_time.plain(THREE) == 10
    assert layered_time.plain(layers(1, 1, 0)) == 6


def test_without_priority_the_cross_barrier_gains_nothing():
    """The layer that it needs first arrives last."""
    assert layered_time.cross_barrier(THREE, needed_first=False) == layered_time.plain(THREE) == 10


def test_the_cross_barrier_computes_a_layer_while_the_next_is_sent():
    """The forward pass computes the first layer from 5 to 6, the second from 7 to 8, and the third until 9.

    The second layer's message arrives at 7.
    """
    assert layered_time.cross_barrier(THREE) == 9


def test_layers_of_unequal_cost():
    """Ready at 5, 4 and 3, sent from 8 to 9, 4 to 8, and 3 to 4. Priority does not interrupt the middle layer."""
    unequal = Layers(np.array([1.0, 2.0, 1.0]), np.array([1.0, 1.0, 3.0]), np.array([1.0, 4.0, 1.0]))
    assert layered_time.arrivals(unequal, layered_time.made_at(unequal)).tolist() == [9, 8, 4]
    assert layered_time.plain(unequal) == 9 + 4
    assert layered_time.cross_barrier(unequal) == 9 + 4


def test_elastic_that_awaits_all_layers_is_plain():
    np.testing.assert_allclose(layered_time.elastic(THREE, [3] * 5), layered_time.plain(THREE))


def test_elastic_that_awaits_one_layer_continues_after_its_backward_pass():
    """The backward pass ends at 6, after the first message has arrived.

    In the next round the link is busy until 10, and the first message arrives at 12, when the backward pass ends.
    """
    assert layered_time.elastic(THREE, [1, 1]).tolist() == [6, 6]


def test_elastic_that_awaits_two_layers_waits_for_the_link():
    """The second message arrives at 8. That of the next round is ready at 13 and arrives at 16, behind two others."""
    assert layered_time.elastic(THREE, [2, 2]).tolist() == [8, 8]


def test_no_message_is_more_than_one_round_late():
    """Even without waiting, the link limits the pace once it is behind: each 6 s of computing need 9 s of messages."""
    slow = layers(1, 1, 3)
    assert layered_time.elastic(slow, [0, 0, 0, 0]).tolist() == [6, 7, 9, 9]


def test_awaiting_more_layers_never_takes_less_time():
    times = [layered_time.elastic(THREE, [awaited] * 10).mean() for awaited in range(4)]
    assert times == sorted(times)


@pytest.mark.parametrize("link", [0.0, 0.3, 1.0, 3.0])
def test_no_schedule_is_faster_than_computing_or_the_link(link):
    random = np.random.default_rng(0)
    some = Layers(*random.uniform(0.1, 1.0, (2, 6)), link * random.uniform(0.1, 1.0, 6))
    least = max(some.forward.sum() + some.backward.sum(), some.link.sum())
    for awaited in range(7):
        durations = layered_time.elastic(some, [awaited] * 40)
        assert durations[20:].mean() >= least * (1 - 1e-12)
        assert durations.max() <= layered_time.plain(some) * (1 + 1e-12)
    for needed_first in (False, True):
        assert layered_time.cross_barrier(some, needed_first=needed_first) <= layered_time.plain(some) * (1 + 1e-12)
