"""The law of traffic for every variant and preset, and for each value of an argument with a variant that takes it."""

import inspect
import math
import re
from pathlib import Path
from types import SimpleNamespace

import jax
import pytest

from elastic_jax import algorithms, base, compressors, laws, metrics, mixings, stacked, topologies
from elastic_jax.cli import list as list_command
from elastic_jax.cli.check import Check
from elastic_jax.laws import traffic
from elastic_jax.laws.cases import Case
from elastic_jax.run import _program
from laws.cases import PRESETS, SINGLE, check_first, once_each
from laws.planted import OF_TRAFFIC

pytestmark = pytest.mark.slow


VARIANTS = algorithms.variants()
USUAL = {
    "compressor=top 1 %, error_feedback=True": {"compressor": compressors.top_k(0.01), "error_feedback": True},
    "compressor=qsgd": {"compressor": compressors.qsgd(4)},
    "compressor=4 bits": {"compressor": compressors.powers_of_two(4)},
    "num_fragments=2, overlap=1, merge=0.5": {"num_fragments": 2, "overlap": 1, "merge": 0.5},
    "mixing=exponential": {"mixing": mixings.exponential},
    "mixing=matchings": {"mixing": lambda n: mixings.matchings(topologies.ring(n))},
    "mixing=pairs of all": {"mixing": lambda n: mixings.pairs(topologies.complete(n))},
    "topology=torus": {"topology": lambda n: topologies.torus(math.isqrt(n), math.isqrt(n))},
}
"""Arguments that people use, besides those of the other laws; they fit any number of workers."""


def _usual():
    return [
        Case(f"{name}({label})", module, given)
        for label, given in USUAL.items()
        for name, module in VARIANTS.items()
        if given.keys() <= inspect.signature(module.build).parameters.keys()
    ]


IN_CI = ("presets.diloco", "presets.demo", "presets.ef_sgd")
"""An average that is seldom due, a transform, and a compressor."""


@pytest.mark.parametrize("cases", once_each([*SINGLE, *_usual(), *PRESETS], always=PRESETS, in_ci=IN_CI))
def test_devices_exchange_what_the_method_sends_or_one_dense_average(cases):
    check_first(laws.law_traffic, cases)


@pytest.mark.parametrize(("bug", "message"), OF_TRAFFIC, ids=[bug.case.name for bug, _ in OF_TRAFFIC])
def test_a_planted_bug_is_described(bug, message):
    with pytest.raises(AssertionError, match=message):
        laws.law_traffic(bug.case)


def test_the_command_checks_the_law_only_if_asked(monkeypatch):
    """A variant that computes both branches of every condition wastes traffic, but is correct."""

    def both(is_due, first, second, *given):
        return stacked.where(is_due, first(*given), second(*given))

    for others in ("ON_DEFAULTS", "IN_ALL_CASES"):
        monkeypatch.setattr(laws, others, ())
    monkeypatch.setattr(jax.lax, "cond", both)
    assert Check("local_sgd").execute()[1] == 0
    found, status = Check("local_sgd", on_mesh=True).execute()
    assert status == 1
    [broken] = [each for each in found["findings"] if each["verdict"] == laws.BROKEN]
    assert "sends nothing" in broken["reason"]
    jax.clear_caches()


def test_a_buffer_of_measurements_that_is_gathered_is_caught(monkeypatch):
    """Unless a value for each worker is replicated before it is written, XLA splits the whole buffer."""
    monkeypatch.setattr(_program, "_write_row", lambda _, *given: stacked.put_row(*given))
    with pytest.raises(AssertionError, match="sends nothing"):
        laws.law_traffic(Case("", VARIANTS["local_sgd"]))


def test_a_declaration_that_is_needed_is_the_reason_why_the_law_does_not_apply():
    case = OF_TRAFFIC[0][0].case
    module = SimpleNamespace(build=lambda oracle, **given: case.build(oracle, **given)._replace(extra_traffic="why"))
    with pytest.raises(laws.DoesNotApply, match="declared: why"):
        laws.law_traffic(Case("", module))


def test_a_part_declares_extra_traffic_for_every_variant_that_takes_it():
    def step(key, state, data, *, part):
        pass

    def bound(part, **more):
        return base.bind((step,) * 4, oracle=print, num_workers=2, part=part, **more).extra_traffic

    assert bound(1.0) is None
    assert bound(SimpleNamespace(extra_traffic="its")) == "its"
    assert bound(SimpleNamespace(extra_traffic="its"), extra_traffic="own") == "own"


def test_a_distance_of_each_worker_costs_nothing_between_measurements(monkeypatch):
    monkeypatch.setattr(traffic, "METRICS", {"distances": metrics.consistency_distance_sq(10)})
    for case in (Case("", VARIANTS["local_sgd"]), Case("", VARIANTS["outer_optimizer_sgd"])):
        assert traffic.measure(case, 8, 4, 2).always < traffic.SMALL


def test_each_declaration_of_the_library_is_needed():
    found = [each for name, module in VARIANTS.items() for each in traffic.declared(name, module)]
    assert found
    for case, reason in found:
        with pytest.raises(laws.DoesNotApply, match=re.escape(reason)):
            laws.law_traffic(case)


def test_the_page_lists_the_declared_variants():
    page = (Path(__file__).parents[2] / "docs/variants.md").read_text(encoding="utf-8")
    assert list_command.with_traffic(page) == page, "run `make docs`"
