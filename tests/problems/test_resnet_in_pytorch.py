"""The residual network and its training recipe agree with recorded losses from PyTorch, which need not be installed."""

import pytest
import resnet_in_pytorch
from numpy.testing import assert_allclose

LOSSES = (
    *(3.329262, 2.821503, 2.707223, 3.344782, 2.754564, 2.361960),
    *(3.448584, 3.825558, 3.653413, 2.625169, 2.588922, 2.732453),
)
"""Losses of PyTorch 2.13.0 from `python tests/resnet_in_pytorch.py`."""


@pytest.mark.slow
def test_losses_agree_with_pytorch():
    """They cover batch normalisation, shortcuts, momentum and weight decay, step by step."""
    images, labels = resnet_in_pytorch.noise(len(LOSSES))
    params = resnet_in_pytorch.initial(8, images.shape[2:])
    assert_allclose(resnet_in_pytorch.by_us(params, images, labels, depth=8), LOSSES, rtol=1e-3)
