"""`elastic-jax reproduce NAME`: runs an experiment and answers its question with numbers, a table and a figure."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

import tyro

from elastic_jax.cli.flags import AcceleratorName, Distributed


@dataclass(frozen=True)
class Reproduce(Distributed):
    """Run an experiment; exits with 1 if one of its claims does not hold."""

    name: tyro.conf.Positional[str]
    """The experiment, e.g. families_on_digits."""
    size: Literal["smoke", "small", "paper"] = "small"
    """smoke: a minute, to see whether it runs; small: for two cores; paper: for an accelerator."""
    smoke: bool = False
    """The same as --size smoke."""
    all: bool = False
    """Run every registered variant instead of one for each family, if the experiment offers this choice."""
    run_dir: Path | None = None
    """Folder for the results; default runs/NAME-SIZE."""
    json: Annotated[Path | None, tyro.conf.arg(metavar="FILE")] = None
    """Write {question, size, claims: [{claim, expected, measured, low, high, holds}], seconds, machine, commit,
    versions} to this file; with --dry-run {accelerator, programs, memory_bytes, hours, is_complete, ...}."""
    dry_run: bool = False
    """Run nothing: lower every program for an accelerator, and estimate the memory, operations and hours it needs.
    With --num-devices, which are then virtual, the memory is that of one device. Exits with 1 if it does not fit."""
    accelerator: AcceleratorName = "h100"
    """The accelerator for --dry-run."""

    def execute(self) -> tuple[dict[str, Any], int]:
        """Print the answer; return the record, and status 0 if all claims hold."""
        from elastic_jax._core import arguments, registry

        mesh = self.mesh()  # before an experiment is imported, which may start JAX
        with registry.bundled_package("experiments") as experiments:
            size = "smoke" if self.smoke else self.size
            module = experiments.experiment(self.name)
            config = module.SIZES[size]
            if self.all:
                if not hasattr(config, "is_complete"):
                    raise ValueError(f"--all does not apply: {self.name} has no choice of variants")
                config = dataclasses.replace(config, is_complete=True)
            if self.dry_run:
                from elastic_jax import dry_run

                with self.spreading(mesh):
                    return dry_run.plan(module.main, config, size=size, name=self.name, accelerator=self.accelerator)
            folder = arguments.folder("--run-dir", self.run_dir or Path("runs") / f"{self.name}-{size}")
            with self.shared(folder) as run_dir:
                answer = module.main(config, size=size, run_dir=run_dir)
            return answer.as_json(), 0 if all(claim.holds for claim in answer.claims) else 1
