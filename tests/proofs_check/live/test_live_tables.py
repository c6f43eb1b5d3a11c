"""The live checks of large tables: they notice damage that a single step does to any row, and read only a few rows."""

from __future__ import annotations

import functools
import inspect
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from marks import slow_except

from elastic_jax import algorithms, base, compressors, delays, devices, oracles, reads, run, stacked
from elastic_jax._engine import hlo_cost
from elastic_jax._engine.xla import AS_USUAL, known_options
from elastic_jax.laws.quick_keys import quick_key
from elastic_jax.run._footprint import compile_loop
from elastic_jax.run._storage import checkpointing
from proofs_check import live
from proofs_check.live import ledger

N, NUM_STEPS = 12, 41
"""No audit is due in the last step but for its being the last."""
PARAMS = {"b": jnp.zeros(3, jnp.float32), "w": jax.random.normal(quick_key(1), (2, 3), jnp.float32)}
DATA = jax.random.normal(quick_key(2), (N, 2), jnp.float32)
TOP = {"compressor": compressors.top_k(0.5), "error_feedback": True}


def loss(params: Any, row: Any) -> Any:
    row = row.astype(params["w"].dtype)
    return jnp.sum((jnp.tanh(row @ params["w"]) + params["b"] - row[0] * row[1]) ** 2) / 8


ORACLE = oracles.from_loss(loss)
SETTINGS = {
    # name: variant, its arguments, {large table: the check that guards it}
    "server": ("parameter_server_sgd", {}, {"snapshots": "EC:I2"}),
    "several readers": ("adasync_sgd", {"num_awaited": 3}, {"snapshots": "EC:I2"}),
    "stopped readers": ("ringmaster_sgd", {"threshold": 9, "stops": True}, {"snapshots": "EC:I2"}),
    "gradient tables": ("adsaga_sgd", {}, {"snapshots": "EC:I2", "tables": "FS:I1"}),
    "a schedule": ("k_batch_async_sgd", {"num_awaited": 3}, {"snapshots": "EC:I2"}),
    "a buffer": ("fedbuff_sgd", {"num_awaited": 2, "local_steps": 2}, {"downloaded_params": "EC:I2"}),
    "a ring": ("delayed_sgd", {"delays": delays.uniform(30)}, {"history": "EC:I2"}),
    "rings": ("pipeline_sgd", {"leaf_delays": {"w": 37, "b": 26}, "prediction": 0.1}, {"history": "PL:I1"}),
    "writes": ("shared_memory_sgd", {"reads": reads.ages(9), **TOP}, {"writes": "EC:I9", "memories": "EC:P7"}),
    "an anchor": ("asynchronous_elastic_averaging_sgd", {"period": 2}, {"local_params": "EC:I1"}),
    "gossip": ("asynchronous_gossip_sgd", {}, {"local_params": "EC:I1", "read_params": "EC:I11"}),
    "a swarm": ("swarm_sgd", {"distribution": "geometric", "local_steps": 2}, {"local_params": "EC:I1"}),
    "controls": ("scaffold_sgd", {"num_sampled": 3, "period": 2}, {"controls": "CM:I1"}),
}


def build(name: str, oracle: Any = ORACLE) -> base.Algorithm:
    variant, given, _ = SETTINGS[name]
    return algorithms.variant(variant).build(oracle, num_workers=N, step_size=0.05, **given)


def damage_idle_row(old: Any, new: Any) -> Any:
    """Change one number in the last row that the step has not written."""
    is_idle = jnp.all((old["w"] == new["w"]).reshape(len(old["w"]), -1), axis=1)
    row = jnp.max(jnp.where(is_idle, jnp.arange(len(is_idle)), 0))
    return {**new, "w": new["w"].at[row, ..., 1, 2].add(0.1)}


def write_wrong_rows(old: Any, new: Any) -> Any:
    """Store each new row in the place after its own, and once more in its own."""
    is_written = jnp.any((old["w"] != new["w"]).reshape(len(old["w"]), -1), axis=1)
    return {**new, "w": stacked.where_rows(jnp.roll(is_written, 1), jnp.roll(new["w"], 1, axis=0), new["w"])}


def lose_the_write(old: Any, new: Any) -> Any:
    return {**new, "w": old["w"]}


BUGS = (damage_idle_row, write_wrong_rows, lose_the_write)


