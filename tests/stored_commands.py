"""Commands whose folders every later version must resume; as a script, this file stores those of one version.

    git worktree add ../released COMMIT
    PYTHONPATH=../released python tests/stored_commands.py tests/stored/commands_COMMIT.tar.xz [NAME ...]

Commands that the version does not have are left out. Add new commands, but do not change those that are stored.
"""

import contextlib
import shlex
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import jax
import numpy as np
from commands import exit_status
from stored_runs import archive

STORED_STEPS = 40
SMALL = "--problem quadratic --problem-set dim=3 --num-workers 4"
SHARED = "--num-devices 2 --devices-per-worker 2"
TABLE = (
    "--problem logistic --problem-set init_scale=1 --data own.csv --target kind "
    "--num-workers 2 --num-seeds 2 --own-starts"
)
IN_TURN = "--algorithm local_sgd --problem quadratic --num-workers 2 --num-seeds 2 --seed-strategy loop"
NEWEST = ("demo", "hierarchical", "ia2", "malenia", "pipeline", "ringleader", "sparta")
DIAGNOSTICS = (
    "grad_variance heterogeneity critical_batch_size consistency_constant consensus_distance_sq grad_second_moment "
    "update_cosine noise_cosine update_rank matrix_rank momentum_alignment grad_norm_sq curvature"
)
PROCESSES = " --distributed --coordinator 127.0.0.1:{port} --num-processes 2 --process {process}"
COMMANDS = {
    "prove": "train --algorithm delayed_sgd --problem log_cosh --prove",
    "reworded check": f"train --algorithm layerwise_straggler_sgd {SMALL} --prove",
    "withdrawn check": f"train --algorithm noloco_sgd {SMALL} --prove",
    "seeds": (
        f"train --algorithm synchronous_sgd {SMALL} --seed 3 --num-seeds 2 --step-size 0.05 --measure-every 7 "
        "--checkpoint-every 30 --set compressor=top_k(0.5) error_feedback=True --prove"
    ),
    "devices": "train --algorithm local_sgd --problem logistic --num-workers 4 --num-devices 2",
    "shared workers": f"train --algorithm local_sgd {SMALL.replace('dim=3', 'dim=4096')} {SHARED}",
    "sweep of shared workers": f"sweep --algorithm local_sgd {SMALL} {SHARED} --over step_size=0.01,0.1",
    "processes": f"train --algorithm local_sgd {SMALL} --num-devices 1{PROCESSES}",
    "network": "train --algorithm local_sgd --problem mlp --data digits --problem-set widths=(4,) --num-workers 2",
    "own data": "train --algorithm gossip_sgd --problem log_cosh --data own.npz --regression --num-workers 4",
    "times of a metric": f"train --algorithm local_sgd {SMALL} --clock exponential(0.1) --link link(0.001,1e6)",
    "times of a variant": f"train --algorithm k_async_sgd {SMALL} --clock gamma(2.0) --link link(0.001,1e6)",
    "diagnostics": f"train --algorithm outer_optimizer_sgd {SMALL} --prove --measure {DIAGNOSTICS}",
    "members": f"train --algorithm local_sgd {SMALL} --set members=members.random(4,2) period=post_local(3,start=4)",
    "members of DiLoCo": (
        f"train --algorithm outer_optimizer_sgd {SMALL} --set members=members.random(4,2) min_members=2 "
        "period=post_local(3,start=4) optimizer=adam(0.01) opt_states_at_return=copied"
    ),
    "members of FedBuff": f"train --algorithm fedbuff_sgd {SMALL} --set members=members.random(4,2) local_steps=2",
    **{name: f"train --algorithm {name}_sgd {SMALL}" for name in NEWEST},
    "sweep": (
        "sweep --algorithm local_sgd --problem log_cosh --data own.npz --regression --problem-set batch_size=2 "
        "--num-workers 4 --over step_size=0.01,0.1 --set period=3 --seed 3 --num-seeds 2 --measure-every 7 "
        "--checkpoint-every 30 --metric loss"
    ),
    "widened sweep": (
        f"sweep --algorithm local_sgd {SMALL} --over step_size=0.01,0.1 --widen --clock constant(0.1) "
        "--link link(0.001,1e6)"
    ),
    "sweep of several": (
        f"sweep --algorithm synchronous_sgd,local_sgd {SMALL} --step-size 0.05 --over local_sgd.period=2,4 "
        "--final-seeds 2"
    ),
    "interrupted": "reproduce swarm_spread --smoke",
    "changed experiment": "reproduce swarm_spread --smoke --set num_workers=4 graphs=ring,torus",
    "preset": f"train --algorithm diloco {SMALL} --set period=4",
    "preset with a server": f"train --algorithm fedadam {SMALL} --set num_sampled=2 --prove",
    "sweep of presets": f"sweep --algorithm ddp,fedavg {SMALL} --over step_size=0.01,0.1",
    "preset on two axes": f"train --algorithm diloco {SMALL.replace('dim=3', 'dim=4096')} --set period=4 {SHARED}",
    "own problem": "train --algorithm local_sgd --problem ./own_line.py --problem-set ridge=0.1 --num-workers 2",
    "seeds in turn": f"train {IN_TURN}",
    "points in turn": f"sweep {IN_TURN} --over step_size=0.01,0.1",
    "table": f"train --algorithm ddp {TABLE} --measure test_accuracy",
    "sweep of a table": (
        f"sweep --algorithm ddp,topk=ddp {TABLE} --set topk.compressor=top_k(0.5) --over topk.step_size=0.1 "
        "--metric validation_accuracy --final-seeds 2 --measure distance_in_updates"
    ),
    **{
        f"many workers of {name}": f"train --algorithm {name}_sgd {SMALL.replace('workers 4', 'workers 32')} --prove"
        for name in ("parameter_server", "swarm", "adsaga", "scaffold", "asynchronous_gossip")
    },
    "checked DDP": f"train --algorithm ddp {SMALL} --set compressor=top_k(0.5) error_feedback=True --prove",
    "checked DiLoCo": f"train --algorithm diloco {SMALL} --set period=4 --prove",
    "all entries": f"train --algorithm local_sgd {SMALL} --prove --all-entries",
    "prepared table": f"train --algorithm ddp {TABLE} --prepare --drop b",
    "sweep of a prepared table": f"sweep --algorithm ddp {TABLE} --prepare --drop b --over batch_size=1,2",
    "local epochs": (
        f"train --algorithm fednova {TABLE} --set local_epochs=1 --measure worst_worker_accuracy "
        "--measure-last-epochs 100"
    ),
    "sweep with cells": (
        f"sweep --algorithm ddp,gossip_sgd {TABLE} --over batch_size=1,2 --cell ddp@batch_size=2:step_size=0.05 "
        "--measure worst_worker_accuracy --measure-last-epochs 100"
    ),
}
"""{folder: the command, without `--num-steps` and `--run-dir`}."""
OWN_PROBLEM = """
import numpy as np

from elastic_jax.problems import supervised


def build(*, num_workers, ridge=0.0, **options):
    def loss(slope, batch):
        return ((batch[0] @ slope - batch[1]) ** 2).mean() + ridge * (slope**2).sum()

    inputs = np.arange(32, dtype=np.float32).reshape(16, 2) / 16 - 1
    start, examples = np.zeros(2, np.float32), (inputs, 3 * inputs[:, 0])
    return supervised.build(
        init=lambda key: start, loss=loss, num_workers=num_workers, examples=examples, batch_size=4, **options
    )
"""


