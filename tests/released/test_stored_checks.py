"""The checks of a release stay, with their labels and what they carry, so that its runs resume with them."""

import json
import lzma
from pathlib import Path

import pytest
import stored_checks
from stored_checks import ADDED_SINCE

from elastic_jax._migrations.loops import RENAMED

FOLDER = Path(__file__).parents[1] / "stored"
STORED = {
    commit: json.loads(lzma.decompress((FOLDER / f"checks_{commit}.json.xz").read_bytes())) for commit in ADDED_SINCE
}
NAMES = sorted({name for variants in STORED.values() for name in variants})
MODULES = stored_checks.modules()

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("as_users_run"),
    pytest.mark.filterwarnings("ignore::UserWarning"),
]


@pytest.mark.ci
@pytest.mark.parametrize("name", NAMES)
def test_a_variant_declares_the_checks_that_it_had(name):
    cases = {case.name: case for case in stored_checks.cases_of(name, MODULES[name])}
    releases = {commit: STORED[commit].get(name, {}) for commit in STORED}
    for label in sorted({label for release in releases.values() for label in release}):
        found = stored_checks.describe(cases[label])
        for commit, release in releases.items():
            if stored := release.get(label):
                newer = ADDED_SINCE[commit] - {check[0] for check in stored["checks"]}
                older = [check for check in found["checks"] if check[0] not in newer]
                renamed = [[id, RENAMED.get(old, old), reason] for id, old, reason in stored["checks"]]
                assert older == renamed, (commit, label)
                assert found["tables"] == stored["tables"], (commit, label)
