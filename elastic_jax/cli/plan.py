"""`elastic-jax plan`: how long each method would take on a cluster, without training."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import tyro

if TYPE_CHECKING:
    import numpy as np

    from elastic_jax.clocks import Clock
    from elastic_jax.links import Link
    from elastic_jax.planning import Row, ToLoss

NOT_TO_A_LOSS = (
    "These are seconds per step, not seconds to a loss: with a longer period, more steps are needed for the same loss. "
    "Train each method and give the run folders with --runs, or loss curves with --curves."
)


@dataclass(frozen=True)
class Plan:
    """Predict how long each method would take on your cluster, without training.

    Example: elastic-jax plan --step-times steps.csv --num-parameters 30846720 --bandwidth 1e9
    --algorithm synchronous_sgd,local_sgd,outer_optimizer_sgd --period 8,32,128
    """

    num_parameters: int | None = None
    """Number of parameters of the model, as one vector."""
    model: str | None = None
    """The model itself, on whose layers some messages depend: a problem of the library, e.g. resnet, or a file
    ./my_model.py with a function init(key) that returns the parameters."""
    algorithm: str = ""
    """The variants, separated by commas; `elastic-jax list` shows them. Or files of your own: ./my_sgd.py."""
    runs: Annotated[tuple[Path, ...], tyro.conf.arg(metavar="RUN ...")] = ()
    """Run folders of `train` or `run.run`, instead of --algorithm: predict the seconds to a loss, from the
    steps that they took."""
    curves: Annotated[Path | None, tyro.conf.arg(metavar="FILE")] = None
    """Loss curves, e.g. of a published scaling law: a CSV file with the columns algorithm, period, steps and loss.
    Without --algorithm and --period, all methods in the file are compared."""
    loss: float | None = None
    """The loss to reach, with --runs or --curves; default: the lowest that all of them reach."""
    bandwidth: float | None = None
    """Bits per second of each worker's link, e.g. 1e9; default: messages take no time."""
    latency: float | None = None
    """Seconds of one hop; default: as measured for PyTorch over TCP."""
    link: str | None = None
    """The link in full, instead of --bandwidth and --latency.
    Example: 'groups(link(1e-6, 1e12), link(1e-3, 1e9), 8)' for machines with 8 accelerators each."""
    calibrate: Annotated[Path | None, tyro.conf.arg(metavar="FILE")] = None
    """Measured all-reduces, instead of --bandwidth: a CSV file with the columns bits (or bytes) and seconds.
    One line determines the bandwidth; lines of several sizes also determine the latency."""
    step_times: Annotated[Path | None, tyro.conf.arg(metavar="FILE")] = None
    """Measured compute times: a CSV file with the columns worker and seconds, or rank and step_time_ms. Measure them
    without communication, which is added here: the steps of a normal DDP job include the all-reduce."""
    step_seconds: float | None = None
    """Seconds of one gradient without communication, if you do not have a file."""
    num_workers: int | None = None
    """Number of workers; default: as many as --step-times has."""
    period: str = ""
    """Steps between two averagings, separated by commas; default: those in --curves, or that of each variant."""
    set: Annotated[tuple[str, ...], tyro.conf.arg(metavar="NAME=VALUE ...")] = ()
    """Further arguments, for the variants that take them, e.g. 'compressor=top_k(0.01)' overlap=5."""
    bits_per_number: int = 32
    """Precision in which parameters are sent: 16 or 32."""
    buffer_bytes: int = 0
    """Bytes that data-parallel training broadcasts before each step, as PyTorch does with buffers."""
    compute_share: float | None = None
    """Also find the smallest period with which workers compute for this fraction of the time, e.g. 0.9."""
    figure: Path = Path("plan")
    """Path of the figure of compute share against bandwidth: FIGURE.png and FIGURE.pdf."""
    json: Annotated[Path | None, tyro.conf.arg(metavar="FILE")] = None
    """Write {rows: [{algorithm, period, seconds_per_step, seconds_per_round, compute_share, bits_per_step,
    straggler_share}], to_loss, smallest_periods, link: {latency, bandwidth}, figures} to this file."""

    def execute(self) -> tuple[dict[str, Any], int]:
        """Print the table and draw the figure; return the record and status 0."""
        from elastic_jax import figures, planning
        from elastic_jax._core import by_name, texts
        from elastic_jax._reports.console import counting_seconds, page
        from elastic_jax.cli import _to_loss

        if (self.num_parameters is None) == (self.model is None):
            raise ValueError("give the size of the model: either --num-parameters or --model")
        clock = self._clock()
        num_workers = clock.num_workers if self.num_workers is None else self.num_workers
        if num_workers is None:
            raise ValueError("--num-workers is missing; give it, or --step-times FILE, whose workers are counted")
        link = self._link(num_workers)
        variants = [name.strip() for name in self.algorithm.split(",") if name.strip()]
        if bool(variants or self.curves) == bool(self.runs):
            raise ValueError("give the methods to compare: either --algorithm, --curves or --runs")
        settings: dict[str, Any] = {
            "num_workers": num_workers,
            "num_parameters": self.num_parameters,
            "params": planning.shapes_of(self.model) if self.model else None,
            "clock": clock,
            "link": link,
            "bound": by_name.assignments(self.set, flag="--set"),
            "bits_per_number": self.bits_per_number,
            "buffer_bytes": self.buffer_bytes,
        }
        if self.step_times is not None:
            page().print(_times_read(clock.means(num_workers)), soft_wrap=True)
        with counting_seconds("simulating"):
            rows, to_loss = self._rows(variants, settings)
            smallest = {} if self.compute_share is None else self._smallest_periods(rows, settings)
        page().print(_table(rows, smallest, self.compute_share))
        page().print(_to_loss.report(to_loss) if to_loss else NOT_TO_A_LOSS, soft_wrap=True)
        with figures.paper(), counting_seconds("drawing"):
            files = figures.save_twice(planning.draw(rows, link), self.figure)
        page().print(
            f"compute share by bandwidth: {', '.join(map(texts.visible, files))}", markup=False, soft_wrap=True
        )
        record = {
            "rows": [{name: value for name, value in row._asdict().items() if name != "shares"} for row in rows],
            "to_loss": [{"name": name, **reached._asdict()} for name, reached in to_loss.items()],
            "smallest_periods": smallest,
            "link": {"latency": link.latency, "bandwidth": _finite(link.bandwidth)},
            "figures": [str(file) for file in files],
        }
        return record, 0

    def _clock(self) -> Clock:
        from elastic_jax import clocks

        if (self.step_times is None) == (self.step_seconds is None):
            raise ValueError("give the time of a gradient: either --step-times FILE or --step-seconds SECONDS")
        if self.step_times is not None:
            return clocks.from_csv(self.step_times, num_workers=self.num_workers)
        return clocks.constant(self.step_seconds)  # type: ignore[arg-type]

    def _link(self, num_workers: int) -> Link:
        from elastic_jax import links
        from elastic_jax._core import by_name

        given = {"--bandwidth": self.bandwidth, "--link": self.link, "--calibrate": self.calibrate}
        named = [flag for flag, value in given.items() if value is not None]
        if len(named) > 1:
            raise ValueError(f"{' and '.join(named)} are both given; give one of them")
        if self.calibrate is not None:
            return links.from_csv(self.calibrate, num_workers=num_workers, latency=self.latency)
        if self.bandwidth is not None:
            return links.over_tcp(self.bandwidth, self.latency)
        if self.link is None:
            return links.link(self.latency or 0.0)
        if self.latency is not None:
            raise ValueError("--latency and --link are both given; give one of them")
        return links.check(by_name.assignments([f"link={self.link}"], flag="--link")["link"])

    def _rows(self, variants: list[str], settings: dict[str, Any]) -> tuple[list[Row], dict[str, ToLoss]]:
        """Return a row for each method, and {its name: the time to the loss}, if loss curves are given."""
        from elastic_jax import comparisons, planning

        if self.runs:
            runs = comparisons.read(self.runs)
            rows = [planning.plan_run(stored, has_shares=True, **settings) for stored in runs.values()]
            names, curves = list(runs), list[Any](runs.values())
        else:
            if self.curves is None:
                return planning.plan(variants, periods=_numbers(self.period), has_shares=True, **settings), {}
            periods = planning.periods_of_curves(self.curves, variants, _numbers(self.period))
            rows = planning.plan(list(periods), periods=periods, has_shares=True, **settings)
            names = [f"{row.algorithm}, period {row.period}" for row in rows]
            curves = planning.curves_from_csv(self.curves, rows)
        return rows, dict(zip(names, planning.to_loss(rows, curves, self.loss), strict=True))

    def _smallest_periods(self, rows: list[Row], settings: dict[str, Any]) -> dict[str, int | None]:
        """Return {variant: H}, for the variants that take a period."""
        import inspect

        from elastic_jax import algorithms, planning

        with_period = [
            name
            for name in dict.fromkeys(row.algorithm for row in rows)
            if "period" in inspect.signature(algorithms.variant(name).build).parameters
        ]
        return {name: planning.smallest_period(self.compute_share or 0.0, name, **settings) for name in with_period}


