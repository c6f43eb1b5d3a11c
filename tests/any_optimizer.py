"""Build variants with optimisers that some of them refuse by default."""

import inspect
from functools import partial


def build_of(module):
    """Return a variant's `build`, with `own_optimizers=True` if it has that argument."""
    is_taken = "own_optimizers" in inspect.signature(module.build).parameters
    return partial(module.build, own_optimizers=True) if is_taken else module.build
