"""Local SGD in PyTorch under `Recorder.watch`, on the GPU if there is one."""

import copy
from pathlib import Path

import torch

from elastic_jax.recorder import Recorder

NUM_WORKERS, PERIOD = 2, 5
DESCRIPTION = f"every {PERIOD} steps"


def train(folder: Path) -> None:
    """Record the job; its workers take turns in this process."""
    device = "cuda" if torch.cuda.is_available() else "cpu"
    torch.manual_seed(0)
    first = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10)).to(device)
    models = [copy.deepcopy(first) for _ in range(NUM_WORKERS)]
    optimizers = [torch.optim.AdamW(model.parameters(), 0.003) for model in models]
    for rank, pair in enumerate(zip(models, optimizers, strict=True)):
        Recorder(folder, rank=rank, num_workers=NUM_WORKERS).watch(*pair)
    for step in range(1, 8 * PERIOD + 2):
        for model, optimizer in zip(models, optimizers, strict=True):
            inputs = torch.randn(16, 32, device=device)
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(inputs), inputs[:, :10].argmax(1)).backward()
            optimizer.step()
        if step % PERIOD == 0:
            for copies in zip(*(model.parameters() for model in models), strict=True):
                mean = torch.stack(copies).detach().mean(0)
                for param in copies:
                    param.data.copy_(mean)
