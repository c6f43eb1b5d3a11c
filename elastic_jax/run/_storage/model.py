"""The trained model of a run folder, which any machine can read without the algorithm."""

import io
import zipfile
from functools import partial
from pathlib import Path
from urllib.parse import unquote

import jax
import numpy as np

from elastic_jax import devices
from elastic_jax._core import arguments
from elastic_jax.base import Params
from elastic_jax.run._start import is_function
from elastic_jax.run._storage import run_folder
from elastic_jax.run._storage.checkpointing import leaves_by_path

FILE = "params.npz"


def save(folder: Path | None, params: Params) -> None:
    """Write the parameters, one leaf at a time.

    Processes that do not write must call this function with `folder=None`.
    """
    leaves = ((name, np.asarray(devices.gather(leaf))) for name, leaf in leaves_by_path({"params": params}).items())
    if folder is None:
        for _ in leaves:  # all processes take part in gathering
            pass
        return

    draft = folder / f"{FILE}.tmp"
    with zipfile.ZipFile(draft, "w") as archive:
        for name, leaf in leaves:
            file = io.BytesIO()
            np.save(file, leaf.astype(np.float32) if leaf.itemsize < 4 else leaf)  # no bfloat16 in .npy
            archive.writestr(f"{name}.npy", file.getbuffer())
    draft.replace(folder / FILE)


def load_params(folder: Path | str, like: Params = None, *, seed: int = 0) -> Params:
    """Load the trained model of a finished run, wherever it was trained.

    The result is the run's `Result.model_params`, as NumPy arrays [...].

    Args:
        folder: a run folder.
        like: a tree with the model's structure, shapes and dtypes, or `problem.init`.
            With None, the result consists of nested dicts, as in flax linen.
        seed: the seed to load, in [0, S) for a run with S seeds.

    Raises:
        ValueError: the folder does not have a trained model, or `like` does not match
            the model.
    """
    path = arguments.folder("folder", folder)
    record = run_folder.read_run_record(path)
    if record is None or not zipfile.is_zipfile(path / FILE):
        raise ValueError(
            f"{path} has no intact {FILE}; a run writes it at its end, or if it is started again after that"
        )

    num_seeds = record.get("seeds")
    seed = arguments.integer("seed", seed, low=0, high=(num_seeds or 1) - 1)
    with np.load(path / FILE) as file:
        leaves = {name: np.array(leaf[seed]) if num_seeds else leaf for name, leaf in file.items()}
    if like is None:
        from flax.traverse_util import unflatten_dict  # slow to import

        return unflatten_dict({tuple(map(unquote, name.split("."))): leaf for name, leaf in leaves.items()})["params"]

    like = jax.eval_shape(partial(like), jax.random.key(0)) if is_function(like) else like
    wanted = leaves_by_path({"params": like})
    for name in leaves | wanted:
        stored_shape, wanted_shape = (
            np.shape(arrays[name]) if name in arrays else "missing" for arrays in (leaves, wanted)
        )
        if stored_shape != wanted_shape:
            raise ValueError(f"like is another model: {name} is {wanted_shape} in it, and {stored_shape} in {path}")
    cast = [leaves[name].astype(getattr(leaf, "dtype", leaves[name].dtype)) for name, leaf in wanted.items()]
    return jax.tree.unflatten(jax.tree.structure(like), cast)
