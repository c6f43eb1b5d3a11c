"""The usual recipe for ResNet-20 on CIFAR-10, as fields of an experiment's configuration."""

from typing import Any

CIFAR: dict[str, Any] = {
    "depth": 20,
    "norm": "batch",
    "is_augmented": True,
    "momentum": 0.9,
    "weight_decay": 5e-4,
    # github.com/akamaster/pytorch_resnet_cifar10 (read) reports a test error of 8.27 % after a full training
    "published_accuracy": 91.7,
}


def problem_arguments(config: Any) -> dict[str, Any]:
    """Return the fields of a configuration that `resnet.build` and `images.network` take under the same names."""
    names = "depth", "norm", "is_augmented", "weight_decay", "batch_size", "is_bfloat16"
    return {name: getattr(config, name) for name in names}
