"""Optimisers, number formats, trees and keys that users combine with variants obey the laws, or are refused."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from any_optimizer import build_of

from elastic_jax import algorithms, base, compressors, metrics, oracles, problems, run, stacked
from elastic_jax._engine.xla import jit_fast_compile
from laws import ingredients

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_users_run")]

NUM_STEPS = 7
FIRST = {name: next(iter(members.values())) for name, members in algorithms.families().items()}
"""One variant from each family."""
PARAMS = {"w": jnp.linspace(1.0, 2.0, 6, dtype=jnp.float32).reshape(3, 2), "b": jnp.ones(3, jnp.float32)}
OPTIMIZERS = ingredients.of_optax()
REFUSED = {
    *("lbfgs", "scale_by_backtracking_linesearch", "scale_by_zoom_linesearch", "sophia"),  # need the objective
    *("dpsgd", "differentially_private_aggregate"),  # need the gradient of each example
    *("lookahead", "sam", "scale_by_muon", "measure_with_ema", "monitor"),  # need other parameters or outputs
}


def loss_and_grad(params):
    """Return Σ x²/4 and its gradient."""
    return jax.value_and_grad(lambda tree: sum(jnp.sum(leaf**2) for leaf in jax.tree.leaves(tree)) / 4)(params)


def oracle(keys, views, data, workers):
    """Return the same gradient for every worker."""
    return jax.vmap(loss_and_grad)(views)


def by_hand(optimizer, params):
    """Return x_1, ..., x_T from the loop in optax's documentation, stacked."""

    def body(carry, _):
        params, state = carry
        loss, grad = loss_and_grad(params)
        updates, state = optax.with_extra_args_support(optimizer).update(grad, state, params, value=loss, grad=grad)
        params = optax.apply_updates(params, updates)
        return (params, state), params

    return jax.lax.scan(body, (params, optimizer.init(params)), None, length=NUM_STEPS)[1]


def of_variant(module, optimizer, params, **arguments):
    """Return x_1, ..., x_T and the updates of two workers, for settings in which the variant is synchronous SGD."""
    algorithm = build_of(module)(oracle, **{"num_workers": 2, **module.SGD_LIMIT, **arguments}, optimizer=optimizer)

    def body(state, t):
        state, info = algorithm.step(base.step_key(jax.random.key(1), t), state, ())
        return state, (algorithm.global_params(state), info.updates)

    return jax.lax.scan(body, algorithm.init(jax.random.key(0), params), jnp.arange(NUM_STEPS))[1]


def has_keys(optimizer):
    return any(jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key) for leaf in jax.tree.leaves(optimizer.init(PARAMS)))


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_every_optax_optimiser_behaves_the_same_in_every_family(name):
    """Workers with equal gradients agree with optax's own loop, unless `init` refuses the optimiser."""
    optimizer = OPTIMIZERS[name]
    if name in REFUSED:
        for module in FIRST.values():
            algorithm = build_of(module)(oracle, num_workers=2, optimizer=optimizer)
            with pytest.raises(TypeError, match=r"^optimizer \(.*State.*\) cannot "):
                algorithm.init(jax.random.key(0), PARAMS)
        return

    def all_of_them():
        return by_hand(optimizer, PARAMS), {
            family: of_variant(module, optimizer, PARAMS) for family, module in FIRST.items()
        }

    expected, found = jit_fast_compile(all_of_them)()
    for family, (params, updates) in found.items():
        if has_keys(optimizer):
            rows = np.asarray(updates["w"])
            assert not np.isclose(rows[:, 0], rows[:, 1]).any(), f"{family}: workers draw the same"
            continue
        jax.tree.map(
            lambda one, other, family=family: np.testing.assert_allclose(one, other, 1e-4, 1e-5, err_msg=family),
            params,
            expected,
        )


FORGETFUL = [
    (algorithms.variant("local_sgd"), {"period": 1, "opt_states_at_averaging": "reset"}),
    (algorithms.variant("federated_averaging_sgd"), {"period": 1, "opt_states_at_joining": "reset"}),
    (algorithms.variant("federated_averaging_sgd"), {"period": 1, "num_sampled": 1}),
    (algorithms.variant("scaffold_sgd"), {"period": 1, "num_sampled": 1}),
]
"""Settings in which optimisers are reset after every step or pause."""
WRAPPERS = ingredients.of_wrappers()


