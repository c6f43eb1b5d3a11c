"""The checksum of an array is the CRC-32 of its bytes, however it is split over devices."""

import itertools
import zlib

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import NamedSharding, PartitionSpec

from elastic_jax import devices
from elastic_jax._core import checksums

pytestmark = [pytest.mark.slow, pytest.mark.ci]


SPECS = [
    PartitionSpec(*axes)
    for axes in [*set(itertools.permutations(("workers", "model", None))), (), (None, ("workers", "model"))]
]


def crc(array):
    return f"{zlib.crc32(array.tobytes()):08x}"


@pytest.mark.parametrize("dtype", [np.float32, np.float64, jnp.bfloat16, np.int8, bool])
def test_every_layout_has_the_checksum_of_the_whole_array(dtype):
    whole = np.random.default_rng(0).integers(0, 2 if dtype is bool else 100, (6, 12, 250)).astype(dtype)
    mesh = devices.make_mesh(4, devices_per_worker=2)
    for spec in SPECS:
        split = jax.device_put(whole, NamedSharding(mesh, spec))
        assert checksums.checksum_copies(split) == [f"{whole.dtype}[6, 12, 250] crc32 {crc(whole)}"], spec
        for axis in (0, 1):
            assert checksums.checksum_rows(split, axis) == [[crc(row) for row in np.moveaxis(whole, axis, 0)]], spec


@pytest.mark.parametrize("array", [np.float32(2), np.zeros((4, 0)), np.arange(6.0).reshape(2, 3).T, np.arange(9)[::2]])
def test_scalars_empty_arrays_and_views(array):
    expected = [f"{array.dtype}{list(array.shape)} crc32 {crc(array)}"]
    assert checksums.checksum_copies(array) == checksums.checksum_copies(jax.device_put(array)) == expected
