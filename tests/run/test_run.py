"""The result of a run only depends on its arguments, not on chunks, interruptions or metrics."""

from __future__ import annotations

import itertools
import json
import os
import signal
import threading
import time
import warnings
from functools import partial
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from trajectories import FIRST_OF_FAMILIES
from trees import assert_close, assert_same, assert_same_run

from elastic_jax import algorithms, base, data, devices, keys, metrics, oracles, run
from elastic_jax.algorithms import delayed_sgd, local_sgd, parameter_server_sgd
from elastic_jax.problems import mlp
from elastic_jax.run import _launch, _program
from elastic_jax.run._feed import Feed
from elastic_jax.run._loop import Loop

NUM_WORKERS = 4
CENTERS = jnp.arange(NUM_WORKERS * 3, dtype=jnp.float64).reshape(NUM_WORKERS, 3) / 7
PARAMS = {"w": jnp.array([1.0, -2.0, 0.5])}
EVERYTHING = {
    "loss": metrics.loss(3),
    "rarely": metrics.consistency_distance_sq(10),
    "bits": metrics.total_bits(4),
}


def noisy_loss(params: dict[str, Any], center: Any, key: Any) -> Any:
    """Return ‖w - center‖²/2 with noise in the gradient."""
    noise = jax.random.normal(key, center.shape, center.dtype)
    return 0.5 * jnp.vdot(params["w"] - center, params["w"] - center) + 0.1 * jnp.vdot(noise, params["w"])


ORACLE = oracles.from_loss(noisy_loss, takes_key=True)


def build(module: Any, **bound: Any) -> base.Algorithm:
    return module.build(ORACLE, num_workers=NUM_WORKERS, step_size=0.1, **bound)


@pytest.fixture(scope="module")
def local() -> base.Algorithm:
    return build(local_sgd)


def start(algorithm: base.Algorithm, num_steps: int = 23, data: Any = CENTERS, **settings: Any) -> run.Result:
    settings = {"key": jax.random.key(3), "progress": False, "metrics": EVERYTHING, **settings}
    return run.run(algorithm, PARAMS, data, num_steps=num_steps, **settings)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize(
    "name",
    [
        *FIRST_OF_FAMILIES,
        *(pytest.param(name, marks=pytest.mark.optimized, id=f"{name}, optimised") for name in algorithms.variants()),
    ],
)
def test_chunks_and_interruptions_do_not_change_the_result(name: str, tmp_path: Path) -> None:
    """Runs in chunks of 1 and 5 steps, and a run extended from 14 to 23 steps, equal a run of 23 bit for bit."""
    algorithm = build(algorithms.variant(name))
    settings: dict[str, Any] = {"check": "every_step"}  # needs one program, while "chunks" needs two
    whole = start(algorithm, **settings)
    for chunk in (1, 5):
        assert_same_run(start(algorithm, chunk=chunk, **settings), whole)
    first = start(algorithm, 14, run_dir=tmp_path, **settings)
    assert first.num_steps == 14
    assert_same_run(start(algorithm, run_dir=tmp_path, chunk=4, **settings), whole)
    assert_same_run(start(algorithm, run_dir=tmp_path, **settings), whole)  # no steps are left


