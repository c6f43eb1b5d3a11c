"""The checks of a release stay, with their labels and what they carry, so that its runs resume with them."""

import json
import lzma
from pathlib import Path

import pytest
import stored_checks
from stored_checks import NEWER

STORED = json.loads(lzma.decompress((Path(__file__).parents[1] / "stored/checks_9eb5528.json.xz").read_bytes()))
MODULES = stored_checks.modules()

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("as_users_run"),
    pytest.mark.filterwarnings("ignore::UserWarning"),
]


def assert_keeps_its_checks(name):
    cases = {case.name: case for case in stored_checks.cases_of(name, MODULES[name])}
    for label, stored in STORED[name].items():
        found = stored_checks.describe(cases[label])
        kept = [[id, key, "" if "inferred from" in reason else reason] for id, key, reason in found["checks"]]
        assert [check for check in kept if check[0] not in NEWER] == stored["checks"], label
        assert found["tables"] == stored["tables"], label
        yield found


@pytest.mark.ci
@pytest.mark.parametrize("name", STORED)
def test_a_variant_declares_the_checks_that_it_had(name):
    for found in assert_keeps_its_checks(name):
        assert "inferred" not in str(found)


@pytest.mark.parametrize("name", STORED)
def test_a_file_without_invariants_keeps_its_checks(name, monkeypatch):
    monkeypatch.delattr(MODULES[name], "INVARIANTS")
    assert list(assert_keeps_its_checks(name))
