"""Two processes with two devices each take the same steps as one; as a script, this file runs one of the two."""

from __future__ import annotations

import pickle
import sys
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pytest
from test_runs_in_processes import ends, launch

pytestmark = pytest.mark.slow


NUM_PROCESSES = 2
DTYPE = "float64"


def take_part(process: int, port: int, directory: Path) -> None:
    """Run every variant in one of the processes and write the results.

    Args:
        process: 0 or 1.
        port: where process 0 is reached on this machine.
        directory: for the results.
    """
    jax.config.update("jax_cpu_collectives_implementation", "gloo")
    jax.config.update("jax_num_cpu_devices", 2)
    jax.config.update("jax_enable_x64", True)
    jax.distributed.initialize(f"127.0.0.1:{port}", NUM_PROCESSES, process, initialization_timeout=60)

    import trajectories  # imported late, since it creates arrays

    from elastic_jax import devices

    mesh = devices.make_mesh()
    results: dict[str, Any] = {
        variant: trajectories.run(variant, DTYPE, mesh=mesh, oracle_mesh=mesh) for variant in trajectories.VARIANTS
    }
    data = trajectories.make_data(DTYPE)
    placed = devices.place_data(data, mesh)
    key = devices.replicate(jax.random.key(3), mesh)
    results["placed"] = {
        "devices": mesh.size,
        "rows here": sum(len(shard.data) for shard in placed.sizes.addressable_shards),
        "data": jax.tree.leaves(devices.gather(placed)),
        "key": devices.gather(key),
        "key of": str(key.dtype),
    }
    try:
        trajectories.run(trajectories.VARIANTS[0], DTYPE, strategy="pmap")
    except ValueError as error:
        results["pmap"] = str(error)
    (directory / f"{process}.pickle").write_bytes(pickle.dumps(results))
    jax.distributed.shutdown()


@pytest.fixture(scope="module")
def seen(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    """Return the results of each process."""
    directory = tmp_path_factory.mktemp("processes")
    command = (sys.executable, __file__, "{process}", "{port}", directory)
    ended = ends(launch(*command, number=NUM_PROCESSES), timeout=500)
    assert [status for status, _, _ in ended] == [0] * NUM_PROCESSES, ended
    return [pickle.loads((directory / f"{each}.pickle").read_bytes()) for each in range(NUM_PROCESSES)]


def test_two_processes_give_the_trajectory_of_one(seen):
    """Law 8 for every variant across processes: each process sees the same trajectory, with one compilation."""
    import trajectories

    for variant in trajectories.VARIANTS:
        for results in seen:
            trajectories.assert_agree(results[variant], trajectories.reference(variant, DTYPE), DTYPE)
            assert results[variant].num_compilations == 1


def test_data_and_keys_span_the_processes(seen):
    """Each process holds half of the rows, and gathering returns all of them to both."""
    import trajectories

    expected = jax.tree.leaves(trajectories.make_data(DTYPE))
    for results in seen:
        placed = results["placed"]
        assert placed["devices"] == 4
        assert placed["rows here"] == trajectories.NUM_WORKERS // 2
        for found, original in zip(placed["data"], expected, strict=True):
            np.testing.assert_array_equal(found, original)
        np.testing.assert_array_equal(placed["key"], jax.random.key_data(jax.random.key(3)))
        assert placed["key of"] == str(jax.random.key(3).dtype)


def test_pmap_is_refused_with_several_processes(seen):
    assert all("give mesh=" in results["pmap"] for results in seen)


if __name__ == "__main__":
    take_part(int(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3]))
