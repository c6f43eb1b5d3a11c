"""`elastic-jax prove` and `elastic-jax tighten`.

`prove` checks the theory's statements numerically, at every step. `tighten` searches
for the worst case of a bound.
"""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any

import tyro

from elastic_jax.cli._help import OptionalFile


@dataclass(frozen=True)
class Prove:
    """Check the theory's statements, or your own.

    The checks are numerical tests, not proofs. A planted bug is a deliberate mistake
    that a check must notice. Exits with 1 if a statement is violated or a check misses
    its planted bug.

    Examples: elastic-jax prove EC:T2.1;
    elastic-jax prove ./my_theorem.py --html my_theorem.html
    """

    ids: tyro.conf.Positional[tuple[str, ...]] = ()
    """Statements to check; default: all registered statements.

    Give ids, e.g. EC:I2 EC:E7, or your own files, e.g. ./my_theorem.py. With such a
    file, you can add the counterexamples that `elastic-jax tighten` saved for it. With
    --list, you can also give words to search for, e.g. SwarmSGD.
    """
    quick: bool = False
    """Check every statement in fewer settings and without planted bugs."""
    num_processes: int | None = None
    """Number of processes that share the statements; default: two, if there are two cores."""
    html: OptionalFile = None
    """Write the results to this file as a web page.

    The page has the constants of the paper and a plot for every bound. A random problem
    that violates your own statement is saved next to the page, in the folder
    FILE_counterexamples.
    """
    json: OptionalFile = None
    """Write the results to this file as JSON.

    The keys are {"statements": [{id, name, kind, setting, hypotheses, measured,
    claimed, ratio, verdict, seeds, steps, control_tripped, ratios}], "controls":
    [{id, bug, is_noticed}], ...}.
    """
    algorithm: str | None = None
    """Check only this variant.

    Give a registered name, a file (./my_sgd.py) or a module (my_package.my_sgd). A
    usual name, such as DiLoCo, stands for its variant. In your own statements, it
    stands for the preset.
    """
    list: bool = False
    """Show what the statements say instead of checking them.

    If only one statement is found, also show its proof and its source.
    """

    def execute(self) -> tuple[dict[str, Any], int]:
        """Print the table of verdicts; return the record and the exit status.

        The record is {"statements": [...], ...}.
        """
        if self.list:
            return self._list(), 0
        from elastic_jax import devices

        devices.use_float64_on_cpu()  # identities are judged to 1e-10
        import proofs_check
        from elastic_jax import algorithms
        from elastic_jax._reports.console import counting_jobs, page
        from elastic_jax.cli import _statements
        from proofs_check import page as pages, record, report

        sources, registered_ids = _statements.split_files_and_ids(self.ids)
        sources = [
            source._replace(statement=_statements.with_method(source.statement, self.algorithm)) for source in sources
        ]
        if not self.ids:
            registered_ids = list(proofs_check.statements())
        for statement_id in registered_ids:
            proofs_check.statement(statement_id)
        if self.algorithm is not None:
            algorithms.variant(self.algorithm)  # report errors in it before the long part begins

        num_processes = min(2, os.cpu_count() or 1) if self.num_processes is None else self.num_processes
        console = page()
        started_at = time.perf_counter()
        outcomes = []
        with counting_jobs(console, len(registered_ids) + len(sources)) as begin:
            begin("")
            user_outcomes = _statements.outcomes(sources, is_quick=self.quick)
            registered_outcomes = report.outcomes(
                registered_ids, is_quick=self.quick, num_processes=num_processes, algorithm=self.algorithm
            )
            for outcome in chain(user_outcomes, registered_outcomes if registered_ids else ()):
                outcomes.append(outcome)
                begin(outcome.id)
        seconds = time.perf_counter() - started_at

        # Violated statements come first.
        checks = [check for outcome in outcomes for check in outcome.checks]
        user_ids = {source.statement.name for source in sources}
        registered_checks = [check for check in checks if check.id not in user_ids]
        violated = {check.id for check in checks if check.verdict == "violated"}
        _statements.show(console, [source for source in sources if source.statement.name in violated], checks)
        not_violated = [source for source in sources if source.statement.name not in violated]
        if not report.is_violated(registered_checks):
            _statements.show(console, not_violated, checks)
        if registered_checks:
            console.print(report.table(registered_checks))
            console.print(report.summary(registered_checks))
        elif registered_ids:
            console.print(f"None of these statements is about {self.algorithm}.")
        for check in registered_checks:
            if check.verdict == "violated" or check.control_tripped is False:
                console.print(record.as_json(check))
        if report.is_violated(registered_checks):
            _statements.show(console, not_violated, checks)

        if self.html is not None:
            pages.write(outcomes, self.html, seconds=seconds, own=_statements.sources(sources, outcomes, self.html))
        return (
            report.as_data(outcomes, seconds=seconds),
            report.exit_status(checks, is_one_variant=self.algorithm is not None),
        )

    def _list(self) -> dict[str, Any]:
        """Print one sentence for each matching statement, or all of a single match."""
        from elastic_jax._reports.console import page
        from proofs_check import listing

        modules = listing.about(self.ids)
        if len(modules) == 1:
            [module] = modules.values()
            page().print((module.__doc__ or "").strip(), highlight=False)
        else:
            page().print(listing.table(modules))
        return {"statements": [{"id": id, "statement": listing.sentence(module)} for id, module in modules.items()]}


