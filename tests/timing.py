"""A pytest plugin that prints the processor minutes of each folder of tests, and stores those of each test."""

import csv
import os
from collections import Counter
from pathlib import Path

import pytest

DURATIONS = Path(__file__).with_name("durations")
"""One file for each folder: its test functions, the longest first."""


def pytest_addoption(parser):
    parser.addoption("--store-durations", action="store_true", help="rewrite the files of these folders in durations/")


def pytest_configure(config):
    config.pluginmanager.register(Timing())


class Timing:
    """The hooks. With several processes, workers time the tests, and the first process adds up."""

    def __init__(self):
        """Start counting."""
        self.seconds = Counter()
        """{(folder, test function): the processor seconds of all its cases}."""
        self.num_cases = Counter()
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
        folder, _, function = report.nodeid.partition("[")[0].removeprefix("tests/").partition("/")
        self.seconds[folder, function] += getattr(report, "processor_seconds", 0)  # a crash has none
        self.num_cases[folder, function] += report.when == "setup"

    def pytest_terminal_summary(self, terminalreporter, config):
        of_folders = Counter()
        for (folder, _), seconds in self.seconds.items():
            of_folders[folder] += seconds
        if of_folders:
            minutes = [f"{folder} {seconds / 60:.1f}" for folder, seconds in of_folders.most_common()]
            terminalreporter.line(f"processor minutes: {of_folders.total() / 60:.1f} ({', '.join(minutes)})")
        for folder in of_folders if config.option.store_durations else ():
            self._store(folder)

    def _store(self, folder):
        DURATIONS.mkdir(exist_ok=True)
        with (DURATIONS / f"{folder}.csv").open("w", encoding="utf-8", newline="") as file:
            writer = csv.writer(file, lineterminator="\n")
            writer.writerow(["processor seconds", "cases", "test"])
            for test, seconds in self.seconds.most_common():
                if test[0] == folder:
                    writer.writerow([f"{seconds:.1f}", self.num_cases[test], test[1]])


def _processor_seconds():
    """Return those of this process, and of its children that have ended."""
    return sum(os.times()[:4])
