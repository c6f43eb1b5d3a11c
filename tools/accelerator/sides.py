"""Short training runs, computed in another process, which may use another device."""

import functools
import multiprocessing
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager

from tools.accelerator.cases import Trajectory


@contextmanager
def computing(size: str, cases: Sequence[str], environment: Mapping[str, str]) -> Iterator[Callable[[str], Trajectory]]:
    """Start a process that computes `cases` in turn; `get(case)` waits for one of them, and raises its error.

    Small cases are computed when they are first asked for. So two processes take turns, and the second one finds the
    programs of the first in JAX's folder of compiled programs, if there is one.

    Args:
        size: "small" or "full".
        cases: as `trajectories.follow` takes them.
        environment: variables to add or replace.
    """
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, spawn, initializer=_set_environment, initargs=(environment,)) as process:
        start = functools.cache(lambda case: process.submit(_follow, case, size))
        for case in cases if size != "small" else ():
            start(case)
        try:
            yield lambda case: start(case).result()
        finally:
            process.shutdown(cancel_futures=True)


def _set_environment(variables: Mapping[str, str]) -> None:
    os.environ.update(variables)  # before JAX is imported, which reads them


def _follow(case: str, size: str) -> Trajectory:
    from tools.accelerator import trajectories

    return trajectories.follow(case, size)
