"""Numerical checks of the theory. `theory` has one file per statement, which compares measured and claimed values.

A statement is a module with an `ID` and a docstring with the headings Setting,
Statement, Why and Source. Its left and right sides are functions of one run, see
`claims`. `claims.checks(module)` returns one record for each setting, and
`claims.controls(module)` the records of planted bugs that the statement must detect. A
statement without claims defines `check()` and `control()`, which return these records.
To register a statement, import it in its family's
`__init__`. `report.prove` runs the registered statements.

`check_run(algorithm, params, data, num_steps=..., key=...)` says whether a run of your own is elastically consistent.
`check_job(recording, build, ...)` says whether a job of any framework takes the steps of a method.
`checked(tx)` does what `check_run` does in your own loop, for a transformation of `elastic_jax.as_optax`.
"""

import pkgutil
import re
from types import ModuleType
from typing import TYPE_CHECKING

import lazy_loader

from elastic_jax._core import arguments
from proofs_check.theory import (
    assignments,
    compression,
    consistency,
    cooperative,
    cooperative_rates,
    corrected,
    duals,
    finite_sums,
    identities,
    networks,
    pathwise,
    pipelines,
    rates,
    rounds,
    stale_gradients,
    stragglers,
    swarms,
    times,
)

if TYPE_CHECKING:
    from proofs_check import (
        live as live,
        own as own,
        recorded as recorded,
    )
    from proofs_check.implementations import check_job as check_job
    from proofs_check.live import check_run as check_run
    from proofs_check.live.own_loop import checked as checked
else:
    # The names above are repeated here, since a stub would hide the rest of this file from type checkers.
    __getattr__, _, _ON_DEMAND = lazy_loader.attach(
        __name__,
        ["live", "own", "recorded"],
        {"implementations": ["check_job"], "live": ["check_run"], "live.own_loop": ["checked"]},
    )
    __all__ = ["ABOUT_METHODS", "FAMILIES", "families", "statement", "statements", *_ON_DEMAND]

    def __dir__() -> list[str]:
        return __all__


# A user's folder of this name stays importable. It comes last, since the commands need the modules of this one.
__path__ = pkgutil.extend_path(__path__, __name__)

FAMILIES = (
    *(identities, compression, pathwise, consistency, pipelines, rates),
    *(cooperative, cooperative_rates, networks, swarms),
    *(times, assignments, stale_gradients, stragglers, finite_sums, duals, corrected, rounds),
)

ABOUT_METHODS = (
    *(assignments, stale_gradients),
    *(compression.exact_identities, compression.contraction, swarms.lattice),
    *(times.conserved_staleness, times.order_statistics, times.seconds_per_update),
    *(times.faster_path_by_path, times.staleness_laws, times.freshness),
)
"""Families and statements that apply only to registered variants.

The families are about specific methods from papers. The single statements are only
about a compressor or about step times.
"""


def families() -> dict[str, dict[str, ModuleType]]:
    """Return {family: {id: module}}, sorted by id."""
    return {
        family.__name__.rpartition(".")[2]: {
            module.ID: module for module in sorted(filter(_is_statement, vars(family).values()), key=_natural_sort_key)
        }
        for family in FAMILIES
    }


def statements() -> dict[str, ModuleType]:
    """Return {id: module} over all families. Raises `ValueError` if two statements have the same id."""
    modules: dict[str, ModuleType] = {}
    for members in families().values():
        duplicates = modules.keys() & members.keys()
        if duplicates:
            raise ValueError(f"id = {sorted(duplicates)} is taken twice; each statement has its own")
        modules |= members
    return modules


def statement(id: str) -> ModuleType:
    """Return the module of a statement. Raises `ValueError` for an unknown id, with the closest ones as suggestions."""
    known = statements()
    return known[arguments.one_of("id", id, known, listed_by="elastic-jax prove --list")]


def _is_statement(value: object) -> bool:
    return isinstance(value, ModuleType) and hasattr(value, "ID")


def _natural_sort_key(module: ModuleType) -> list[tuple[int, str]]:
    """Sort key that compares numbers as numbers: EC:I2 comes before EC:I10."""
    return [(int(part), "") if part.isdigit() else (0, part) for part in re.split(r"(\d+)", module.ID)]
