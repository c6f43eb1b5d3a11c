"""`elastic-jax reproduce NAME`: run an experiment.

The experiment answers its question with numbers, a table and a figure.
"""

from __future__ import annotations

import dataclasses
import difflib
import fnmatch
import warnings
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, Literal

import tyro

from elastic_jax._io import texts
from elastic_jax.cli._help import OptionalFile
from elastic_jax.cli.flags import AcceleratorName, Assignments, Distributed, Engine, SeedStrategy


@dataclass(frozen=True)
class Reproduce(Engine, Distributed):
    """Run an experiment, or list a paper's experiments. Exits with 1 if a claim fails."""

    name: tyro.conf.Positional[str] = ""
    """An experiment, e.g. families_on_digits, or a paper, e.g. SwarmSGD or Dutta.

    Name a paper by its title, author or arXiv number. Without other flags, this lists
    the paper's experiments. With --size, --set or another flag of a run, the paper
    stands for its main experiment.
    """
    size: Literal["smoke", "small", "paper"] | None = None
    """Size of the experiment.

    smoke takes a minute and only shows whether the experiment runs; it judges no claim.
    small, the default, is for two cores. paper is for an accelerator.
    """
    smoke: bool = False
    """The same as --size smoke."""
    all: bool = False
    """Run every registered variant instead of one for each family.

    Only some experiments offer this choice.
    """
    algorithm: Annotated[tuple[str, ...], tyro.conf.arg(metavar="VARIANT ...")] = field(default=(), kw_only=True)
    """Add a row to the table of niid_bench or relay_sgd, for a variant or a file such as ./my_sgd.py.

    Its step size is tuned as the authors tuned theirs. The folder's other rows are not trained again.
    """
    run_dir: Path | None = None
    """Folder for the results; default runs/NAME-SIZE, followed by what --set changes.
    Any number of jobs may share it; --set num_seeds=... extends it."""
    json: OptionalFile = None
    """Write the results to this file as JSON.

    The keys are {question, size, claims: [{claim, expected, measured, low, high, holds,
    verdict}], words, changes, seconds, machine, commit, versions}.

    With --dry-run: {accelerator, programs, memory_bytes, hours, ...}. With --status, or
    if --only leaves pieces out: {pieces: [{name, state, values}]}.
    """
    dry_run: bool = False
    """Estimate the memory, operations and hours of the experiment, instead of running.

    Every program is lowered for an accelerator. The data set is not needed. With
    --num-devices, the devices are virtual, and the memory is given for one device.
    Exits with 1 if the experiment does not fit.
    """
    accelerator: AcceleratorName = "h100"
    """The accelerator for --dry-run.

    Name one of a100, h100, h200, tpu-v5e, tpu-v6e, or describe any other by its memory
    and its FLOP/s in float32, e.g. 24GB,80TFLOPS. You can add its bandwidth and kind:
    24GB,80TFLOPS,1000GB/s,tpu.
    """
    set: Assignments = ()
    """Change fields of the experiment's configuration.

    Example: --set num_workers=4 dataset=mine.npz. `elastic-jax reproduce NAME --help`
    lists the fields.
    """
    list: bool = False
    """List the experiments of all papers.

    The list shows the figures that they reproduce, and what each size costs.
    """
    style: Literal["column", "page", "talk"] = "page"
    """Size of the figure: 3.5 inches wide, 7 inches wide, or a 16:9 slide.

    `plot FOLDER` can also redraw the figure in another size.
    """
    font: Literal["sans", "times", "latex"] = "sans"
    """Font of the figure. latex is Computer Modern, and does not need LaTeX."""
    status: bool = False
    """List the pieces that are done, running and left, with their values so far.

    Nothing is computed.
    """
    only: Annotated[tuple[str, ...], tyro.conf.arg(metavar="PATTERN ...")] = ()
    """Compute only the pieces with these names, and the searches that they need.

    --status lists the names. Example: --only 'large_batch_*' swarm_8_1_0.
    """
    checkpoint_minutes: float = 10.0
    """Minutes between the checkpoints of a run.

    A killed job loses at most this time. SIGTERM and Ctrl-C save at once.
    """
    seed_strategy: SeedStrategy = "auto"

    def execute(self) -> tuple[dict[str, Any], int]:
        """Print the answer; return the record, and status 0 unless a claim fails."""
        import jax

        from elastic_jax._core import arguments, platforms, registry

        minutes = arguments.positive_real("--checkpoint-minutes", self.checkpoint_minutes)
        if self.status + self.dry_run + bool(self.only) > 1:
            raise ValueError("--status, --only and --dry-run exclude each other; give one of them")
        if self.status:  # leave the memory of the GPUs to the jobs
            jax.config.update("jax_platforms", "cpu")

        mesh = self.mesh()  # before an experiment is imported, which may start JAX
        with registry.bundled_package("experiments") as experiments:
            from experiments.parts import answer, jobs, listing, settings

            is_run = any((self.size, self.smoke, self.all, self.algorithm, self.run_dir, self.set))
            is_run |= any((self.dry_run, self.status, self.only))
            if is_run and (self.list or not self.name):
                problem = "--list runs nothing" if self.list else "the experiment is missing"
                raise ValueError(
                    f"{problem}; e.g. elastic-jax reproduce families_on_digits --smoke, or reproduce --list"
                )
            name, papers = _find_experiment(experiments, self.name) if self.name else ("", ())
            if not is_run and (self.list or name != self.name or not name):
                return listing.show(papers), 0
            if name != self.name and len(papers) > 1:
                raise ValueError(
                    f"{self.name} may mean {' or '.join(paper.title for paper in papers)}; name one of them"
                )

            size = "smoke" if self.smoke else self.size or "small"
            module = experiments.experiment(name)
            config = module.SIZES[size]
            if self.all:
                if not hasattr(config, "is_complete"):
                    raise ValueError(f"--all does not apply: {name} has no choice of variants")
                config = dataclasses.replace(config, is_complete=True)
            if self.algorithm and not hasattr(module, "table_rows"):
                raise ValueError(f"--algorithm does not apply to {name}; it adds a row to niid_bench or relay_sgd")
            unchanged = config
            config = settings.changed(config, self.set)
            if name != self.name:
                print(f"The main experiment of {papers[0].title} is {name}.")
            if changes := settings.differences(config, unchanged):
                print(answer.as_changed(changes, size))

            patterns = () if self.status else self.only or ("*",)
            options = jobs.assigned(jobs.options, jobs.Options(patterns, minutes, self.seed_strategy, self.algorithm))
            if self.dry_run:
                from elastic_jax import dry_run, processes

                with processes.spreading(mesh), options:
                    return dry_run.plan(module.main, config, size=size, name=name, accelerator=self.accelerator)
            from experiments.parts import drawing, status

            default = Path("runs") / f"{name}-{size}{settings.label(changes)}"
            folder = arguments.folder("--run-dir", self.run_dir or default)
            if not self.status:
                print(f"JAX has found {jax.device_count()} x {jax.devices()[0].device_kind}", flush=True)
                if size == "paper" and platforms.is_default_cpu():
                    warnings.warn(
                        "size paper is meant for an accelerator, but JAX has found only the CPU. Check that this job "
                        "sees its GPU or TPU and that JAX is installed for it, or use --size small",
                        stacklevel=1,
                    )
            with self.shared(folder) as run_dir, drawing.styled(self.style, self.font), options:
                try:
                    result = module.main(config, size=size, run_dir=run_dir)
                except jobs.Pending as pending:
                    pending_paths = [folder / "pieces" / path.name for path in pending.left]
                else:
                    return result.as_json(), result.status

            pieces = status.show(folder, pending_paths)
            for pattern in self.only:
                if not fnmatch.filter((piece["name"] for piece in pieces), pattern):
                    raise ValueError(f"--only {pattern} matches none of these pieces; * stands for any text")
            return {"pieces": pieces}, 0


def show_fields(words: Sequence[str]) -> None:
    """Print the configuration of the experiment or paper that `words[0]` names, if any."""
    from elastic_jax._core import registry

    if not words or words[0].startswith("-"):
        return
    with registry.bundled_package("experiments") as experiments:
        from experiments.parts import listing

        try:
            listing.show_fields(_find_experiment(experiments, words[0])[0])
        except ValueError as error:
            print(texts.visible(error))


def _find_experiment(experiments: Any, text: str) -> tuple[str, Sequence[Any]]:
    """Return the experiment that `text` names, and the matching papers.

    If the text names papers, the experiment is the first paper's main experiment.
    """
    from experiments.parts import papers

    if text in experiments.names():
        return text, papers.of_experiment(text)
    if matches := papers.find(text):
        return next(iter(matches[0].experiments)), matches
    known = {name.lower(): name for name in (*experiments.names(), *(paper.title for paper in papers.PAPERS))}
    hint = "".join(f" did you mean {known[name]!r}?" for name in difflib.get_close_matches(text.lower(), known, n=1))
    raise ValueError(f"there is no experiment or paper {text!r};{hint} elastic-jax reproduce --list shows all")
