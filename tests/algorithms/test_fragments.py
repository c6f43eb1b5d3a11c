"""Fragments that the user chooses, their timetable, and the outer optimisers of all variants."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import trajectories

from elastic_jax import algorithms, base, compressors, laws, members, oracles, periods, run
from elastic_jax._methods import cuts
from elastic_jax.algorithms import outer_optimizer_sgd

pytestmark = pytest.mark.slow


PUSH = oracles.from_loss(lambda x, slope: sum(jnp.sum(slope[0] * leaf) for leaf in jax.tree.leaves(x)))
SLOPES = [[-1.0], [-3.0]]
PARAMS = {"layer1": {"bias": np.zeros(2), "kernel": np.zeros((2, 2))}, "layer10": np.zeros(3)}


def build(**given):
    plain = {"step_size": 1.0, "outer_optimizer": optax.sgd(1.0)}
    return outer_optimizer_sgd.build(PUSH, num_workers=2, **{**plain, **given})


def follow(algorithm, params, num_steps):
    return trajectories.states(algorithm, SLOPES, num_steps, algorithm.init(jax.random.key(0), params))


@pytest.mark.parametrize(
    ("fragments", "num_fragments", "leaves"),
    [
        ({"layer1": {"bias": 1, "kernel": 0}, "layer10": 2}, 1, [[1], [0], [2]]),
        ({"layer1": 1, "layer10": 0}, 2, [[2], [0, 1]]),  # a prefix of the tree, although "layer1" is in "layer10"
        ({"layer1/bias": jnp.int32(1), "layer1/kernel": 0, "layer10": 0}, 1, [[1, 2], [0]]),
        ({"kernel": 1, "": 0}, 1, [[0, 2], [1]]),
        ({"layer10": 0, "layer": 1}, 1, [[2], [0, 1]]),
        (lambda path: int(path.endswith("bias")), 2, [[1, 2], [0]]),
    ],
)
def test_fragments_are_chosen_by_tree_mapping_or_function(fragments, num_fragments, leaves):
    """Only a function needs their number."""
    assert [list(pieces) for pieces in cuts.pieces(PARAMS, *cuts.check(fragments, num_fragments))] == leaves


def test_fragments_are_sent_in_the_order_of_their_numbers():
    """As in torchft, they are sent D steps before a multiple of H / F, and arrive at it."""
    algorithm = build(period=4, fragments=[1, 0], overlap=1, first_exchange=1)
    found, infos, _ = follow(algorithm, [np.zeros(1), np.zeros(3)], 6)
    assert (infos.bits_sent[:, 0] / 64).tolist() == [3, 0, 1, 0, 3, 0]
    assert found.local_params[0][1:, :, 0].tolist() == [[1, 3], [2, 6], [3, 9], [6, 6], [7, 9], [8, 12]]
    assert found.local_params[1][1:, :, 0].tolist() == [[1, 3], [2, 2], [3, 5], [4, 8], [5, 11], [8, 8]]


def test_rows_of_a_leaf_are_like_leaves_of_their_own():
    """Also for the outer optimisers, the memories and the bits."""
    given = {
        "outer_optimizer": optax.adam(0.1),
        "merge": 0.5,
        "compressor": compressors.top_k(0.5),
        "error_feedback": True,
    }
    layers = np.arange(12.0).reshape(4, 3)
    cut, of_cut, _ = follow(build(fragments=np.arange(4) % 2, **given), layers, 9)
    apart, of_apart, _ = follow(build(fragments=[0, 1], **given), [layers[::2], layers[1::2]], 9)
    for part in (0, 1):
        np.testing.assert_allclose(cut.local_params[:, :, part::2], apart.local_params[part], rtol=1e-14)
        np.testing.assert_allclose(cut.outer_memories[:, :, part::2], apart.outer_memories[part], rtol=1e-14)
    assert cut.outer_memories.any()
    np.testing.assert_array_equal(of_cut.bits_sent, of_apart.bits_sent)


def test_with_merge_1_only_the_outer_parameters_follow_the_mean():
    """The workers drift apart without a bound."""
    algorithm = build(period=2, merge=1)
    found, infos, _ = follow(algorithm, np.zeros(1), 4)
    assert found.outer_params.ravel().tolist() == [0, 0, 4, 4, 8]
    assert found.local_params[-1].ravel().tolist() == [4, 12]
    assert not infos.shift.any()
    assert algorithm.consistency_bound(base.Constants(grad_second_moment=1.0), np.zeros(1)) is None


def test_the_memory_of_an_absent_worker_waits_for_it():
    """It neither decays nor counts in Δ, and the worker is not a sender."""
    push = oracles.from_loss(lambda x, slope: jnp.sum(slope * x))
    given = {"compressor": compressors.top_k(0.5), "error_feedback": 0.5, "mean_over": "senders", "period": 1}
    given |= {"outer_optimizer": optax.sgd(1.0), "members": members.trace([[1, 1], [1, 0], [1, 1]])}
    algorithm = outer_optimizer_sgd.build(push, num_workers=2, step_size=1.0, **given)
    found, _, _ = trajectories.states(algorithm, [[4.0, 1.0], [2.0, 8.0]], 3)
    assert found.outer_memories[1:].tolist() == [[[0, 1], [2, 0]], [[0, 1.5], [2, 0]], [[0, 1.75], [3, 0]]]
    assert found.outer_params[1:].tolist() == [[-4, -8], [-8, -8], [-12, -16]]


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"fragments": len}, r"function.*num_fragments"),
        ({"fragments": {"layer1": 0, "layer10": 2}}, r"fragments = .* has the numbers \[0, 2\]"),
        ({"fragments": {"layer1": 0, "layer10": 1}, "num_fragments": 3}, "num_fragments - 1 = 2"),
        ({"fragments": {"layer1": 0.5}}, r"fragments\('layer1'\) = 0.5"),
        ({"fragments": {"layer1": 0, "layer10": 1}, "period": 1}, r"number of fragments = 2 .* \[1, 1\]"),
        ({"fragments": [0, 1]}, r"tree.*parameters"),
        ({"fragments": {"head": 1, "": 0}}, r"'head' .*any path"),
        ({"fragments": {"bias": 1, "kernel": 0}}, r"not match.*'layer10'"),
        ({"fragments": {"": 0, "bias": 1}}, r"any leaf.* 1"),
        ({"fragments": len, "num_fragments": 2}, r"fragments\('layer1/bias'\) = 11"),
        ({"fragments": np.array([0, 1])}, r" 2 numbers.*\(3,\)"),
        ({"fragments": [0, 1], "members": members.random(4, 2)}, r"^fragments .*members"),
        ({"overlap": 1, "period": lambda _: 4}, r"overlap = 1 .*period.*changes"),
        (
            {"num_fragments": 2, "period": periods.post_local(4, start=2)},
            r"num_fragments = 2 .*period",
        ),
    ],
)
def test_wrong_fragments_are_explained(given, message):
    """By `build`, or by `init` if it takes the parameters to see it."""
    with pytest.raises((TypeError, ValueError), match=message):
        build(**given).init(jax.random.key(0), PARAMS)


def test_a_run_folder_knows_its_fragments(tmp_path):
    """Another order of a mapping gives other fragments, and is refused."""

    def train(fragments, num_steps):
        settings = {"num_steps": num_steps, "key": jax.random.key(0), "run_dir": tmp_path, "progress": False}
        return run.run(build(fragments=fragments), PARAMS, jnp.array(SLOPES), **settings)

    train({"bias": 0, "layer1/": 1, "layer10": 0, "kernel": 0}, 2)
    assert train({"bias": 0, "layer1/": 1, "layer10": 0, "kernel": 0}, 4).state.num_steps == 4
    with pytest.raises(run.ConfigMismatch, match="fragments"):
        train({"layer1/": 1, "bias": 0, "layer10": 0, "kernel": 0}, 6)


@pytest.mark.parametrize(
    ("variant", "argument"),
    [
        (variant, argument)
        for variant, module in algorithms.variants().items()
        for argument in inspect.signature(module.build).parameters
        if argument.endswith("_optimizer")
    ],
)
def test_every_further_optimizer_keeps_its_state_in_half_precision(variant, argument):
    """Changes over a round are summed in float32, and must be rounded before Adam gets them."""
    laws.law_types(laws.Case(variant, algorithms.variant(variant), {argument: optax.adam(0.1)}), jnp.bfloat16)
