"""Save the function, start, noise and schedule on which a statement comes closest to failing, and run them again."""

import json
import zipfile
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
from jax import Array

from elastic_jax import delays
from elastic_jax._core import arguments, pytrees
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._io import files
from proofs_check import claims
from proofs_check.kinds import QUADRATICS
from proofs_check.own import evaluation, functions, noise, paths
from proofs_check.own.evaluation import Sides
from proofs_check.own.functions import Family, Member
from proofs_check.own.paths import Paths
from proofs_check.own.runs import flat
from proofs_check.own.statements import Method, Statement
from proofs_check.worst_cases import interpolants

FORMAT = 1
NUM_SEEDS = 4096
"""Number of runs of an instance whose expectations are estimated. A worst case must exceed the sampling error."""


class Instance(NamedTuple):
    """A problem and a schedule for one method of a statement."""

    statement: str
    """The name of the statement."""
    method: str
    """The key in METHODS."""
    family: Family
    member: Member
    seed: int
    """The seed of the schedule and of the runs, see `paths.Paths`."""
    delays: np.ndarray | None = None
    """int32[T, n], steps. The delays that replace random ones of the method; None for those of the seed."""
    has_jax_keys: bool = False
    """True to use `jax.random.key` keys; see `paths.Paths`."""
    notes: Mapping[str, Any] = MappingProxyType({})
    """Numbers that are saved with it, such as the step size and the ratio of a declared bound."""


def families() -> dict[str, tuple[Family, Any]]:
    """Return {name: (family, type of its functions, a named tuple, or None for an array)}."""
    from proofs_check.worst_cases.similar import SIMILAR, Similar

    function_types = {**functions.FAMILIES, **interpolants.FAMILIES, SIMILAR: Similar, QUADRATICS: None}
    return {family.name: (family, kind) for family, kind in function_types.items()}


def path_of(statement: str, method: str, folder: Path) -> Path:
    """Return the path of a method's instance. The file name consists of the letters and digits of both names."""
    words = "".join(letter if letter.isalnum() else " " for letter in f"{statement} {method}").split()
    return folder / f"{'_'.join(words)}.npz"


def save(instance: Instance, folder: Path) -> Path:
    """Save an instance as STATEMENT_METHOD.npz in `folder`, which is created if necessary. Return the path."""
    files.check_local("folder", folder)
    folder.mkdir(parents=True, exist_ok=True)
    path = path_of(instance.statement, instance.method, folder)

    member = instance.member
    fields = {
        "format": FORMAT,
        "statement": instance.statement,
        "method": instance.method,
        "seed": instance.seed,
        "family": instance.family.name,
        "has_jax_keys": instance.has_jax_keys,
        "notes": dict(instance.notes),
    }
    function = member.function._asdict() if hasattr(member.function, "_asdict") else {"": member.function}
    arrays = {f"function.{name}": np.asarray(value) for name, value in function.items()}
    arrays |= {name: np.asarray(getattr(member, name)) for name in ("noise", "start", "optimum")}
    if instance.delays is not None:
        arrays["delays"] = instance.delays
    np.savez_compressed(path, fields=json.dumps(fields), **arrays)  # type: ignore[arg-type]
    return path


def load(path: Path, *, without_format: Callable[..., Instance] | None = None) -> Instance:
    """Load an instance that was saved by `save`.

    `without_format(fields, arrays)` reads a file that does not name its format, such as an old one of a declared bound.

    Raises:
        FileNotFoundError: the file does not exist.
        ValueError: it is not such a file, or a later version wrote it.
    """
    files.check_local("path", path)
    try:
        with np.load(path) as stored:
            arrays = dict(stored)
        fields = json.loads(str(arrays.pop("fields")))
        if "format" not in fields and without_format is not None:
            return without_format(fields, arrays)
        version = int(fields["format"])
        name = fields["family"]
    except (KeyError, TypeError, ValueError, AttributeError, EOFError, zipfile.BadZipFile) as error:
        raise ValueError(f"{path} is not a counterexample that `elastic-jax tighten` saved") from error
    if version > FORMAT:
        raise ValueError(f"{path} is of format {version}; a later version of the library reads it")

    family, kind = families()[arguments.one_of(f"family of {path}", name, families())]
    function_arrays = {name.removeprefix("function."): arrays[name] for name in arrays if name.startswith("function.")}
    function = function_arrays[""] if kind is None else kind(**function_arrays)
    member = Member(function, arrays["noise"], arrays["start"], arrays["optimum"])
    optional_fields = {name: fields[name] for name in ("has_jax_keys", "notes") if name in fields}
    table = arrays.get("delays")
    return Instance(fields["statement"], fields["method"], family, member, fields["seed"], table, **optional_fields)


def method_of(statement: Statement, instance: Instance) -> Method:
    """Return the method of an instance, with its delays."""
    method = statement.methods[instance.method]
    return method if instance.delays is None else with_delays(method, instance.delays)