@pytest.mark.slow
def test_resuming_does_not_recompile(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The compiled program also accepts a state that was restored from a checkpoint."""
    algorithm = build(local_sgd)
    with jax.log_compiles():
        start(algorithm, 14, run_dir=tmp_path)
        assert "jit(advance)" in caplog.text
        caplog.clear()
        assert start(algorithm, 18, run_dir=tmp_path).num_steps == 18
    assert "jit(advance)" not in caplog.text


@pytest.mark.slow
def test_chunks_do_not_change_the_result_if_losses_are_checked_between_them(
    tmp_path: Path, local: base.Algorithm
) -> None:
    """Metrics are measured in a separate program in this case."""
    whole = start(local, check="chunks")
    for chunk in (1, 5, 10):
        assert_same_run(start(local, check="chunks", chunk=chunk), whole)
    start(local, 14, run_dir=tmp_path, check="chunks")
    assert_same_run(start(local, run_dir=tmp_path, check="chunks"), whole)


def test_step_t_uses_the_key_of_step_t(local: base.Algorithm) -> None:
    """A run equals a loop with `base.step_key(key, t)` for the steps and `INIT` for the state."""
    key = jax.random.key(3)
    state = local.init(base.step_key(key, run.INIT), PARAMS)
    step = jax.jit(local.step)
    for t in range(9):
        state, info = step(base.step_key(key, t), state, CENTERS)
    result = start(local, 9)
    np.testing.assert_allclose(result.state.local_params["w"], state.local_params["w"], rtol=1e-14)
    steps, losses = result.history["loss"]
    np.testing.assert_array_equal(steps, [0, 3, 6, 8])
    np.testing.assert_allclose(losses[-1], np.mean(info.losses), rtol=1e-13)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("check", ["chunks", "every_step"])
@pytest.mark.parametrize("num_steps", [1, 8, 9, 10, 40])
def test_metrics_are_measured_at_their_cadence_and_at_the_end(
    local: base.Algorithm, check: str, num_steps: int
) -> None:
    """Each metric counts its cadence from step 0 and adds the last step.

    Measurements include the number of their step.
    """
    clock = {f"every_{every}": metrics.metric(num_steps_of, every) for every in (1, 3, 8, 9, 100)}
    history = start(local, num_steps, metrics=clock, check=check).history
    for name, metric in clock.items():
        expected = sorted({*range(0, num_steps, metric.every), num_steps - 1})
        np.testing.assert_array_equal(history[name][0], expected)
        np.testing.assert_array_equal(history[name][1], expected)


def num_steps_of(moment: metrics.Moment) -> Any:
    return moment.num_steps


@pytest.mark.slow
def test_metrics_of_a_large_state_are_measured_separately_with_equal_results(
    local: base.Algorithm, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Measurements agree to rounding, and the trajectory bit for bit, for any chunks."""
    measured = {"apart": metrics.metric(both_states, 3), "too": metrics.consistency_distance_sq(4), **EVERYTHING}
    within = start(local, metrics=measured, check="every_step")
    monkeypatch.setattr(_launch, "SMALL_STATE_BYTES", 0)
    apart = start(local, metrics=measured)
    assert_same(apart.history["apart"][0], within.history["apart"][0])
    assert_close(apart.history, within.history, rtol=1e-12)
    np.testing.assert_array_equal(apart.history["apart"][1][:, 0], apart.history["apart"][0])
    np.testing.assert_array_equal(apart.history["apart"][1][:, 1], apart.history["apart"][0] + 1)
    assert_same_run(start(local, metrics=measured, chunk=5), apart)
    assert_same(start(local, metrics={"loss": metrics.loss(3)}).state, apart.state)


def both_states(moment: metrics.Moment) -> Any:
    return jnp.stack([moment.state.num_steps, moment.new_state.num_steps])


@pytest.mark.slow
@pytest.mark.parametrize("check", ["chunks", "every_step"])
def test_a_metric_is_only_computed_at_its_cadence(local: base.Algorithm, check: str) -> None:
    """A callback in the metric runs at these steps and no others."""
    seen: list[int] = []

    def tell(moment: metrics.Moment) -> Any:
        jax.debug.callback(lambda t: seen.append(int(t)), moment.num_steps)
        return moment.num_steps

    start(local, 41, metrics={"seldom": metrics.metric(tell, 20), "often": metrics.loss(1)}, check=check, chunk=7)
    jax.effects_barrier()
    assert sorted(seen) == [0, 20, 40]


def test_full_buffers_shorten_chunks(local: base.Algorithm, monkeypatch: pytest.MonkeyPatch) -> None:
    """Even with room for only two rows, all measurements are the same."""
    whole = start(local)
    monkeypatch.setattr(_program, "MAX_ROWS", 2)
    assert_same_run(start(local), whole)


def test_totals_include_every_step_at_any_cadence(local: base.Algorithm) -> None:
    """`total_bits(7)` equals the cumulative sum of `bits_sent(1)` exactly."""
    history = start(local, 33, metrics={"total": metrics.total_bits(7), "bits": metrics.bits_sent(1)}, chunk=4).history
    sums = np.cumsum(history["bits"][1].sum(-1, dtype=np.float64))
    assert sums[-1] > 0
    np.testing.assert_array_equal(history["total"][1], sums[history["total"][0]])


def _nothing_yet() -> dict[str, Any]:
    return {"largest": jnp.zeros(()), "at": jnp.int32(-1)}


def _farthest(carried: dict[str, Any], moment: metrics.Moment) -> dict[str, Any]:
    """Update the largest distance between a view and x, and its step."""
    distance = jnp.max(((moment.info.views["w"] - moment.params["w"][None]) ** 2).sum(-1))
    is_larger = distance > carried["largest"]
    return {
        "largest": jnp.where(is_larger, distance, carried["largest"]),
        "at": jnp.where(is_larger, moment.num_steps, carried["at"]),
    }


RUNNING = metrics.Running(_nothing_yet, _farthest)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"seeds": 2, "seed_strategy": "vmap"}, {"seeds": 2, "seed_strategy": "loop"}])
def test_a_running_metric_includes_every_step_at_any_cadence(settings: Any, tmp_path: Path) -> None:
    """A running maximum that is read every 7 steps covers all steps, also with chunks and after resuming."""
    local = build(local_sgd, period=6)
    seen: list[tuple[int, Any]] = []
    measured = {"far": metrics.metric(RUNNING, 7), "each": metrics.consistency_distance_sq(1)}
    more = {"metrics": measured, "run_dir": tmp_path, **settings}
    start(local, 10, chunk=4, **more)
    result = start(local, 24, chunk=4, watch=lambda *report: seen.append(report), **more)
    distances = np.maximum.accumulate(result.history["each"][1].max(-1), axis=-1)
    steps, values = result.history["far"]
    np.testing.assert_array_equal(steps, [0, 7, 14, 21, 23])
    np.testing.assert_allclose(values["largest"], distances[..., steps], rtol=1e-12)
    np.testing.assert_array_equal(values["at"][..., -1], result.history["each"][1].max(-1).argmax(-1))
    assert [num_steps for num_steps, _ in seen] == [14, 18, 22, 24]
    np.testing.assert_array_equal(seen[-1][1]["far"]["largest"], values["largest"][..., -1])


