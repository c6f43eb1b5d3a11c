"""The live checks of many settings, which later versions must keep; as a script, this file stores those of one version.

    git worktree add ../released COMMIT
    PYTHONPATH=../released python tests/stored_checks.py tests/stored/checks_COMMIT.json.xz

Stored runs find their checks by label, and their checkpoints have what the checks carry.
"""

import importlib
import inspect
import json
import lzma
import sys
from pathlib import Path

import jax
import jax.numpy as jnp

from elastic_jax import algorithms, oracles
from elastic_jax.laws import cases
from proofs_check import live, settings

PARAMS = {"bias": jnp.zeros(2, jnp.float32), "weight": jnp.zeros((2, 2), jnp.float32)}
ORACLE = oracles.from_loss(lambda params, _: jnp.sum(params["weight"]) + jnp.sum(params["bias"]))
TEMPLATES = ("synchronous", "local", "server", "gossip", "asynchronous")
NEWER = {"optimizers"}
"""Ids of the checks that some variants have gained since the last release."""
ADDED_SINCE = {
    "eecf642": NEWER,
    "381392c": NEWER,
    "9eb5528": NEWER
    | {"gradients", "mixing", "all_reduce", "outer_step", "outer_steps", "server_step", "corrected_round"},
}
"""{commit whose checks are stored: ids of the checks that it did not have}."""
MANY = 32
"""So many workers that their tables are large."""


def modules():
    templates = {name: importlib.import_module(f"elastic_jax.laws.examples.{name}") for name in TEMPLATES}
    return {**algorithms.variants(), **templates}


def cases_of(name, module):
    """Yield the cases of the laws and of the theory for one variant, with few workers and with many."""
    few = list(cases.of_module(name, module))
    few += [cases.Case(f"{name}({label})", module, parts) for label, parts in settings.PARTS.items()]
    if "balanced" in inspect.signature(module.build).parameters:  # stored cases have the default of 0.6.0
        few = [cases.Case(case.name, module, {"balanced": False, **case.arguments}) for case in few]
        few.append(cases.Case(f"{name}(balanced=True)", module, {"balanced": True}))
    for case in few:
        many = cases.Case(f"{case.name} with {MANY} workers", module, {**case.arguments, "num_workers": MANY})
        yield from (each for each in (case, many) if each.refusal() is None)


def describe(case):
    """Return [id, label, reason] of each check of a case, and the shapes of the tables that the checks carry."""
    checks = live.checks(case.build(ORACLE), PARAMS)
    carried = jax.eval_shape(live.metric(checks).measure.start)
    tables = {name: carried[name] for name in ("ledger", "accounts") if name in carried}
    return {
        "checks": [[check.id, check.label, check.reason] for check in checks],
        "tables": {jax.tree_util.keystr(path): list(leaf.shape) for path, leaf in jax.tree.leaves_with_path(tables)},
    }


if __name__ == "__main__":
    found = {name: {case.name: describe(case) for case in cases_of(name, module)} for name, module in modules().items()}
    Path(sys.argv[1]).write_bytes(lzma.compress(json.dumps(found).encode()))
