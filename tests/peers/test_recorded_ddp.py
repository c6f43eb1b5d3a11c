"""Gradients of a real DistributedDataParallel job: p.grad gets a warning, and its remedy works."""

import os
import subprocess
import sys

import numpy as np
import pytest

from proofs_check import recorded
from proofs_check.recorded import shown

pytestmark = pytest.mark.slow


pytest.importorskip("torch")

JOB = """
import os

import numpy as np
import torch
import torch.distributed as dist


def main(rank):
    dist.init_process_group("gloo", init_method=f"file://{os.getcwd()}/store", rank=rank, world_size=2)
    torch.manual_seed(rank)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(5, 1, bias=False).double())
    (p,) = model.parameters()
    optimizer, own, averaged, params = torch.optim.SGD([p], 0.1), [], [], [p.detach().clone()]
    p.register_hook(own.append)
    for _ in range(400):
        optimizer.zero_grad()
        model(torch.randn(1, 5, dtype=torch.float64)).sum().backward()  # the gradient is the input: σ² = 5
        optimizer.step()
        averaged.append(p.grad.clone())
        params.append(p.detach().clone())
    np.savez(f"{rank}.npz", own=torch.cat(own), averaged=torch.cat(averaged), params=torch.cat(params))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    torch.multiprocessing.spawn(main, nprocs=2)
"""


def test_only_gradients_from_a_hook_show_the_noise(tmp_path):
    (tmp_path / "job.py").write_text(JOB, encoding="utf-8")
    loopback = {"GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo"}
    subprocess.run([sys.executable, "job.py"], cwd=tmp_path, env=os.environ | loopback, check=True, timeout=600)
    with np.load(tmp_path / "0.npz") as first, np.load(tmp_path / "1.npz") as second:
        runs = [
            {"params": first["params"], "grads": np.stack([first[name], second[name]], axis=1), "step_size": 0.1}
            for name in ("averaged", "own")
        ]
    averaged, own = (recorded.Steps(recorded.of_arrays(run)) for run in runs)
    assert "p.register_hook" in shown.warnings(averaged, [])[0]
    assert shown.warnings(own, []) == []
    assert recorded.measure_noise(own).grad_variance.middle == pytest.approx(5, rel=0.15)
