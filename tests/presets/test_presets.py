"""Presets: their conventions in examples worked by hand, and their names. tests/peers has the real implementations."""

import inspect
import json
import warnings
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import trajectories
from commands import exit_status
from trajectories import QUADRATIC

from elastic_jax import algorithms, base, compressors, oracles, presets, run
from elastic_jax._core import usual_names
from elastic_jax.algorithms import demo_sgd, federated_averaging_sgd, outer_optimizer_sgd
from elastic_jax.problems import supervised

PUSH = oracles.from_loss(lambda x, grads: sum(map(jnp.vdot, jax.tree.leaves(x), jax.tree.leaves(grads))))
"""The data are the gradients."""
PRESETS = usual_names.presets()
SMALL = ("--problem", "quadratic", "--problem-set", "dim=3", "--num-workers", 4, "--num-steps", 10)


@pytest.mark.slow
def test_the_listed_presets_are_those_of_the_module():
    assert set(PRESETS) == {name for name, value in vars(presets).items() if inspect.isfunction(value)}
    assert not PRESETS.keys() & algorithms.variants().keys()


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("name", PRESETS)
def test_a_preset_is_an_algorithm_of_its_variant_and_takes_all_that_it_lists(name, key):
    preset, about = getattr(presets, name), PRESETS[name]
    defaults = {name: each.default for name, each in list(inspect.signature(preset).parameters.items())[2:]}
    algorithm = preset(PUSH, num_workers=4, **defaults | {"step_size": 0.01})
    assert base.module_of(algorithm) is algorithms.variant(about.variant)
    params = [jnp.ones((4, 3)), jnp.ones(3)]
    state = jax.eval_shape(algorithm.init, key, params)
    data = [jnp.ones((4, 4, 3)), jnp.ones((4, 3))]
    assert jax.eval_shape(algorithm.step, key, state, data)[0] == state
    assert about.paper


@pytest.mark.slow
def test_what_a_preset_decides_cannot_be_given():
    with pytest.raises(TypeError, match=r"^proximal = 0.1 .*presets.fedavg.* federated_av"):
        presets.fedavg(PUSH, num_workers=2, proximal=0.1)


def sent_after(algorithm, num_steps, params=None):
    """Return the steps, counted from 1, in which the first worker sends something."""
    params = jnp.zeros(1) if params is None else params
    data = jax.tree.map(lambda leaf: jnp.ones((algorithm.num_workers, *leaf.shape)), params)
    infos = trajectories.states(algorithm, data, num_steps, algorithm.init(jax.random.key(0), params))[1]
    return (np.flatnonzero(infos.bits_sent[:, 0]) + 1).tolist()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("preset", "arguments", "steps"),
    [
        (presets.pasgd, {"period": 4}, [4, 8, 12]),
        (presets.periodic_averaging, {"period": 4}, [1, 5, 9]),
        (presets.periodic_averaging, {"period": 4, "warmup_steps": 5}, [6, 10]),
        (presets.post_local_sgd, {"period": 4, "warmup_steps": 2}, [1, 2, 3, 7, 11]),
        (presets.hierarchical_averaging, {"period": 3, "global_period": 6, "warmup_steps": 2}, [4, 7, 10]),
        (presets.fedavg, {"period": 4, "first_exchange": 2}, [2, 6, 10]),
        (presets.streaming_diloco, {"period": 6}, [3, 6, 9, 12]),
        (presets.streaming_diloco, {"period": 6, "convention": "torchft"}, [2, 5, 8, 11]),
        (
            presets.streaming_diloco,
            {"period": 6, "fragments": (1, 0), "overlap": 2, "convention": "torchft"},
            [1, 4, 7, 10],
        ),
    ],
)
def test_exchanges_are_at_the_steps_of_the_source(preset, arguments, steps):
    assert sent_after(preset(PUSH, num_workers=4, **arguments), 12, (jnp.zeros(1), jnp.zeros(1))) == steps


def test_ddp_has_the_defaults_of_each_hook():
    for hook, expected in (
        (None, (False, 0)),
        (compressors.float16(), (False, 0)),
        (compressors.power_sgd(), (True, 1000)),
    ):
        bound = base.hyper_parameters(presets.ddp(PUSH, num_workers=2, compressor=hook))
        assert (bound["error_feedback"], bound["warmup_steps"]) == expected


