"""Train the published ResNet-20 recipe with this library and with PyTorch, from equal parameters on equal mini-batches.

As a script, which needs PyTorch as well, it prints both losses and their means over blocks of steps:

    python tests/problems/resnet_in_pytorch.py                             losses that test_models.py expects
    python tests/problems/resnet_in_pytorch.py --data cifar10 --steps 300  crops and flips, 128 images per step
    python tests/problems/resnet_in_pytorch.py --data cifar10 --steps 24 --batch 32 --double
"""

import argparse
from functools import partial

import jax
import numpy as np
import optax
from flax import traverse_util

from elastic_jax import data, oracles
from elastic_jax.algorithms import synchronous_sgd
from elastic_jax.problems import augmentation, classification, resnet

STEP_SIZE, MOMENTUM, WEIGHT_DECAY = 0.1, 0.9, 1e-4


def noise(num_steps, *, batch_size=16, side=8):
    """Return random images of 10 classes, equally many per step: uint8[t, b, side, side, 3], int32[t, b]."""
    draw = np.random.RandomState(0)  # RandomState gives the same numbers in every version of NumPy
    labels = draw.randint(10, size=(num_steps, batch_size)).astype(np.int32)
    images = draw.randint(256, size=(num_steps, batch_size, side, side, 3)).astype(np.uint8)
    images[..., 0, 0, :] = 25 * labels[..., None]  # makes the labels learnable
    return images, labels


