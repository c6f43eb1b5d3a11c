"""`elastic-jax check` and `elastic-jax new`.

`check` tests a variant against the laws of the library, or a recorded run against the
theory. `new` writes a variant, a problem or a statement to start from.
"""

from __future__ import annotations

import keyword
import re
import sys
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, field
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Annotated, Any, Literal

import tyro

from elastic_jax.cli._help import OptionalFile
from elastic_jax.cli.flags import Assignments

if TYPE_CHECKING:
    from elastic_jax.laws import Finding

_FRAMEWORKS = ("torch", "tensorflow", "keras", "mxnet", "paddle")
"""Frameworks other than JAX, whose runs can be checked if they are recorded."""


@dataclass(frozen=True)
class Check:
    """Check a variant, or a recorded run of any framework.

    A law is a property that every variant must have, such as "no update is lost". The
    last line of the output is the verdict, and says what was not checked. Exits with 1
    if a law is broken, a statement is violated, or a run differs from --algorithm,
    and with 3 if the verdict on a run is "Undecided".

    For a folder from `Recorder(...).watch(model, optimizer)`, it says what the workers
    exchange, and exits with 0.

    Examples: elastic-jax check ./my_sgd.py; elastic-jax check run --html run.html;
    elastic-jax check run --algorithm DiLoCo --set period=20; elastic-jax check run.npz
    """

    what: tyro.conf.Positional[str]
    """The variant or the recorded run to check.

    A variant is a file (./my_sgd.py), a module (my_package.my_sgd) or a registered
    name. A run is a file (run.npz) or a folder written by `elastic_jax.recorder`.
    """
    json: OptionalFile = None
    """Write {findings, step_size, not_checked} to this file.

    For run.npz, write the same data as `prove`, and the run's constants. For a watched
    job, write {exchanges: [{tensors, steps, mixings, outer}], ...}.
    """
    html: OptionalFile = None
    """For a run: write the results to this file as a web page."""
    _: KW_ONLY
    statement: Annotated[tuple[str, ...], tyro.conf.arg(metavar="FILE ...")] = ()
    """For a run: also check your own statements, such as ./my_theorem.py."""
    algorithm: str | None = None
    """For a run: compare it with this variant, preset or file.

    Of a watched job, the exchange is compared. Recorded gradients are replayed, which
    also checks the optimiser. The result names the first step that differs.
    """
    set: Assignments = ()
    """Arguments of --algorithm, as in `elastic-jax train`.

    num_updates is the length of the recording.
    """
    on_mesh: bool = False
    """For a variant: also check the traffic between the devices of a mesh.

    They may exchange no more than the variant sends, or than one dense average.
    """
    at_scale: bool = False
    """For a variant: also check that a step scales to idle workers and long delays.

    Neither may add work on whole sets of parameters to a step.
    """

    def execute(self) -> tuple[dict[str, Any], int]:
        """Print a table; return the results as plain data, and the exit status."""
        is_of_recorder = bool(re.search(r"\.rec(\.\d+)?$", self.what)) or any(
            Path(self.what).expanduser().glob("*.rec")
        )
        if self.algorithm is None and self.set:
            raise ValueError("--set needs --algorithm, the method to compare with")
        if self.algorithm is not None and self.statement:
            raise ValueError("--algorithm and --statement are both given; check one at a time")
        if is_of_recorder and self.statement:
            raise ValueError(f"--statement needs a file of numpy.savez, but {self.what} is from `Recorder`")
        if self.what.endswith(".npz") or is_of_recorder or self.algorithm is not None:
            if self.on_mesh or self.at_scale:
                flag = "--on-mesh" if self.on_mesh else "--at-scale"
                raise ValueError(f"{flag} is for variants, but {self.what} is a recorded run")
            from elastic_jax.cli import _recorded

            if self.algorithm is not None:
                return _recorded.check_job(self.what, self.algorithm, self.set, self.html)
            if is_of_recorder:
                return _recorded.describe_job(self.what, self.html)
            return _recorded.check(self.what, self.statement, self.html)
        if self.statement:
            raise ValueError(
                f"--statement is for recorded runs; elastic-jax prove {self.statement[0]} checks the statement"
            )
        if self.html is not None:
            raise ValueError(f"--html is for recorded runs; elastic-jax prove --algorithm {self.what} writes a page")
        return self._check_variant()

    def _check_variant(self) -> tuple[dict[str, Any], int]:
        """Check each law and print its row; return the record and the exit status."""
        from elastic_jax import devices

        devices.use_float64_on_cpu()  # before anything is compiled
        from rich.table import Table
        from rich.text import Text

        from elastic_jax import algorithms, laws
        from elastic_jax._io import texts
        from elastic_jax._reports.console import page
        from elastic_jax.laws import _plan, _unchecked

        console = page()
        findings = []
        try:
            module = algorithms.variant(algorithms.underlying(self.what))  # laws are about variants
        except (ValueError, ImportError) as error:
            if Path(self.what).is_dir() and not any(Path(self.what).glob("*.py")):
                raise ValueError(
                    f"{self.what} does not have a file of `Recorder`, such as rank0.rec; see the job's warnings"
                ) from None
            if _is_statement(Path(self.what)):
                raise ValueError(f"{self.what} is a statement; elastic-jax prove {self.what} checks it") from None
            if (framework := _detect_framework(Path(self.what))) is None:
                raise
            raise ValueError(
                f"{self.what} is written with {framework}; give a variant written with elastic_jax, to which "
                "`elastic-jax new my_sgd` is a start, or a run that any framework has recorded: run.npz"
            ) from error

        plan = _plan.make_plan(module.__name__.rpartition(".")[2], module, on_mesh=self.on_mesh, at_scale=self.at_scale)
        with console.status("") as status:
            for finding in laws._carry_out(plan):
                findings.append(finding)
                status.update(Text(texts.visible(f"{finding.case}: {finding.law}")))

        if [finding.law for finding in findings] == [laws.RUNS]:
            failure = f"Failed: no law could be tried, since {findings[0].case} does not run. {findings[0].reason}"
            console.print(Text(failure, style="bold"), soft_wrap=True)
            step_size = {"largest": None, "ratio": None, "reason": "the variant does not run"}
            return {"findings": [findings[0]._asdict()], "step_size": step_size, "not_checked": None}, 1

        table = Table("law", "holds in", "broken", "does not apply", "what it says")
        for law in dict.fromkeys(finding.law for finding in findings):
            law_findings = [finding for finding in findings if finding.law == law]
            verdicts = [finding.verdict for finding in law_findings]
            counts = [verdicts.count(verdict) for verdict in (laws.HOLDS, laws.BROKEN, laws.UNMET)]
            notes: dict[str, str] = {}  # each reason once, with the first setting that has it
            for finding in law_findings:
                if finding.verdict == laws.BROKEN:
                    notes.setdefault(finding.reason, f"{finding.case}: {finding.reason}")
            notes = notes or {
                finding.reason: finding.reason for finding in law_findings if finding.verdict == laws.UNMET
            }
            explanation = "\n  ".join([law_findings[0].claim, *notes.values()])
            table.add_row(law, *(str(count or "") for count in counts), explanation, style="red" if counts[1] else None)
        console.print(table)

        for text in _warnings(findings):
            console.print(Text(text, style="yellow"))
        if not self.at_scale and (warning := _idle_cost_warning(module)):
            console.print(warning, highlight=False, style="yellow")
        step_size = _stable_step_size(module)
        console.print(_describe_step_size(step_size), highlight=False)
        if all(finding.verdict == laws.UNMET for finding in findings if finding.law == "updates"):
            console.print("The law `updates` does not apply, so test your equations against a step computed by hand.")
        is_broken = any(finding.verdict == laws.BROKEN for finding in findings)
        held = {(finding.law, finding.case) for finding in findings if finding.verdict == laws.HOLDS}
        unchecked = None if is_broken else _unchecked.describe(plan, held)
        console.print(Text(_verdict(findings, unchecked), style="bold"), soft_wrap=True)
        rows = [finding._asdict() for finding in findings]
        return {"findings": rows, "step_size": step_size, "not_checked": unchecked}, int(is_broken)


