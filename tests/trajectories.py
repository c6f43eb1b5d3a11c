"""Ten steps of any registered variant on a small network, which must not depend on where they are computed."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from any_optimizer import by_names
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from trees import assert_close

from elastic_jax import algorithms, base, devices, oracles
from elastic_jax._engine.xla import QUICK, jit_fast_compile, known_options
from elastic_jax.laws.quick_keys import quick_keys

NUM_WORKERS = 8
NUM_STEPS = 10
VARIANTS = tuple(algorithms.variants())
FIRST_OF_FAMILIES = [next(iter(members)) for members in algorithms.families().values() if members]
QUADRATIC = oracles.from_loss(lambda x, target: 0.5 * jnp.sum((x - target) ** 2))
"""Oracle for ‖x - target‖²/2, with one target per worker."""
TOLERANCES = {"float32": 1e-6, "float64": 1e-12}


class Run(NamedTuple):
    """Results of every step that are compared, and the number of compilations."""

    global_params: Any
    """Parameters x_t: [steps, ...]."""
    losses: Any
    """Losses of the active workers: [steps, k]."""
    workers: Any
    """Active workers: int32[steps, k]."""
    num_compilations: int


def loss(params: dict[str, Any], batch: tuple[Any, Any]) -> Any:
    """Return the squared error of a network with one hidden layer, three inputs and two outputs."""
    inputs, targets = batch
    hidden = jnp.tanh(inputs @ params["first"]["kernel"] + params["first"]["bias"][None])
    return jnp.mean((hidden @ params["last"] - targets) ** 2)


def make_params(dtype: str) -> dict[str, Any]:
    """Return the starting point, which is the same in every process."""
    draw = np.random.default_rng(0).standard_normal
    return {
        "first": {"kernel": jnp.asarray(draw((3, 5)), dtype), "bias": jnp.asarray(draw(5), dtype)},
        "last": jnp.asarray(draw((5, 2)), dtype),
    }


@functools.cache
def make_oracle(**options: Any) -> base.Oracle:
    """Return the oracle of all variants, whose loss is thus traced once."""
    return oracles.from_loss(loss, batch_size=2, **options)


@functools.cache
def make_keys(implementation: Any, mesh: Mesh | None) -> tuple[Any, list[Any]]:
    """Return a key, and the keys of all steps, on every device of a mesh if one is given."""
    key = jax.random.key(7, impl=quick_keys() if implementation is None else implementation)
    keys = [base.step_key(key, number) for number in range(NUM_STEPS)]
    return key, keys if mesh is None else devices.replicate(keys, mesh)


@functools.cache
def make_data(dtype: str, mesh: Mesh | None = None) -> base.Shards:
    """Return shards of 6 to 9 examples, padded with NaN to reveal an oracle that draws padding."""
    draw = np.random.default_rng(1).standard_normal
    sizes = 6 + np.arange(NUM_WORKERS, dtype=np.int32) % 4
    is_padding = np.arange(9) >= sizes[:, None]
    inputs, targets = draw((NUM_WORKERS, 9, 3)), draw((NUM_WORKERS, 9, 2))
    inputs[is_padding], targets[is_padding] = np.nan, np.nan
    data = base.Shards((jnp.asarray(inputs, dtype), jnp.asarray(targets, dtype)), jnp.asarray(sizes))
    return data if mesh is None else devices.place_data(data, mesh)


def run(
    variant: str,
    dtype: str,
    *,
    mesh: Mesh | None = None,
    oracle_mesh: Mesh | None = None,
    implementation: Any = None,
    parts: Mapping[str, Any] | None = None,
    **options: Any,
) -> Run:
    """Take ten steps with one jitted function whose state is donated.

    Args:
        variant: registered name.
        dtype: of parameters and data.
        mesh: devices on which everything is placed before the first step; None: the default device.
        oracle_mesh: devices over which the oracle distributes the workers; None: it does not.
        implementation: of the random keys; default `quick_keys()`.
        parts: the variant's own arguments of `build`; None: its defaults.
        **options: of `oracles.from_loss`.
    """
    oracle = make_oracle(mesh=oracle_mesh, **options)
    module = algorithms.variant(variant)
    algorithm = module.build(oracle, num_workers=NUM_WORKERS, **by_names(module) | (parts or {}))
    key, keys = make_keys(implementation, mesh)
    state, data, shardings = algorithm.init(key, make_params(dtype)), make_data(dtype, mesh), None
    if mesh is not None:
        state = devices.place(state, mesh)
        shardings = (devices.shardings(state, mesh), NamedSharding(mesh, PartitionSpec()))

    def step(key: Any, state: Any, data: Any) -> Any:
        new, info = algorithm.step(key, state, data)
        return new, (algorithm.global_params(new), info.losses, info.workers)

    step = jit_fast_compile(step, donate_argnums=1, out_shardings=shardings)
    known_options(QUICK)  # queries XLA once per process with a compilation that must not count
    results, num_before = [], num_compilations()
    for number in range(NUM_STEPS):
        state, result = step(keys[number], state, data)
        results.append(result)
    num_after = num_compilations()
    return Run(*jax.tree.map(lambda *leaves: np.stack(leaves), *devices.gather(results)), num_after - num_before)


def num_compilations() -> int:
    """Return the number of XLA compilations in this process so far."""
    return _COMPILATIONS["number"]


@functools.cache
def reference(variant: str, dtype: str) -> Run:
    """Return the trajectory on one device with vmapped workers, which is computed once."""
    return run(variant, dtype, strategy="vmap")


def assert_agree(found: Run, expected: Run, dtype: str) -> None:
    """Check that two trajectories are equal to 1e-6 in float32 and to 1e-12 in float64."""
    for leaf in jax.tree.leaves((found.global_params, found.losses)):
        assert leaf.dtype == dtype
        assert np.all(np.isfinite(leaf))
    assert_close(found[:3], expected[:3], rtol=TOLERANCES[dtype], atol=TOLERANCES[dtype])


_COMPILATIONS = {"number": 0}


def _count_compilations(event: str, duration: float, **_: Any) -> None:
    if event == "/jax/core/compile/backend_compile_duration":
        _COMPILATIONS["number"] += 1


jax.monitoring.register_event_duration_secs_listener(_count_compilations)


def follow(algorithm, data, num_steps, params, key=None, *, init_key=None):
    """Return lists of the states before steps 0, 1, ... and after the last one, and of the infos.

    Steps run one by one. For many steps, `states` is faster, since it compiles all of them into one program.
    The initial state uses the same key as the steps unless `init_key` is given.
    """
    key = jax.random.key(0) if key is None else key
    states, infos = [algorithm.init(key if init_key is None else init_key, params)], []
    step = jax.jit(algorithm.step)
    for t in range(num_steps):
        state, info = step(base.step_key(key, t), states[-1], data)
        states.append(state)
        infos.append(info)
    return states, infos


def states(algorithm, data, num_steps, start=None, key=None):
    """Return the states before steps 0, 1, ... and after the last one, stacked, the infos, and x_1, ...

    All steps are one program.
    """
    key = jax.random.key(0) if key is None else key
    data = jax.tree.map(lambda rows: jnp.asarray(rows, float), data, is_leaf=lambda rows: isinstance(rows, list))
    start = algorithm.init(key, jnp.zeros(data.shape[1])) if start is None else start

    def advance(state, t):
        new_state, info = algorithm.step(base.step_key(key, t), state, data)
        return new_state, (new_state, info, algorithm.global_params(new_state))

    compiled = jit_fast_compile(lambda state: jax.lax.scan(advance, state, jnp.arange(num_steps))[1])
    after, infos, params = compiled(start)
    return jax.tree.map(lambda first, rest: np.concatenate([first[None], rest]), start, after), infos, params