def test_a_moment_has_the_key_of_its_step(local: base.Algorithm) -> None:
    """A metric can repeat the random draws of the step."""

    def drawn(moment: metrics.Moment) -> Any:
        assert moment.key is not None
        return jax.random.bits(base.split_key(moment.key).schedule)

    found = start(local, 5, metrics={"drawn": metrics.metric(drawn, 1)}).history["drawn"][1]
    key = keys.unrolled(jax.random.key(3))
    expected = [int(jax.random.bits(base.split_key(base.step_key(key, t)).schedule)) for t in range(5)]
    assert found.tolist() == expected


def test_a_compensated_total_keeps_small_terms_in_single_precision() -> None:
    """A thousand ones are added to 2²⁴ in float32, where they would vanish without compensation."""
    total = (jnp.float32(2**24), jnp.float32(0))
    total = jax.jit(
        lambda total: jax.lax.fori_loop(0, 1000, lambda _, pair: _program._compensated_add(pair, jnp.float32(1)), total)
    )(total)
    assert float(total[0]) + float(total[1]) == 2**24 + 1000


@pytest.mark.slow
def test_active_workers_are_counted_if_init_reads_its_parameters() -> None:
    """An `init` that uses NumPy needs arrays instead of traced values."""
    algorithm = build(parameter_server_sgd)
    reading = algorithm._replace(init=lambda key, params: algorithm.init(key, jax.tree.map(np.asarray, params)))
    assert base.num_active(reading, PARAMS, CENTERS) == 1


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["vmap", "loop"])
@pytest.mark.parametrize("is_pair", [False, True])
def test_each_seed_is_an_independent_run(strategy: str, is_pair: bool) -> None:
    """Seed s of several equals the run with the key `seed_key(key, s)`, for both strategies."""
    algorithm = build(parameter_server_sgd)
    key = jax.random.split(jax.random.key(5)) if is_pair else jax.random.key(5)
    many = start(algorithm, key=key, seeds=3, seed_strategy=strategy)
    assert many.seed_strategy == strategy
    for seed in range(3):
        one = start(algorithm, key=run.seed_key(key, seed))
        compare = assert_same if strategy == "loop" else partial(assert_close, rtol=1e-12)
        compare(jax.tree.map(lambda leaf, s=seed: leaf[s], (many.state, many.params)), (one.state, one.params))
        for name, (steps, values) in one.history.items():
            np.testing.assert_array_equal(many.history[name][0], steps)
            compare(many.history[name][1][seed], values)
    assert len({float(value) for value in many.params["w"][:, 0]}) == 3


