"""Two jobs share an experiment; one is preempted and one is killed. With plain processes, and on a real Slurm."""

import getpass
import json
import os
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import numpy as np
import pytest

REPRODUCE = [str(Path(sys.executable).with_name("elastic-jax")), "reproduce"]
SHARED = [
    *REPRODUCE,
    *shlex.split(
        "swarm_against_others --smoke --set 'ways=large batch,swarm' num_workers=4 multipliers=1 num_seeds=2 epochs=120"
    ),
]
OFTEN = ["--checkpoint-minutes", "0.01"]
SPREAD = [*REPRODUCE, *shlex.split("outer_error_memory --smoke --only iid_Nesterov_32_bits_0")]
CONFIG = """ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={ports[0]}
SlurmdPort={ports[1]}
CommunicationParameters=NoCtldInAddrAny,NoInAddrAny
AuthInfo=socket={folder}/munge.socket,cred_expire=10
PluginDir={libraries}/slurm-wlm
SlurmUser={user}
SlurmdUser={user}
StateSaveLocation={folder}
SlurmdSpoolDir={folder}
SlurmctldPidFile={folder}/controller.pid
SlurmdPidFile={folder}/node.pid
ProctrackType=proctrack/pgid
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SchedulerParameters=sched_interval=2
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
NodeName={host} NodeAddr=127.0.0.1 CPUs=2
PartitionName=all Nodes=ALL Default=YES State=UP
"""


def output(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=500, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def wait_for(condition):
    deadline = time.monotonic() + 400
    while not (value := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return value


def saved_piece(pids):
    """Return the folder of a piece that one of these processes holds, and of which it has saved a checkpoint."""
    for path in Path("shared/pieces").glob("*.running/1/process.json"):
        with suppress(FileNotFoundError):
            if json.loads(path.read_bytes())["pid"] in pids and last_step(path.parent):
                return path.parent
    return None


def last_step(folder):
    return max((int(path.name) for path in folder.glob("checkpoints/*") if path.name.isdecimal()), default=0)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Work in an empty folder; return a function that starts a process, which ends with the test."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("XLA_FLAGS", raising=False)
    with ExitStack() as stack:

        def start(*command):
            process = stack.enter_context(subprocess.Popen(command))
            stack.callback(process.terminate)
            return process

        yield start


@pytest.fixture
def slurm(start, monkeypatch):
    """Start a cluster with one node of two cores."""
    root, host = Path(os.environ["UNPACKED_SLURM"], "usr"), socket.gethostname()
    assert socket.gethostbyname(host) == "127.0.0.1", "Slurm listens on the host's name, which must mean loopback"
    (libraries,) = root.glob("lib/*-linux-gnu")
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:  # munge needs a short path that all can read
        folder = Path(name)
        folder.chmod(0o755)
        given = {"host": host, "user": getpass.getuser(), "folder": folder, "libraries": libraries}
        (folder / "slurm.conf").write_text(CONFIG.format(ports=(free_port(), free_port()), **given))
        (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        (folder / "key").touch(0o600)
        (folder / "key").write_bytes(os.urandom(128))
        monkeypatch.setenv("PATH", f"{root}/bin:{root}/sbin", prepend=":")
        monkeypatch.setenv("LD_LIBRARY_PATH", f"{libraries}:{libraries}/slurm-wlm")
        monkeypatch.setenv("SLURM_CONF", f"{folder}/slurm.conf")
        start(
            "munged",
            "-F",
            f"--socket={folder}/munge.socket",
            *(f"--{file}-file={folder}/{file}" for file in ("key", "pid", "seed")),
        )
        wait_for((folder / "munge.socket").exists)
        start("slurmctld-wlm", "-D")
        start("slurmd-wlm", "-D", "-d", f"{root}/sbin/slurmstepd-wlm")
        wait_for(lambda: output("sinfo", "-h", "-o", "%t").strip() == "idle")
        yield
        output("scancel", "--partition=all")
        wait_for(lambda: not output("squeue", "-h"))


def check_against_one_job():
    output(*SHARED, "--run-dir", "alone")
    for name in ("points.csv", "table.md", "figure.png"):
        assert Path("shared", name).read_bytes() == Path("alone", name).read_bytes()
    assert sorted(os.listdir("shared/pieces")) == sorted(os.listdir("alone/pieces"))


def check_against_one_device(printed):
    assert "had no effect" not in printed
    output(*SPREAD, "--run-dir", "alone")
    assert sorted(os.listdir("shared/pieces")) == sorted(os.listdir("alone/pieces"))
    (path,) = Path("alone/pieces").glob("iid_*.npz")
    with np.load(path) as alone, np.load(Path("shared/pieces", path.name)) as spread:
        np.testing.assert_allclose(spread["loss"], alone["loss"], rtol=1e-4)


@pytest.mark.slow
@pytest.mark.ci
def test_a_preempted_and_a_killed_process_give_the_result_of_one(start):
    job = [*SHARED, *OFTEN, "--run-dir", "shared"]
    preempted, killed = start(*job), start(*job)
    wait_for(lambda: saved_piece([killed.pid]))
    killed.kill()
    wait_for(lambda: saved_piece([preempted.pid]))
    preempted.terminate()
    assert (preempted.wait(), killed.wait()) == (130, -signal.SIGKILL)
    assert "saved at step" in output(*job, "--status")
    assert [process.wait() for process in (start(*job), start(*job))] == [0, 0]
    check_against_one_job()


@pytest.mark.slow
@pytest.mark.ci
def test_two_processes_compute_one_run(start, capfd):
    job = [*SPREAD, *OFTEN, "--run-dir", "shared", "--coordinator", f"127.0.0.1:{free_port()}", "--num-processes", "2"]
    assert [process.wait() for process in [start(*job, "--process", number) for number in "01"]] == [0, 0]
    check_against_one_device(capfd.readouterr().err)


@pytest.mark.slurm
def test_an_array_with_a_requeued_and_a_killed_job_gives_the_result_of_one(slurm):
    script = "echo $$ >pid-$SLURM_ARRAY_TASK_ID; exec " + shlex.join([*SHARED, *OFTEN, "--run-dir", "shared"])
    array = output("sbatch", "--parsable", "--array=0-1", "--requeue", "--open-mode=append", "--wrap", script).strip()

    def has_saved(task):
        return saved_piece([int(path.read_text() or 0) for path in Path().glob(f"pid-{task}")])

    wait_for(lambda: has_saved(0))
    output("scontrol", "requeue", f"{array}_0")
    wait_for(lambda: has_saved(1))
    os.kill(int(Path("pid-1").read_text()), signal.SIGKILL)  # scancel would send SIGTERM first
    wait_for(lambda: not output("squeue", "-h"))
    assert {"JobState=COMPLETED", "Restarts=1"} <= set(output("scontrol", "show", "job", f"{array}_0").split())
    assert "ExitCode=0:9" in output("scontrol", "show", "job", f"{array}_1")
    assert "resumes" in Path(f"slurm-{array}_0.out").read_text()
    check_against_one_job()


@pytest.mark.slurm
def test_two_tasks_of_srun_compute_one_run(slurm):
    # JAX reads ranks from Slurm; its own choice of address would listen on all interfaces
    meeting = ["--distributed", "--coordinator", f"127.0.0.1:{free_port()}"]
    output("srun", "--ntasks=2", "--output=log", *SPREAD, *OFTEN, *meeting, "--run-dir", "shared")
    check_against_one_device(Path("log").read_text())
