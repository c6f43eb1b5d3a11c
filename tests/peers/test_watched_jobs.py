"""Real jobs are described rightly from the command line, and held against their methods."""

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from commands import exit_status
from wording import says

pytestmark = pytest.mark.slow
pytest.importorskip("torch")

DOCS = Path(__file__).parents[2] / "docs"
EQUAL = "Parameters: equal … every step."
DILOCO = "DiLoCo --set period=10"
POST_LOCAL = "post_local_sgd --set period=4 warmup_steps=5"
JOBS = {
    "ddp": ("DDP", "agrees", [EQUAL, "Gradients: every step, the mean."]),
    "ddp_clipped": ("DDP", "agrees", ["the mean, times 0.01", "mean, not"]),
    "ddp_sum": ("DDP", "differs", ["the mean, times 4.", "sum, not"]),
    "ddp_sum_clipped": ("DDP", "undecided", ["told apart: … the sum"]),
    "batch_norm": ("DDP", "agrees", [EQUAL, "running_var): every step, … copy of worker 0."]),
    "clipped_entries": ("DDP", "agrees", ["every step, the mean; … after backward()"]),
    "fp16_hook": ("DDP", "undecided", ["misses … by 0.0"]),
    "clamped": ("DDP", "agrees", ["equal … between steps"]),
    "zero": ("DDP", "agrees", [EQUAL, "Gradients: every step, the mean."]),
    "unfrozen": ("DDP", "differs", ["(module.0.weight and module.0.bias): … its own"]),
    "fsdp": ("DDP", "undecided", ["1 worker of 4 ranks", "is not seen"]),
    "fsdp_local": ("local_sgd --set period=5", "agrees", ["2 workers of 2 ranks", "every 5 steps, the mean."]),
    "post_local": (
        POST_LOCAL,
        "agrees",
        ["every 4 steps (… 6), the mean", "in steps 0 to 4, the mean"],
    ),
    "post_local_late": (POST_LOCAL, "differs", ["round has 7"]),
    "torchft_local": ("local_sgd --set period=10", "agrees", ["every 10 steps, the mean.", "applies its own"]),
    "diloco": (DILOCO, "agrees", ["every 10 steps, … outer step … 0.7, … Nesterov momentum 0.9."]),
    "diloco_sum": (DILOCO, "differs", ["size 0.7 … the sum"]),
    "diloco_no_nesterov": (DILOCO, "differs", ["size 0.7, with plain momentum 0.9"]),
    "streaming": (
        "streaming_diloco --set period=10 convention=torchft merge=0.25",
        "agrees",
        ["Nesterov momentum 0.9, … 1 step earlier, … 0.25"],
    ),
    "trainer": ("DDP", "agrees", [EQUAL, "Gradients: every step, the mean", "0 in step 0, 0.003 in step 4"]),
    "accelerate": ("local_sgd --set period=8", "differs", ["every 4 steps, the mean."]),
    "FedAvg": ("FedAvg", "agrees", ["server: every round, the mean, weighted", "3 of the clients"]),
    "FedAvgM": ("FedAvgM", "agrees", ["size 1, … plain momentum 0.9, … mean by size"]),
    "FedMedian": ("FedAvg", "differs", ["every round, unexplained"]),
}
"""{job: (the method that it claims to be, the verdict, phrases of its description)}."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("jobs")
    for script in ("jobs_to_watch.py", "flower_to_watch.py"):
        subprocess.run([sys.executable, Path(__file__).with_name(script)], cwd=folder, check=True, timeout=600)
    return folder


@pytest.mark.parametrize("job", JOBS)
def test_a_real_job(folder, job, tmp_path):
    def check(*flags):
        status = exit_status("check", folder / job, "--json", tmp_path / "j", *flags)
        return status, json.loads((tmp_path / "j").read_text(encoding="utf-8"))

    method, verdict, phrases = JOBS[job]
    status, found = check()
    assert (status, found["warnings"]) == (0, [])
    assert [phrase for phrase in phrases if not says("\n".join(found["lines"]), phrase)] == [], found["lines"]
    assert check("--algorithm", *method.split())[1]["verdict"] == verdict

    assert found["method"] or verdict != "agrees" or job == "clamped"
    if named := found["method"]:
        assert check("--algorithm", named["name"], *["--set"] * bool(named["set"]), *named["set"])[0] == 0


def test_the_page_leads_from_the_bug_to_its_diagnosis(tmp_path, monkeypatch, capsys):
    page = (DOCS / "recorded_runs.md").read_text(encoding="utf-8")
    described, compared = map(shlex.split, re.findall(r"^elastic-jax (check run(?: .*)?)$", page, re.MULTILINE)[:2])
    code = (DOCS / "examples/diloco_job.py").read_text(encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    mended = code.replace("anchor - param.detach()", "(anchor - param.detach()) / NUM_WORKERS")
    for job, command, status, num_shown in ((code, described, 0, 9), (None, compared, 1, 1), (mended, compared, 0, 1)):
        if job:
            Path("job.py").write_text(job, encoding="utf-8")
            subprocess.run([sys.executable, "job.py"], check=True, timeout=600)
        assert exit_status(*command) == status
        for line in capsys.readouterr().out.splitlines()[-num_shown:]:
            assert line in page