@functools.cache
def with_wrapper(place, name):
    """Return x_1, ..., x_T in the setting `FORGETFUL[place]`; cached, because all wrappers are compared with "bare"."""
    module, arguments = FORGETFUL[place]
    return jit_fast_compile(lambda: of_variant(module, WRAPPERS[name], PARAMS, **arguments)[0])()


@pytest.mark.each_value_once
@pytest.mark.parametrize(("place", "name"), [(each, name) for name in WRAPPERS for each in range(len(FORGETFUL))])
def test_a_schedule_continues_in_every_wrapper(place, name):
    """A rate decreases at its step of the run, even if the optimiser was reset or paused."""
    np.testing.assert_allclose(with_wrapper(place, name)["w"], with_wrapper(place, "bare")["w"], rtol=1e-5)


def test_within_multi_steps_a_schedule_counts_updates():
    """With two gradients per update, the rate first changes for the fourth update, in step 7."""
    optimizer = optax.MultiSteps(optax.sgd(ingredients.schedule), every_k_schedule=2).gradient_transformation()
    states = stacked.init_optimizers(optimizer, stacked.broadcast(PARAMS, 2))
    for num_steps, num_updates in ((0, 0), (5, 2), (6, 3)):
        found = stacked.at_step(states, jnp.int32(num_steps), optimizer, PARAMS)
        (count,) = {int(each) for _, leaf in optax.tree_utils.tree_get_all_with_path(found, "count") for each in leaf}
        assert count == num_updates


NOISY = optax.chain(optax.add_noise(0.1, 0.5, 0), optax.sgd(0.1))


@pytest.mark.parametrize("share_schedule", [True, False])
def test_seeds_and_workers_draw_independent_noise(share_schedule):
    """It also changes after every reset, so that averages over workers and seeds reduce it."""
    module, arguments = FORGETFUL[0]
    algorithm = build_of(module)(oracle, num_workers=3, optimizer=NOISY, **arguments)
    result = run.run(
        algorithm,
        PARAMS,
        num_steps=3,
        key=jax.random.key(0),
        seeds=2,
        share_schedule=share_schedule,
        metrics={"noise": metrics.metric(lambda moment: moment.info.updates["w"].reshape(3, -1)[:, 0], 1)},
        progress=False,
    )
    noise = np.asarray(result.history["noise"][1])
    assert len(np.unique(noise)) == noise.size == 2 * 3 * 3


def start(module, params, num_steps, *, key=None, seeds=None, run_dir=None, **arguments):
    """Run the library's loop on gradients (x - 3)/2."""
    algorithm = build_of(module)(oracles.from_loss(towards_three), **{"num_workers": 2, **arguments})
    key = jax.random.key(0) if key is None else key
    return run.run(
        algorithm, params, jnp.ones(2), num_steps=num_steps, key=key, seeds=seeds, run_dir=run_dir, progress=False
    )


def towards_three(params, row):
    return sum(jnp.sum((leaf.astype(jnp.float32) - 3 * row) ** 2) for leaf in jax.tree.leaves(params)) / 4


TREES = ingredients.of_formats() | ingredients.of_trees()
MANY = "200 leaves"
"""Takes half a minute to compile, so only one family is tested."""
PLANTED = [(family, name) for name in TREES for family in FIRST if name != MANY or family == "local"]


@pytest.mark.each_value_once
@pytest.mark.parametrize(("family", "name"), PLANTED)
def test_all_trees_and_formats_can_be_trained_saved_and_resumed(family, name, tmp_path):
    """All workers are equal, so the distance shrinks by 1 - α/2 per step. The tree and its dtypes are kept."""
    module, params = FIRST[family], TREES[name]
    given = {**module.SGD_LIMIT, "step_size": 0.5}
    start(module, params, 3, run_dir=tmp_path, **given)
    found = start(module, params, 6, run_dir=tmp_path, **given).params
    assert jax.tree.structure(found) == jax.tree.structure(params)
    for one, other in zip(jax.tree.leaves(found), jax.tree.leaves(params), strict=True):
        assert (one.shape, one.dtype) == (other.shape, other.dtype)
        expected = 3 + (np.asarray(other, np.float64) - 3) * 0.75**6
        np.testing.assert_allclose(
            np.asarray(one, np.float64), expected, rtol=1e-5 if one.dtype == jnp.float32 else 0.02
        )


