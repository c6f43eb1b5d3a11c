"""Build variants with optimisers and parameters that some of them refuse by default."""

import inspect
from functools import partial


def build_of(module):
    """Return a variant's `build`, with `own_optimizers=True` if it has that argument."""
    is_taken = "own_optimizers" in inspect.signature(module.build).parameters
    return partial(module.build, own_optimizers=True) if is_taken else module.build


def by_names(module):
    """Return the argument with which a variant takes the layers of a small dict in the order of their names."""
    return {"leaf_order": "names"} if "leaf_order" in inspect.signature(module.build).parameters else {}