@pytest.mark.slow
def test_seeds_in_threads_use_the_program_that_was_compiled_before(monkeypatch: pytest.MonkeyPatch) -> None:
    """A context such as `jax.enable_x64` only applies to one thread. Other threads would trace the step differently."""
    monkeypatch.setattr("elastic_jax._core.cpus.num_cores", lambda: 2)
    traced, ran = set(), set()
    advance = Loop._advance

    def noted_loss(*args: Any) -> Any:
        traced.add(threading.current_thread())
        return noisy_loss(*args)

    def noted_advance(loop: Loop, *args: Any) -> Any:
        ran.add(threading.current_thread())
        return advance(loop, *args)

    monkeypatch.setattr(Loop, "_advance", noted_advance)
    algorithm = local_sgd.build(oracles.from_loss(noted_loss, takes_key=True), num_workers=NUM_WORKERS)
    centers = np.asarray(CENTERS, np.float32)
    with jax.enable_x64(False):
        every = start(algorithm, data=centers, seeds=3, seed_strategy="loop")
        last = start(algorithm, data=centers, key=run.seed_key(jax.random.key(3), 2))
    assert traced == {threading.main_thread()}
    assert ran > traced
    assert every.params["w"].dtype == np.float32
    np.testing.assert_array_equal(every.params["w"][2], last.params["w"])


@pytest.mark.slow
@pytest.mark.parametrize("is_pair", [False, True])
@pytest.mark.parametrize("is_shared", [False, True])
def test_seeds_can_share_only_the_schedule(is_shared: bool, is_pair: bool) -> None:
    """With a shared schedule, all seeds have the same delays but different samples. Otherwise both differ."""
    key = jax.random.split(jax.random.key(5)) if is_pair else jax.random.key(5)
    many = start(build(delayed_sgd), key=key, seeds=3, share_schedule=is_shared, metrics={"s": metrics.staleness(1)})
    delays = many.history["s"][1]
    assert np.unique(delays, axis=0).shape[0] == (1 if is_shared else 3)
    assert np.unique(np.asarray(many.params["w"]), axis=0).shape[0] == 3


@pytest.mark.slow
@pytest.mark.ci
def test_runs_with_several_seeds_resume(tmp_path: Path, local: base.Algorithm) -> None:
    """An extended run with several seeds equals an uninterrupted one, for both strategies."""
    for strategy in ("vmap", "loop"):
        folder = tmp_path / strategy
        whole = start(local, seeds=2, seed_strategy=strategy)
        start(local, 14, seeds=2, seed_strategy=strategy, run_dir=folder, checkpoint_every=5)
        assert_same_run(start(local, seeds=2, seed_strategy=strategy, run_dir=folder, checkpoint_every=5), whole)


def test_batches_from_the_host_equal_data_on_the_device(tmp_path: Path, local: base.Algorithm) -> None:
    """Feeding the same batch in every step gives the same run.

    This also holds if the loader reuses its memory, and after resuming.
    """

    def loader(num_batches: int) -> Any:
        memory = _aligned(CENTERS.shape)
        for _ in range(num_batches):
            memory[:] = CENTERS
            yield memory
            memory[:] = np.nan

    whole = start(local, check="every_step")
    assert_same_run(start(local, data=loader(23)), whole)
    start(local, 14, data=loader(14), run_dir=tmp_path)
    assert_same_run(start(local, data=loader(23), run_dir=tmp_path), whole)
    with pytest.raises(ValueError, match="ended after 20 batches"):
        start(local, data=loader(20))


def _aligned(shape: tuple[int, ...]) -> np.ndarray:
    """Return aligned float64 memory, which JAX would use without a copy."""
    num_bytes = 8 * int(np.prod(shape))
    raw = np.empty(num_bytes + 64, np.uint8)
    offset = -raw.ctypes.data % 64
    return raw[offset : offset + num_bytes].view(np.float64).reshape(shape)


def test_batches_are_given_in_order_and_skipped_on_resumption(tmp_path: Path, local: base.Algorithm) -> None:
    """Step t gets batch t, also in a resumed run."""
    given = {"batch": metrics.metric(lambda moment: moment.data[0, 0], 1)}
    batches = [CENTERS + t for t in range(12)]
    start(local, 5, data=iter(batches), metrics=given, run_dir=tmp_path)
    history = start(local, 12, data=iter(batches), metrics=given, run_dir=tmp_path).history
    np.testing.assert_array_equal(history["batch"][1], np.arange(12.0))


