"""A restored checkpoint equals the saved state bit for bit, and an incomplete checkpoint is never read."""

from __future__ import annotations

import shutil
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from trees import assert_same

from elastic_jax import devices
from elastic_jax.base import Stacked
from elastic_jax.run._storage import checkpointing


class Inner(NamedTuple):
    moments: Any
    nothing: Any


class State(NamedTuple):
    num_steps: Any
    rows: Stacked[Any]
    key: Any
    inner: Inner


def make_state(seed: int = 0) -> State:
    """Return a state with every kind of content: nested and empty tuples, odd names, small dtypes and typed keys."""
    draw = jax.random.normal
    return State(
        num_steps=jnp.int32(7),
        rows={"a/b": draw(jax.random.key(seed), (4, 3)), "a": {"b": draw(jax.random.key(seed + 1), (4, 2, 1))}},
        key=jax.random.split(jax.random.key(seed, impl="rbg")),
        inner=Inner((jnp.arange(3, dtype=jnp.bfloat16), jnp.array([True, False]), jnp.float32("nan")), ()),
    )


def test_the_restored_state_equals_the_saved_one(tmp_path: Path) -> None:
    """The newest checkpoint is restored with its values, dtypes, classes and keys, from a template of shapes."""
    with checkpointing.Checkpoints(tmp_path) as opened:
        assert opened.restore(make_state()) is None
        for num_steps in (5, 10, 15):
            opened.save(num_steps, make_state(num_steps))
    with checkpointing.Checkpoints(tmp_path) as opened:
        assert opened.steps() == [10, 15]  # the two newest are kept
        found = opened.restore(jax.eval_shape(make_state))
    assert found is not None
    assert found[0] == 15
    assert_same(found[1], make_state(15))


def test_half_precision_is_widened_where_the_state_is(tmp_path: Path) -> None:
    """The numbers stay the same, and their checksum is verified in the format in which they were saved."""
    numbers = jnp.linspace(-2.0, 3.0, 7, dtype=jnp.float32).astype(jnp.bfloat16)
    with checkpointing.Checkpoints(tmp_path) as opened:
        opened.save(1, {"memory": numbers, "params": numbers})
    with checkpointing.Checkpoints(tmp_path) as opened:
        found = opened.restore({"memory": jnp.zeros(7, jnp.float32), "params": numbers})
    assert found is not None
    assert_same(found[1], {"memory": numbers.astype(jnp.float32), "params": numbers})


def test_a_save_survives_donation(tmp_path: Path) -> None:
    """The state may be donated as soon as `save` returns."""
    state = {"x": jnp.arange(100_000.0)}
    overwrite = jax.jit(lambda tree: jax.tree.map(lambda leaf: leaf * 0 - 1, tree), donate_argnums=0)
    with checkpointing.Checkpoints(tmp_path) as opened:
        opened.save(1, state)
        overwrite(state)
        opened.wait()
        found = opened.restore({"x": jnp.zeros(100_000)})
    assert found is not None
    np.testing.assert_array_equal(found[1]["x"], np.arange(100_000.0))


def test_an_incomplete_checkpoint_is_deleted_and_never_read(tmp_path: Path) -> None:
    """A folder left by a killed process is removed at the next start, and the last complete checkpoint is used."""
    with checkpointing.Checkpoints(tmp_path) as opened:
        opened.save(5, make_state())
    torn = tmp_path / f"10{checkpointing.UNFINISHED}"
    shutil.copytree(tmp_path / "5", torn)
    with checkpointing.Checkpoints(tmp_path) as opened:
        assert not torn.exists()
        found = opened.restore(make_state())
    assert found is not None
    assert found[0] == 5


def test_an_unreadable_checkpoint_is_skipped(tmp_path: Path) -> None:
    """A warning names it, and the one before is used. If none can be read, it is an error, not a fresh start."""
    with checkpointing.Checkpoints(tmp_path) as opened:
        opened.save(5, make_state(5))
        opened.save(10, make_state(10))
    _empty(tmp_path / "10")
    with (
        checkpointing.Checkpoints(tmp_path) as opened,
        pytest.warns(RuntimeWarning, match=r"checkpoint 10 cannot be read"),
    ):
        found = opened.restore(make_state())
    assert found is not None
    assert found[0] == 5
    assert_same(found[1], make_state(5))
    _empty(tmp_path / "5")
    with checkpointing.Checkpoints(tmp_path) as opened, warnings.catch_warnings():
        warnings.simplefilter("ignore")
        with pytest.raises(ValueError, match=r"none.*checkpoints \[5, 10\]"):
            opened.restore(make_state())