def with_delays(method: Method, table: np.ndarray) -> Method:
    """Return a method with a table of delays, int32[T, n], instead of random ones."""
    return _cached_method_with_delays(method, tuple(map(tuple, table.tolist())))


@cache
def _cached_method_with_delays(method: Method, table: tuple[tuple[int, ...], ...]) -> Method:
    """Return the same object for the same delays, so that it is compiled once."""
    model = delays.trace(table)
    original = method.given.get("delays")
    if isinstance(original, delays.DelayModel):  # the method and the sides may read these, and the claim is about them
        model = model._replace(max_delay=max(original.max_delay, model.max_delay), mean=original.mean)
    return replace(method, given={**method.given, "delays": model})


def paths_of(statement: Statement, instance: Instance) -> Paths:
    """Return the runs over which the expectations of an instance are taken."""
    statement = sized(statement, instance)
    # all runs are in memory at once, so there are fewer in high dimensions
    max_runs = max(paths.MOST_SEARCHED, min(paths.MOST_JUDGED, 32 * paths.MOST_JUDGED // statement.dim))
    run_paths = evaluation.paths_of(statement, method_of(statement, instance), max_runs)
    run_paths = run_paths._replace(has_jax_keys=instance.has_jax_keys)
    return run_paths if run_paths.is_exact else run_paths._replace(num_runs=NUM_SEEDS)


def batches(statement: Statement, instance: Instance, num_seeds: int = NUM_SEEDS) -> list[Paths]:
    """Return all paths, or else batches of samples that no search has seen. Searches use the first two batches."""
    run_paths = paths_of(statement, instance)
    numbers = range(2, 2 + num_seeds // paths.NUM_SEEDS)
    return (
        [run_paths] if run_paths.is_exact else [run_paths._replace(num_runs=paths.NUM_SEEDS, batch=j) for j in numbers]
    )


def sized(statement: Statement, instance: Instance) -> Statement:
    """Return the statement with the dimension and the kind of noise of an instance.

    Raises:
        ValueError: the instance belongs to another statement or method.
    """
    if instance.statement != statement.name:
        raise ValueError(f"the counterexample is for the statement {instance.statement!r}, not for {statement.name!r}")
    arguments.one_of("method of the counterexample", instance.method, statement.methods)
    statement = statement.in_dimension(len(instance.member.start))
    if noise.is_skewed(instance.member) and statement.rarest is None:
        return skewed(statement, statement.methods[instance.method])
    return statement


def skewed(statement: Statement, method: Method) -> Statement:
    """Return the statement with skewed noise, whose values are as rare as the runs of a method allow."""
    is_exact = evaluation.paths_of(statement, method).is_exact
    return statement.with_skewed_noise(noise.RAREST if is_exact else noise.RAREST_SAMPLED)


def run(statement: Statement, instance: Instance, *, num_seeds: int = NUM_SEEDS) -> Sides:
    """Rerun a method on a saved problem, and return both sides in all runs, [S, ...]."""
    problem = sized(statement, instance), method_of(statement, instance), instance.family
    batch = pytrees.stack_on_host([instance.member])
    parts = [
        evaluation.of_members(*problem, batch, run_paths, seed=instance.seed)
        for run_paths in batches(statement, instance, num_seeds)
    ]
    left, right, moments = (np.concatenate(leaves, min(1, leaves[0].ndim - 1)) for leaves in zip(*parts, strict=True))
    return Sides(left[0], right[0], moments.mean())


def first_run(statement: Statement, instance: Instance) -> np.ndarray:
    """Return x_t in the first of all runs, float[T + 1, d]."""
    return first_steps(statement, instance)[0]


def first_steps(statement: Statement, instance: Instance, skip: int = 0) -> tuple[np.ndarray, ...]:
    """Return x_t [T + 1, d], the gradients [T, k, d], their workers and their staleness [T, k] in the first run.

    With `skip`, use the run with that index in the first of the `batches` instead.
    """
    run_paths = batches(statement, instance)[0]
    statement = sized(statement, instance)
    method = method_of(statement, instance)
    with claims.as_numpy():
        keys = run_paths.keys(instance.seed)[skip]
        signs = run_paths.signs(instance.seed)[skip]
        arrays = _record_steps(instance.member, keys, signs, statement=statement, method=method, family=instance.family)
        return tuple(map(np.asarray, arrays))


@partial(jit_fast_compile, static_argnames=("statement", "method", "family"))
def _record_steps(
    member: Member, keys: Array, signs: Array, *, statement: Statement, method: Method, family: Family
) -> tuple[Array, ...]:
    rollout = evaluation.roll(statement, method, family, member, keys, signs)
    return flat(rollout.params, 1), flat(rollout.info.grads, 2), rollout.info.workers, rollout.info.staleness