def fed(kind: str, first: int) -> Any:
    """Return an iterator at batch `first`, if its kind supports it."""
    grain = pytest.importorskip("grain", reason="the extra `grain` is not installed") if "grain" in kind else None
    given = {"num_workers": NUM_WORKERS, "batch_size": 1, "seed": 3}
    if kind == "own":
        return data.batches(np.arange(40.0), start=first, **given)
    if kind == "grain":
        feed = iter(data.grain_batches(np.arange(40.0), num_threads=1, **given))
        feed.set_state({"next_index": first})
        return feed
    sampler = grain.samplers.IndexSampler(400, grain.sharding.NoSharding(), shuffle=True, num_epochs=1, seed=3)
    return iter(
        grain.DataLoader(
            data_source=np.arange(400.0), sampler=sampler, operations=[grain.transforms.Batch(NUM_WORKERS)]
        )
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "first", "then"),
    [("own", 0, 0), ("own", 0, 5), ("own", 2, 2), ("grain", 0, 0), ("grain", 0, 5), ("grain loader", 0, 0)],
)
@pytest.mark.parametrize("is_old", [False, True])
def test_a_loader_that_knows_its_position_skips_no_batch_twice(
    kind: str, first: int, then: int, is_old: bool, tmp_path: Path, local: base.Algorithm, monkeypatch: Any
) -> None:
    """This holds for any position of the loader at resumption. Earlier versions did not record the position."""
    given = {"batch": metrics.metric(lambda moment: moment.data.reshape(-1)[0], 1)}
    oracle = oracles.from_loss(lambda params, _: jnp.sum(params["w"] ** 2), batch_size=None)
    algorithm = local_sgd.build(oracle, num_workers=NUM_WORKERS)
    whole = start(algorithm, 12, data=fed(kind, first), metrics=given).history["batch"][1]
    if is_old:
        monkeypatch.setattr("elastic_jax.run._storage.checkpointing.Checkpoints.notes", lambda *_: {})
    start(algorithm, 5, data=fed(kind, first), metrics=given, run_dir=tmp_path)
    found = start(algorithm, 12, data=fed(kind, then), metrics=given, run_dir=tmp_path).history["batch"][1]
    np.testing.assert_array_equal(found, whole)
    assert len(set(whole.tolist())) > 6


@pytest.mark.slow
def test_the_state_of_another_loader_is_ignored() -> None:
    """Instead, the batches that were already used are skipped."""
    expected = list(itertools.islice(fed("own", 0), 6))
    for state in ({"bytes": "{}"}, {"plain": {"parent": 3}}, None):
        feed = Feed(fed("own", 0), None)
        feed.go_to(5, state)
        np.testing.assert_array_equal(feed.data, expected[5])


def tell_tale(keys: Any, views: Any, data: Any, workers: Any, *, is_sticky: bool) -> Any:
    """Return gradients of -1, so that parameters count steps.

    Worker 2 has a NaN loss from step 37 on, or only there.
    """
    count = views[:, 0]
    is_bad = (count >= 37) if is_sticky else (count == 37)
    losses = jnp.where(is_bad & (workers == 2), jnp.nan, 0.0)
    return losses, -jnp.ones_like(views)


@pytest.mark.parametrize("chunk", [None, 1, 10, 37, 38])
@pytest.mark.parametrize("check", ["chunks", "every_step"])
def test_a_run_stops_at_the_first_loss_that_is_not_finite(check: str, chunk: int | None) -> None:
    """`Diverged` names the step and the worker, and contains the result including that step, for every `check`."""
    algorithm = local_sgd.build(STICKY, num_workers=NUM_WORKERS, step_size=1.0)
    settings: dict[str, Any] = {
        "num_steps": 100,
        "key": jax.random.key(0),
        "metrics": {"t": metrics.metric(num_steps_of, 1)},
    }
    with pytest.raises(run.Diverged, match=r"worker 2 .*finite.*step 37\b") as caught:
        run.run(algorithm, jnp.zeros(1), progress=False, check=check, chunk=chunk, **settings)
    result = caught.value.result
    assert caught.value.divergence == (37, 2, None)
    assert result.num_steps == 38
    assert result.params == 38
    np.testing.assert_array_equal(result.history["t"][0], np.arange(38))
    np.testing.assert_array_equal(result.history["t"][1], np.arange(38))


def test_divergence_is_handled_as_requested() -> None:
    """A run can stop without an error or continue. If every step is checked, a single bad loss is found."""
    algorithm = local_sgd.build(ONCE, num_workers=NUM_WORKERS, step_size=1.0)

    def result(num_steps: int = 100, **settings: Any) -> run.Result:
        return run.run(algorithm, jnp.zeros(1), num_steps=num_steps, key=jax.random.key(0), progress=False, **settings)

    stopped = result(on_divergence="stop", check="every_step")
    assert stopped.divergence == (37, 2, None)
    assert stopped.num_steps == 38
    for strategy in ("vmap", "loop"):
        seeds = result(on_divergence="stop", check="every_step", seeds=2, seed_strategy=strategy)
        assert seeds.divergence == (37, 2, 0)
    assert result(on_divergence="continue").params == 100
    assert result(37, check="every_step").divergence is None
    with pytest.raises(run.Diverged):  # in the last step
        result(38, check="every_step")