@pytest.mark.slow
def test_easgd_computes_the_force_before_the_step():
    """The first step has no force; in the second, it is a (x - z) = 1/4 · 4."""
    algorithm = presets.easgd(PUSH, num_workers=1, step_size=1.0, elasticity=0.25)
    states = trajectories.states(algorithm, [[-4]], 2)[0]
    np.testing.assert_allclose(np.ravel([states.local_params[:, 0], states.anchor_params]), [0, 4, 7, 0, 0, 1])


# Federated methods.


@pytest.mark.slow
def test_fedprox_pulls_clients_towards_the_start_of_their_round():
    """With g = -4, α = 1/2 and μ = 1, a client moves by 2 and then by 1, in every round."""
    algorithm = presets.fedprox(PUSH, num_workers=2, step_size=0.5, period=2, mu=1.0, worker_weights=[3, 1])
    _, infos, params = trajectories.states(algorithm, [[-4], [0]], 4)
    np.testing.assert_allclose(params[:, 0], [1.5, 2.25, 3.75, 4.5])
    np.testing.assert_array_equal(infos.grads[:, 0, 0], -4)


@pytest.mark.slow
def test_a_server_optimizer_sees_the_weighted_mean_of_sampled_clients_with_new_optimizers():
    """Two steps of new momentum 1/2 move a client by 2.5 times its gradient."""
    grads, weights = np.array([1.0, 2.0, 4.0, 8.0]), np.array([1.0, 2.0, 3.0, 4.0])
    algorithm = presets.fedopt(
        PUSH,
        num_workers=4,
        optimizer=optax.sgd(1.0, momentum=0.5),
        period=2,
        server_optimizer=optax.sgd(0.1, momentum=0.9),
        worker_weights=weights,
        num_sampled=2,
    )
    _, infos, params = trajectories.states(algorithm, grads[:, None], 12)
    z, velocity, samples = 0.0, 0.0, np.asarray(infos.workers[::2])
    for sample, found in zip(samples, params[1::2, 0], strict=True):
        velocity = 0.9 * velocity + 2.5 * np.average(grads[sample], weights=weights[sample])
        z -= 0.1 * velocity
        np.testing.assert_allclose(found, z, rtol=1e-12)
    assert len(np.unique(samples, axis=0)) > 2


