"""Saved states and recordings of users' own loops; as a script, this file stores those of one version.

    git worktree add ../released COMMIT
    PYTHONPATH=../released python tests/stored_loops.py tests/stored/loops_COMMIT.tar.xz

`states/` has states of `as_optax` and `checked`, saved by flax and by orbax, with the results to which that version
continued them. Both libraries restore without us, so a state whose tree has changed needs `own_loop.upgraded`.
`recordings/` has folders of `Recorder`, with that version's findings. Add new cases, but do not change stored ones.
`--only-recordings`, after the archive's name, leaves the states out.
"""

import functools
import json
import sys
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
from commands import exit_status
from flax import serialization
from flax.training.train_state import TrainState
from stored_runs import archive

import elastic_jax as ej
import proofs_check
from elastic_jax.recorder import Recorder

STORED_STEPS = 134
"""In the middle of a round, and after `checked` has merged its windows once."""
FURTHER_STEPS = 11
PARAMS = {
    "dense": {"bias": np.ones(2, np.float32), "kernel": np.linspace(-1, 1, 12, dtype=np.float32).reshape(3, 4)},
    "scale": np.full(3, 0.5, np.float32),
}
ADAMW = optax.adamw(optax.cosine_decay_schedule(0.02, 400))
MOMENTUM = optax.sgd(0.05, momentum=0.9)
METHODS = {
    "diloco": (ej.presets.diloco, {"period": 4, "optimizer": ADAMW}),
    # a fragment is in flight, and the state has empty arrays
    "streaming": (ej.presets.streaming_diloco, {"period": 4, "optimizer": ADAMW}),
    "top_k": (ej.presets.ddp, {"compressor": ej.compressors.top_k(0.25), "error_feedback": True, "optimizer": ADAMW}),
    # the state has a typed key
    "noisy_local": (
        ej.algorithms.local_sgd.build,
        {"period": 4, "optimizer": optax.chain(optax.add_noise(0.1, 0.5, key=1), MOMENTUM)},
    ),
    # so many workers that their tables are checked in turn
    "server": (ej.algorithms.parameter_server_sgd.build, {"num_workers": 32, "step_size": 0.01}),
    "gossip": (ej.algorithms.gossip_sgd.build, {"optimizer": MOMENTUM}),
    "swarm": (ej.algorithms.swarm_sgd.build, {"step_size": 0.05}),
}
"""{name: (`build`, its arguments)}."""
CHECKED = "checked_"
STATES = [kind + name for name in METHODS for kind in ("", CHECKED)]


def loss(params, worker, t):
    """Each worker has its own optimum, which moves, so that every part of a state keeps changing."""
    entries = jnp.concatenate([leaf.ravel() for leaf in jax.tree.leaves(params)])
    phases = 1.0 + worker + jnp.arange(len(entries))
    return jnp.log(jnp.cosh(entries - jnp.sin(phases) - 0.5 * jnp.cos(2 * phases + t))).sum()


def create(build, *, is_checked=False, **arguments):
    # without the host callback of `check_params`, programs stay in the compilation cache; the state is the same
    tx = ej.as_optax(build, key=jax.random.key(3), check_params=False, **{"num_workers": 4} | arguments)
    tx = proofs_check.checked(tx) if is_checked else tx
    return TrainState.create(apply_fn=None, params=tx.replicate(PARAMS), tx=tx).replace(step=jnp.int32(0))


@functools.cache
def first_state(name):
    """Return the same state in every call, so that its loops share one compiled program."""
    build, arguments = METHODS[name.removeprefix(CHECKED)]
    return create(build, is_checked=name.startswith(CHECKED), **arguments)


@jax.jit
def step(state):
    """Return the next state, and the gradients."""
    workers = state.tx.workers(state.opt_state)
    losses, grads = jax.vmap(jax.value_and_grad(loss), (0, 0, None))(state.params, workers, state.step)
    updates, opt_state = state.tx.update(grads, state.opt_state, state.params, value=losses)
    params = optax.apply_updates(state.params, updates)
    return state.replace(step=state.step + 1, params=params, opt_state=opt_state), grads


def train(state, num_steps):
    for _ in range(num_steps):
        state, _ = step(state)
    return state


