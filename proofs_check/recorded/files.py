"""Read a recorded run from a file, and report arrays that are inconsistent with each other.

A run has T steps, in each of which k of n workers send an update. Parameters are a vector of d numbers; if they have
more axes, these are flattened.
"""

import difflib
import zipfile
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from elastic_jax._io import files


class RecordedArrays(NamedTuple):
    """The arrays of a run. Missing arrays are None. Float arrays keep their dtype until they are used."""

    params: np.ndarray
    """[T + 1, d], parameter units. x_0, ..., x_T: the parameters on the server, or the mean of all workers."""
    weights: np.ndarray
    """[T, k]. Weight of each update in x; 1/k if the file does not have it."""
    workers: np.ndarray
    """int[T, k], in [0, n). Worker that sent each update; 0, ..., k - 1 if the file does not have it."""
    views: np.ndarray | None = None
    """[T, k, d], parameter units. Parameters at which each worker computed its gradient."""
    updates: np.ndarray | None = None
    """[T, k, d], parameter units. Update from each gradient: -α g for plain SGD."""
    grads: np.ndarray | None = None
    """[T, k, d], gradient units. If `updates` is missing, it is -`step_size` · `grads`."""
    staleness: np.ndarray | None = None
    """int[T, k], steps. Age of each view, as reported by the recorded program."""
    step_size: np.ndarray | None = None
    """[T], parameter / gradient units. α."""
    memories: np.ndarray | None = None
    """[T + 1, n, d], parameter units. Error-feedback memories before each step, and after the last."""
    mixing: np.ndarray | None = None
    """[T, n, n]. Matrix by which workers mix their parameters in each step."""
    contraction_factor: float | None = None
    """δ in (0, 1]: the compressor loses at most a fraction 1 - δ of the squared norm of a message."""
    grad_second_moment: float | None = None
    """M², gradient units squared: no gradient is longer than M."""
    smoothness: np.ndarray | None = None
    """[T], gradient / parameter units. Largest curvature ‖∇²f(x_t)‖ that was measured; its maximum is taken as L."""
    values: np.ndarray | None = None
    """[T + 1]. f(x_t) on all training data. User-defined statements assume f* = 0."""
    slopes: np.ndarray | None = None
    """[T + 1, d], gradient units. ∇f(x_t) on all training data."""
    grad_variance: float | None = None
    """σ², gradient units squared; estimated from `grads` if the file does not have it."""
    strong_convexity: float | None = None
    """c, gradient / parameter units; 0 for a convex f."""
    optimum: np.ndarray | None = None
    """[d], parameter units. x*."""
    ignored: tuple[str, ...] = ()
    """Names of other arrays in the file, which are not used."""
    others: Mapping[str, np.ndarray] = MappingProxyType({})
    """The arrays named in `ignored`, which user-defined statements can read."""
    overlapped_writes: np.ndarray | None = None
    """int[T], in [0, staleness]. Number of writes that overlap the read of step t, in lock-free shared memory.

    The read contains all writes before t - staleness, arbitrary entries of this many
    further writes, and nothing else.
    """
    write_collided: np.ndarray | None = None
    """int[T], 0 or 1. 1 if another write was in progress during the write of step t, so that entries can be lost."""

    @property
    def num_steps(self) -> int:
        """The number of steps T."""
        return len(self.params) - 1


AXES = {
    "params": ("T + 1", "d"),
    "views": ("T", "k", "d"),
    "updates": ("T", "k", "d"),
    "grads": ("T", "k", "d"),
    "weights": ("T", "k"),
    "workers": ("T", "k"),
    "staleness": ("T", "k"),
    "step_size": ("T",),
    "memories": ("T + 1", "n", "d"),
    "mixing": ("T", "n", "n"),
    "contraction_factor": (),
    "grad_second_moment": (),
    "smoothness": ("T",),
    "values": ("T + 1",),
    "slopes": ("T + 1", "d"),
    "grad_variance": (),
    "strong_convexity": (),
    "optimum": ("d",),
    "overlapped_writes": ("T",),
    "write_collided": ("T",),
}
"""The axes of each array. Axes T, or T and k, can be omitted if all steps have the same values."""
WITHOUT_LOCKS = ("overlapped_writes", "write_collided")
"""Arrays of lock-free shared-memory runs. A stored run may have unrelated arrays with similar names."""
WHOLE = ("workers", "staleness", *WITHOUT_LOCKS)
"""Arrays that must have integer values."""