@pytest.mark.parametrize(
    ("preset", "arguments", "first_move"),
    [
        (presets.fedadam, {}, 0.1 * np.sqrt(1 - 0.99**2) / (1 - 0.9**2) * 0.2 / (0.2 + 1e-9)),
        (presets.fedadam, {"convention": "optax", "tau": 1.0}, 0.1 * 2 / (2 + 1)),
        (presets.fedyogi, {}, 0.01 * 0.2 / (0.2 + 1e-3)),
        (presets.fedadagrad, {"tau": 1.0}, 0.1 * 2 / (2 + 1)),
        (presets.fedavgm, {"server_step_size": 0.5}, 1.0),
    ],
)
def test_the_first_step_of_a_server(preset, arguments, first_move):
    """The pseudo-gradient is 2."""
    algorithm = preset(PUSH, num_workers=1, step_size=1.0, period=1, **arguments)
    np.testing.assert_allclose(trajectories.states(algorithm, [[2]], 1)[2][0], -first_move, rtol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("preset", [presets.fedadam, presets.fedyogi, partial(presets.fedprox, mu=0.1)])
def test_a_server_keeps_its_types_in_half_precision(preset, key):
    algorithm = preset(
        oracles.from_loss(lambda x, _: sum(jnp.sum(leaf).astype(float) for leaf in jax.tree.leaves(x))), num_workers=2
    )
    state = jax.eval_shape(algorithm.init, key, [jnp.ones(3, jnp.bfloat16), jnp.ones(2, jnp.float32)])
    assert jax.eval_shape(algorithm.step, key, state, jnp.zeros(2))[0] == state


@pytest.mark.slow
def test_a_strong_proximal_term_has_no_bound():
    constants = base.Constants(grad_second_moment=1.0)
    bounds = [
        federated_averaging_sgd.build(PUSH, num_workers=2, step_size=0.5, proximal=mu).consistency_bound(constants, ())
        for mu in (None, 4.0, 4.1)
    ]
    assert bounds == [2.25, 2.25, None]


# The mean over senders, and the authors' chunks.


@pytest.mark.slow
def test_sparse_loco_averages_an_entry_over_its_senders():
    """Two workers send the first entry, one the second, and none the third."""
    grads, common = [[4, 1, 1], [2, 1, 1], [1, 6, 1]], {"num_workers": 3, "optimizer": optax.sgd(1.0), "period": 1}
    algorithm = presets.sparse_loco(PUSH, top_k=1, quantize=False, **common)
    np.testing.assert_allclose(trajectories.states(algorithm, grads, 1)[2][0], [-3, -6, 0])
    by_n = outer_optimizer_sgd.build(
        PUSH, compressor=compressors.top_k(1 / 3), outer_optimizer=optax.sgd(1.0), **common
    )
    np.testing.assert_allclose(trajectories.states(by_n, grads, 1)[2][0], [-2, -2, 0])


@pytest.mark.slow
def test_zeros_of_a_dense_message_are_sent():
    common = {"num_workers": 2, "step_size": 1.0, "period": 1, "outer_optimizer": optax.sgd(1.0)}
    algorithm = outer_optimizer_sgd.build(PUSH, mean_over="senders", **common)
    np.testing.assert_allclose(trajectories.states(algorithm, [[4], [0]], 1)[2][0], [-2])


@pytest.mark.slow
def test_demo_keeps_k_frequencies_of_each_chunk_of_matrices_and_vectors():
    """With chunks of at most 4, a 6 × 8 matrix has four of 3 × 4, and a vector of 10 has five of 2."""
    from scipy.fft import dctn, idctn

    draw = np.random.default_rng(0).standard_normal
    grads = {"bias": draw((3, 10)), "kernel": draw((3, 6, 8))}
    algorithm = presets.demo(PUSH, num_workers=3, step_size=0.5, top_k=1, chunk_size=4, weight_decay=0.2)
    states, infos = trajectories.follow(algorithm, grads, 1, jax.tree.map(lambda leaf: jnp.ones(leaf.shape[1:]), grads))
    chunks = [("bias", np.s_[j : j + 2,]) for j in range(0, 10, 2)]
    chunks += [("kernel", np.s_[i : i + 3, j : j + 4]) for i in (0, 3) for j in (0, 4)]
    for name, where in chunks:
        coded = np.array([dctn(own[where], norm="ortho") for own in grads[name]])
        is_sent = np.array([np.abs(own) == np.abs(own).max() for own in coded])
        mean = (coded * is_sent).sum(0) / np.maximum(is_sent.sum(0), 1)
        np.testing.assert_allclose(states[1].params[name][where], 0.9 - 0.5 * np.sign(idctn(mean, norm="ortho")))
    assert infos[0].bits_sent[0] == 5 * (64 + 1) + 4 * (64 + 4)


def as_before_the_correction(folder):
    for config in folder.rglob("config.json"):
        record = json.loads(config.read_text())
        for arguments in (record["run"]["arguments"], record["run"]["asked"]["arguments"]):
            del arguments["mean_over"]
        config.write_text(json.dumps(record))


@pytest.mark.slow
@pytest.mark.parametrize("is_sweep", [False, True])
def test_a_stored_run_of_demo_goes_on_only_if_the_call_names_its_old_rule(is_sweep, tmp_path):
    targets = np.random.default_rng(0).standard_normal((4, 6))

    def after(num_steps, folder, **rule):
        build = partial(demo_sgd.build, QUADRATIC, num_workers=4, **rule)
        options = {"num_steps": num_steps, "key": jax.random.key(0), "run_dir": folder, "progress": False}
        if is_sweep:
            return run.sweep(build, jnp.zeros(6), targets, over={"momentum": [0.5, 0.9]}, **options).params
        return run.run(build(), jnp.zeros(6), targets, **options).params

    after(3, tmp_path, mean_over="workers")
    with pytest.raises(run.ConfigMismatch, match="mean_over"):  # this run has asked for it
        after(6, tmp_path)
    as_before_the_correction(tmp_path)
    before = {path: path.read_bytes() for path in tmp_path.rglob("config.json")}
    with pytest.raises(run.ConfigMismatch, match="give mean_over='workers'"):
        after(6, tmp_path)
    assert [run.read(path.parent).config["arguments"]["mean_over"] for path in before] == ["workers"]
    assert {path: path.read_bytes() for path in before} == before
    with warnings.catch_warnings(action="error"):
        resumed = after(12, tmp_path, mean_over="workers")
    np.testing.assert_array_equal(resumed, after(12, None, mean_over="workers"))
    assert not np.array_equal(resumed, after(12, None))


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [None, 2])
def test_stored_params_are_what_a_worker_reads_next(seeds):
    targets = np.random.default_rng(0).standard_normal((4, 6))
    lopsided = algorithms.variant("push_sum_sgd").build(QUADRATIC, num_workers=4, delay=1)
    for algorithm in (presets.ef_sgd(QUADRATIC, num_workers=4), presets.pasgd(QUADRATIC, num_workers=4), lopsided):
        result = run.run(algorithm, jnp.zeros(6), targets, num_steps=3, key=jax.random.key(0), seeds=seeds)
        step = partial(algorithm.step, jax.random.key(0), data=targets)
        views = (jax.vmap(step) if seeds else step)(result.state)[1].views
        np.testing.assert_allclose(result.stored_params, views[..., 0, :], rtol=1e-12)
        assert np.abs(result.stored_params - result.params).max() > 1e-3