def with_bugs(algorithm: base.Algorithm, fields: Any) -> base.Algorithm:
    """Return an algorithm whose data say which bug it has, and in which step, so that all share one program."""

    def spoiled(bug: Any, field: str, old: Any, new: Any, info: base.Info) -> Any:
        return new._replace(**{field: bug(getattr(old, field), getattr(new, field))}), info

    def wrong_views(old: Any, new: Any, info: base.Info) -> Any:
        return new, info._replace(views=stacked.scale(1.001, info.views))

    bugs = [lambda _, *same: same, wrong_views, *(partial(spoiled, bug, field) for field in fields for bug in BUGS)]

    def step(key: Any, state: Any, data: Any) -> Any:
        rows, (number, when) = data["rows"], data["bug"][0]
        return jax.lax.switch(
            jnp.where(state.num_steps == when, number, 0), bugs, state, *algorithm.step(key, state, rows)
        )

    return algorithm._replace(step=step)


@functools.cache
def judge_of(name: str) -> Any:
    """Return `judge(number of a bug, its step, ...) -> {id: verdict}`."""
    checks = live.checks(build(name), PARAMS)
    assert checks[0].plan.fields == set(SETTINGS[name][2])
    algorithm, measured = with_bugs(build(name), SETTINGS[name][2]), {live.NAME: live.metric(checks, 10)}

    def judge(number: int, when: int, num_steps: int = NUM_STEPS, **options: Any) -> dict[str, live.Verdict]:
        data = {"rows": DATA, "bug": np.tile(np.int32([number, when]), (N, 1))}
        given = {"key": quick_key(3), "metrics": measured, "num_steps": num_steps, "progress": False, **options}
        return verdicts_of(checks, run.run(algorithm, PARAMS, data, on_divergence="continue", **given))

    return judge


def verdicts_of(checks: Any, result: run.Result) -> dict[str, live.Verdict]:
    return {each.id: each for each in live.verdicts(checks, result.history[live.NAME][1]) if each.verdict != "skipped"}


def assert_all_hold(verdicts: dict[str, live.Verdict], num_steps: int = NUM_STEPS) -> None:
    assert {(each.verdict, each.num_steps) for each in verdicts.values()} == {("holds", num_steps)}, [
        each for each in verdicts.values() if each.verdict != "holds"
    ]


@pytest.mark.parametrize("name", slow_except(SETTINGS, "server"))
def test_a_bug_in_a_single_step_is_noticed_in_any_row(name: str) -> None:
    """Also in the first and the last step. It is reported after at most as many steps as the table has rows."""
    judge = judge_of(name)
    assert_all_hold(judge(0, 0, 1000), 1000)
    assert 7 in {each.first_violated for each in judge(1, 7).values()}
    for place, (field, id) in enumerate(SETTINGS[name][2].items()):
        first = 2 + place * len(BUGS)
        assert judge(first, NUM_STEPS - 1)[id].verdict == "violated", field
        if "stops" in SETTINGS[name][1]:  # the row of a stopped worker is overwritten unused, maybe before its turn
            continue
        for when in (0, 20):
            assert judge(first, when)[id].verdict == "violated", (field, when)
        for number, bug in enumerate(BUGS):
            found = [each.first_violated for each in judge(first + number, 17, 100).values() if each.first_violated]
            assert 17 <= min(found, default=-1) < 17 + (38 if field == "history" else N), (field, bug.__name__, found)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["server", "gossip"])
def test_damage_just_before_a_checkpoint_is_noticed_after_it(name: str, tmp_path: Any) -> None:
    """The run is interrupted, so that its step 6 is not the last."""
    judge, id = judge_of(name), next(iter(SETTINGS[name][2].values()))

    def interrupt(*_: Any) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        judge(2, 6, run_dir=tmp_path, chunk=7, watch=interrupt)
    resumed = judge(2, 6, run_dir=tmp_path)
    assert resumed[id].first_violated > 6
    assert resumed == judge(2, 6)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gossip", "gradient tables"])
def test_a_checkpoint_without_a_ledger_resumes_and_is_checked(name: str, tmp_path: Any, monkeypatch: Any) -> None:
    """Earlier versions saved none. An extended run raises no false alarm, and a later bug is noticed."""
    judge, save = judge_of(name), checkpointing.Checkpoints.save

    def save_without(self: Any, num_steps: int, cores: Any, notes: Any) -> None:
        save(
            self,
            num_steps,
            [core._replace(totals={live.NAME: core.totals[live.NAME] | {live.carry.LEDGER: None}}) for core in cores],
            notes,
        )

    with monkeypatch.context() as patched:
        patched.setattr(checkpointing.Checkpoints, "save", save_without)
        judge(2, 30, 15, run_dir=tmp_path)
    assert_all_hold(judge(2, 30, 30, run_dir=tmp_path), 30)
    assert judge(2, 30, run_dir=tmp_path)[next(iter(SETTINGS[name][2].values()))].verdict == "violated"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["several readers", "gossip"])
