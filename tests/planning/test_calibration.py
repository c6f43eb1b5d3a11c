"""Links fitted to the output of nccl-tests, in the layouts of its versions."""

import numpy as np
import pytest

from elastic_jax import links

LATENCY, BANDWIDTH = 5e-6, 8e10
SIZES = (0, *(8 * 16**power for power in range(8)))
LOG = "node-1:880:887 [0] NCCL INFO Launch mode Parallel"
LAYOUTS = {  # headings, units, a rank, a row up to its times, its last column, seconds of the unit of time
    "newest": (
        "size  count  type  redop  root  time  algbw  busbw  #wrong  time  algbw  busbw  #wrong",
        "(B)  (elements)  (us)  (GB/s)  (GB/s)  (us)  (GB/s)  (GB/s)",
        "#  Rank {rank:2} Group  0 Pid  18 on   node-{host} device  0 [0000:8d:00] NVIDIA H100",
        "float  sum  -1",
        "N/A",
        1e-6,
    ),
    "without root": (
        "size  count  type  redop  time  algbw  busbw  error  time  algbw  busbw  error",
        "(B)  (elements)  (us)  (GB/s)  (GB/s)  (us)  (GB/s)  (GB/s)",
        "#   Rank {rank:2} Pid   1320 on node-{host} device  0 [0x00] Tesla V100",
        "bfloat16  sum",
        "2e-07",
        1e-6,
    ),
    "first": (
        "bytes  N  type  op  time  algbw  busbw  res  time  algbw  busbw  res",
        "",
        "#   Rank {rank:2} on  node-{host} device  0 [0x05] GeForce",
        "char  sum",
        "0e+00",
        1e-3,
    ),
}