def _warnings(findings: Sequence[Finding]) -> list[str]:
    """Return the first warning of each law, such as of a loose bound."""
    from elastic_jax import laws

    texts: dict[str, str] = {}
    for law, _, case, verdict, reason in findings:
        if verdict == laws.HOLDS and reason:
            texts.setdefault(law, f"Warning: for {case}, {reason}.")
    return list(texts.values())


def _verdict(findings: Sequence[Finding], unchecked: Sequence[str] | None) -> str:
    """Return the last line: the laws that are broken, or else what was not checked."""
    from elastic_jax import laws

    name = findings[0].case if findings else "the variant"
    applying = {finding.law for finding in findings if finding.verdict != laws.UNMET}
    if broken := dict.fromkeys(finding.law for finding in findings if finding.verdict == laws.BROKEN):
        return f"Failed: {name} breaks {len(broken)} of the {len(applying)} laws that apply to it: {', '.join(broken)}."
    passed = f"Passed: {name} obeys all {len(applying)} laws that apply to it."
    return f"{passed} Not checked: {'; '.join(unchecked)}." if unchecked else passed


def _idle_cost_warning(module: ModuleType) -> str | None:
    """Return a warning if every step passes over the parameters of idle workers.

    The variant is tested with its default arguments.
    """
    from elastic_jax.laws import Case, cost

    try:
        fault = cost.at_a_glance(Case("", module))
    except Exception:  # an error in the variant is reported by the laws
        return None
    if fault is None or fault.reason:
        return None
    return f"Slow with many workers: {fault.what}. {cost.ADVICE}. --at-scale checks the whole law of cost."


