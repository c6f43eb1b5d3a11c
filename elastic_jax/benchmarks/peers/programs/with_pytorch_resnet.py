"""A step of ResNet-20 with the usual recipe in PyTorch.

The images of all workers form one batch, which runs on two threads.
"""

import sys
from functools import partial

import torch
from torch import nn
from torch.nn import functional
from work import BATCH_SIZE, MOMENTUM, RESNET_WORKERS, STEP_SIZE, WEIGHT_DECAY, random_images, serve, whole_job

torch.set_num_threads(2)
torch.manual_seed(0)


def convolution(before: int, channels: int, stride: int = 1) -> nn.Module:
    """Return a 3x3 convolution with batch normalisation."""
    return nn.Sequential(nn.Conv2d(before, channels, 3, stride, padding=1, bias=False), nn.BatchNorm2d(channels))


class Block(nn.Module):
    """Two convolutions, and a shortcut without parameters."""

    def __init__(self, before: int, channels: int) -> None:
        """Halve the sides of the images if the channels double."""
        super().__init__()
        self.added = channels - before
        self.first = convolution(before, channels, channels // before)
        self.second = convolution(channels, channels)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Apply the layers."""
        shortcut = functional.pad(inputs[..., ::2, ::2], (0, 0, 0, 0, 0, self.added)) if self.added else inputs
        return (shortcut + self.second(self.first(inputs).relu())).relu()


WIDTHS = [16] * 4 + [32] * 3 + [64] * 3
blocks = map(Block, WIDTHS, WIDTHS[1:])
model = nn.Sequential(convolution(3, 16), nn.ReLU(), *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10))
model.to(memory_format=torch.channels_last)
optimizer = torch.optim.SGD(model.parameters(), STEP_SIZE, MOMENTUM, weight_decay=WEIGHT_DECAY)


def train(pixels: torch.Tensor, labels: torch.Tensor, length: int) -> None:
    """Take `length` steps on cropped and flipped images, uint8[m, 32, 32, 3]."""
    for _ in range(length):
        rows = torch.randint(len(pixels), (RESNET_WORKERS * BATCH_SIZE,))
        padded = functional.pad(pixels[rows], (0, 0, 4, 4, 4, 4))
        corners = torch.randint(9, (len(rows), 2)).tolist()
        crops = torch.stack([padded[row, i : i + 32, j : j + 32] for row, (i, j) in enumerate(corners)])
        crops[::2] = crops[::2].flip(2)
        optimizer.zero_grad()
        functional.cross_entropy(model(crops.permute(0, 3, 1, 2) / 64 - 2), labels[rows].long()).backward()
        optimizer.step()


def train_and_test() -> None:
    """Train on a whole data set, and print the test accuracy."""
    arrays, num_steps = whole_job()
    pixels, labels, test_pixels, test_labels = map(torch.from_numpy, arrays)
    optimizer.param_groups[0]["lr"] = 0.1
    train(pixels, labels, num_steps)
    model.eval()
    with torch.no_grad():
        guesses = torch.cat([model(part.permute(0, 3, 1, 2) / 64 - 2).argmax(1) for part in test_pixels.split(250)])
    print((guesses == test_labels).float().mean().item())


if __name__ == "__main__" and sys.argv[1:]:
    train_and_test()
elif __name__ == "__main__":
    serve(partial(train, *map(torch.tensor, random_images(RESNET_WORKERS))))
