"""A new variant, argument or name is in every list that needs it. These tests are quick, and say what to do.

`tests/algorithms/in_numpy` does the same for the equations in NumPy and the values of bounds.
"""

import inspect
from pathlib import Path

from elastic_jax import algorithms
from elastic_jax.cli import list as list_command
from proofs_check import _other_arguments, settings
from proofs_check.theory import finite_sums


def test_the_tables_of_variants_and_presets_are_up_to_date():
    page = (Path(__file__).parents[2] / "docs/variants.md").read_text(encoding="utf-8")
    assert list_command.with_presets(list_command.with_table(page)) == page, "run `make docs`"


def test_every_argument_of_a_variant_is_tried():
    """With another value than its default, somewhere; an algorithm can be built with it."""
    given = {
        (each.build, name)
        for each in (*settings.every(), *_other_arguments.non_default_settings())
        for name in each.arguments
    }
    by_statements = {"num_functions": finite_sums.missing_corrections}  # it needs data of its own
    for name, module in by_statements.items():
        assert f'"{name}": ' in inspect.getsource(module)
    common = {"oracle", "num_workers", "step_size", "optimizer", *by_statements}  # the theory is about plain SGD
    common.add("local_epochs")  # it needs shards; to the theory, it is a `period` for each worker
    untried = [
        f"{variant}: {name}"
        for variant, module in algorithms.variants().items()
        for name in inspect.signature(module.build).parameters
        if name not in common and (module.build, name) not in given
    ]
    assert untried == [], "give each a value in VALUES of proofs_check/_other_arguments.py"
    for setting in _other_arguments.non_default_settings():
        assert _other_arguments.build(setting).num_workers == 4
