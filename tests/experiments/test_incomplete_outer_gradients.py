"""DiLoCo's protocol, both rules for lost outer gradients, and whose limit judges each ratio."""

import dataclasses

import contract
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import base, compressors, run, stacked
from elastic_jax.problems import quadratic
from experiments import incomplete_outer_gradients as experiment
from experiments.incomplete_outer_gradients import ALONE, AVERAGING, IID, LOST, PARALLEL, PRETRAINED, PRUNED, Setting
from experiments.parts.experiment import Results
from experiments.parts.judging import FAILS, HOLDS, OURS, PAPER, UNDECIDED

pytestmark = pytest.mark.slow


def test_a_message_is_lost_whole_or_not_at_all():
    """Messages are lost with the given probability, and arrive unchanged otherwise."""
    message = {"a": jnp.arange(1.0, 4.0), "b": jnp.ones(2)}
    compressor = experiment.losing(0.3)
    keys = jax.random.split(jax.random.key(0), 2000)
    sent = jax.vmap(lambda key: compressors.compress(compressor, key, message))(keys)
    arrived = np.asarray(sent["b"][:, 0] == 1)
    np.testing.assert_array_equal(sent["a"], np.where(arrived[:, None], message["a"], 0))
    assert abs(arrived.mean() - 0.7) < 4 * (0.21 / 2000) ** 0.5
    assert compressor.bits(message) == 8 * (message["a"].nbytes + message["b"].nbytes)


@pytest.mark.parametrize(
    ("setting", "keeps"), [(Setting(LOST, 0.5), True), (Setting(LOST, 0.5), False), (Setting(AVERAGING), True)]
)
def test_rounds_follow_their_equations(setting, keeps):
    config = dataclasses.replace(experiment.SMALL, period=2, warm_up=1, inner_rate=0.1, lost_keeps_params=keeps)
    problem = quadratic.build(num_workers=8, dim=3)
    algorithm = experiment.build(config, problem, setting)
    key = jax.random.key(0)
    state = algorithm.init(key, problem.init(key))
    step = jax.jit(algorithm.step)
    server = np.asarray(problem.init(key))
    rows = np.tile(server, (8, 1))
    momentum = 0
    for t in range(12):
        state, info = step(base.step_key(key, t), state, problem.data)
        rows = stepped = rows + np.asarray(info.updates)
        if t % 2:
            keys = stacked.worker_keys(base.split_key(base.step_key(key, t)).messages, info.workers)
            arrives = np.array([[jax.random.bernoulli(each, 1 - setting.value)] for each in keys])
            delta = (arrives * (server - rows)).sum(0) / 8
            momentum = 0.9 * momentum + delta
            server = rows.mean(0) if setting.changed == AVERAGING else server - 0.7 * (delta + 0.9 * momentum)
            rows = np.where(arrives | (not keeps), server, rows)
        np.testing.assert_allclose(state.local_params, rows, atol=1e-5)
        np.testing.assert_allclose(info.shift, (rows - stepped).mean(0), atol=1e-5)
    result = run.run(algorithm, problem.init(key), problem.data, num_steps=12, key=key)
    np.testing.assert_allclose(result.model_params, server, atol=1e-5)


@pytest.mark.parametrize(("setting", "num_done"), [(Setting(), 960), (Setting(ALONE), 960), (Setting(PRETRAINED), 0)])
def test_the_second_stage_warms_up_and_continues_the_cosine(setting, num_done, as_users_run):
    """With a constant gradient, Adam's step is its learning rate."""
    optimizer = experiment.build(experiment.SMALL, quadratic.build(num_workers=8), setting).arguments["optimizer"]
    params = jnp.zeros(())
    steps = np.arange(3520 - num_done)
    _, updates = jax.lax.scan(
        lambda state, grad: optimizer.update(grad, state, params)[::-1], optimizer.init(params), -jnp.ones(len(steps))
    )
    cosine = 0.004 * (1 + np.cos(np.pi * (num_done + steps) / 3520))
    np.testing.assert_allclose(updates, np.minimum(1, (steps + 1) / 40) * cosine, atol=1e-7)


@pytest.mark.parametrize(
    ("setting", "factor", "source", "verdict"),
    [
        (Setting(LOST, 0.5), 1.01, PAPER, HOLDS),
        (Setting(LOST, 0.5), 1.022, PAPER, UNDECIDED),
        (Setting(LOST, 0.5), 1.03, PAPER, FAILS),
        (Setting(PRETRAINED), 1.015, PAPER, FAILS),
        (Setting(PARALLEL), 1.005, PAPER, HOLDS),
        (Setting(AVERAGING), 0.99, PAPER, FAILS),
        (Setting(LOST, 0.3), 1.03, OURS, HOLDS),
        (Setting(PRUNED, 0.5), 1.03, OURS, HOLDS),
        (Setting(IID), 0.97, OURS, FAILS),
    ],
)
def test_the_paper_is_judged_by_its_own_limits_and_protocol(setting, factor, source, verdict):
    losses = np.log(factor) + np.array([0.0, 1e-3, -1e-3])
    results = Results([{**Setting()._asdict(), "loss": np.zeros(3)}, {**setting._asdict(), "loss": losses}])
    (claim,) = experiment.claims(results, experiment.SMALL)
    assert (claim.source, claim.verdict) == (source, verdict)
    assert experiment.claims(results, experiment.Config())[0].source == OURS


def test_one_thing_is_changed_at_a_time():
    config = dataclasses.replace(experiment.Config(), pruned=(0.5,), lost=(0.1, 0.3), pretrained=(0.0,))
    assert experiment.settings(config) == [
        Setting(),
        Setting(PRUNED, 0.5),
        Setting(LOST, 0.1),
        Setting(LOST, 0.3),
        Setting(PRETRAINED, 0.0),
    ]
    assert set(experiment.PUBLISHED) <= set(experiment.settings(experiment.SIZES["paper"]))


@pytest.mark.parametrize(("factor", "holds"), [(0.9, True), (1.03, True), (1.06, False)])
def test_little_is_lost_if_the_whole_band_says_so(factor, holds):
    """Seeds are paired; they differ from each other by much more than the effect."""
    usual = np.array([3.0, 4.0, 5.0])
    changed = usual + np.log(factor) + np.array([0.0, 1e-3, -1e-3])
    rows = [{"changed": "", "value": 0.0, "loss": usual}, {"changed": LOST, "value": 0.5, "loss": changed}]
    (claim,) = experiment.claims(Results(rows), experiment.Config())
    assert claim.holds == holds
    assert claim.measured == pytest.approx(factor)
    assert "(published: 1.021)" in claim.claim


def test_all_is_written_and_what_was_trained_is_kept(tmp_path, as_users_run, monkeypatch):
    """Settings with equal pretraining share their starting point."""
    config = dataclasses.replace(
        experiment.SIZES["smoke"], num_steps=8, period=2, usual=0.25, pruned=(), width=8, num_seeds=2
    )
    answer = contract.checked(experiment, config, tmp_path)
    assert len(answer.claims) == 6
    assert sorted(path.name for path in (tmp_path / "pieces").glob("start*")) == ["start_2_0.npz", "start_2_1.npz"]
    assert len((tmp_path / "points.csv").read_text().splitlines()) == 1 + 7 * 2
    monkeypatch.setattr(experiment, "follow", pytest.fail)
    assert experiment.main(config, size="tiny", run_dir=tmp_path).claims == answer.claims
