"""`elastic-jax bench`: what a step costs, compared with a hand-written loop."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

import tyro

from elastic_jax.cli._help import OptionalFile


@dataclass(frozen=True)
class Bench:
    """Time the step of an algorithm against a hand-written loop.

    Exits with 1 if the ratio of the two times misses its target.
    """

    workloads: tuple[str, ...] = ()
    """Models to time, by the beginning of their names; default: all."""
    algorithms: tuple[str, ...] = ("local_sgd",)
    """Variants to time on them."""
    num_workers: tuple[int, ...] = (4, 8, 32)
    """Numbers of workers to time."""
    num_devices: tuple[int, ...] = ()
    """Numbers of devices to spread the workers over.

    Default: 1 and 2 virtual devices on a CPU; otherwise 1 and all devices.
    """
    devices_per_worker: int = field(default=1, kw_only=True)
    """Split each worker over this many devices.

    It must divide each value of --num-devices, whose default is then all devices.
    """
    rounds: int = 5
    """Number of timed rounds of each side; the tables show their medians."""
    relaxed: bool = True
    """Also time each relaxation on the CNN with 8 workers; --no-relaxed leaves them out."""
    rates: bool = True
    """Also time single mechanisms, such as random numbers, and the cases of --cliffs.

    --no-rates leaves both out.
    """
    markdown: Path | None = None
    """Write the tables to this file, with machine and commit."""
    json: OptionalFile = None
    """Write the results to this file as JSON.

    The keys are {"rows": [{algorithm, problem, num_workers, device, num_devices,
    step_ms, ideal_ms, ratio, num_active, compile_s, state_bytes, formula_bytes, limit,
    devices_per_worker}], "rates": [...], "cliffs": [...], "failures": [{case, error}],
    machine, commit, versions}.

    With --cliffs: {"cliffs": [{name, against, value, baseline, unit, ratio, limit,
    is_met}], ...}. With --peers: {"peers": [{work, peer, ours_ms, theirs_ms, ratio}],
    "commands": [{work, num_steps, ours_seconds, theirs_seconds, ratio}], ...}.
    With --first-result: {"first_result": [{what, seconds, ratio}], ...}.
    With --rows: {"accelerator": [{name, size, step_ms, floor_ms, ratio, compile_s}], ...}.
    """
    peers: bool = False
    """Time FedJAX, DrJAX, decent-bench and PyTorch instead.
    They are installed into separate environments in .peers/. If cifar10 and gcide are
    fetched, whole commands are timed against PyTorch too, in about half an hour."""
    first_result: bool = False
    """Instead, time how long a user waits for a first run, a second run and the demo.

    Each command is timed from start to end. This takes about a minute for each of
    --rounds.
    """
    cliffs: Annotated[tuple[str, ...] | None, tyro.conf.arg(metavar="[WORD ...]")] = field(default=None, kw_only=True)
    """Measure only the cost of many clients, seeds, metrics and the like.

    Each case is compared with a job that needs as much work. This takes about eight
    minutes. Give words, such as seeds or scaffold, to measure only the cases whose
    names contain one of them.
    """
    rows: Annotated[tuple[str, ...] | None, tyro.conf.arg(metavar="[WORD ...]")] = field(default=None, kw_only=True)
    """Instead, time ResNet-20, VGG-11, LeNet and GPT-2 at the sizes of an accelerator.

    Each row is compared with its floor, one model on as many examples. Give words, such
    as LeNet or swarm, to measure only the rows whose names contain one of them. On a
    CPU the sizes are small, which only shows that the rows run.
    """

    def execute(self) -> tuple[dict[str, Any], int]:
        """Print the tables; return the record, and status 1 if a promised limit is missed."""
        from elastic_jax._core import arguments
        from elastic_jax.cli import _benchmarks

        timing = _benchmarks.Timing(arguments.positive_integer("--rounds", self.rounds), self.markdown, [])
        modes = {
            "--rows": self.rows is not None,
            "--cliffs": self.cliffs is not None,
            "--peers": self.peers,
            "--first-result": self.first_result,
        }
        given = [flag for flag, is_given in modes.items() if is_given]
        if len(given) > 1:
            raise ValueError(f"{given[0]} is given with {given[1]}; give one of them")

        if self.rows is not None:
            measured = _benchmarks.time_rows(timing, self.rows)
        elif self.cliffs is not None:
            measured = _benchmarks.time_cliffs(timing, self.cliffs)
        elif self.peers:
            measured = _benchmarks.time_peers(timing)
        elif self.first_result:
            measured = _benchmarks.time_first_result(timing)
        else:
            sizes = self.algorithms, self.num_workers, self.workloads, self.num_devices, self.devices_per_worker
            measured = _benchmarks.time_steps(timing, *sizes, has_relaxed=self.relaxed, has_rates=self.rates)
        return _benchmarks.finish(timing, *measured)
