"""On a mesh, rows are combined without being gathered, and with the results of one device."""

from typing import NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import NamedSharding, PartitionSpec
from trees import assert_close

from elastic_jax import (
    algorithms,
    barriers,
    base,
    crashes,
    devices,
    drops,
    laws,
    members,
    metrics,
    mixings,
    oracles,
    run,
    shares,
    stacked,
    topologies,
)
from elastic_jax._core import layouts, products
from elastic_jax._engine import collectives
from elastic_jax.laws.cases import Case

pytestmark = pytest.mark.slow


N = 4
MESHES = pytest.mark.parametrize("devices_per_worker", [1, 2], ids=["one axis", "two axes"])
SHAPES = {"even": (64, 64), "one even axis": (67, 62), "odd": (5, 3, 7), "short": (3,), "number": (), "empty": (0, 4)}
MATRIX = np.random.default_rng(0).standard_normal((N, N))


def draw(*leading):
    normal = np.random.default_rng(1).standard_normal
    tree = {name: normal((*leading, *shape)) for name, shape in SHAPES.items()}
    return {**tree, "boxed": nn.Partitioned(normal((*leading, 8, 16)), ("model", None))}


def sums_of_slots(rows):
    ring = jax.tree.map(lambda leaf: jnp.stack([leaf, leaf**2]), rows)
    return stacked.weighted_sum(jnp.stack([MATRIX, MATRIX.T], 1), ring, num_axes=2)


OPERATIONS = {
    "product": lambda rows: products.product(jnp.asarray(MATRIX), rows),
    "permutation": lambda rows: products.permute_rows(rows, jnp.array([2, 3, 0, 1])),
    "differences": lambda rows: topologies.differences(topologies.star(N), rows),
    "sums": lambda rows: stacked.weighted_sum(jnp.asarray(MATRIX), rows),
    "fewer sums": lambda rows: stacked.weighted_sum(jnp.asarray(MATRIX[:3]), rows),
    "sums of slots": sums_of_slots,
    "rows, some out of range": lambda rows: stacked.take_rows(rows, jnp.array([3, N, -1, 3])),
    "fewer rows": lambda rows: stacked.take_rows(rows, jnp.array([3, 0, 1])),
    "put": lambda rows: stacked.put_rows(stacked.zeros(rows), jnp.array([3, 0, 1, 2]), rows),
    "centered": stacked.centered,
    "there and back": lambda rows: stacked.unpool(stacked.pooled_sum(jnp.asarray(MATRIX), stacked.pool(rows))),
    "gram": stacked.gram,
    "norms": stacked.norms_sq,
    "norm": stacked.norm_sq,
}


def by_worker(rows, mesh):
    specs = layouts.specs(rows, mesh, (devices.AXIS,))
    return jax.tree.map(lambda leaf, spec: jax.device_put(leaf, NamedSharding(mesh, spec)), rows, specs)


@pytest.mark.ci
@MESHES
def test_operations_give_the_results_of_one_device(devices_per_worker):
    """The leaves divide over the devices in all ways, or in none."""
    mesh, rows = devices.make_mesh(4, devices_per_worker=devices_per_worker), draw(N)
    results = jax.jit(lambda rows: {name: operation(rows) for name, operation in OPERATIONS.items()})
    assert_close(results(by_worker(rows, mesh)), results(rows), rtol=1e-11, atol=1e-11)


@MESHES
def test_rows_keep_their_dtypes_and_nan_stays_in_its_row(devices_per_worker):
    mesh = devices.make_mesh(4, devices_per_worker=devices_per_worker)
    rows = {"half": jnp.asarray(draw(8)["even"], jnp.bfloat16).at[1].set(jnp.nan), "counts": np.arange(8)}
    indices = jnp.array([7, 0, 2, 3, 5, 4])

    def moved(rows):
        some = stacked.take_rows(rows, indices[:4])
        return some, stacked.put_rows(rows, indices[2:], some)

    found = jax.jit(moved)(by_worker(rows, mesh))
    assert_close(found, moved(jax.tree.map(jnp.asarray, rows)))
    assert np.isnan(np.asarray(found[1]["half"], float)).any(axis=(1, 2)).tolist() == [row == 1 for row in range(8)]


@MESHES
@pytest.mark.parametrize("name", OPERATIONS)
def test_nothing_is_gathered(name, devices_per_worker):
    """A device receives its share of the rows that it combines, and of those that it keeps."""
    mesh = devices.make_mesh(4, devices_per_worker=devices_per_worker)
    rows = by_worker({"weight": np.ones((N, 64, 128))}, mesh)
    text = jax.jit(OPERATIONS[name]).lower(rows).compile().as_text()
    between, within = collectives.traffic(text, 4, devices_per_worker)
    share = stacked.num_bytes(rows) / 4 * (1 - devices_per_worker / 4)
    num_shares = {"fewer sums": 4, "fewer rows": 4, "sums of slots": 3, "gram": 1, "norms": 0, "norm": 0}.get(name, 2)
    assert between.most <= num_shares * share + 500
    assert within.most <= 500


class State(NamedTuple):
    rows: base.Pooled[base.Stacked[dict]]


