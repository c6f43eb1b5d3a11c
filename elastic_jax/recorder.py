"""Record a training job of any framework, so that it can be checked afterwards.

Check the recording with `elastic-jax check FOLDER --algorithm NAME`. This file needs
only NumPy, so you can copy it into a job that does not have JAX:

    recorder = Recorder("run", rank=rank, num_workers=world_size)
    ...
    recorder.record(model.named_parameters())       # in each step, just before optimizer.step()

Each rank writes one file. The file begins with one line of JSON, followed by the
sampled parameters and gradients of each step as raw numbers.
"""

from __future__ import annotations

import json
import sys
import zlib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np


class Recorder:
    """A recorder of one worker's parameters and gradients.

    Each step is appended to the worker's file at once, so a job that is killed keeps
    what it has recorded.

    Args:
        folder: the output folder, the same for all ranks. A file that an earlier job
            wrote for this rank is replaced.
        rank: the index of this worker, in [0, num_workers).
        num_workers: the number of workers n >= 1.
        num_entries: the number of entries, >= 1, to sample from each parameter, or None
            for all entries. The sample is the same in all steps and ranks.
    """

    def __init__(self, folder: str | Path, *, rank: int, num_workers: int, num_entries: int | None = 32) -> None:
        """Create the folder."""
        if not 0 <= rank < num_workers:
            raise ValueError(f"rank = {rank}; it must be in [0, num_workers = {num_workers})")
        if num_entries is not None and num_entries < 1:
            raise ValueError(f"num_entries = {num_entries}; it must be at least 1, or None for all")
        self._path = Path(folder).expanduser() / f"rank{rank}.rec"
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._num_entries = num_entries
        self._header: dict[str, Any] = {"format": 1, "rank": int(rank), "num_workers": int(num_workers)}

    def record(self, params: Any, grads: Any = None) -> None:
        """Append the parameters before a step, and the gradients for that step.

        Args:
            params: PyTorch's named tensors, or a tree of arrays. Frozen tensors are
                left out.
            grads: the gradients that the optimiser receives, with the same names as
                `params`. Default the `.grad` of each parameter. A gradient that is None
                counts as zeros.
        """
        views = dict(_flatten(params))
        if grads is None:
            views = {name: leaf for name, leaf in views.items() if getattr(leaf, "requires_grad", False)}
        if not views:
            raise ValueError("no tensor in params requires a gradient; for other arrays, pass grads, too")
        named_grads = {name: leaf.grad for name, leaf in views.items()} if grads is None else dict(_flatten(grads))
        if "entries" not in self._header:
            self._begin(views)

        entries = self._header["entries"]
        if views.keys() != entries.keys() or named_grads.keys() - entries.keys():
            raise ValueError(f"params and grads must have the names of the first step: {', '.join(entries)}")
        samples = [_take(views[name], places) for name, places in entries.items()]
        for (name, places), view in zip(entries.items(), list(samples), strict=True):
            samples.append(np.zeros_like(view) if named_grads.get(name) is None else _take(named_grads[name], places))
        with self._path.open("ab") as file:
            file.write(np.concatenate(samples).astype(self._header["dtype"]).tobytes())

    def _begin(self, views: dict[str, Any]) -> None:
        def choose(name: str, size: int) -> list[int] | None:
            if self._num_entries is None or size <= self._num_entries:
                return None
            random = np.random.default_rng(zlib.crc32(name.encode()))
            return sorted(random.choice(size, self._num_entries, replace=False).tolist())

        shapes = {name: list(leaf.shape) for name, leaf in views.items()}
        self._header |= {
            "dtype": "<f8" if any("float64" in str(leaf.dtype) for leaf in views.values()) else "<f4",
            "shapes": shapes,
            "entries": {name: choose(name, int(np.prod(shape))) for name, shape in shapes.items()},
        }
        self._path.write_bytes(json.dumps(self._header).encode() + b"\n")


def _flatten(tree: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    if hasattr(tree, "shape"):
        yield path or "params", tree
        return
    if not isinstance(tree, Iterable):  # None, or a node of JAX, such as a dataclass
        leaves = [] if tree is None else sys.modules["jax"].tree.leaves_with_path(tree)
        yield from ((path + "".join(map(str, keys)), leaf) for keys, leaf in leaves)
        return
    parts = list(tree.items() if isinstance(tree, Mapping) else tree)
    is_named = isinstance(tree, Mapping) or all(isinstance(part, tuple) and type(part[0]) is str for part in parts)
    for name, part in parts if is_named else enumerate(parts):
        yield from _flatten(part, f"{path}/{name}" if path else str(name))


def _take(leaf: Any, places: list[int] | None) -> np.ndarray:
    """Return the entries at `places`. Only these entries leave the accelerator."""
    is_torch = hasattr(leaf, "detach")
    flat = (leaf.detach() if is_torch else leaf).reshape(-1)
    sample = flat if places is None else flat[np.array(places)]
    return np.asarray(sample.cpu().double().numpy() if is_torch else sample, np.float64)