def test_seeds_under_vmap_are_checked(name: str) -> None:
    judge = partial(judge_of(name), seeds=3, seed_strategy="vmap")
    assert_all_hold(judge(0, 0))
    assert judge(2, NUM_STEPS - 1)[next(iter(SETTINGS[name][2].values()))].verdict == "violated"


@pytest.mark.slow
@pytest.mark.each_value_once
@pytest.mark.parametrize("how", ["bfloat16", "float64", "mesh"])
@pytest.mark.parametrize("name", ["a schedule", "gossip"])
def test_no_false_alarm(name: str, how: str) -> None:
    """A device that fetches a row from another turns -0 into 0."""
    mesh = devices.make_mesh(4) if how == "mesh" else None
    params = jax.tree.map(lambda leaf: -leaf.astype(jnp.float32 if mesh else how), PARAMS)
    algorithm = build(name, oracles.from_loss(loss, mesh=mesh))._replace(pure_half_precision=True)
    checks = live.checks(algorithm, params)
    measured = {live.NAME: live.metric(checks, 100)}
    result = run.run(
        algorithm, params, DATA, key=quick_key(4), num_steps=300, metrics=measured, mesh=mesh, progress=False
    )
    made = {(each.verdict, each.num_steps) for each in verdicts_of(checks, result).values()}
    assert made == {("holds", 300), *[("undecided", 300)] * (how == "bfloat16")}  # which hides the updates


MANY = 1024
FEW_ACTIVE = {"num_awaited": 2, "num_sampled": 2, "batch_size": 2, "local_steps": 2}
LONG_RINGS = {"delays": delays.uniform(MANY), "leaf_delays": MANY}


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=[pytest.mark.ci] * (name == "parameter_server_sgd")) for name in algorithms.variants()],
)
def test_a_checked_step_neither_reads_nor_copies_a_large_table(name: str) -> None:
    """One pass over a table would move 1,024 sets of parameters. An audit may take a few, once in 512 steps or more."""
    module, params = algorithms.variant(name), {"w": jnp.zeros((128, 128), jnp.float32)}
    oracle = oracles.from_loss(lambda params, row: jnp.sum(jnp.tanh(params["w"] - row[0])))
    taken, has_ring = inspect.signature(module.build).parameters, "history" in module.State._fields
    given = {key: value for key, value in (LONG_RINGS if has_ring else FEW_ACTIVE).items() if key in taken}
    build_for = partial(module.build, oracle, step_size=0.1, **given)
    if not has_ring and base.num_active(build_for(num_workers=16), params, jnp.zeros((16, 1), jnp.float32)) >= 16:
        pytest.skip("all workers are active")
    algorithm = build_for(num_workers=2 if has_ring else MANY)
    data, measured = jnp.zeros((algorithm.num_workers, 1), jnp.float32), live.metric(live.checks(algorithm, params), 10)
    loop = compile_loop(algorithm, params, data, metrics={live.NAME: measured}, options=known_options(AS_USUAL))
    found = hlo_cost.loop_work(loop.as_text())
    always, worst, once = (hlo_cost.total(kernels).num_bytes / stacked.num_bytes(params) for kernels in found)
    assert always + once < MANY / 2, sorted(found.always + found.once, key=lambda kernel: kernel.cost)[-3:]
    assert worst < 6 * MANY


def test_fingerprints_tell_rows_apart() -> None:
    """By the last bit of one number, by the signs of any two, and by the places of numbers and of leaves."""
    row = np.float32([1.0, 2.0, 3.0, 4.0, 5.0, 6.0])
    signs = [np.where(np.isin(np.arange(6), (a, b)), -row, row) for a in range(6) for b in range(a)]
    rows = np.stack(
        [row, np.nextafter(row, row + np.eye(6, dtype="f")[3]), row[[1, 0, 2, 3, 4, 5]], np.roll(row, 3), *signs]
    )
    of_rows = jax.jit(jax.vmap(lambda row: ledger.fingerprint([row[:3], row[3:]])))
    assert len(set(of_rows(rows).tolist())) == len(rows)
