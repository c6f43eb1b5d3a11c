"""Run `elastic-jax` in this process, and test files as scripts in others."""

import os
from pathlib import Path

import pytest

from elastic_jax import cli


def exit_status(*argv: object) -> int:
    """Run a command with these arguments and return its exit status."""
    with pytest.raises(SystemExit) as stopped:
        cli.main([str(each) for each in argv])
    return int(stopped.value.code or 0)


def with_test_modules() -> dict[str, str]:
    """Return the environment for a process that imports the modules of this folder."""
    folders = (os.environ.get("PYTHONPATH"), str(Path(__file__).parent))
    return os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, folders))}
