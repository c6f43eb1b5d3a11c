"""Compile programs with XLA's GPU compiler, on a machine without a GPU.

The compiler comes with the extra `gpu-compiler`.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from jax.stages import Compiled

from elastic_jax._engine import xla
from elastic_jax._engine.jax_internals import get_topology_desc

CHIPS = {
    "A100": (8, 108, 64, 164, 40, 1.41, 80, 2039),
    "H100": (9, 132, 128, 228, 50, 1.98, 80, 3350),
    "H200": (9, 132, 128, 228, 50, 1.98, 141, 4800),
}
"""{chip: figures from NVIDIA's data sheets}.

In order: compute capability, multiprocessors, float32 units per multiprocessor, KiB of
shared memory per multiprocessor, MiB of L2, GHz, GB of memory, and GB/s.
"""


def _target_config(chip: str) -> str:
    """Describe a GPU to XLA.

    Without the CUDA versions, XLA would keep conditions and cuBLAS out of CUDA graphs.
    """
    capability, cores, float_units, shared, cache, ghz, memory, bandwidth = CHIPS[chip]
    return f"""
        platform_name: "CUDA" device_description_str: "NVIDIA {chip}" dnn_version_info {{ major: 9 minor: 12 }}
        gpu_device_info {{
            cuda_compute_capability {{ major: {capability} }} driver_version: "13.0.0" runtime_version: "13.0.0"
            core_count: {cores} fpus_per_core: {float_units} clock_rate_ghz: {ghz} l2_cache_size: {cache * 2**20}
            device_memory_size: {memory * 10**9} memory_bandwidth: {bandwidth * 10**9}
            shared_memory_per_core: {shared * 1024} shared_memory_per_block_optin: {(shared - 1) * 1024}
            shared_memory_per_block: 49152 registers_per_core_limit: 65536 registers_per_block_limit: 65536
            threads_per_warp: 32 threads_per_block_limit: 1024 threads_per_core_limit: 2048
            block_dim_limit_x: {2**31 - 1} block_dim_limit_y: 65535 block_dim_limit_z: 65535
        }}"""


def devices(chip: str, number: int = 1) -> list[Any]:
    """Return `number` GPUs of a kind in `CHIPS` to compile for, in machines of eight.

    The result is [] if JAX has not loaded the compiler.
    """
    jax.devices()  # this loads the plugins
    try:
        shape = f"{math.ceil(number / 8)}x1x{min(number, 8)}"
        return list(
            get_topology_desc(chip, "cuda", target_config=_target_config(chip), topology=shape).devices[:number]
        )
    except RuntimeError:  # also if JAX has removed the function
        return []


def compile_for(
    chip: str,
    function: Callable[..., Any],
    donated: Sequence[Any],
    others: Sequence[Any],
    mesh: Mesh | None,
    options: Mapping[str, Any],
) -> Compiled:
    """Compile `function(*donated, *others)` from shapes, with GPUs in place of `mesh`.

    An oracle holds on to its mesh. So the program is exported first, which frees it
    from the devices of that mesh.
    """
    leaves, treedef = jax.tree.flatten((*donated, *others))
    flat = jax.jit(lambda *args: jax.tree.leaves(function(*jax.tree.unflatten(treedef, args))))
    exported = jax.export.export(flat, platforms=["cuda"])(*leaves)

    axes = {"one": 1} if mesh is None else mesh.shape
    gpus = Mesh(np.reshape(devices(chip, math.prod(axes.values())), tuple(axes.values())), tuple(axes))

    def shape_on_gpus(leaf: Any) -> jax.ShapeDtypeStruct:
        spec = getattr(getattr(leaf, "sharding", None), "spec", PartitionSpec())
        return jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=NamedSharding(gpus, spec))

    call = jax.jit(exported.call, donate_argnums=tuple(range(len(jax.tree.leaves(donated)))))
    return call.lower(*map(shape_on_gpus, leaves)).compile(
        {**xla.with_users_flags(xla.known_options(xla.WITHOUT_A_GPU)), **options}
    )
