"""The engine's choices for each platform, in one table.

All choices give the same results, up to rounding. `make accelerator` races the
alternatives. The GPU's row has the winners on an H200, see docs/measurements.
"""

from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

import jax

from elastic_jax._core import platforms
from elastic_jax._engine import switch


class Choices(NamedTuple):
    """The forms that a platform uses. The defaults leave a program as JAX traces it."""

    convolutions: str = "mapped"
    """The form of the workers' convolutions, see `stacked_layers.FORMS`."""
    narrow_convolutions: str | None = None
    """Another form for those with fewer than 8 channels on one side."""
    wide_pixels: int = 0
    """A convolution takes patches if a worker's batch has at most so many pixels for each channel."""
    multiplies_matrices: bool = False
    """True if the factors of a dense layer's gradient are first reshaped to matrices."""
    picks_by_comparing: bool = False
    """True if the loss of a language model picks its targets' logits without a gather."""
    groups_lanes: bool = False
    """True if seeds that do not all fit into memory step in groups, and not one by one."""
    stacks_leaves: bool = False
    """True if leaves of equal shape are compressed together."""
    evaluated_bytes: int = 0
    """Size up to which the largest array of an evaluation grows by taking several blocks at once."""
    attention: str = "xla"
    """The `implementation` of `jax.nn.dot_product_attention`, where the device has it."""


PLAIN = Choices()
TABLE = {
    "cpu": PLAIN,
    "gpu": Choices(
        convolutions="summed",
        narrow_convolutions="patches",
        wide_pixels=8,
        multiplies_matrices=True,
        picks_by_comparing=True,
        groups_lanes=True,
        stacks_leaves=True,
        evaluated_bytes=2**28,
        attention="cudnn",
    ),
    "tpu": PLAIN,
}

_tried: Any = jax.make_user_context(())


def current() -> Choices:
    """Return the choices for the program that is being traced."""
    return TABLE.get(platforms.current(), PLAIN)._replace(**dict(_tried.value)) if switch.is_on() else PLAIN


def trying(**changes: Any) -> AbstractContextManager[None]:
    """Return a context in which this thread's programs differ from the table by `changes`.

    JAX caches such programs separately.
    """
    PLAIN._replace(**changes)  # raises an error for an unknown name
    return _tried(tuple(sorted((dict(_tried.value) | changes).items())))


def plain() -> AbstractContextManager[None]:
    """Return a context in which a traced program does not depend on the table."""
    return nullcontext() if current() == PLAIN else trying(**PLAIN._asdict())