# Names.


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "name"),
    [
        *(("DiLoCo", "diloco"), ("Streaming-DiLoCo", "streaming_diloco"), ("Hogwild!", "hogwild"), ("DeMo", "demo")),
        *(("1-bit SGD", "one_bit_sgd"), ("LOCAL_SGD", "local_sgd"), ("FedBuff", "fedbuff_sgd")),
        *(("PowerSGD", "power_sgd"), ("./DiLoCo.py", "./DiLoCo.py")),
    ],
)
def test_names_are_found_as_people_write_them(text, name):
    assert algorithms.spelled(text) == name


@pytest.mark.slow
@pytest.mark.ci
def test_every_name_leads_to_its_own_method():
    for name in [*PRESETS, *algorithms.variants()]:
        assert algorithms.spelled(name.upper()) == name
    assert [algorithms.variant(each.usual_name).build.__name__ for each in PRESETS.values()] == list(PRESETS)


@pytest.mark.slow
def test_an_unknown_name_suggests_the_nearest():
    with pytest.raises(ValueError, match=r"'DILOKO' .*mean 'diloco'"):
        algorithms.variant("DILOKO")


@pytest.mark.slow
def test_the_list_shows_usual_names_and_papers(tmp_path, capsys):
    assert exit_status("list", "--json", tmp_path / "list.json") == 0
    assert "Douillard 2023, arXiv 2311.08105" in capsys.readouterr().out
    listed = json.loads((tmp_path / "list.json").read_text(encoding="utf-8"))
    assert all(row["usual_name"] and row["paper"] and row["mark"] for row in listed["variants"] + listed["presets"])
    assert [row["name"] for row in listed["presets"]] == list(PRESETS)


@pytest.mark.slow
@pytest.mark.usefixtures("as_users_run")
@pytest.mark.parametrize("name", [name for name in PRESETS if name != "streaming_diloco"])
def test_every_preset_is_trained_and_checked_step_by_step(name, tmp_path):
    """Streaming needs a model with several leaves."""
    period = ("--set", "period=2") if "period" in inspect.signature(getattr(presets, name)).parameters else ()
    assert exit_status("train", "--algorithm", name, *SMALL, *period, "--prove", "--run-dir", tmp_path) == 0


@pytest.mark.slow
@pytest.mark.usefixtures("as_users_run")
def test_commands_take_usual_names_in_any_case(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for name in ("DiLoCo", "DILOCO"):
        assert exit_status("train", "--algorithm", name, *SMALL, "--set", "period=2") == 0
    assert [folder.name for folder in (tmp_path / "runs").iterdir()] == ["diloco-quadratic-0"]
    several = ("--over", "step_size=0.01,0.1", "--set", "FedAdam.period=2", "--final-seeds", 2)
    assert exit_status("sweep", "--algorithm", "DDP,FedAdam", *SMALL, *several) == 0
    cluster = ("--step-seconds", 0.1, "--num-workers", 4, "--num-parameters", 1000, "--bandwidth", 1e6)
    capsys.readouterr()
    assert exit_status("plan", "--algorithm", "DDP,DiLoCo", "--period", 8, *cluster) == 0
    assert "diloco" in capsys.readouterr().out.lower()


@pytest.mark.slow
@pytest.mark.parametrize(("given", "mean"), [({}, 1), ({"worker_weights": None}, 5)])
def test_federated_presets_weight_the_clients_of_a_problem_by_their_examples(given, mean):
    targets = np.array([0.0] * 90 + [10.0] * 10)
    problem = supervised.build(
        init=lambda _: jnp.zeros(()),
        loss=lambda x, batch: jnp.mean((x - batch) ** 2) / 2,
        examples=targets,
        labels=(targets > 0).astype(int),
        split="by_worker",
        num_workers=2,
        batch_size=2,
    )
    algorithm = presets.fedavg(problem.oracle, num_workers=2, **given)
    result = run.run(algorithm, jnp.zeros(()), problem.data, num_steps=96, key=jax.random.key(0), progress=False)
    assert result.params == pytest.approx(mean, abs=0.01)