def output(num_ranks, layout="newest", *, has_ranks=True, sizes=SIZES, factor=None, slower=lambda _: 1.0):
    """Return what all_reduce_perf prints on a ring with `LATENCY` and `BANDWIDTH`; `factor` is busbw/algbw."""
    headings, units, rank, kind, wrong, unit = LAYOUTS[layout]
    ring = 2 * (num_ranks - 1) / num_ranks
    lines = ["# nThread 1 nGpus 1 minBytes 1 maxBytes 2147483648 step: 16(factor) warmup iters: 5 iters: 20"]
    lines += [rank.format(rank=each, host=each // 4) for each in range(num_ranks)] * has_ranks
    lines += ["#      out-of-place      in-place", f"#   {headings}", f"#   {units}"]
    for size in sizes:
        seconds = slower(size) * (2 * (num_ranks - 1) * LATENCY + ring * 8 * size / BANDWIDTH) if size else 1e-6
        rate = size / max(seconds, 1e-6) / 1e9
        times = f"  {max(seconds, 1e-6) / unit:.5g}  {rate:.2f}  {rate * (factor or ring):.2f}  {wrong}"
        lines.append(f"{size:12}  {size // 4:12}  {kind}{times}{times}")
    return "\n".join([*lines, "# Out of bounds values : 0 OK", "# Avg bus bandwidth    : 1.2 ", ""])


@pytest.fixture
def fit(tmp_path):
    def calibrate(text, encoding="utf-8", **given):
        (tmp_path / "nccl.txt").write_text(text, encoding=encoding)
        return links.calibrate(tmp_path / "nccl.txt", **given)

    return calibrate


def is_right(fitted):
    return fitted.link[:2] == pytest.approx((LATENCY, BANDWIDTH), rel=1e-3) and abs(fitted.errors).max() < 1e-3


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("has_ranks", [True, False])
def test_the_link_is_that_of_the_measured_ranks_whatever_is_planned(fit, layout, has_ranks):
    for num_ranks, planned in ((2, None), (3, 3), (8, 256), (16, 2), (64, None)):
        fitted = fit(output(num_ranks, layout, has_ranks=has_ranks), num_workers=planned)
        assert (fitted.num_workers, fitted.num_hosts) == (num_ranks, -(-num_ranks // 4) if has_ranks else None)
        assert len(fitted.errors) == len(SIZES) - 1
        assert is_right(fitted)


@pytest.mark.parametrize(
    "change",
    [
        lambda text: "".join(f" 0: {line}\n" for line in text.splitlines()),
        lambda text: "".join(f"[1,0]<stdout>:{line}\n" for line in text.splitlines()),
        lambda text: "".join(f"2024-01-01T10:00:00Z {line}\r\n{LOG} 8 2 float sum\r\n" for line in text.splitlines()),
        lambda text: text.replace("sum  -1", f"sum  -1{LOG}\n{LOG}\n"),
        lambda text: text.replace("  ", "\t"),
        lambda text: "\n".join(line for line in text.splitlines() if "Rank  3" not in line),
        lambda text: text + "  8589934592  2147483648  float  sum  -1",
        lambda text: text + "  8589934592  2147483648  float  sum  -1  N/A  N/A  N/A  N/A",
        lambda text: output(8, factor=7 / 8, slower=lambda _: 0.5).replace("sum", "none") + text,
        lambda text: output(1) + text,
    ],
)
def test_what_launchers_and_logs_add_changes_nothing(fit, change):
    fitted = fit(change(output(8)), encoding="utf-16")
    assert (fitted.num_workers, len(fitted.errors)) == (8, len(SIZES) - 1)
    assert is_right(fitted)


def test_ranks_that_are_split_reduce_in_their_groups(fit):
    ranks = "".join(f"#  Rank {rank} Group {rank % 2} Pid 1 on node-{rank} device 0\n" for rank in range(8))
    assert is_right(fit(ranks + output(4, has_ranks=False)))


def test_the_number_of_workers_chooses_between_runs(fit):
    both = output(4, slower=lambda _: 0.1) + output(16)
    assert is_right(fit(both, num_workers=16))
    with pytest.raises(ValueError, match=" 4 and 16 ranks"):
        fit(both, num_workers=32)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (output(8, factor=7 / 8, has_ranks=False), "another collective"),
        (output(8, factor=1.0), "another collective"),
        (output(2).replace("sum  -1", "sum  0"), "another collective"),
        ("# Collective test starting: sendrecv_perf\n" + output(2), "is of sendrecv_perf"),
        (output(1), "measured with 1 rank.*MPI=1"),
        (output(4, sizes=(0,)), r"no line.*time"),
        (output(4).replace(" time ", " cputime "), r"line 7: .*time .*missing"),
        (output(4) + "  64  16  float  sum  -1  ...  ...  ...  0", r"line 20: time = '\.\.\.'"),
        ("bytes,seconds\n1000,0.5\n", "num_workers is missing"),
    ],
    ids=range(9),
)
def test_what_is_not_a_measured_all_reduce_is_refused(fit, text, message):
    with pytest.raises(ValueError, match=message):
        fit(text)


def test_one_size_gives_its_bus_bandwidth(fit):
    """The latency of TCP would take longer than the whole all-reduce."""
    text = output(16, sizes=(2**28,))
    fitted = fit(text)
    assert (fitted.link.latency, fitted.is_latency_fitted) == (0.0, False)
    assert fitted.link.bandwidth == pytest.approx(BANDWIDTH, rel=0.01)
    assert is_right(fit(text, latency="5us"))


def test_slow_middle_sizes_do_not_change_the_time_of_large_messages(fit):
    fitted = fit(output(8, sizes=[2**power for power in range(3, 32)], slower=lambda size: 1 + (2**18 < size < 2**26)))
    assert fitted.link.bandwidth == pytest.approx(BANDWIDTH, rel=0.01)
    assert np.min(fitted.errors) == pytest.approx(-0.5, abs=0.03)


def test_a_fit_that_cannot_be_relied_on_warns(fit):
    with pytest.warns(UserWarning, match=r" 32.8 kB.*bandwidth.*uncertain"):
        fit(output(8, sizes=SIZES[:5]))
    with pytest.warns(UserWarning, match=r"fit.*poorly"):
        fit("bytes,seconds\n1e3,0.001\n1e5,0.1\n1e6,1\n1e7,2\n1e9,10\n", num_workers=4)
    with pytest.raises(ValueError, match=r" 4 ranks.*busbw.* 1.88 "):
        fit(output(4, factor=1.875))
