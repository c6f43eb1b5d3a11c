"""Check an accelerator: compare its results with the CPU's, replay a run, and measure steps, memory and estimates."""

import argparse
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from elastic_jax._io import texts
from tools.accelerator import parts
from tools.accelerator.findings import Finding
from tools.accelerator.report import NO_ACCELERATOR, Report, format_value

MINUTES = 9.0
SECONDS_TO_END = 20.0
"""Reserve for processes that take long to end."""


def main() -> int:
    """Measure everything; return 0 if all was measured and is within its limits, else 1."""
    parser = argparse.ArgumentParser(prog="python -m tools.accelerator", description=__doc__)
    parser.add_argument("folder", type=Path, help="where accelerator.json and accelerator.md are written")
    parser.add_argument(
        "--minutes", type=float, default=MINUTES, help="time limit for everything (default: %(default)g)"
    )
    flags = parser.parse_args()
    if not flags.minutes >= 1:
        parser.error(f"--minutes is {flags.minutes:g}; it must be at least 1")
    report = Report(flags.folder)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the running part is killed
    measure(report, parts.PARTS, 60 * flags.minutes - SECONDS_TO_END)
    misses = report.misses
    print(f"\n{len(misses)} beyond their limits or failed" if misses else "\nEverything is within its limits.")
    for miss in misses:
        print(f"  {texts.visible(miss)}")
    print(*report.files, sep="\n")
    return int(bool(misses))


def measure(report: Report, chosen: Sequence[parts.Part], seconds: float) -> None:
    """Run all parts. The first one describes the device; if it fails, the others are skipped.

    The time left is shared by weight, so a part that ends early leaves its time to the later ones.
    """
    end = time.monotonic() + seconds
    size = platform = "unknown"
    for number, part in enumerate(chosen):
        limit = (end - time.monotonic()) * part.weight / sum(remaining.weight for remaining in chosen[number:])
        print(f"\n{part.name} (at most {limit:.0f} s)", flush=True)
        with closing(part.findings(size, platform, limit)) as part_findings:
            for finding in part_findings:
                report.add(part.name, finding)
                _show(finding)
                if finding.details and "platform" in finding.details:
                    platform = finding.details["platform"]
                    size = "small" if platform == "cpu" else "full"
                    report.about = {**finding.details, "size": size}
        if not number and platform == "cpu":
            print(NO_ACCELERATOR, flush=True)
        if platform == "unknown":
            print("JAX does not start here, so nothing else is measured.")
            break
    report.is_complete = platform != "unknown"
    report.write()


def _show(finding: Finding) -> None:
    verdict = {True: "ok  ", False: "NO  ", None: "    "}[finding.is_met]
    limit = "" if finding.limit is None else f"limit {finding.limit:.3g}"
    result = ", ".join(filter(None, (format_value(finding), limit, finding.note)))
    print(texts.visible(f"  {verdict}{finding.case}: {result}"), flush=True)


if __name__ == "__main__":
    sys.exit(main())
