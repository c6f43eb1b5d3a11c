"""The checks of a release stay, with their labels and what they carry, so that its runs resume with them."""

import json
import lzma
from pathlib import Path

import jax
import optax
import pytest
import stored_checks
from stored_checks import ADDED_SINCE, NEWER_IN_TEMPLATES, TEMPLATES

import elastic_jax as ej
import proofs_check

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
                newer = ADDED_SINCE[commit] | (
                    NEWER_IN_TEMPLATES if name in TEMPLATES and commit != "eecf642" else set()
                )
                older = [check for check in found["checks"] if check[0] not in newer]
                assert older == stored["checks"], (commit, label)
                assert found["tables"] == stored["tables"], (commit, label)


@pytest.mark.ci
@pytest.mark.parametrize("name", TEMPLATES)
def test_a_checked_loop_of_a_template_keeps_its_records(name):
    tx = proofs_check.checked(ej.as_optax(MODULES[name].build, num_workers=4, optimizer=optax.adam(0.1)))
    records = jax.eval_shape(tx.init, tx.replicate(stored_checks.PARAMS)).observed["records"]
    stored = STORED["381392c"][name][f"{name}(optimizer=adam)"]["checks"]
    assert records["resolutions"].keys() == {label for id, label, reason in stored if not reason and id != "gradients"}