@pytest.mark.slow
def test_a_run_that_skipped_a_checkpoint_saves_that_step_again(tmp_path: Path) -> None:
    """The unreadable checkpoint is set aside until there is a new one of that step."""
    with checkpointing.Checkpoints(tmp_path) as opened:
        opened.save(5, make_state(5))
        opened.save(10, make_state(10))
    _empty(tmp_path / "10")
    aside = tmp_path / "10.unreadable"
    with checkpointing.Checkpoints(tmp_path) as opened:
        with pytest.warns(RuntimeWarning, match="checkpoint 10 cannot be read"):
            opened.restore(make_state())
        for num_steps in (7, 10):
            opened.save(num_steps, make_state(num_steps + 1))
    assert aside.exists()
    with checkpointing.Checkpoints(tmp_path) as opened:
        assert not aside.exists()
        found = opened.restore(make_state())
    assert found is not None
    assert found[0] == 10
    assert_same(found[1], make_state(11))


@pytest.mark.slow
def test_a_failed_save_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with checkpointing.Checkpoints(tmp_path) as opened:
        opened.save(5, make_state())
        with pytest.raises(ValueError, match=r"num_steps = 3,.*checkpoint.*step 5"):
            opened.save(3, make_state())
        monkeypatch.setattr(opened._manager, "save", lambda *_, **__: False)
        with pytest.raises(OSError, match=r"not save.*step 7"):
            opened.save(7, make_state())
        monkeypatch.undo()


def test_a_folder_that_is_not_writable_is_refused_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error comes before any step. Missing permission is simulated, since root has all permissions."""
    (tmp_path / "file").write_text("")
    with pytest.raises(OSError, match=r"^no checkpoint .*file: File exists$"):
        checkpointing.Checkpoints(tmp_path / "file")

    def refuse(**_: Any) -> str:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("tempfile.mkdtemp", refuse)
    with pytest.raises(OSError, match=r"^no checkpoint .*: Permission denied$"):
        checkpointing.Checkpoints(tmp_path)


def test_a_full_disk_is_reported_with_the_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """TensorStore reports it as a `ValueError`."""
    message = "RESOURCE_EXHAUSTED: Error writing: Failed to write 9 bytes: No space left on device [os_error_code='28']"

    def fail() -> None:
        raise ValueError(message)

    with checkpointing.Checkpoints(tmp_path) as opened:
        opened.save(5, make_state())
        monkeypatch.setattr(opened._manager, "wait_until_finished", fail)
        with pytest.raises(OSError, match=r"^no checkpoint .*: No space left on device$"):
            opened.wait()
        monkeypatch.undo()


def test_leaves_are_placed_as_in_the_template(tmp_path: Path) -> None:
    """A sharded template gives a sharded state, even if the saved state was not sharded."""
    mesh = devices.make_mesh(4)
    placed = devices.place(make_state(), mesh)
    with checkpointing.Checkpoints(tmp_path) as opened:
        opened.save(5, make_state())
        found = opened.restore(placed)
    assert found is not None
    assert_same(found[1], make_state())
    for leaf, expected in zip(jax.tree.leaves(found[1].rows), jax.tree.leaves(placed.rows), strict=True):
        assert leaf.sharding == expected.sharding


def _empty(folder: Path) -> None:
    """Truncate all data files of a checkpoint, as a full disk would."""
    for path in folder.rglob("*"):
        if path.is_file() and "METADATA" not in path.name.upper():
            path.write_bytes(b"")


@pytest.mark.slow
def test_runs_in_threads_save_at_the_same_time(tmp_path):
    """Orbax numbers the checkpoints of a process, and waits forever if two of them get the same number."""

    def save(name):
        with checkpointing.Checkpoints(tmp_path / name) as checkpoints:
            for num_steps in range(1, 9):
                checkpoints.save(num_steps, {"w": jnp.full(3, num_steps)})
            return checkpoints.steps()

    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(save, "abcd")) == [[7, 8]] * 4
