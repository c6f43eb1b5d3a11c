"""Saved states and recordings of a release open whole, and give the results of that release."""

import json
import tarfile
from pathlib import Path

import jax
import numpy as np
import orbax.checkpoint as ocp
import pytest
import stored_loops
import trajectories
from archives import AS_DATA
from flax import serialization
from stored_loops import RECORDED_STEPS, RECORDINGS, STATES
from trees import assert_close, assert_same

from elastic_jax import own_loop, presets
from elastic_jax._migrations.loops import RENAMED

ARCHIVES = sorted((Path(__file__).parents[1] / "stored").glob("loops_*.tar.xz"))

pytestmark = [pytest.mark.slow, pytest.mark.ci]


def folders(kind):
    """Return (archive, name) of the stored folders of one kind; those of one name are adjacent, and share programs."""
    pairs = []
    for path in ARCHIVES:
        with tarfile.open(path) as archive:
            places = [Path(each.name) for each in archive if each.isdir()]
        pairs += [(path.name, place.name) for place in places if place.parent == Path(kind)]
    return sorted(pairs, key=lambda pair: pair[1])


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory):
    """Return the folder that has a folder for each archive."""
    folder = tmp_path_factory.mktemp("loops")
    for path in ARCHIVES:
        with tarfile.open(path) as archive:
            archive.extractall(folder / path.name, **AS_DATA)
    return folder


def test_every_case_is_stored():
    """If this fails, store the new case with the version that has it."""
    assert {name for _, name in folders("states")} == set(STATES)
    assert {name for _, name in folders("recordings")} == RECORDINGS.keys()


def restore(saver, folder, template):
    """Return the state from the migration, after checking that one without checks does not need it."""
    with ocp.StandardCheckpointer() as checkpointer:
        content = (folder / "flax.msgpack").read_bytes()
        saved = serialization.msgpack_restore(content) if saver == "flax" else checkpointer.restore(folder / "orbax")
        state = own_loop.upgraded(saved, template)
        if not template.opt_state.observed and saver == "flax":
            assert_same(serialization.from_bytes(template, content), state)
        elif not template.opt_state.observed:
            assert_same(checkpointer.restore(folder / "orbax", template), state)
    return state


def by_path(tree):
    paths = jax.tree.leaves_with_path(tree)
    return {tuple(RENAMED.get(key.key, key.key) for key in path): leaf for path, leaf in paths}


def assert_gives(state, expected):
    results = stored_loops.results(state)
    if "verdicts" in expected:  # a later version may have more checks
        now = {
            label.replace("x, the views and the state", "x and the views"): each
            for label, each in results["verdicts"].items()
        }
        results["verdicts"] = {label: now[label] for label in expected["verdicts"]}
    assert_close(results, expected, rtol=1e-4, atol=1e-5)  # machines round differently


@pytest.mark.usefixtures("as_users_run")
@pytest.mark.parametrize("saver", ["flax", "orbax"])
@pytest.mark.parametrize(("archive", "name"), folders("states"))
def test_a_saved_state_is_restored_and_continued(archive, name, saver, unpacked):
    folder, template = unpacked / archive / "states" / name, stored_loops.first_state(name)
    state = restore(saver, folder, template)
    saved = by_path(serialization.msgpack_restore((folder / "flax.msgpack").read_bytes()))
    restored = by_path(serialization.to_state_dict(state))
    assert_same({path: restored[path] for path in saved}, saved)
    assert_same(*(jax.tree.map(np.zeros_like, each) for each in (state, template)))

    expected = serialization.msgpack_restore((folder / "results.msgpack").read_bytes())
    assert_gives(state, expected["saved"])
    assert_gives(stored_loops.train(state, stored_loops.FURTHER_STEPS), expected["continued"])


@pytest.mark.usefixtures("as_users_run")
@pytest.mark.parametrize(("archive", "name"), folders("recordings"))
def test_a_recording_is_read_whole_and_judged_as_before(archive, name, unpacked, tmp_path):
    folder = unpacked / archive / "recordings" / name
    expected = json.loads(folder.with_suffix(".json").read_text(encoding="utf-8"))
    finding = stored_loops.judge(folder, tmp_path / "finding.json")

    def without_wording(finding):
        keys = ("status", "verdict", "first_differing_step", "difference", "steps_needed")
        counts = {"has_near_miss": finding["instead"] is not None, "num_warnings": len(finding["warnings"])}
        return {key: finding[key] for key in keys} | counts

    assert_close(without_wording(finding), without_wording(expected), rtol=1e-6)
    if finding["verdict"] == "agrees":
        assert (
            f"all {RECORDED_STEPS - (name == 'killed')} {'rounds' if name == 'rounds' else 'steps'}"
            in finding["lines"][-1]
        )


@pytest.mark.parametrize("make", [presets.fedavg, presets.fedadam])
def test_the_changelog_upgrades_a_state_of_fedavg_that_flax_has_saved(make):
    """Version 0.2.0 had all fields but the last two."""
    algorithm = make(trajectories.QUADRATIC, num_workers=2, period=2)
    template, *_, state = trajectories.follow(algorithm, np.eye(2), 2, np.zeros(2))[0]
    fields = serialization.to_state_dict(state)
    del fields["last_average"], fields["shuffles"]
    names = {"template": template, "saved": serialization.msgpack_serialize(fields)}
    changelog = (Path(__file__).parents[2] / "CHANGELOG.md").read_text(encoding="utf-8")
    exec(changelog.partition("```python")[2].partition("```")[0], names)
    assert_close(names["state"], state, rtol=1e-12)