def words(name, num_steps, run_dir=None):
    """Return the arguments of a command for a single process."""
    steps = [] if COMMANDS[name].startswith("reproduce") else ["--num-steps", str(num_steps)]
    return [*shlex.split(COMMANDS[name].removesuffix(PROCESSES)), *steps, "--run-dir", run_dir or name]


def write_own_files():
    """Write own_line.py, and own.npz and own.csv, whose targets are whole numbers, into the current folder."""
    Path("own_line.py").write_text(OWN_PROBLEM, encoding="utf-8")
    inputs = np.arange(120, dtype=np.float32).reshape(40, 3) % 7 / 4
    targets = np.arange(40) % 5
    rows = np.column_stack([inputs, targets, np.arange(40) % 2])
    np.savetxt("own.csv", rows, "%g", ",", header="a,b,c,kind,worker", comments="")
    np.savez("own.npz", x_train=inputs[:32], y_train=targets[:32], x_test=inputs[32:], y_test=targets[32:])


def started(*arguments):
    return subprocess.Popen([sys.executable, "-c", "from elastic_jax import cli; cli.main()", *arguments])


def store(name):
    """Run a command in the current folder; return whether this version has it."""
    if COMMANDS[name].endswith(PROCESSES):
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = free.getsockname()[1]
        flags = [PROCESSES.format(port=port, process=process).split() for process in range(2)]
        processes = [started(*words(name, STORED_STEPS), *own) for own in flags]
        return [process.wait() for process in processes] == [0, 0]
    if not COMMANDS[name].startswith("reproduce"):
        return exit_status(*words(name, STORED_STEPS)) == 0
    process = started(*words(name, STORED_STEPS))
    while process.poll() is None and len(list(Path(name).glob("pieces/*.npz"))) < 2:
        time.sleep(0.01)
    process.kill()
    return process.wait() != 0 and Path(name).exists()


if __name__ == "__main__":
    jax.config.update("jax_num_cpu_devices", 2)
    path = Path(sys.argv[1]).resolve()
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        write_own_files()
        stored = [name for name in sys.argv[2:] or COMMANDS if store(name)]
        for figure in [*Path().rglob("*.png"), *Path().rglob("*.pdf")]:  # they are drawn again
            figure.unlink()
        archive(path, map(Path, stored))
    print("left out:", [name for name in COMMANDS if name not in stored])