def _stable_step_size(module: ModuleType) -> dict[str, Any]:
    """Return {largest, ratio, reason} for a variant with its default arguments.

    These give the largest stable step size, or the reason why there is none.
    """
    from elastic_jax import stability

    try:
        largest = stability.largest_step_size(module.build)
    except Exception as error:  # an error in the variant is reported by the laws
        return {"largest": None, "ratio": None, "reason": str(error).removeprefix(f"{stability.UNDEFINED}: ")}
    return {"largest": largest, "ratio": largest / stability.OF_SYNCHRONOUS, "reason": ""}


def _describe_step_size(step_size: dict[str, Any]) -> str:
    if step_size["largest"] is None:
        return f"Largest stable step size on x²/2: not defined for the defaults, since {step_size['reason']}."
    return (
        f"Largest stable step size on x²/2: {step_size['largest']:.4g}, {step_size['ratio']:.3g} times that of "
        "synchronous SGD. To tune it, start from the best step size of synchronous SGD times this ratio."
    )


def _is_statement(file: Path) -> bool:
    """Return whether a file defines the two sides of a statement."""
    text = file.read_text(encoding="utf-8", errors="replace") if file.suffix == ".py" and file.is_file() else ""
    return all(re.search(rf"^def {side}\(", text, re.MULTILINE) for side in ("left", "right"))


def _detect_framework(file: Path) -> str | None:
    """Return the framework that a file imports instead of JAX.

    The result is None if there is no such framework, or no such file.
    """
    try:
        text = file.read_text(encoding="utf-8")
    except (OSError, ValueError):
        return None
    imported = re.findall(r"^\s*(?:import|from) (\w+)", text, re.MULTILINE)
    return None if "elastic_jax" in imported else next((name for name in imported if name in _FRAMEWORKS), None)


# `elastic-jax new`.

