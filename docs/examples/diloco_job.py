"""DiLoCo in plain PyTorch, with four processes and one bug. docs/recorded_runs.md finds it."""

import os
import sys
import tempfile
from pathlib import Path

import torch
import torch.distributed as dist

from elastic_jax.recorder import Recorder  # or a copy of that file

NUM_WORKERS, PERIOD = 4, 20


def work(rank, store):
    """Train as one worker."""
    dist.init_process_group("gloo", store, rank=rank, world_size=NUM_WORKERS)
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
    anchors = [param.detach().clone() for param in model.parameters()]
    inner = torch.optim.AdamW(model.parameters(), 0.003, weight_decay=0.1)
    outer = torch.optim.SGD(anchors, 0.7, momentum=0.9, nesterov=True)
    torch.manual_seed(1 + rank)

    Recorder("run", rank=rank, num_workers=NUM_WORKERS).watch(model, inner)
    for step in range(1, 101):
        inputs = torch.randn(16, 32)
        inner.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), inputs[:, :10].argmax(1)).backward()
        inner.step()
        if step % PERIOD == 0:
            for anchor, param in zip(anchors, model.parameters(), strict=True):
                anchor.grad = anchor - param.detach()
                dist.all_reduce(anchor.grad)
            outer.step()
            for anchor, param in zip(anchors, model.parameters(), strict=True):
                param.data.copy_(anchor)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    os.environ["GLOO_SOCKET_IFNAME"] = "lo0" if sys.platform == "darwin" else "lo"
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.start_processes(work, (Path(folder, "store").as_uri(),), NUM_WORKERS, start_method="fork")