@pytest.mark.slow
@pytest.mark.parametrize(("check", "strategy"), [("chunks", "vmap"), ("chunks", "loop"), ("every_step", "vmap")])
def test_the_seed_that_diverged_is_named(check: str, strategy: str) -> None:
    """All of four random walks stop when the first one leaves its bounds. The error names its seed and step."""
    key = jax.random.key(8)
    algorithm = local_sgd.build(RANDOM_WALK, num_workers=NUM_WORKERS, step_size=1.0)
    alone = {}
    for seed in range(4):
        single = run.run(
            algorithm, jnp.zeros(1), num_steps=400, key=run.seed_key(key, seed), progress=False,
            check="every_step", on_divergence="stop",
        )  # fmt: skip
        alone[seed] = single.divergence
    found = {seed: one.step for seed, one in alone.items() if one is not None}
    first = min(found, key=lambda seed: (found[seed], seed))
    many = run.run(
        algorithm, jnp.zeros(1), num_steps=400, key=key, seeds=4, seed_strategy=strategy, progress=False,
        check=check, on_divergence="stop",
    )  # fmt: skip
    assert many.divergence == (found[first], alone[first].worker, first)
    assert many.num_steps == found[first] + 1
    assert len(set(found.values())) > 1
    np.testing.assert_array_equal(many.state.num_steps, many.num_steps)


def random_walk(keys: Any, views: Any, data: Any, workers: Any) -> Any:
    """Return random steps of ±1. A walk that reaches 6 is NaN from then on."""
    steps = jax.vmap(lambda key: jax.random.rademacher(key, (1,), views.dtype))(keys)
    is_over = ~(jnp.abs(views) < 6)
    return jnp.where(is_over[:, 0], jnp.nan, 0.0), jnp.where(is_over, jnp.nan, steps)


STICKY = jax.tree_util.Partial(tell_tale, is_sticky=True)
ONCE = jax.tree_util.Partial(tell_tale, is_sticky=False)
RANDOM_WALK = random_walk


def test_another_configuration_is_refused_with_all_differences(tmp_path: Path, local: base.Algorithm) -> None:
    """The error lists every difference with its path and both values, and the folder stays unchanged.

    Step size, period, key, metrics and the user's own entries are compared.
    """
    start(local, 5, run_dir=tmp_path, config={"note": {"kind": "first"}})
    before = (tmp_path / "config.json").read_text()
    other = local_sgd.build(ORACLE, num_workers=NUM_WORKERS, step_size=0.1, period=5)
    with pytest.raises(run.ConfigMismatch) as caught:
        start(other, 5, run_dir=tmp_path, key=jax.random.key(4), config={"note": {"kind": "second"}})
    message = str(caught.value)
    assert 'config.note.kind: "first" -> "second"' in message
    assert "arguments.period: 4 -> 5" in message
    assert "key: " in message
    assert "metrics" not in message
    assert (tmp_path / "config.json").read_text() == before
    with pytest.raises(run.ConfigMismatch, match="params"):
        run.run(local, {"w": PARAMS["w"] + 1}, CENTERS, num_steps=5, key=jax.random.key(3), run_dir=tmp_path)
    with pytest.raises(ValueError, match=r"num_steps = 3,.* 5 steps"):
        start(local, 3, run_dir=tmp_path, config={"note": {"kind": "first"}})


@pytest.mark.slow
def test_the_record_describes_the_run(tmp_path: Path, local: base.Algorithm) -> None:
    """config.json has the hyper-parameters, the key and the versions. metrics.csv has one number per row."""
    start(local, 5, run_dir=tmp_path, metrics={"loss": metrics.loss(2)})
    record = json.loads((tmp_path / "config.json").read_text())
    assert record["format"] == 2
    assert record["run"]["algorithm"]["step"]["period"] == record["run"]["arguments"]["period"] == 4
    assert record["run"]["num_steps"] == 5
    assert {"commit", "machine", "versions"} <= set(record["environment"])
    rows = (tmp_path / "metrics.csv").read_text().splitlines()
    assert rows[0] == "step,seed,metric,entry,value"
    assert [row.split(",")[0] for row in rows[1:]] == ["0", "2", "4"]


