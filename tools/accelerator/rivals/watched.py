"""Local SGD in PyTorch under `Recorder.watch`, on the GPU if there is one."""

import copy
from pathlib import Path

import torch

from elastic_jax.recorder import Recorder

NUM_WORKERS, PERIOD = 2, 5
DESCRIPTION = f"{8 * PERIOD + 1} steps, 4 tensors. Parameters: every {PERIOD} steps, the mean."


def train(folder: Path) -> None:
    """Record the job, with fused AdamW and a scaler. After the first step, waiting for the GPU is an error."""
    device = "cuda" if torch.cuda.is_available() else "cpu"
    torch.manual_seed(0)
    first = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10)).to(device)
    models = [copy.deepcopy(first) for _ in range(NUM_WORKERS)]
    optimizers = [torch.optim.AdamW(model.parameters(), 0.003, fused=True) for model in models]
    scaler = torch.amp.GradScaler(device, init_scale=256.0)
    for rank, pair in enumerate(zip(models, optimizers, strict=True)):
        Recorder(folder, rank=rank, num_workers=NUM_WORKERS).watch(*pair)
    for step in range(1, 8 * PERIOD + 2):
        for model, optimizer in zip(models, optimizers, strict=True):
            inputs = torch.randn(16, 32, device=device)
            optimizer.zero_grad()
            scaler.scale(torch.nn.functional.cross_entropy(model(inputs), inputs[:, :10].argmax(1))).backward()
            scaler.step(optimizer)
            scaler.update()
        if device == "cuda":
            torch.cuda.set_sync_debug_mode("error" if step <= 8 * PERIOD else "default")
        if step % PERIOD == 0:
            for copies in zip(*(model.parameters() for model in models), strict=True):
                mean = torch.stack(copies).detach().mean(0)
                for param in copies:
                    param.data.copy_(mean)
    for optimizer in optimizers:
        optimizer.state_dict()  # a checkpoint makes the recorder write its last steps
