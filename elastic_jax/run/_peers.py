"""Handle errors in runs of several processes.

If one process fails, all processes end with a message that says how to resume.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import jax
from jax.sharding import Mesh

from elastic_jax import processes
from elastic_jax.run._results import Diverged, Interrupted

NO_ANSWER = re.compile(r"gloo|nccl|barrier|coordination.service|connection (closed|reset)", re.IGNORECASE)
"""Matches messages of JAX, XLA and orbax that mean that communication has failed."""


def holds_in_any_process(mesh: Mesh | None, condition: bool) -> bool:
    """Return whether a condition holds in any process; all processes must call this."""
    return bool(processes.exchange(mesh, (condition,)).any())


@contextmanager
def together(mesh: Mesh | None, folder: Path | None) -> Iterator[None]:
    """On an error, end this process without waiting, and make the others end too.

    A divergence or an interruption is noticed by all processes alike, and ends the run
    in the normal way.

    Raises:
        processes.PeerLostError: raised in the remaining processes.
    """
    if processes.num_in(mesh) == 1:
        yield
        return
    try:
        yield
    except (Diverged, Interrupted):
        raise
    except BaseException as error:
        processes.abort_at_exit()
        if not NO_ANSWER.search(str(error)):
            raise
        advice = "Nothing was saved, since there is no run_dir"
        if folder is not None:
            advice = f"Start all processes again with run_dir = {folder} to resume from the last checkpoint"
        reason = " ".join(str(error).split())  # all of it, since NCCL's cause comes last
        raise processes.PeerLostError(
            f"process {jax.process_index()} is aborting, since communication failed ({reason}). If this does not name "
            f"the cause, see whether another process has ended. {advice}"
        ) from error