def test_an_interrupted_run_is_saved_and_can_resume(tmp_path: Path, local: base.Algorithm) -> None:
    """Ctrl-C finishes and saves the current chunk.

    The resumed run equals an uninterrupted one bit for bit, and signal handlers are restored.
    """
    handler = signal.getsignal(signal.SIGINT)
    for number in (signal.SIGINT, signal.SIGTERM):
        folder = tmp_path / number.name
        watcher = threading.Thread(target=_send_when_there, args=(folder / "metrics.csv", number))
        watcher.start()
        with pytest.raises(run.Interrupted, match=rf"{number.name} after \d+ .*saved.*{number.name}") as caught:
            start(local, 2**31 - 2, metrics=SELDOM, run_dir=folder)
        watcher.join()
        done = caught.value.result.num_steps
        assert done > 0
        assert signal.getsignal(signal.SIGINT) is handler
        whole = start(local, done + 10, metrics=SELDOM)
        assert_same_run(start(local, done + 10, metrics=SELDOM, run_dir=folder), whole)


SELDOM = {"loss": metrics.loss(1000)}


def _send_when_there(path: Path, number: signal.Signals) -> None:
    """Send a signal to this process as soon as the file exists."""
    while not path.exists():
        time.sleep(0.01)
    os.kill(os.getpid(), number)


@pytest.mark.slow
def test_a_mesh_needs_one_compilation_and_gives_the_same_steps(
    local: base.Algorithm, caplog: pytest.LogCaptureFixture
) -> None:
    """On four devices, the run is equal up to rounding, and all chunks and seeds share one program."""
    whole = start(local, seeds=2)
    with jax.log_compiles(), caplog.at_level("WARNING"):
        sharded = start(local, mesh=devices.make_mesh(4), chunk=4, check="every_step", seeds=2)
    assert_close(sharded.params, whole.params, rtol=1e-12)
    assert_close(sharded.history, whole.history, rtol=1e-12)
    compilations = [line for line in caplog.messages if "Finished XLA compilation of jit(advance)" in line]
    assert len(compilations) == 1


@pytest.mark.slow
def test_the_callers_arrays_are_not_donated(local: base.Algorithm) -> None:
    """Parameters, data and key remain usable, although the state is donated."""
    key = jax.random.key(3)
    for settings in ({}, {"seeds": 2}, {"mesh": devices.make_mesh(2)}):
        start(local, key=key, **settings)
        assert not any(leaf.is_deleted() for leaf in jax.tree.leaves((PARAMS, CENTERS, key)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "error", "message"),
    [
        ({"num_steps": 0}, ValueError, r"num_steps = 0 .*\[1, 2147483646\]"),
        ({"num_steps": 2**31 - 1}, ValueError, "num_steps = 2147483647"),
        ({"num_steps": 2.0}, TypeError, "num_steps = 2.0"),
        ({"seeds": 0}, ValueError, "seeds = 0"),
        ({"chunk": 0}, ValueError, "chunk = 0"),
        ({"checkpoint_every": 5}, ValueError, "checkpoint_every = 5 needs a run_dir"),
        ({"metrics": {"loss": metrics.Metric(metrics.loss(1).measure, 0)}}, ValueError, r"metrics\['loss'\].every = 0"),
        ({"metrics": {"loss": 5}}, TypeError, r"metrics\['loss'\] = 5"),
        ({"metrics": {"a.b": metrics.loss(1)}}, ValueError, "'a.b'"),
        ({"check": "chunk"}, ValueError, "did you mean 'chunks'"),
        ({"on_divergence": "ignore"}, ValueError, "on_divergence = 'ignore'"),
        ({"seed_strategy": "both"}, ValueError, "seed_strategy = 'both'"),
        ({"key": 0}, TypeError, "key = 0"),
        ({"share_schedule": 1}, TypeError, "share_schedule = 1"),
    ],
)
def test_a_wrong_argument_is_named(settings: dict[str, Any], error: type, message: str, local: base.Algorithm) -> None:
    """The error gives the value and its range, before anything is compiled."""
    with pytest.raises(error, match=message):
        start(local, **{"num_steps": 5, **settings})


@pytest.mark.slow
def test_the_step_is_traced_once_for_its_shapes() -> None:
    """Tracing a large model takes seconds, and seeds, metrics, checks and a second run need the same shapes."""
    traces = []

    def counted(params: dict[str, Any], center: Any, key: Any) -> Any:
        traces.append(0)
        return noisy_loss(params, center, key)

    algorithm = local_sgd.build(oracles.from_loss(counted, takes_key=True), num_workers=NUM_WORKERS, step_size=0.1)
    jax.eval_shape(algorithm.step, jax.random.key(0), algorithm.init(jax.random.key(0), PARAMS), CENTERS)
    once = len(traces)
    start(algorithm, 9)
    start(algorithm, 12, seeds=2, check="every_step")
    assert once < len(traces) <= 4 * once


