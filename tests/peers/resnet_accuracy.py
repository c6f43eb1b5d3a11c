"""Train ResNet-20 on CIFAR-10 in plain PyTorch, as the baseline of `families_on_resnet` does, and store its accuracy.

The model and the step are the ones that `bench --peers` times. `make resnet-in-pytorch` runs this script.
"""

import argparse
import json
import platform
import sys
import time
from pathlib import Path

import torch

from elastic_jax import data
from elastic_jax.benchmarks import peers
from experiments.families_on_resnet import SIZES

STORED = Path(__file__).parents[2] / "docs" / "experiments" / "pytorch" / "families_on_resnet.json"


def main():
    """Train, report the progress, and write the result."""
    config = SIZES["small"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--epochs", type=float, default=config.epochs)
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--out", type=Path, default=STORED)
    given = parser.parse_args()

    sys.path.insert(0, str(Path(peers.__file__).with_name("programs")))
    import with_pytorch_resnet as program

    torch.set_num_threads(given.threads)
    dataset = data.load(config.dataset)
    pixels = torch.tensor(dataset.train_inputs)
    labels = torch.tensor(dataset.train_targets)
    batch_size = program.RESNET_WORKERS * program.BATCH_SIZE
    num_steps = round(given.epochs * len(pixels) / batch_size)
    settings = {"lr": config.step_size, "momentum": config.momentum, "weight_decay": config.weight_decay}
    program.optimizer.param_groups[0].update(settings)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(program.optimizer, num_steps)

    start = time.perf_counter()
    for step in range(1, num_steps + 1):
        program.train(pixels, labels, 1)
        schedule.step()
        if step % 100 == 0:
            print(f"step {step} of {num_steps}, after {time.perf_counter() - start:.0f} s", flush=True)

    program.model.eval()
    with torch.no_grad():
        images = torch.tensor(dataset.test_inputs).permute(0, 3, 1, 2) / 64 - 2
        predictions = torch.cat([program.model(part).argmax(1) for part in images.split(250)])
    accuracy = 100 * (predictions.numpy() == dataset.test_targets).mean()

    result = {"accuracy": round(accuracy, 2), "epochs": given.epochs, "steps": num_steps, "batch_size": batch_size}
    versions = {"python": platform.python_version(), "torch": torch.__version__}
    text = json.dumps(result | settings | {"seed": torch.initial_seed(), "threads": given.threads} | versions, indent=2)
    given.out.parent.mkdir(parents=True, exist_ok=True)
    given.out.write_text(text + "\n", encoding="utf-8")
    print(text)


if __name__ == "__main__":
    main()