def load(path: str | Path) -> RecordedArrays:
    """Read a run that was saved by `numpy.savez`.

    Args:
        path: the file, with arrays named like the fields of `RecordedArrays`; `params` is required.

    Raises:
        FileNotFoundError: if the file does not exist.
        ValueError: if it was not written by `numpy.savez`, or if an array does not fit the others; the message has its
            name and both shapes.
    """
    path = files.expand_path(path)
    try:
        # np.load(path) would leave a broken file open
        with path.open("rb") as file:
            saved = np.load(file, allow_pickle=False)
            if not isinstance(saved, np.lib.npyio.NpzFile):
                raise ValueError(f"{path} has a single array; save a run with numpy.savez(file, params=..., ...)")
            arrays = {name: _read_array(saved, name, path) for name in saved.files}
    except (zipfile.BadZipFile, EOFError) as error:
        raise ValueError(f"{path} is not a complete file of numpy.savez: {error}") from error
    return of_arrays(arrays, name=str(path))


def _read_array(saved: Any, name: str, path: Path) -> np.ndarray:
    try:
        return np.asarray(saved[name])
    except ValueError as error:
        raise ValueError(
            f"{name} in {path} cannot be read ({error}): it has dtype object, which numpy uses if steps have "
            "different shapes or are None; save numbers of the same shape for all steps"
        ) from error


def row_of(array: np.ndarray | None, t: Any) -> np.ndarray:
    """Return `array[t]` in float64. The array must not be None."""
    assert array is not None
    return array[t].astype(np.float64)


def of_arrays(arrays: dict[str, Any], *, name: str = "the run") -> RecordedArrays:
    """Make a `RecordedArrays` from arrays with the names of its fields.

    Raises:
        ValueError: if `params` is missing, a name is misspelt, or an array does not fit the others.
    """
    known = {key: np.asarray(value) for key, value in arrays.items() if key in AXES}
    others = tuple(sorted(arrays.keys() - AXES.keys()))
    for other in others:
        if matches := difflib.get_close_matches(other, AXES.keys() - {*known, *WITHOUT_LOCKS}, n=1, cutoff=0.8):
            raise ValueError(f"{name} has {other!r}; did you mean {matches[0]!r}?")
    if "params" not in known:
        raise ValueError(f"{name} does not have `params`, [T + 1, d]; it has {', '.join(sorted(arrays)) or 'nothing'}")
    for key, value in known.items():
        if value.dtype.kind not in "fiub" and not jnp.issubdtype(value.dtype, jnp.floating):  # such as bfloat16
            raise ValueError(f"{key} in {name} has dtype {value.dtype}; it must hold numbers")

    sizes = _infer_axis_sizes(known, name)
    shape = sizes["T"], sizes["k"]
    defaults = {"weights": np.broadcast_to(1 / shape[1], shape), "workers": np.broadcast_to(np.arange(shape[1]), shape)}
    fitted = {key: _fit_to_axes(key, value, sizes, name) for key, value in known.items()}
    other_arrays = {other: np.asarray(arrays[other]) for other in others}
    run = RecordedArrays(**{**defaults, **fitted}, ignored=others, others=other_arrays)
    _check_shared_memory(run, name)
    return run