COMPRESSORS = (
    *(compressors.identity(), compressors.top_k(0.5), compressors.random_k(0.5), compressors.scaled_sign()),
    *(
        compressors.qsgd(4),
        compressors.terngrad(),
        compressors.powers_of_two(),
        compressors.power(1),
        compressors.sign_l2(),
        compressors.two_means(),
    ),
    *(compressors.top_k(0.5, scope="model"), compressors.scaled_sign(scope="model")),
    compressors.top_k(0.5, scope="chunk", values=compressors.four_means()),
)


def test_a_model_can_compute_in_half_precision():
    """Parameters and their averages stay float32."""

    def loss(params, row):
        return towards_three(jax.tree.map(lambda leaf: leaf.astype(jnp.bfloat16), params), row)

    module = FIRST["local"]
    algorithm = build_of(module)(oracles.from_loss(loss), num_workers=3, period=1, step_size=0.5)
    found = run.run(algorithm, PARAMS, jnp.ones(3), num_steps=30, key=jax.random.key(0), progress=False).params
    assert found["w"].dtype == jnp.float32
    np.testing.assert_allclose(found["w"], 3.0, rtol=0.01)


@pytest.mark.parametrize("name", TREES)
def test_all_trees_and_formats_can_be_compressed(name):
    """Every compressor is tested with error feedback."""
    for each in COMPRESSORS:
        algorithm = FIRST["synchronous"].build(oracle, num_workers=2, compressor=each, error_feedback=True)
        state = jax.eval_shape(algorithm.init, jax.random.key(0), TREES[name])
        new_state, _ = jax.eval_shape(algorithm.step, jax.random.key(0), state, ())
        assert jax.tree.map(lambda leaf: (leaf.shape, leaf.dtype), new_state) == jax.tree.map(
            lambda leaf: (leaf.shape, leaf.dtype), state
        )


KEYS = ("threefry2x32", "rbg", "unsafe_rbg")


@pytest.mark.each_value_once
@pytest.mark.parametrize(
    ("family", "kind", "is_partitionable"),
    [(family, kind, flag) for flag in (False, True) for kind in KEYS[::-1] for family in FIRST],
)
def test_each_seed_is_an_independent_run_for_every_kind_of_key(family, kind, is_partitionable):
    """Seed 1 of three equals the run with its `seed_key`, also if JAX checks for NaNs and mixed types."""
    module, key = FIRST[family], jax.random.key(0, impl=kind)
    noisy = optax.chain(optax.add_noise(0.1, 0.5, 0), optax.sgd(0.1))
    with (
        jax.threefry_partitionable(is_partitionable),
        jax.debug_nans(True),
        jax.numpy_dtype_promotion("strict"),
    ):
        whole = start(module, PARAMS, 5, key=key, seeds=3, optimizer=noisy)
        alone = start(module, PARAMS, 5, key=run.seed_key(key, 1), optimizer=noisy)
    np.testing.assert_allclose(whole.params["w"][1], alone.params["w"], rtol=1e-5)


def test_schedule_free_optimisers_are_evaluated_at_their_own_parameters():
    """The measured objective is at optax's `schedule_free_eval_params`, also with several workers."""
    optimizer = optax.chain(optax.clip(10.0), optax.contrib.schedule_free_sgd(0.3))
    problem = problems.problem("quadratic").build(num_workers=3, noise=0.0)
    algorithm = algorithms.variant("synchronous_sgd").build(
        problem.oracle, num_workers=3, optimizer=optimizer, own_optimizers=True
    )
    params = problem.init(jax.random.key(0))
    measured = {"objective": metrics.objective(problem, 1)}
    result = run.run(
        algorithm, params, problem.data, num_steps=8, key=jax.random.key(1), metrics=measured, progress=False
    )
    state = optimizer.init(params)
    for found in result.history["objective"][1]:
        best = optax.contrib.schedule_free_eval_params(state[1], params)
        np.testing.assert_allclose(found, problem.objective(best, problem.data), rtol=1e-5)
        grad = jax.grad(problem.objective)(params, problem.data)
        updates, state = optimizer.update(grad, state, params)
        params = optax.apply_updates(params, updates)