_VARIANTS = Path(__file__).parents[1] / "laws" / "examples"
_STATEMENT = Path(__file__).parents[2] / "proofs_check" / "own" / "example.py"
_PROBLEM = Path(__file__).parents[1] / "problems" / "_example.py"


@dataclass(frozen=True)
class New:
    """Write a short, working variant, problem or statement to a new file, as a start.

    Examples: elastic-jax new my_sgd; elastic-jax new my_sgd --like server;
    elastic-jax new my_problem --problem; elastic-jax new my_theorem --statement
    """

    name: tyro.conf.Positional[str]
    """Name of the variant, problem or statement.

    The file is NAME.py in the current folder.
    """
    json: OptionalFile = None
    """Write {path} to this file."""
    like: Literal["synchronous", "local", "server", "gossip", "asynchronous"] = "synchronous"
    """The kind of method.

    synchronous: all workers compute their gradients at the same parameters.

    local: workers take several steps on their own before they average.

    server: like local, but a server applies an optimiser to the mean change, as in
    federated learning and DiLoCo.

    gossip: each worker averages with its neighbours in a graph.

    asynchronous: a server applies each gradient as it arrives, and no worker waits.
    """
    statement: bool = False
    """Write a statement instead of a variant.

    A statement is an inequality about runs, for `elastic-jax prove` and
    `elastic-jax tighten`.
    """
    problem: bool = field(default=False, kw_only=True)
    """Write a problem instead of a variant.

    A problem is a model with its loss and its data, for --problem of
    `elastic-jax train` and `sweep`.
    """

    def execute(self) -> tuple[dict[str, Any], int]:
        """Write the file; return {path} and status 0."""
        name = self.name.removesuffix(".py")
        if not name.isidentifier():
            raise ValueError(f"name = {self.name!r} cannot be imported; it must be letters, digits and underscores")
        if keyword.iskeyword(name) or name == "__main__":
            raise ValueError(f"name = {self.name!r} cannot be imported: Python reserves this name")
        if self.statement and self.problem:
            raise ValueError("--statement and --problem are both given; a file is one of them")
        if (self.statement or self.problem) and self.like != "synchronous":
            flag = "--statement" if self.statement else "--problem"
            raise ValueError(f"--like {self.like} is for variants; leave it out with {flag}")
        path = Path(f"{name}.py")
        if _is_installed_module(name):
            raise ValueError(
                f"name = {self.name!r} is an installed module, which programs in this folder would no longer find; "
                f"give another name, such as my_{name.lower()}"
            )

        if self.statement:
            source = _STATEMENT
        elif self.problem:
            source = _PROBLEM
        else:
            source = _VARIANTS / f"{self.like}.py"
        text = source.read_text(encoding="utf-8")
        try:
            with path.open("x", encoding="utf-8") as file:
                file.write(text)
        except FileExistsError:
            raise ValueError(f"{path} already exists; give another name, or move it away") from None
        if self.statement:
            claim = text.removeprefix('"""').partition(":")[0]
            print(
                f"{path} says: {claim}. Change METHODS and both sides, then: elastic-jax prove ./{path}; to search for "
                f"a counterexample: elastic-jax tighten ./{path}"
            )
        elif self.problem:
            print(
                f"{path} is a small network that classifies. Change its model and loss, then: "
                f"elastic-jax train --algorithm local_sgd --problem ./{path}"
            )
        else:
            method = text.removeprefix('"""').partition(" as a template")[0]
            print(
                f"{path} is {method[0].lower()}{method[1:]}. Change its equations and their lines, then: "
                f"elastic-jax check ./{path}"
            )
        return {"path": str(path)}, 0


def _is_installed_module(name: str) -> bool:
    """Return whether Python finds a module of this name outside the current folder."""
    elsewhere = [folder for folder in sys.path if Path(folder).resolve() != Path.cwd()]
    return name in sys.stdlib_module_names or PathFinder.find_spec(name, elsewhere) is not None
