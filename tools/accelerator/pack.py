"""Pack what the queue needs on a machine that has JAX and its usual companions, but no network.

    python -m tools.accelerator.pack [--data fashion_mnist]

fills the folder .pack, where the queue looks for it, and writes dist/elastic_jax_pack.tar, which holds that folder and
the tracked files. On the machine: tar xf elastic_jax_pack.tar && make accelerator OUT=folder
"""

import argparse
import gzip
import os
import shutil
import subprocess
import sys
import tarfile
from importlib import metadata
from pathlib import Path

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / ".pack"
MISSING = ("tyro", "docstring-parser", "typeguard", "pylatexenc")
"""The packages that are missing from images for deep learning. All are pure Python."""
SIMULATORS = FOLDER / "simulators"
SIMULATOR_WHEELS = (
    "fedjax==0.0.17 dm-haiku==0.0.17 jmp==0.0.4 "
    "pfl==0.6.0 dp-accounting==0.5.1 prv-accountant==0.2.0 dm-tree==0.1.10 multiprocess==0.70.19 dill==0.4.1"
)
"""FedJAX and pfl-research, with what they need beyond such an image."""
TARGET = "--only-binary=:all: --python-version 3.12 --platform manylinux_2_28_x86_64"
"""The machine for which these are packed; the rest of the pack suits any."""
MAX_BYTES = 64 * 2**20


def main() -> None:
    """Write the pack; exit with an error if it is larger than `MAX_BYTES`."""
    from elastic_jax._reports import provenance
    from elastic_jax.data import fetch, idx

    parser = argparse.ArgumentParser(prog="python -m tools.accelerator.pack", description=main.__doc__)
    parser.add_argument("--data", choices=tuple(idx.FOLDERS), default="mnist", help="the data set to pack")
    name = parser.parse_args().data

    shutil.rmtree(FOLDER, ignore_errors=True)
    requirements = [f"{package}=={metadata.version(package)}" for package in MISSING]
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile"]
    subprocess.run([*install, "--target", FOLDER / "site", *requirements], check=True)
    subprocess.run([*install, "--target", SIMULATORS, *TARGET.split(), *SIMULATOR_WHEELS.split()], check=True)
    for unused in (SIMULATORS / "build", *SIMULATORS.glob("*/tests")):
        shutil.rmtree(unused)
    (FOLDER / "data" / name).mkdir(parents=True)
    for path in fetch(name).glob("*-ubyte*"):
        content = path.read_bytes() if path.suffix == ".gz" else gzip.compress(path.read_bytes(), 6, mtime=0)
        (FOLDER / "data" / name / f"{path.stem}.gz").write_bytes(content)
    (FOLDER / "commit").write_text(provenance.commit(), encoding="utf-8")

    tracked = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, encoding="utf-8").split("\0")[:-1]
    files = [*(ROOT / file for file in tracked), *filter(Path.is_file, FOLDER.rglob("*"))]
    target = ROOT / "dist" / "elastic_jax_pack.tar"
    target.parent.mkdir(exist_ok=True)
    with tarfile.open(target, "w", format=tarfile.GNU_FORMAT) as archive:
        for file in files:
            archive.add(file, file.relative_to(ROOT))
    size = target.stat().st_size
    print(f"{target}: {size / 2**20:.1f} MiB")
    if size > MAX_BYTES:
        sys.exit(f"the pack is too large; it must have at most {MAX_BYTES / 2**20:.0f} MiB")


def environment() -> dict[str, str]:
    """Return the variables with which a process finds this library, and what is packed."""
    paths = [str(ROOT), os.environ.get("PYTHONPATH"), str(FOLDER / "site")]
    variables = {"PYTHONPATH": os.pathsep.join(filter(None, paths))}
    if FOLDER.exists():
        variables["ELASTIC_JAX_DATA"] = str(FOLDER / "data")
        variables["ELASTIC_JAX_COMMIT"] = (FOLDER / "commit").read_text(encoding="utf-8")
    return variables


if __name__ == "__main__":
    main()