def test_steps_before_the_end_of_the_data_are_kept(tmp_path: Path, local: base.Algorithm) -> None:
    """A run can be resumed after a loader that ends early, a smaller last batch, or a callback that fails."""
    batches = [np.asarray(CENTERS)] * 12
    whole = start(local, 12, data=iter(batches))
    endings: dict[str, list[Any]] = {"early": batches[:7], "smaller": [*batches[:7], np.asarray(CENTERS)[:2]]}
    for name, given in endings.items():
        with pytest.raises((ValueError, TypeError), match=r"ended after 7 batches|batch 7"):
            start(local, 12, data=iter(given), run_dir=tmp_path / name)
        assert [path.name for path in (tmp_path / name / "checkpoints").iterdir()] == ["7"]
        assert_same_run(start(local, 12, data=iter(batches), run_dir=tmp_path / name), whole)

    def stop(num_steps: int, _: Any) -> None:
        raise ZeroDivisionError(num_steps)

    with pytest.raises(ZeroDivisionError):
        start(local, 12, chunk=5, watch=stop, run_dir=tmp_path / "watch")
    assert [path.name for path in (tmp_path / "watch" / "checkpoints").iterdir()] == ["5"]


def test_a_damaged_checkpoint_is_skipped_only_once(tmp_path: Path, local: base.Algorithm) -> None:
    """The run resumes from the one before and saves again, so the next start repeats no steps."""
    start(local, 20, run_dir=tmp_path, checkpoint_every=10)
    for path in (tmp_path / "checkpoints/20/default/d").rglob("*"):
        path.write_bytes(b"")
    with pytest.warns(RuntimeWarning, match="checkpoint 20 cannot be read"):
        start(local, 20, run_dir=tmp_path, checkpoint_every=10)
    taken: list[int] = []
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        again = start(local, 23, run_dir=tmp_path, chunk=1, watch=lambda num_steps, _: taken.append(num_steps))
    assert taken == [21, 22, 23]
    assert_same_run(again, start(local, 23))


@pytest.mark.slow
def test_a_run_without_held_out_examples_works(tmp_path: Path) -> None:
    """`metrics.evaluate` returns an empty tree in this case."""
    digits = data.load("digits")
    few = digits._replace(test_inputs=digits.test_inputs[:0], test_targets=digits.test_targets[:0])
    problem = mlp.build(num_workers=2, dataset=few, widths=(3,))
    algorithm = local_sgd.build(problem.oracle, num_workers=2)
    settings = {"key": jax.random.key(0), "metrics": {"held_out": metrics.evaluate(problem, 2)}, "progress": False}
    for num_steps in (3, 5):
        found = run.run(
            algorithm, problem.init(jax.random.key(0)), problem.data, num_steps=num_steps, run_dir=tmp_path, **settings
        )
        assert found.num_steps == num_steps
        assert found.history["held_out"][1] == {}


@pytest.mark.slow
def test_an_error_between_two_seeds_saves_consistent_results(
    tmp_path: Path, local: base.Algorithm, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only one of two seeds has finished the chunk. After a restart, the run is complete."""
    settings: dict[str, Any] = {"seeds": 2, "seed_strategy": "loop", "chunk": 5}
    advance = Loop._advance

    def fail(self: Loop, lane: Any, end: int) -> Any:
        if end == 10 and lane is self.lanes[1]:
            raise MemoryError
        return advance(self, lane, end)

    monkeypatch.setattr(Loop, "_advance", fail)
    with pytest.raises(MemoryError):
        start(local, 12, run_dir=tmp_path, **settings)
    monkeypatch.undo()
    assert_same_run(start(local, 12, run_dir=tmp_path, **settings), start(local, 12, **settings))


@pytest.mark.slow
def test_a_full_disk_leaves_no_truncated_table(
    tmp_path: Path, local: base.Algorithm, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Missing rows are written once when there is space again."""
    sync, calls = os.fsync, []

    def fail(number: int) -> None:
        calls.append(number)
        if len(calls) == 3:
            raise OSError(28, "No space left on device")
        sync(number)

    monkeypatch.setattr("elastic_jax.run._storage.measurements.os.fsync", fail)
    with pytest.raises(OSError, match="No space left"):
        start(local, 12, chunk=4, run_dir=tmp_path)
    monkeypatch.undo()
    assert_same_run(start(local, 12, run_dir=tmp_path), start(local, 12))
