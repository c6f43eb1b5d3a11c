"""Recordings of real PyTorch and torchft jobs agree with the presets, and those with a planted bug do not."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from commands import exit_status

pytestmark = pytest.mark.slow
pytest.importorskip("torch")

ADAMW = "optimizer=adamw(0.003,weight_decay=0.1)"
METHODS = {
    "ddp": ["DDP", "--set", ADAMW],
    "post_local": ["post_local_sgd", "--set", "period=4", "warmup_steps=5", "optimizer=sgd(0.05,0.9)"],
    "diloco": ["DiLoCo", "--set", "period=10", ADAMW],
    "streaming": ["streaming_diloco", "--set", "period=10", "convention=torchft", "merge=0.25", ADAMW],
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("jobs")
    subprocess.run([sys.executable, Path(__file__).with_name("recorded_jobs.py")], cwd=folder, check=True, timeout=600)
    return folder


@pytest.mark.parametrize(
    ("method", "bug", "first", "instead"),
    [
        *((method, "", None, None) for method in METHODS),
        ("ddp", "_default_decay", 1, "0.1 times the weight decay"),
        ("post_local", "_late", 6, "one step later"),
        ("diloco", "_sum", 10, "the sum over workers"),
        ("diloco", "_no_nesterov", 10, "no Nesterov momentum"),
    ],
)
def test_a_real_job(folder, method, bug, first, instead, tmp_path):
    status = exit_status("check", folder / f"{method}{bug}", "--json", tmp_path / "j", "--algorithm", *METHODS[method])
    found = json.loads((tmp_path / "j").read_text())
    assert (status, found["verdict"]) == ((1, "differs") if bug else (0, "agrees"))
    assert found["first_differing_step"] == first
    assert instead in found["instead"] if bug else found["instead"] is None
    assert any("DistributedDataParallel" in warning for warning in found["warnings"]) or method != "ddp" or bug
