"""`checked` gives the answer of `check_run` in a loop of the user's own."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import jax_utils, serialization

import elastic_jax as ej
import proofs_check
from proofs_check.live import own_loop

pytestmark = [pytest.mark.usefixtures("as_users_run"), pytest.mark.slow]

CENTRES = np.random.default_rng(0).normal(size=(16, 6)).astype("float32")
START = np.full(6, 3, "float32")
ADAMW = optax.adamw(optax.cosine_decay_schedule(0.05, 400))
KEY = jax.random.key(0)
LOCAL = functools.partial(ej.algorithms.local_sgd.build, num_workers=4, step_size=0.1, period=4)
DILOCO = functools.partial(ej.presets.diloco, num_workers=4, optimizer=ADAMW, period=5)
TOP_K = functools.partial(
    ej.presets.ddp, num_workers=4, optimizer=ADAMW, compressor=ej.compressors.top_k(0.5), error_feedback=True
)
SERVER = functools.partial(ej.algorithms.parameter_server_sgd.build, num_workers=16, step_size=0.02)


def loss(params, centre):
    return jnp.log(jnp.cosh(params - centre)).sum()


def train(tx, num_steps, carry=None):
    def step(_, carry):
        params, opt_state = carry
        losses, grads = jax.vmap(jax.value_and_grad(loss))(params, jnp.asarray(CENTRES)[tx.workers(opt_state)])
        updates, opt_state = tx.update(grads, opt_state, params, value=losses)
        return optax.apply_updates(params, updates), opt_state

    return jax.lax.fori_loop(0, num_steps, step, carry or (tx.replicate(START), tx.init(tx.replicate(START))))


def check(build, num_steps=40):
    tx = proofs_check.checked(ej.as_optax(build))
    return tx.summary(train(tx, num_steps)[1])


@pytest.mark.parametrize("build", [pytest.param(LOCAL, marks=pytest.mark.ci), DILOCO, TOP_K, SERVER])
def test_the_answer_is_that_of_a_run(build):
    summary = check(build, 300)
    algorithm = build(ej.oracles.from_loss(loss))
    data = CENTRES[: algorithm.num_workers]
    expected = proofs_check.check_run(algorithm, START, data, num_steps=300, key=KEY, every=4, progress=False)

    def verdicts(summary):
        return {check.id: check.verdict for check in summary.verdicts}

    assert verdicts(summary) == verdicts(expected) | {"gradients": "skipped"}
    assert summary.is_consistent == expected.is_consistent
    np.testing.assert_array_equal(summary.steps, expected.steps)
    np.testing.assert_allclose(summary.distances, expected.distances, rtol=1e-2, atol=1e-4)
    np.testing.assert_allclose(summary.distance_in_updates, expected.distance_in_updates, rtol=1e-3)
    text = " ".join(str(summary).split())
    assert "Yes, all 300 steps" in text
    assert "where gradients" in text
    assert own_loop.UNSEEN in text
    assert ("large tables" in text) == (build is SERVER)


@pytest.mark.parametrize("num_steps", [1, 2, 129, 130, 257, 258, 1100])
def test_windows_have_each_step_once(num_steps):
    width = next(2**power for power in range(9) if 2**power * own_loop.NUM_WINDOWS >= num_steps - 1)
    ends = np.append(np.arange(0, num_steps - 1, width), num_steps - 1)

    def add(t, rows):
        return own_loop._add(rows, t + 1.0, jnp.int32(t), is_sum=True)

    rows = jax.lax.fori_loop(0, num_steps, add, jnp.zeros(own_loop.NUM_WINDOWS + 1))
    np.testing.assert_array_equal(np.cumsum(rows[: len(ends)]), (ends + 1) * (ends + 2) / 2)


def planted(build, change):
    """Return a `build` whose step passes its new state through `change(old, new)`."""

    def wrong(oracle):
        algorithm = build(oracle)

        def step(key, state, data, **arguments):
            new_state, info = algorithm.step.func(key, state, data, **arguments)
            return change(state, new_state), info

        return algorithm._replace(step=functools.partial(step, **algorithm.step.keywords))

    return wrong


@pytest.mark.parametrize(
    ("build", "first"),
    [
        (planted(LOCAL, lambda _, new: new._replace(num_steps=new.num_steps + 1)), 3),
        (planted(DILOCO, lambda old, new: new._replace(outer_opt_states=old.outer_opt_states)), 4),
        (planted(TOP_K, lambda old, new: new._replace(grad_memories=old.grad_memories)), 0),
        (planted(SERVER, lambda old, new: new._replace(snapshots=old.snapshots)), 0),
    ],
    ids=["skips each averaging", "forgets the outer momentum", "forgets the error", "never reads again"],
)
def test_a_planted_fault_is_noticed(build, first):
    assert f"No, from step {first} on" in str(check(build))


def test_checks_leave_the_updates_and_resume(tmp_path):
    plain = ej.as_optax(DILOCO)
    tx = proofs_check.checked(plain)
    carry = train(tx, 7)
    np.testing.assert_allclose(carry[0], train(plain, 7)[0], rtol=1e-6)

    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(tmp_path / "saved", carry)
        checkpointer.wait_until_finished()
        by_orbax = checkpointer.restore(tmp_path / "saved", carry)
    by_flax = serialization.from_bytes(carry, serialization.to_bytes(carry))
    summaries = [tx.summary(train(tx, 13, each)[1]) for each in (carry, by_orbax, by_flax)]
    assert len({str(summary) for summary in summaries}) == 1
    summaries[0].save(tmp_path)
    assert (tmp_path / "consistency.png").exists()


def test_under_pmap():
    tx = proofs_check.checked(ej.as_optax(DILOCO, axis_name="batch"))

    @functools.partial(jax.pmap, axis_name="batch")
    def step(params, opt_state, centre):
        value, grads = jax.value_and_grad(loss)(params, centre)
        updates, opt_state = tx.update(grads, opt_state, params, value=value)
        return optax.apply_updates(params, updates), opt_state

    carry = jax_utils.replicate((START, tx.init(START)))
    with pytest.raises(ValueError, match="no checked steps"):
        tx.summary(carry[1])
    for _ in range(12):
        carry = step(*carry, CENTRES[:4])
    assert "Yes, all 12 steps" in str(tx.summary(carry[1]))


def test_a_loss_that_blows_up_is_not_called_consistent():
    tx = proofs_check.checked(ej.as_optax(LOCAL, step_size=2.05))
    params = tx.replicate(START)
    opt_state = tx.init(params)
    for _ in range(150):
        offsets = params - CENTRES[:4]
        updates, opt_state = tx.update(offsets, opt_state, params, value=(offsets**2).sum(1) / 2)
        params = optax.apply_updates(params, updates)
    assert "blew up" in str(tx.summary(opt_state))


def test_only_a_transformation_of_the_library_can_be_checked():
    with pytest.raises(TypeError, match="as_optax"):
        proofs_check.checked(ADAMW)