def photographs(name, num_steps, *, batch_size=128):
    """Return images of a data set, randomly cropped and flipped, reshuffled each epoch, in the format of `noise`."""
    found = data.load(name)
    draw = np.random.RandomState(0)
    count = len(found.train_targets)
    num_epochs = num_steps * batch_size // count + 1
    epochs = [draw.permutation(count)[: count // batch_size * batch_size] for _ in range(num_epochs)]
    chosen = np.concatenate(epochs)[: num_steps * batch_size].reshape(num_steps, batch_size)
    keys = jax.random.split(jax.random.key(0), num_steps)
    crop = jax.jit(augmentation.crop_and_flip)
    images = np.stack([crop(key, found.train_inputs[rows]) for key, rows in zip(keys, chosen, strict=True)])
    return images, found.train_targets[chosen].astype(np.int32)


def initial(depth, shape):
    """Return {name: parameters} for images of a shape, drawn as by He et al.

    Kernels are N(0, 2 / fan-in), scales 1, biases 0.
    """
    module = resnet.ResNet(depth, 10, "batch")
    shapes = jax.eval_shape(module.init, jax.random.key(0), jax.ShapeDtypeStruct((1, *shape), np.float32))["params"]
    draw = np.random.RandomState(1)
    params = {}
    for name, leaf in sorted(traverse_util.flatten_dict(shapes, sep="/").items()):
        if name.endswith("kernel"):
            params[name] = draw.standard_normal(leaf.shape) * (2 / np.prod(leaf.shape[:-1])) ** 0.5
        else:
            params[name] = np.full(leaf.shape, 1.0 if name.endswith("scale") else 0.0)
    return {name: leaf.astype(np.float32) for name, leaf in params.items()}


def by_us(params, images, labels, *, depth):
    """Return the loss of each step, as the workers report it: float[t]."""
    mean, std = classification.channel_moments(images)
    module = resnet.ResNet(depth, 10, "batch")
    loss = partial(classification.loss, module=module, mean=mean, std=std, weight_decay=WEIGHT_DECAY)
    algorithm = synchronous_sgd.build(
        oracles.from_loss(loss), num_workers=1, optimizer=optax.sgd(STEP_SIZE, momentum=MOMENTUM)
    )
    key, step = jax.random.key(0), jax.jit(algorithm.step)
    state = algorithm.init(key, traverse_util.unflatten_dict(params, sep="/"))
    losses = []
    for batch in zip(images, labels, strict=True):
        state, info = step(key, state, jax.tree.map(lambda leaf: leaf[None], batch))
        losses.append(float(info.losses[0]))
    return np.array(losses)


def by_pytorch(params, images, labels, *, depth, is_centred=False):
    """Return the losses from PyTorch.

    With `is_centred`, pad images by one pixel on every side even if the stride is 2.
    """
    import torch
    from torch.nn import functional

    mean, std = classification.channel_moments(images)
    dtype = params["Dense_0/kernel"].dtype
    mean, std = mean.astype(dtype), std.astype(dtype)
    own = {name: torch.tensor(leaf, requires_grad=True) for name, leaf in params.items()}
    optimizer = torch.optim.SGD(own.values(), STEP_SIZE, momentum=MOMENTUM, weight_decay=WEIGHT_DECAY)

    def convolve(hidden, name, stride=1):
        side = hidden.shape[-1]
        total = 2 if is_centred else max((-(-side // stride) - 1) * stride + 3 - side, 0)
        low, high = total // 2, total - total // 2
        kernel = own[f"{name}/kernel"].permute(3, 2, 0, 1)
        return functional.conv2d(functional.pad(hidden, (low, high, low, high)), kernel, stride=stride)

    def normalise(hidden, name):
        scale, bias = (own[f"{name}/BatchNorm_0/{which}"] for which in ("scale", "bias"))
        return functional.batch_norm(hidden, None, None, scale, bias, training=True)

    def block(hidden, name, stride):
        inner = functional.relu(normalise(convolve(hidden, f"{name}/Conv_0", stride), f"{name}/Norm_0"))
        inner = normalise(convolve(inner, f"{name}/Conv_1"), f"{name}/Norm_1")
        shortcut = hidden[:, :, ::stride, ::stride]
        new = inner.shape[1] - shortcut.shape[1]
        return functional.relu(inner + functional.pad(shortcut, (0, 0, 0, 0, 0, new)))

    losses = []
    for batch, targets in zip(images, labels, strict=True):
        hidden = torch.tensor((batch - mean) / std).permute(0, 3, 1, 2)
        hidden = functional.relu(normalise(convolve(hidden, "Conv_0"), "Norm_0"))
        each = (depth - 2) // 6
        for number in range(3 * each):
            hidden = block(hidden, f"Block_{number}", 2 if number in (each, 2 * each) else 1)
        logits = hidden.mean((2, 3)) @ own["Dense_0/kernel"] + own["Dense_0/bias"]
        loss = functional.cross_entropy(logits, torch.tensor(targets, dtype=torch.long))
        penalty = WEIGHT_DECAY / 2 * sum(float((leaf.detach() ** 2).sum()) for leaf in own.values())
        losses.append(float(loss.detach()) + penalty)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return np.array(losses)


def main():
    """Print the losses of both."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", default="noise", help="noise, or an image data set of the library")
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--block", type=int, default=50, help="steps of a mean")
    parser.add_argument("--batch", type=int, default=128, help="images in a step, of a data set")
    parser.add_argument("--double", action="store_true", help="compute in double precision")
    parser.add_argument("--centred", action="store_true", help="PyTorch pads by one pixel on every side")
    given = parser.parse_args()
    depth = 8 if given.data == "noise" else 20
    if given.data == "noise":
        images, labels = noise(given.steps)
    else:
        images, labels = photographs(given.data, given.steps, batch_size=given.batch)
    params = initial(depth, images.shape[2:])
    if given.double:
        params = {name: leaf.astype(np.float64) for name, leaf in params.items()}
    theirs = by_pytorch(params, images, labels, depth=depth, is_centred=given.centred)
    print("PyTorch", np.round(theirs[:12], 6).tolist(), flush=True)
    with jax.enable_x64(given.double):
        ours = by_us(params, images, labels, depth=depth)
    print(f"largest relative difference: {np.abs(ours / theirs - 1).max():.1e}")
    print("here   ", np.round(ours[:12], 6).tolist())
    for first in range(0, given.steps, given.block):
        last = min(first + given.block, given.steps)
        means = [float(losses[first:last].mean()) for losses in (theirs, ours)]
        print(f"steps {first + 1} to {last}: PyTorch {means[0]:.4f}, here {means[1]:.4f}")


if __name__ == "__main__":
    main()
