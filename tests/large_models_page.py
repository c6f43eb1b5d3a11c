"""The script and the table on large models in docs/devices.md."""

import os
import re
import subprocess
import sys
from pathlib import Path

PAGE = (Path(__file__).parents[1] / "docs/devices.md").read_text(encoding="utf-8")
SCRIPT = (Path(__file__).parents[1] / "docs/examples/diloco.py").read_text(encoding="utf-8")
ROWS = re.findall(r"^\| `(--size .*?)` \|.*?\| (.*) \|$", PAGE, re.MULTILINE)


def printed(flags):
    # the level is that of the machine code, which does not change the buffers
    own = os.environ | {"JAX_PLATFORMS": "cpu", "XLA_FLAGS": "--xla_backend_optimization_level=0"}
    command = [sys.executable, "-W", "error::UserWarning", "-c", SCRIPT, *flags.split()]
    return subprocess.run(command, env=own, stdout=subprocess.PIPE, text=True, check=True).stdout
