"""`elastic-jax plan`: predict each method's run time on a cluster, without training."""

from __future__ import annotations

import math
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import tyro

from elastic_jax.cli._help import OptionalFile
from elastic_jax.cli.flags import Assignments

if TYPE_CHECKING:
    from elastic_jax.cli._plan_inputs import Inputs

EXCLUSIVE = (("bandwidth", "link"), ("bandwidth", "calibrate"), ("link", "calibrate"), ("latency", "link"))
"""Pairs of flags that answer the same question."""

NOT_TO_A_LOSS = (
    "These are seconds per step, not seconds to a loss: with a longer period, more steps are needed for the same loss. "
    "Train each method and give the run folders with --runs, or loss curves with --curves."
)


@dataclass(frozen=True)
class Plan:
    """Predict how long each method would take on your cluster, without training.

    Example: elastic-jax plan --step-times steps.csv --num-parameters 124M
    --bandwidth 10Gbit --algorithm synchronous_sgd,local_sgd,outer_optimizer_sgd
    --period 8,32,128
    """

    num_parameters: Annotated[int | str | None, tyro.conf.arg(metavar="NUMBER")] = None
    """Number of parameters of the model, as one vector, e.g. 124M, 7B or 7e9."""
    model: str | None = None
    """The model itself, since some messages depend on its layers.

    Give a problem of the library, e.g. resnet, or a file ./my_model.py with a function
    init(key) that returns the parameters.
    """
    algorithm: str = ""
    """The variants, separated by commas.

    `elastic-jax list` shows them. You can also give your own files: ./my_sgd.py.
    """
    runs: Annotated[tuple[Path, ...], tyro.conf.arg(metavar="RUN ...")] = ()
    """Run folders from `train` or `run.run`, instead of --algorithm.

    The plan then predicts the seconds to reach a loss, from the steps that the runs
    took.
    """
    curves: OptionalFile = None
    """A CSV file of loss curves, e.g. from a published scaling law.

    It needs the columns algorithm, period, steps and loss. Without --algorithm and
    --period, all methods in the file are compared.
    """
    loss: float | None = None
    """The loss to reach, with --runs or --curves.

    Default: the lowest loss that all methods reach.
    """
    bandwidth: Annotated[float | str | None, tyro.conf.arg(metavar="RATE")] = None
    """Bandwidth of each worker, e.g. 10Gbit or 1.5GB/s.

    A bare number is in bits per second. Default: unlimited.
    """
    latency: Annotated[float | str | None, tyro.conf.arg(metavar="TIME")] = None
    """Time of one hop, e.g. 5us.

    A bare number is in seconds. With --bandwidth, the default is the latency of PyTorch
    over TCP.
    """
    link: str | None = None
    """The full description of the link, instead of --bandwidth and --latency.

    Example: 'groups(link(1us, 1Tbit), link(1ms, 1Gbit), 8)' for machines with 8
    accelerators each.
    """
    calibrate: OptionalFile = None
    """A file of measured all-reduces, instead of --bandwidth.

    Give the output of all_reduce_perf from nccl-tests, or a CSV file with the columns
    bits (or bytes) and seconds. One message size determines the bandwidth. Several
    sizes also determine the latency.
    """
    step_times: OptionalFile = None
    """A CSV file of measured compute times.

    It needs the columns worker and seconds, or rank and step_time_ms. Measure the times
    without communication, because the plan adds it. The steps of a normal DDP job
    include the all-reduce.
    """
    step_seconds: Annotated[float | str | None, tyro.conf.arg(metavar="TIME")] = None
    """Time of one gradient without communication, e.g. 250ms.

    Use it if you do not have a file for --step-times. A bare number is in seconds.
    """
    num_workers: int | None = None
    """Number of workers.

    Default: the number in --step-times, in --runs or in the output of nccl-tests.
    """
    period: str = ""
    """Numbers of steps between two averagings, separated by commas.

    Default: each variant's own default. With --runs or --curves, this flag selects the
    methods with these periods, and keeps the methods that do not take a period.
    """
    set: Assignments = ()
    """Further arguments, for the variants that take them.

    Example: 'compressor=top_k(0.01)' overlap=5.
    """
    bits_per_number: int = 32
    """Precision in which parameters are sent: 16 or 32."""
    buffer_bytes: Annotated[int | str, tyro.conf.arg(metavar="SIZE")] = 0
    """Bytes that data-parallel training broadcasts before each step, e.g. 4MiB.

    PyTorch does this with a model's buffers.
    """
    compute_share: Annotated[float | str | None, tyro.conf.arg(metavar="SHARE")] = None
    """Also find the smallest period at which workers compute for this share of the time.

    Example: 0.9 or 90%.
    """
    figure: Path = Path("plan")
    """Path of the figure of compute share against bandwidth: FIGURE.png and FIGURE.pdf."""
    json: OptionalFile = None
    """Write the results to this file as JSON.

    The keys are {rows: [{algorithm, period, seconds_per_step, seconds_per_round,
    compute_share, bits_per_step, straggler_share}], to_loss, smallest_periods, link:
    {latency, bandwidth}, calibration, assumed, warnings, decision, figures}.
    """
    num_steps: Annotated[int | str | None, tyro.conf.arg(metavar="NUMBER")] = None
    """Compare the methods for this many gradients of each worker; default 100k.

    This applies only without --runs and --curves.
    """

    def execute(self) -> tuple[dict[str, Any], int]:
        """Print the tables, the assumptions and the decision, and draw the figure.

        Return the record and status 0.
        """
        from elastic_jax import planning
        from elastic_jax._reports.console import counting_seconds, page, print_line
        from elastic_jax.cli import _plan_assumptions, _plan_methods, _plan_output, _to_loss

        inputs = self.inputs()
        for line in _plan_output.describe_inputs(inputs):
            print_line(line)

        with counting_seconds("simulating"):
            methods = _plan_methods.predict(inputs)
        rows, names, to_loss, _ = methods
        page().print(_plan_output.table(methods, inputs))
        for line in _plan_output.explain_missing_periods(methods):
            print_line(line)
        print_line(_to_loss.report(dict(zip(names, to_loss, strict=True))) if to_loss else NOT_TO_A_LOSS)

        assumptions = list(_plan_assumptions.list_assumptions(inputs, methods))
        warnings = list(_plan_assumptions.warnings(inputs, methods))
        print_line("assumed:")
        for assumption in assumptions:
            print_line(f"  {assumption.text}")
        for warning in warnings:
            print_line(f"warning: {warning}")

        from elastic_jax import figures  # Matplotlib is slow to import, and a refusal must be quick

        with figures.paper(), counting_seconds("drawing"):
            files = figures.save_twice(planning.draw(rows, inputs.link, names), self.figure)
        print_line(f"compute share by bandwidth: {', '.join(map(str, files))}")

        decision = planning.decide(rows, to_loss, num_steps=None if to_loss else inputs.num_steps, names=names)
        page().print(decision.sentence, soft_wrap=True, style="bold", highlight=False)
        record = {
            **_plan_output.record(methods, inputs),
            "assumed": [assumption._asdict() for assumption in assumptions],
            "warnings": warnings,
            "decision": decision._asdict(),
            "figures": [str(file) for file in files],
        }
        return record, 0

    def inputs(self) -> Inputs:
        """Check the flags against each other, and read the files that they name.

        Raises:
            TypeError, ValueError: naming the flag that is missing or wrong.
        """
        from elastic_jax import planning
        from elastic_jax._core import arguments
        from elastic_jax._io import units
        from elastic_jax.cli import _plan_inputs
        from elastic_jax.cli._plan_inputs import parse_count

        variants = list(dict.fromkeys(name.strip() for name in self.algorithm.split(",") if name.strip()))
        self._check_combination(variants)
        parse_count("--num-workers", self.num_workers, high=planning.MOST_WORKERS)

        typed = _plan_inputs.Typed(
            self.step_times, self.step_seconds, self.bandwidth, self.latency, self.link, self.calibrate, self.set
        )
        runs = _plan_inputs.read_runs(self.runs)
        clock = _plan_inputs.read_clock(typed, self.num_workers)
        run_workers = [stored.config.get("algorithm", {}).get("num_workers") for stored in runs.values()]
        num_workers = next((n for n in (self.num_workers, clock.num_workers, *run_workers) if n is not None), None)
        link, calibration = _plan_inputs.read_link(typed, num_workers)
        if num_workers is None:
            if calibration is None:
                raise ValueError("--num-workers is missing; give it, or --step-times FILE, whose workers are counted")
            num_workers = calibration.num_workers

        buffer_bytes = arguments.integer(
            "--buffer-bytes", units.num_bytes("--buffer-bytes", self.buffer_bytes), low=0, high=math.inf
        )
        share = units.share("--compute-share", self.compute_share)
        return _plan_inputs.Inputs(
            num_workers=num_workers,
            num_parameters=parse_count("--num-parameters", self.num_parameters, high=planning.MOST_PARAMETERS),
            params=None if self.model is None else planning.shapes_of(self.model),
            clock=clock,
            link=link,
            bound=_plan_inputs.parse_variant_arguments(
                self.set, has_periods=bool(self.curves or (self.period and not runs))
            ),
            bits_per_number=self.bits_per_number,
            buffer_bytes=buffer_bytes,
            calibration=calibration,
            variants=variants,
            periods=_plan_inputs.parse_periods(self.period),
            runs=runs,
            compute_share=None if share is None else arguments.real("--compute-share", share, above=0.0, below=1.0),
            num_steps=parse_count("--num-steps", self.num_steps, high=planning.MOST_STEPS_OF_WORK),
            curves=self.curves,
            loss=self.loss,
            typed=typed,
        )

    def _check_combination(self, variants: list[str]) -> None:
        if (self.num_parameters is None) == (self.model is None):
            raise ValueError("give the size of the model: either --num-parameters or --model")
        if (self.step_times is None) == (self.step_seconds is None):
            raise ValueError("give the time of a gradient: either --step-times FILE or --step-seconds SECONDS")
        if bool(variants or self.curves) == bool(self.runs):
            raise ValueError("give the methods to compare: either --algorithm, --curves or --runs")
        for pair in EXCLUSIVE:
            if all(getattr(self, name) not in (None, ()) for name in pair):
                raise ValueError(f"--{pair[0]} and --{pair[1]} are both given; give one of them")
