"""Quantities with units: each is read as the number that it names, or refused."""

import itertools
import random

import pytest

from elastic_jax import links
from elastic_jax._core import by_name, descriptions
from elastic_jax._io import units

pytestmark = [pytest.mark.slow, pytest.mark.ci]


READ = {
    units.bandwidth: {
        1e10: ("1e10", "10Gbit", "10 Gbit/s", "10Gbps", "10Gb/s", "10gbit", "10 Gbits/sec", "1.25GB/s", "1250MBps"),
        8 * 2**30: ("1GiB/s", "8Gibit", "1024 MiB/s"),
        5e4: ("50kbps", "50Kbit", "6.25kB/s", "50_000"),
        1e8: ("100mbit", "12.5 MBytes/sec", "100,000,000"),
    },
    units.seconds: {5e-6: ("5us", "5 µs", "5μs", "5000ns", "0.005ms", "5e-6", "5e-6s"), 90.0: ("1.5min", "90 s")},
    units.count: {7 * 10**9: ("7e9", "7B", "7b", "7000M", "7 billion", "7,000,000,000"), 1_300_000: ("1.3M", "1300k")},
    units.num_bytes: {4 * 2**20: ("4MiB", "4194304", "32Mibit"), 4 * 10**6: ("4MB", "4e6", "4000 kB"), 0: ("0", "0B")},
    units.share: {0.9: ("90%", "90 %", "0.9", ".9")},
}
REFUSED = {
    units.bandwidth: ("10G", "10gb", "10gbps", "10mB/s", "1,250Mbit", "1,5GB/s", "10ms", "Gbit", "", "inf", "1e999"),
    units.seconds: ("5m", "5Gbit", "1,5ms", "5 ms ms", "nan"),
    units.count: ("1.5", "1,250", "124.000", "1.2345k", "7GB", "7Bi", "1e99999999"),
    units.num_bytes: ("4M", "4mb", "0.5", "3bit", "4MB/s"),
    units.share: ("0,9", "90pc", "%"),
}


def test_each_spelling_gives_exactly_its_number():
    for read, spellings in READ.items():
        for number, written in spellings.items():
            assert {text: read("x", text) for text in written} == dict.fromkeys(written, number)
            assert read("x", number) is number


@pytest.mark.parametrize(("read", "text"), [(read, text) for read, written in REFUSED.items() for text in written])
def test_what_is_unclear_is_refused_with_an_example(read, text):
    with pytest.raises(ValueError, match=r"^--flag = .* cannot be read.*as in "):
        read("--flag", text)


def test_what_is_printed_is_read_back():
    generator = random.Random(0)
    pairs = (units.as_bandwidth, units.bandwidth), (units.as_seconds, units.seconds), (units.as_bytes, units.num_bytes)
    for (write, read), power in itertools.product(pairs, range(-8, 14)):
        number = generator.uniform(1, 10) * 10.0**power
        if read is not units.num_bytes or number > 100:
            assert read("x", write(number)) == pytest.approx(number, rel=5e-3)


def test_digits_end_at_the_first_of_the_error():
    shown = [units.format_rounded(0.257134, error) for error in (0.0, 1e-9, 0.002, 0.03, 5.0)]
    assert shown == ["0.2571", "0.2571", "0.257", "0.26", "0.3"]
    assert units.format_rounded(123456.0, 2000.0) == "123,000"


def test_links_take_units_and_record_numbers():
    pairs = [
        (links.link("5us", "1.5GB/s", all_reduce="tree"), links.link(5e-6, 1.2e10, all_reduce="tree")),
        (links.over_tcp("100Mbit"), links.over_tcp(1e8)),
        (links.over_tcp(1e8, "2ms"), links.over_tcp(1e8, 0.002)),
    ]
    for text in (
        "groups(link(5us, 1e12), over_tcp(bandwidth=10 Gbit/s), 8)",
        "groups(link('5us', 1Tbps), over_tcp(1e10), 8)",
    ):
        made = by_name.assignments([f"link={text}"], flag="--link")["link"]
        pairs.append((made, links.groups(links.link(5e-6, 1e12), links.over_tcp(1e10), 8)))
    for with_units, plain in pairs:
        assert with_units == plain
        assert descriptions.as_record(with_units) == descriptions.as_record(plain)


def test_swapped_arguments_of_a_link_are_noticed():
    with pytest.raises(ValueError, match=r"^latency = '10Gbit' .*seconds"):
        links.link("10Gbit", "5us")
    with pytest.raises(ValueError, match=r"^latency = -0.005 .*range"):
        links.link("-5ms")
