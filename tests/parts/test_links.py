"""Links that are derived from a nominal bandwidth, or fitted to a table."""

import math

import numpy as np
import pytest

from elastic_jax import links


@pytest.mark.parametrize(("nominal", "effective"), [("10Gbit", 1e10), (1e9 / math.e**2, 1e9 / math.e**2 / 1.172)])
def test_tcp_loses_bandwidth_below_a_gigabit(nominal, effective):
    link = links.over_tcp(nominal)
    assert (link.latency, link.bandwidth) == pytest.approx((0.0038, effective))


@pytest.mark.parametrize(("sizes", "latency"), [((1e3, 1e6, 1e8), None), ((1e8,), "2ms")])
def test_the_times_of_a_ring_give_its_link(sizes, latency, tmp_path):
    """Each of 5 workers sends a fifth of the message 8 times."""
    path = tmp_path / "times.csv"
    path.write_text("bits,seconds\n" + "".join(f"{bits},{8 * (0.002 + bits / 5 / 1e9)}\n" for bits in sizes))
    fit = links.calibrate(path, num_workers=5, latency=latency)
    assert (fit.link.latency, fit.link.bandwidth) == pytest.approx((0.002, 1e9))
    np.testing.assert_allclose(fit.errors, 0, atol=1e-9)