def results(state):
    """Return all that a user reads from a state."""
    readers = ("workers", "global_params", "model_params", "stored_params", "bits_sent", "staleness", "elapsed")
    values = {name: getattr(state.tx, name)(state.opt_state) for name in readers} | {"params": state.params}
    if hasattr(state.tx, "summary"):
        summary = state.tx.summary(state.opt_state)
        numbers = ("steps", "distances", "bounds", "distance_in_updates", "bound_in_updates", "is_consistent")
        values["summary"] = {name: getattr(summary, name) for name in numbers}
        values["verdicts"] = {
            f"{check.id}: {check.what}": {"verdict": check.verdict, "num_steps": check.num_steps}
            for check in summary.verdicts
            if check.verdict != "skipped"
        }
    return jax.device_get(values)


def store_state(name, folder):
    folder.mkdir(parents=True)
    state = train(first_state(name), STORED_STEPS)
    (folder / "flax.msgpack").write_bytes(serialization.to_bytes(state))
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(folder / "orbax", state)
    expected = {"saved": results(state), "continued": results(train(state, FURTHER_STEPS))}
    (folder / "results.msgpack").write_bytes(serialization.msgpack_serialize(expected))


RECORDED_STEPS = 14
DILOCO = functools.partial(ej.presets.diloco, period=4, optimizer=optax.adamw(0.01))
AS_DILOCO = "--algorithm diloco --set period=4 optimizer=adamw(0.01)"
RECORDINGS = {
    "sample": (DILOCO, 5, AS_DILOCO),
    "another_period": (functools.partial(DILOCO, period=5), 5, AS_DILOCO),
    "wrong_last_entry": (DILOCO, 5, AS_DILOCO),
    "killed": (DILOCO, 5, AS_DILOCO),
    "steps": (None, 5, "--algorithm local_sgd --set period=4"),
    "steps_with_another_period": (None, 5, "--algorithm local_sgd --set period=5"),
    "rounds": (None, 5, "--algorithm fedavg"),
    "whole_in_float64": (
        functools.partial(ej.presets.ddp, compressor=ej.compressors.top_k(0.25), error_feedback=True, step_size=0.1),
        None,
        "--algorithm ddp --set compressor=top_k(0.25) error_feedback=True step_size=0.1",
    ),
}
"""{name: (the method of the job, `num_entries`, the flags of `check`)}. Without a method, there are no gradients."""


def judge(folder, output):
    """Return the exit status and the JSON of `elastic-jax check` on a recording."""
    status = exit_status("check", folder, *RECORDINGS[folder.name][2].split(), "--json", output)
    return {"status": status, **json.loads(output.read_text(encoding="utf-8"))}


def record_exchanges(name, recorders):
    """Record workers that average after every fourth step, or in every round."""
    random = np.random.default_rng(0)
    rows = [PARAMS] * 4
    for t in range(RECORDED_STEPS):
        stepped = jax.tree.map(lambda leaf: leaf + random.standard_normal(leaf.shape, np.float32) / 10, rows)
        mean = jax.tree.map(lambda *leaves: sum(leaves) / 4, *stepped)
        if name == "rounds":
            recorders[0].record_round(rows[0], dict(enumerate(stepped)), [3] * 4, mean)
        for recorder, before, after in zip(recorders, rows, stepped, strict=True) if name != "rounds" else ():
            recorder.record_step(before, after, step_size=0.1)
        rows = [mean] * 4 if name == "rounds" or t % 4 == 3 else stepped


def record_grads(name, build, recorders):
    state, dtype = create(build), np.float64 if name == "whole_in_float64" else np.float32
    for t in range(RECORDED_STEPS):
        views, (state, grads) = state.params, step(state)
        views, grads = jax.tree.map(lambda leaf: np.array(leaf, dtype), (views, grads))
        if name == "wrong_last_entry" and t == RECORDED_STEPS - 1:
            views["scale"][-1, -1] += 0.125
        for rank, recorder in enumerate(recorders):
            recorder.record(*jax.tree.map(lambda leaf, rank=rank: leaf[rank], (views, grads)))


def store_recording(name, folder):
    build, num_entries, _ = RECORDINGS[name]
    recorders = [Recorder(folder, rank=rank, num_workers=4, num_entries=num_entries) for rank in range(4)]
    if build:
        record_grads(name, build, recorders)
    else:
        record_exchanges(name, recorders)
    if name == "killed":
        (folder / "rank2.rec").write_bytes((folder / "rank2.rec").read_bytes()[:-10])
    output = folder.with_suffix(".json")
    output.write_text(json.dumps(judge(folder, output), indent=2), encoding="utf-8")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        for name in () if "--only-recordings" in sys.argv else STATES:
            store_state(name, Path(scratch, "states", name))
        for name in RECORDINGS:
            store_recording(name, Path(scratch, "recordings", name))
        archive(sys.argv[1], sorted(Path(scratch).iterdir()))
