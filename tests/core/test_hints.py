"""Nothing depends on whether a module has `from __future__ import annotations`."""

import importlib
import sys
from collections.abc import Sequence

import jax.numpy as jnp
import pytest

from elastic_jax import compressors
from elastic_jax._core import by_name, hints
from elastic_jax._methods import stored
from elastic_jax.laws import cases

SOURCE = """
from collections.abc import Sequence
from typing import Any, NamedTuple

from elastic_jax import base, compressors
from elastic_jax.compressors import Compressor as Squeezer

Numbers = int | Sequence[int]
Model = base.Served[base.Params]


class State(NamedTuple):
    other: Any
    model: Model


def build(oracle, *, period: Numbers = 1, plain: int = 1, bare=1, unknown: "Missing" = 1): ...


def exact() -> Squeezer:
    return compressors.identity()
"""


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["types", "texts"])
def module(request, tmp_path, monkeypatch):
    (tmp_path / "annotated.py").write_text(request.param + SOURCE, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("annotated")
    del sys.modules["annotated"]


def test_aliases_are_resolved_and_unknown_types_are_empty(module):
    assert hints.of_argument(module.build, "period") == (int, Sequence[int])
    assert [hints.of_argument(module.build, name) for name in ("bare", "unknown", "absent")] == [(), (), ()]
    assert hints.of_result(module.exact) == (compressors.Compressor,)


def test_a_constructor_is_found_by_the_type_of_its_result(module, monkeypatch):
    monkeypatch.setattr(compressors, "exact", module.exact, raising=False)
    assert isinstance(by_name.assignments(["compressor=exact()"], flag="--set")["compressor"], compressors.Compressor)


def test_the_laws_try_one_number_for_each_worker_only_where_a_sequence_fits(module):
    assert [cases._suits((1, 2, 3, 2), module.build, name) for name in ("period", "plain")] == [True, False]


def test_the_served_model_is_found_through_an_alias(module):
    assert stored.model(module.State(jnp.zeros(()), jnp.ones(())), jnp.zeros(())) == 1