# `elastic-jax tighten`.


@dataclass(frozen=True)
class Tighten:
    """Search for the worst case of each variant's bound, or of your own claim.

    Exits with 1 if a bound is exceeded.

    Examples: elastic-jax tighten ./my_theorem.py; elastic-jax tighten shared_memory_sgd
    """

    settings: tyro.conf.Positional[tuple[str, ...]] = ()
    """Your own statements, or words that select settings; default: every setting.

    For a statement such as ./my_theorem.py, the search brings the measured side,
    left(run), as close as possible to its claimed bound, right(run). It does so by
    choosing the function, the start, the noise and the schedule. The noise has two
    values and mean 0. It can be skewed, unless the file has SYMMETRIC_NOISE = True.

    Words, such as shared_memory_sgd memory, must all be in the name of a setting. The
    search then approaches that setting's bound on the distance of the views.
    """
    folder: Path = Path("runs/tightness")
    """Folder with one file for each instance.

    If the folder already has an instance for a setting, that instance is run again
    instead of searched for. Your own statement is always searched, and its instances
    are in a subfolder with its name.
    """
    seed: int = 0
    """Seed of the starting points and schedules."""
    json: OptionalFile = None
    """Write the results to this file as JSON.

    The keys are {"instances": [{kind, setting, step_size, seed, ratio, step, worker,
    largest_tree_distance, mean_tree_distance, verdict, is_tight, is_exact, covers,
    ...}]}. A tree distance is the number of gradients that a view misses.

    For your own statements: {"statements": [{statement, methods: [{method, ratio,
    verdict, covers, noise, file, ...}]}]}.
    """
    algorithm: str | None = None
    """Search only in the settings of this variant.

    Give a registered name, a file (./my_sgd.py) or a module.
    """
    stalls: bool = False
    """For your own statement: search for a stall instead.

    The search looks for functions and a start from which a method ends where ∇f is not
    zero. Exits with 1 if it finds any. --json then writes {"stalls": [...]}.
    """

    def execute(self) -> tuple[dict[str, Any], int]:
        """Print the table of ratios; return {"instances": [...]} and the exit status."""
        from elastic_jax import devices

        devices.use_float64_on_cpu()  # bounds are checked to 1e-9
        from elastic_jax._core import arguments
        from elastic_jax.cli import _bounds
        from proofs_check.worst_cases.bounds import search

        arguments.integer("--seed", self.seed, low=0, high=search.LARGEST_SEED)
        if any("." in name for name in self.settings):
            return self._tighten_user_statements()
        if self.stalls:
            raise ValueError("--stalls needs a statement of your own, such as ./my_theorem.py")
        return _bounds.tighten(self.settings, folder=self.folder, seed=self.seed, algorithm=self.algorithm)

    def _tighten_user_statements(self) -> tuple[dict[str, Any], int]:
        """Search for the worst case of each of the user's statements.

        If there is only one statement, its keys are also at the top of the data.
        """
        from elastic_jax.cli import _attacks, _stalls, _statements

        for name in self.settings:
            if "." not in name or name.endswith(".npz"):
                hint = (
                    _statements.suggest_file(name) or "; give files such as ./my_theorem.py, or only words of settings"
                )
                raise ValueError(f"settings = {' '.join(self.settings)!r} has {name!r}, which is not a statement{hint}")
        sources = _statements.load_files(self.settings)  # an error in the last file shows before the first search
        options: dict[str, Any] = {"folder": self.folder, "seed": self.seed, "algorithm": self.algorithm}
        if self.stalls:
            results = [_stalls.tighten(source, **options) for source in sources]
        else:
            results = _attacks.tighten(sources, **options)
        records, statuses = zip(*results, strict=True)
        single = records[0] if len(records) == 1 else {}
        return {"instances": [], **single, "statements": list(records)}, max(statuses)
