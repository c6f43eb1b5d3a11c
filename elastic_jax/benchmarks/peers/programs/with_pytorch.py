"""A step of each worker's own network in PyTorch.

The workers run one after the other, with channels last, on two threads.
"""

from __future__ import annotations

import torch
from torch import nn
from work import CHANNELS, CNN_BATCH, CNN_WORKERS, IMAGE, STEP_SIZE, serve

torch.set_num_threads(2)
torch.manual_seed(0)


def network() -> nn.Module:
    """Return a network of 3x3 convolutions with strides 1, 2, 2, and a dense layer."""
    layers: list[nn.Module] = []
    before = IMAGE[-1]
    for number, channels in enumerate(CHANNELS):
        layers += [nn.Conv2d(before, channels, 3, stride=2 if number else 1, padding=1), nn.ReLU()]
        before = channels
    side = IMAGE[0] // 2 ** (len(CHANNELS) - 1)
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(before * side**2, 10)).to(memory_format=torch.channels_last)


networks = [network() for _ in range(CNN_WORKERS)]
optimizers = [torch.optim.SGD(model.parameters(), STEP_SIZE) for model in networks]
images = torch.randn(CNN_WORKERS, CNN_BATCH, IMAGE[-1], *IMAGE[:-1])
labels = torch.randint(0, 10, (CNN_WORKERS, CNN_BATCH))
batches = [images[worker].contiguous(memory_format=torch.channels_last) for worker in range(CNN_WORKERS)]


def compute(length: int) -> None:
    """Take `length` steps with each network."""
    for _ in range(length):
        for worker, model in enumerate(networks):
            optimizers[worker].zero_grad(set_to_none=True)
            nn.functional.cross_entropy(model(batches[worker]), labels[worker]).backward()
            optimizers[worker].step()


serve(compute)
