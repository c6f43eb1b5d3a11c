"""Give the summary of a user's own loop the `result` that it has in version 0.5.0."""

from elastic_jax.base import Params, PyTree
from elastic_jax.run import Result


def as_result(state: PyTree, params: Params, history: PyTree, num_steps: int) -> Result:
    """Return a `Result` whose seconds and failures are 0, since a loop does not measure them."""
    return Result(
        state,
        params,
        history,
        num_steps,
        seconds=0.0,
        compile_seconds=0.0,
        divergence=None,
        seed_strategy=None,
        num_failures=0,
    )
