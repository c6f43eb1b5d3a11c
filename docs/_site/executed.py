"""Choose the folder for executed notebooks: a new one whenever the library, or a package that it needs, changes.

NOTEBOOKS=FOLDER keeps them in this folder, which several checkouts can share.
"""

from __future__ import annotations

import hashlib
import os
import platform
import shutil
import sys
from importlib import metadata
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCES = ("elastic_jax", "proofs_check", "experiments", "docs/experiments", "docs/_site/curves.py", "pyproject.toml")
NUM_KEPT = 4
"""Number of versions whose notebooks are kept; a version takes a few megabytes."""


def folder() -> Path:
    """Return the folder for the current content, after deleting those that have not been used for longest."""
    parent = Path(os.environ.get("NOTEBOOKS") or ROOT / "site/notebooks")
    current = parent / content(ROOT)
    current.mkdir(parents=True, exist_ok=True)
    os.utime(current)
    for old in sorted(parent.iterdir(), key=lambda path: path.stat().st_mtime)[:-NUM_KEPT]:
        shutil.rmtree(old, ignore_errors=True)
    return current


def content(root: Path) -> str:
    """Return a digest of the sources below `root`, the installed packages and the settings of JAX."""
    digest = hashlib.sha256()
    files = [file for name in SOURCES for file in (root / name, *(root / name).rglob("*")) if file.is_file()]
    for file in sorted(file for file in files if file.suffix != ".pyc"):
        digest.update(f"{file.relative_to(root)} {hashlib.sha256(file.read_bytes()).hexdigest()}\n".encode())
    packages = sorted(f"{each.name} {each.version}" for each in metadata.distributions())
    settings = sorted(
        f"{name}={value}" for name, value in os.environ.items() if name.startswith(("XLA_", "JAX_ENABLE"))
    )
    digest.update(repr((sys.version, platform.machine(), packages, settings)).encode())
    return digest.hexdigest()[:16]
