"""A pytest plugin that orders and measures the tests, and sets the marks `slow`, `ci` and `full`.

Each test function has the same budget of seconds in `make test`, and a larger one in `.ci/run`. If its cases take
longer, every second one is run, or every fourth, and so on; none if a single case is too long. A function that has not
been measured is quick.
"""

import math
import os
import re
import time
from collections import Counter, defaultdict
from pathlib import Path

import pytest

HOME = Path(__file__).parent
STORED = HOME / "seconds.txt"
"""A line for each test function: the mean seconds of a case, and its name."""
QUICK, IN_CI = 0.2, 1.5
"""Seconds for a test function in `make test`, and in `.ci/run`."""
APART = {"ci_only", "full", "optimized", "proofs", "realdata", "smoke"}
"""Marks of the tests that other commands run, which are slow without a measurement."""


def function_of(nodeid):
    """Return "test_file.py::test_name", without the folder, so that a file keeps its seconds when it moves."""
    path, *names = nodeid.partition("[")[0].split("::")
    return "::".join([Path(path).name, *names])


def group_of(item):
    """Return what the tests of a file have in common if they share the parameter named by `grouped_by`; else None."""
    mark = item.get_closest_marker("grouped_by")
    value = mark and hasattr(item, "callspec") and item.callspec.params.get(mark.args[0])
    return (item.path, value) if value else None


def read(path):
    """Return {function: seconds of a case}."""
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    return {function: float(seconds) for seconds, function in map(str.split, lines)}


def within(budget, seconds, num_cases):
    """Return the places of the cases that fit. Strides are powers of two, so that functions choose the same cases."""
    if seconds > budget:
        return range(0)
    stride = 1
    while math.ceil(num_cases / stride) * seconds > budget:
        stride *= 2
    return range(0, num_cases, stride)


def covering(cases, always=()):
    """Return the places of a few cases, each a set of values, that have all values about equally often."""
    chosen, used = set(always), Counter(value for place in always for value in cases[place])
    while wanted := [place for place, case in enumerate(cases) if not case <= used.keys()]:
        best = min(wanted, key=lambda place: sorted(used[value] for value in cases[place]))
        chosen.add(best)
        used.update(cases[best])
    return chosen


def names_in(path):
    """Return the names of a file's test functions, without importing it."""
    return set(re.findall(r"^ *def (test_\w+)", path.read_text(encoding="utf-8"), re.MULTILINE))


def pytest_addoption(parser):
    parser.addoption("--quick", action="store_true", help="leave out the slow tests, and files that have no others")
    parser.addoption("--full", action="store_true", help="also run the whole products of variants and arguments")
    parser.addoption("--measure", action="store_true", help="store the seconds; with --quick, only longer ones")


def pytest_configure(config):
    config.pluginmanager.register(Timing(config))


