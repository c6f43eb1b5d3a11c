"""Let a stored run on a prepared table continue without the intercept that new runs get."""

import warnings
from collections.abc import Iterable
from pathlib import Path

from elastic_jax._io import assignments
from elastic_jax.run._storage import run_folder


def began_without(folders: Iterable[Path]) -> bool:
    """Return whether a run in these folders began without an intercept by default; if so, warn."""
    for folder in folders:
        record = run_folder.read_run_record(folder) or {}
        flags = record.get("config") or {}
        is_chosen = any(assignments.split(text)[0] == "intercept" for text in flags.get("problem_set", ()))
        # Every command measures the objective, whereas a variant may hide the call that made its oracle.
        call = record.get("asked", {}).get("measures", {}).get("objective", {}).get("problem", {})
        if flags.get("prepare") and not is_chosen and not call.get("intercept"):
            warnings.warn(
                f"{folder} was begun by an earlier version, and continues by its old rule, intercept=False, which can "
                "end worse than a constant; for a model with an intercept, give another --run-dir",
                stacklevel=1,
            )
            return True
    return False