def _numbers(text: str) -> list[int]:
    try:
        return [int(part) for part in text.split(",") if part.strip()]
    except ValueError:
        raise ValueError(f"--period {text!r} cannot be read; it must be whole numbers, e.g. 1,8,32") from None


def _times_read(means: np.ndarray) -> str:
    """Return the number of workers and their mean times, float64[n] in seconds; of many, only the extremes."""
    scale, unit = (1e3, "ms") if means.max() < 10 else (1.0, "s")
    shown = [f"{scale * mean:.4g}" for mean in means]
    times = ", ".join(shown) if len(shown) <= 16 else f"from {scale * means.min():.4g} to {scale * means.max():.4g}"
    return f"{len(means)} workers, mean step times {times} {unit}"


def _table(rows: list[Row], smallest: dict[str, int | None], share: float | None) -> Any:
    from rich.table import Table

    has_rounds = any(row.seconds_per_round != row.seconds_per_step for row in rows)
    table = Table("method", "period", "seconds per step", caption="sent: by each worker in a step, on average")
    headings = ["for a gradient of each worker"] * has_rounds + ["computing", "lost to stragglers", "Mbit sent"]
    for heading in headings if share is None else [*headings, f"period for {share:.0%} computing"]:
        table.add_column(heading, justify="right")
    for row in rows:
        period = smallest.get(row.algorithm, "–")
        table.add_row(
            row.algorithm,
            str(row.period),
            f"{row.seconds_per_step:.4g}",
            *[f"{row.seconds_per_round:.4g}"] * has_rounds,
            f"{row.compute_share:.1%}",
            f"{row.straggler_share:.1%}",
            f"{row.bits_per_step / 1e6:.4g}",
            *["none" if period is None else str(period)] * (share is not None),
        )
    return table


def _finite(value: float) -> float | None:
    return value if value < float("inf") else None