class Timing:
    """The hooks. With several processes, workers select and time the tests, and the first process adds up."""

    def __init__(self, config):
        """Read the stored measurement."""
        self.options, self.stored = config.option, read(STORED)
        self.of_fixtures, self.of_groups, self.of_cases, self.of_folders = {}, {}, defaultdict(Counter), Counter()
        self.counted = _processor_seconds()

    def pytest_ignore_collect(self, collection_path):
        if not (self.options.quick and collection_path.match("test_*.py")):
            return None
        prefix = f"{collection_path.name}::"
        known = {name: seconds for name, seconds in self.stored.items() if name.startswith(prefix)}
        is_known = names_in(collection_path) <= {name.rpartition("::")[2] for name in known}
        is_wanted = "mark.quick" in collection_path.read_text(encoding="utf-8")
        return (is_known and not is_wanted and all(seconds > QUICK for seconds in known.values())) or None

    @pytest.hookimpl(tryfirst=True)  # before -m selects by marks
    def pytest_collection_modifyitems(self, config, items):
        _move_groups_together(items)
        _mark_products(items)
        functions = defaultdict(list)
        for item in items:
            if _is_apart(item):
                item.add_marker("slow")
            else:
                functions[function_of(item.nodeid)].append(item)
        for function, cases in functions.items():
            quick, in_ci = (within(budget, self.stored.get(function, 0), len(cases)) for budget in (QUICK, IN_CI))
            for place, item in enumerate(cases):
                if place not in quick and not item.get_closest_marker("quick"):
                    item.add_marker("slow")
                if place in in_ci:
                    item.add_marker("ci")
        unwanted = ["slow"] * self.options.quick + ["full"] * (not self.options.full)
        left_out = {item for item in items if any(map(item.get_closest_marker, unwanted))}
        config.hook.pytest_deselected(items=list(left_out))
        items[:] = [item for item in items if item not in left_out]

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        started_at = time.perf_counter()
        value = yield
        self.of_fixtures[fixturedef.argname] = time.perf_counter() - started_at
        return value

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item, call):
        report, before = (yield), self.counted
        self.counted = _processor_seconds()
        report.processor_seconds = self.counted - before
        # Any test may be the first that needs a shared fixture. The end of a file is not the work of its last test.
        of_fixtures = sum(self.of_fixtures.get(name, 0) for name in item.fixturenames)
        seconds = {"setup": of_fixtures, "call": call.duration}.get(call.when)
        if call.when == "call" and not _is_apart(item) and (group := group_of(item)):  # it may reuse earlier work
            seconds = self.of_groups[group] = max(seconds, self.of_groups.get(group, 0))
        report.seconds = None if _is_apart(item) else seconds
        return report

    def pytest_collection_finish(self):
        self.counted = _processor_seconds()

    def pytest_runtest_logreport(self, report):
        folder = Path(report.fspath).parts[1:2]
        self.of_folders["".join(folder)] += getattr(report, "processor_seconds", 0)  # a crash has none
        if getattr(report, "seconds", None) is not None:
            self.of_cases[function_of(report.nodeid)][report.nodeid] += report.seconds

    def pytest_terminal_summary(self, terminalreporter):
        if self.of_folders:
            minutes = [f"{folder} {seconds / 60:.1f}" for folder, seconds in self.of_folders.most_common()]
            terminalreporter.line(f"processor minutes: {self.of_folders.total() / 60:.1f} ({', '.join(minutes)})")

    def pytest_sessionfinish(self, session):
        if not self.options.measure or hasattr(session.config, "workerinput"):
            return
        for function, cases in self.of_cases.items():
            # the quick tests also pay for programs that slow ones would have compiled
            least = self.stored.get(function, 0) * self.options.quick
            self.stored[function] = max(least, cases.total() / len(cases))
        present = {(path.name, name) for path in HOME.rglob("test_*.py") for name in names_in(path)}
        kept = [name for name in sorted(self.stored) if (name.split("::")[0], name.split("::")[-1]) in present]
        STORED.write_text("".join(f"{self.stored[name]:.4f} {name}\n" for name in kept), encoding="utf-8")


def _move_groups_together(items):
    first, places = {}, {}
    for place, item in enumerate(items):
        places[item] = first.setdefault(group_of(item) or item, place)
    items.sort(key=places.__getitem__)


def _mark_products(items):
    products = defaultdict(list)
    for item in items:
        if item.get_closest_marker("each_value_once"):
            products[function_of(item.nodeid)].append(item)
    for cases in products.values():
        values = [{(name, repr(value)) for name, value in item.callspec.params.items()} for item in cases]
        chosen = covering(values, [place for place, item in enumerate(cases) if item.get_closest_marker("ci")])
        for place in set(range(len(cases))) - chosen:
            cases[place].add_marker("full")


def _is_apart(item):
    return any(mark.name in APART for mark in item.iter_markers())


def _processor_seconds():
    """Return those of this process, and of its children that have ended."""
    return sum(os.times()[:4])