def _check_shared_memory(run: RecordedArrays, name: str) -> None:
    """Raise a ValueError if the arrays that describe lock-free reads and writes are inconsistent with the others."""
    overlaps = run.overlapped_writes
    if overlaps is None:
        if run.write_collided is not None:
            raise ValueError(f"{name} has write_collided; it must have overlapped_writes, too")
        return
    if run.staleness is None:
        raise ValueError(f"{name} has overlapped_writes; it must have staleness, too, which says where they begin")
    if run.weights.shape[1] != 1 or run.memories is not None or run.mixing is not None:
        raise ValueError(
            f"{name} has overlapped_writes, which are for a shared memory; it must have one update in each step, which "
            "is what was written, and neither memories nor mixing"
        )

    ages = run.staleness[:, 0]
    ranges = [("staleness", ages, np.arange(run.num_steps), "t"), ("overlapped_writes", overlaps, ages, "staleness")]
    if run.write_collided is not None:
        ranges.append(("write_collided", run.write_collided, np.ones_like(overlaps), "true"))
    for key, values, limits, label in ranges:
        for t in np.flatnonzero((values < 0) | (values > limits))[:1]:
            raise ValueError(f"{key} in {name} is {values[t]} at t = {t}; it must be in [0, {label} = {limits[t]}]")


def _infer_axis_sizes(known: dict[str, np.ndarray], name: str) -> dict[str, int]:
    """Return {axis: size} for all axes. k and n are 1 if no array determines them."""
    params = known["params"]
    if params.ndim < 1 or len(params) < 2:
        raise ValueError(f"params in {name} has shape {params.shape}; it must be [T + 1, d] with x_0, ..., x_T, T >= 1")
    sizes = {"T": len(params) - 1, "T + 1": len(params), "d": int(np.prod(params.shape[1:], dtype=int)), "k": 1}
    vectors = [known[key] for key in ("updates", "grads", "views") if key in known]
    scalars = [known[key] for key in ("weights", "staleness", "workers") if key in known and known[key].ndim == 2]
    if vectors and vectors[0].shape[1:] != params.shape[1:]:
        sizes["k"] = vectors[0].shape[1] if vectors[0].ndim > 1 else 1
    elif scalars and not vectors:
        sizes["k"] = scalars[0].shape[1]
    if "mixing" in known and known["mixing"].ndim:
        return sizes | {"n": known["mixing"].shape[-1]}
    memories = known.get("memories")
    return sizes | {"n": sizes["k"] if memories is None or memories.ndim < 2 else memories.shape[1]}


def _fit_to_axes(key: str, value: np.ndarray, sizes: dict[str, int], name: str) -> Any:
    """Reshape or broadcast an array to its axes in `AXES`, or raise a ValueError that names it."""
    axes = AXES[key]
    shape = tuple(sizes[axis] for axis in axes)
    description = " x ".join(f"{axis} = {sizes[axis]}" for axis in axes) or "one number"
    shape_error = ValueError(f"{key} in {name} has shape {value.shape}; with these params it must be {description}")
    if not axes:
        if value.size != 1:
            raise shape_error
        return float(value.reshape(()))
    if "d" in axes:
        if value.size != np.prod(shape) or value.shape[:1] != shape[:1]:
            raise shape_error
        return value.reshape(shape)

    if key in WITHOUT_LOCKS and value.shape == (*shape, 1):  # with the axis k, like `staleness`
        value = value[:, 0]
    if value.ndim == 1 and axes == ("T", "k"):
        if shape[0] == shape[1] > 1:
            raise ValueError(f"{key} in {name} has one axis, which can be that of steps or of workers; save [T, k]")
        value = value[:, None] if len(value) == shape[0] else value
    try:
        fitted = np.broadcast_to(value, shape)
    except ValueError as error:
        raise shape_error from error

    if key not in WHOLE:
        return fitted
    if not np.array_equal(fitted, np.round(fitted.astype(np.float64))):
        raise ValueError(f"{key} in {name} must be whole numbers")
    return fitted.astype(np.int64)
