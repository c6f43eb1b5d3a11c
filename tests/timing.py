"""A pytest plugin that prints the processor minutes of each folder of tests."""

import os
from collections import Counter
from pathlib import Path

import pytest


def pytest_configure(config):
    config.pluginmanager.register(Timing())


class Timing:
    """The hooks. With several processes, workers time the tests, and the first process adds up."""

    def __init__(self):
        """Start counting."""
        self.of_folders = Counter()
        self.counted = _processor_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report, before = (yield), self.counted
        self.counted = _processor_seconds()
        report.processor_seconds = self.counted - before
        return report

    def pytest_collection_finish(self):
        self.counted = _processor_seconds()

    def pytest_runtest_logreport(self, report):
        folder = Path(report.fspath).parts[1:2]
        self.of_folders["".join(folder)] += getattr(report, "processor_seconds", 0)  # a crash has none

    def pytest_terminal_summary(self, terminalreporter):
        if self.of_folders:
            minutes = [f"{folder} {seconds / 60:.1f}" for folder, seconds in self.of_folders.most_common()]
            terminalreporter.line(f"processor minutes: {self.of_folders.total() / 60:.1f} ({', '.join(minutes)})")


def _processor_seconds():
    """Return those of this process, and of its children that have ended."""
    return sum(os.times()[:4])
