"""Merge the archives of `make accelerator` into docs/measurements, and write the manual's tables from what is stored.

    python -m tools.accelerator.store [ARCHIVE ...]

A job replaces its earlier lines for the same kind of device. A job that crashed is left out, so it is due again.
"""

import argparse
import csv
from collections.abc import Sequence
from pathlib import Path

from tools.accelerator import archive, pack, tables

FILE = Path("docs/measurements/accelerator.csv")
PAGE = Path("docs/benchmarks.md")
COLUMNS = ("job", "case", "value", "unit", "limit", "note", "job seconds", "device", "versions", "commit")
KEPT = {"answer.json": ".json", "figure.png": ".png"}
"""{file of an experiment: the suffix under which it is stored}."""


def read(root: Path = pack.ROOT) -> list[dict[str, str]]:
    """Return the stored lines."""
    if not (root / FILE).exists():
        return []
    with (root / FILE).open(encoding="utf-8", newline="") as file:
        return list(csv.DictReader(file))


def stored_jobs(device: str) -> set[str]:
    """Return the names of the jobs that have a result on this kind of device."""
    return {line["job"] for line in read() if line["device"] == device}


def merge(path: Path, root: Path = pack.ROOT) -> None:
    """Store the complete jobs of an archive.

    Raises:
        ValueError: the archive is from a rehearsal.
    """
    records, files = archive.read(path)
    if any(record["platform"] == "cpu" or record["size"] != "full" for record in records.values()):
        raise ValueError(f"{path} is from a rehearsal; only the results of an accelerator are stored")
    lines = read(root)
    for name, record in records.items():
        if not archive.is_complete(record):
            print(f"left out, since it failed: {name}")
            continue
        lines = [line for line in lines if (line["job"], line["device"]) != (name, record["device"])]
        versions = ", ".join(f"{package} {version}" for package, version in record["versions"].items())
        origin = [record["seconds"], record["device"], versions, record["commit"]]
        for finding in record["findings"]:
            if finding["value"] is not None or finding["note"]:
                value = None if finding["value"] is None else f"{finding['value']:.5g}"
                limit = None if finding["limit"] is None else f"{finding['limit']:.5g}"
                cells = [name, finding["case"], value, finding["unit"], limit, finding["note"], *origin]
                lines.append(dict(zip(COLUMNS, cells, strict=True)))
        for kept, suffix in KEPT.items():
            if content := files.get(archive.folder_of(name) + kept):
                (root / FILE).with_name(archive.folder_of(name).strip("/") + suffix).write_bytes(content)

    with (root / FILE).open("w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, COLUMNS, lineterminator="\n")
        writer.writeheader()
        writer.writerows(sorted(lines, key=lambda line: (line["device"], line["job"])))


def page(root: Path = pack.ROOT) -> str:
    """Return the page of benchmarks, with the tables of the stored lines."""
    return tables.fill((root / PAGE).read_text(encoding="utf-8"), read(root))


def main(argv: Sequence[str] | None = None) -> None:
    """Merge the archives, and rewrite the tables."""
    parser = argparse.ArgumentParser(prog="python -m tools.accelerator.store", description=main.__doc__)
    parser.add_argument("archives", nargs="*", type=Path, metavar="ARCHIVE")
    for path in parser.parse_args(argv).archives:
        try:
            merge(path)
        except (ValueError, FileNotFoundError) as error:
            parser.error(str(error))
    (pack.ROOT / PAGE).write_text(page(), encoding="utf-8")


if __name__ == "__main__":
    main()