def test_only_large_fields_are_pooled():
    mesh = devices.make_mesh(4, devices_per_worker=2)
    specs = jax.tree.map(lambda sharding: sharding.spec, devices.shardings(State(draw(N)), mesh).rows)
    assert specs["even"] == PartitionSpec(None, "model", "workers")
    assert specs["boxed"].value == PartitionSpec(None, "model", "workers")
    assert specs["one even axis"] == PartitionSpec("workers", None, "model")
    assert specs["odd"] == PartitionSpec("workers")
    assert devices.shardings(State({"a": np.ones((N, 8, 8))}), mesh).rows["a"].spec == PartitionSpec("workers")


MOMENTUM = optax.sgd(0.1, momentum=0.5)
CASES = [
    ("asynchronous_sgd", {"substitute": True, "drops": drops.random(0.2)}),
    ("lossy_sgd", {"substitute": True, "drops": drops.random(0.4)}),
    ("hierarchical_sgd", {"period": 2, "global_period": 2, "merge": 0.5}),
    ("asynchronous_gossip_sgd", {"optimizer": MOMENTUM}),
    ("asynchronous_elastic_averaging_sgd", {"period": 1}),
    ("ringleader_sgd", {}),
    ("adsaga_sgd", {}),
    ("ia2_sgd", {}),
    ("crash_sgd", {"substitute": True, "crashes": crashes.worst(1, at=3)}),
    ("elastic_scheduling_sgd", {"barrier": barriers.missing_norm(0.5)}),
    ("cooperative_sgd", {"period": 2, "num_auxiliary": 1, "mixing": mixings.elastic(N)}),
    ("k_batch_async_sgd", {"num_awaited": N}),
    (
        "local_sgd",
        {"period": 3, "members": members.random(4, 2), "optimizer": MOMENTUM, "opt_states_at_return": "copied"},
    ),
    ("noloco_sgd", {"period": 2}),
    ("scaffnew_sgd", {"mean_period": 2.0}),
    ("scaffold_sgd", {"period": 2, "num_workers": 8, "num_sampled": 4, "optimizer": MOMENTUM}),
    ("swarm_sgd", {"parallel": True}),
    ("local_sgd", {"group_size": 2}),
    ("gossip_sgd", {"mixing": mixings.matcha(topologies.complete(N), 0.5, optimal=False)}),
    ("push_sum_sgd", {"shares": shares.random_peers}),
]


def test_pooled_fields_resume_with_other_layouts(key, tmp_path):
    data, params = np.linspace(0, 3, N)[:, None], {"even": draw()["even"]}

    def state(num_steps, mesh, **more):
        algorithm = algorithms.variant("lossy_sgd").build(oracles.from_loss(loss, mesh=mesh), num_workers=N)
        return run.run(algorithm, params, data, num_steps=num_steps, key=key, mesh=mesh, progress=False, **more).state

    state(3, devices.make_mesh(4), run_dir=tmp_path)
    with pytest.warns(UserWarning, match="1 -> 2 devices per worker"):
        resumed = state(6, devices.make_mesh(4, devices_per_worker=2), run_dir=tmp_path)
    assert resumed.pendings["even"].sharding.spec == PartitionSpec(None, None, "model", "workers")
    assert_close(devices.gather(resumed), devices.gather(state(6, None)), rtol=1e-11, atol=1e-11)


def test_sampled_participants_with_optimiser_states_need_their_declaration():
    given = {"num_sampled": 2, "optimizer": MOMENTUM}
    with pytest.raises(laws.DoesNotApply, match=r"declared: .*optimiser states"):
        laws.law_traffic(Case("", algorithms.variant("federated_averaging_sgd"), given))


def test_seeds_and_eager_calls_are_pooled_too():
    mesh, rows = devices.make_mesh(4), {"even": draw(N)["even"]}
    matrices = jnp.stack([MATRIX, MATRIX.T])
    for operation in (jax.vmap(products.product, (0, None)), stacked.weighted_sum):
        given = matrices[0] if operation is stacked.weighted_sum else matrices
        assert_close(operation(given, by_worker(rows, mesh)), operation(given, rows), rtol=1e-11, atol=1e-11)


def loss(params, target):
    return sum(jnp.sum(jnp.cos(leaf - target[0])) for leaf in jax.tree.leaves(params))


@pytest.mark.parametrize(
    ("name", "given", "devices_per_worker"),
    [pytest.param(*case, 1 + place % 2, id=case[0]) for place, case in enumerate(CASES)],
)
def test_large_rows_have_the_trajectory_of_one_device(name, given, devices_per_worker, key):
    """The parameters of the other tests of meshes are too few to be pooled."""
    given = {"num_workers": N, **given}
    data = np.linspace(0, 3, given["num_workers"])[:, None]
    params, measured = {part: draw()[part] for part in ("even", "odd")}, {"apart": metrics.consistency_distance_sq(1)}

    def results(mesh):
        algorithm = algorithms.variant(name).build(oracles.from_loss(loss, mesh=mesh), **given)
        result = run.run(algorithm, params, data, num_steps=12, key=key, mesh=mesh, metrics=measured, progress=False)
        return devices.gather((result.state, result.history["apart"][1]))

    assert_close(
        results(devices.make_mesh(4, devices_per_worker=devices_per_worker)), results(None), rtol=1e-9, atol=1e-9
    )
