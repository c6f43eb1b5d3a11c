"""Run the command line as `python -m elastic_jax.cli`.

Use this form if `elastic-jax` is not on the path.
"""

import sys
from pathlib import Path

from elastic_jax.cli import PACKAGES, start

if __name__ == "__main__":
    if Path(sys.path[0]) == Path.cwd() != PACKAGES:  # a user's package `proofs_check` must not hide the library's
        sys.path.append(sys.path.pop(0))
    start()
