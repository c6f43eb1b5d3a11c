"""The memory that a dry run estimates from the traced program is near that of the GPU's compiler."""

import jax
import numpy as np
import optax
import pytest

from elastic_jax import algorithms, costs, data, dry_run, run
from elastic_jax.problems import cnn, language_model, resnet, transformer, vgg, wide_resnet

RANDOM = np.random.default_rng(0)
PIXELS, LABELS = RANDOM.integers(256, size=(2048, 32, 32, 3), dtype=np.uint8), np.arange(2048) % 10
IMAGES = {"dataset": data.Dataset("images", PIXELS, LABELS, PIXELS[:8], LABELS[:8], 10), "batch_size": 128}
LAYERS = {"width": 512, "num_heads": 8, "num_layers": 6, "hidden_width": 2048}


def texts(length, num_subwords):
    tokens = RANDOM.integers(4, num_subwords, size=(512, length), dtype=np.int32)
    return data.Dataset("texts", tokens, tokens, tokens[:8], tokens[:8], num_subwords)


WINDOWS = {"dataset": texts(1024, 24_000), "batch_size": 8, **LAYERS}
MODELS = {
    "CNN": (cnn, {**IMAGES, "channels": (16, 32, 64)}),
    "CNN, wide": (cnn, {**IMAGES, "channels": (64, 128), "batch_size": 64}),
    "ResNet-32, batch norm": (resnet, {**IMAGES, "depth": 32, "norm": "batch", "batch_size": 32}),
    "ResNet-20": (resnet, IMAGES),
    "ResNet-20, batch norm, bfloat16": (resnet, {**IMAGES, "norm": "batch", "is_bfloat16": True}),
    "ResNet-56": (resnet, {**IMAGES, "depth": 56}),
    "WRN-28-10": (wide_resnet, {**IMAGES, "depth": 28, "widen_factor": 10}),
    "WRN-16-4, batch norm": (wide_resnet, {**IMAGES, "depth": 16, "widen_factor": 4, "norm": "batch"}),
    "VGG-16, narrow, bfloat16": (vgg, {**IMAGES, "channels": (32, 64, 128, 256, 256), "is_bfloat16": True}),
    "VGG-16": (vgg, {**IMAGES, "channels": (64, 128, 256, 512, 512), "norm": "batch"}),
    "translation": (transformer, {"dataset": texts(64, 8000), "batch_size": 32, **LAYERS}),
    "language model": (language_model, WINDOWS),
    "language model, in turn, bfloat16": (language_model, {**WINDOWS, "strategy": "map", "is_bfloat16": True}),
}


def planned_bytes(name, chip):
    module, options = MODELS[name]
    with dry_run.recording(costs.ACCELERATORS["h100"]) as programs:
        dry_run.recorder().chip = chip
        problem = module.build(num_workers=8, **options)
        optimizer = optax.adamw(1e-3) if "num_heads" in options else optax.sgd(0.1, momentum=0.9)
        algorithm = algorithms.local_sgd.build(problem.oracle, num_workers=8, optimizer=optimizer)
        run.run(algorithm, problem.init, problem.data, num_steps=100, key=jax.random.key(0))
        assert dry_run.recorder().chip == chip
    return programs[-1].memory


@pytest.mark.parametrize("name", MODELS)
def test_the_traced_estimate_is_near_the_compilers(name, as_users_run):
    traced, compiled = planned_bytes(name, None), planned_bytes(name, "H100")
    print(f"| {name} | {traced / 1e9:.3g} | {compiled / 1e9:.3g} | {traced / compiled:.2f} |")
    assert 0.9 <= traced / compiled <= 1.5
