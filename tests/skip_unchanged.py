"""Skip tests that have passed with the same content: `SKIP_UNCHANGED=folder pytest`. Add ALL=1 to run them anyway.

The content of a test is everything it can reach (see `reach.py`), the values of its parameters, installed packages, the
processor, and JAX's environment variables. The folder holds an empty file for each content that has passed.
"""

import functools
import json
import os
import platform
import subprocess
import sys
import tomllib
from collections import defaultdict
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from types import MappingProxyType, ModuleType

import numpy as np
import pytest
import reach

MOST_RECORDS = 50_000
"""Maximum number of records; the most recently used ones are kept. The whole suite needs a fifth of them."""
NOT_ABOUT_RESULTS = ("JAX_COMPILATION_CACHE_DIR", "JAX_PERSISTENT_CACHE")


def surroundings(config):
    """Return a digest of what all tests share: packages, processor, environment, and pytest settings."""
    packages = {path.name for folder in sys.path for path in Path(folder).glob("*.dist-info")}
    cpuinfo = Path("/proc/cpuinfo")
    lines = cpuinfo.read_text().splitlines() if cpuinfo.exists() else [platform.processor()]
    processor = sorted({line for line in lines if line.startswith(("flags", "Features", "model name"))} or lines)
    accelerators = sorted(path.name for name in ("nvidia[0-9]*", "accel*", "kfd") for path in Path("/dev").glob(name))
    environment = sorted(
        (name, value)
        for name, value in os.environ.items()
        if name.startswith(("JAX_", "XLA_", "CUDA_", "ELASTIC_JAX_")) and not name.startswith(NOT_ABOUT_RESULTS)
    )
    settings = tomllib.loads(config.inipath.read_text())["tool"]["pytest"], config.option.pythonwarnings
    return reach.digest(
        *(sys.version, sys.flags.optimize, sorted(packages)),
        *(platform.machine(), processor, os.cpu_count(), accelerators, environment, settings),
        *(reach.files_digest(Path(module.__file__)) for module in (reach, sys.modules[__name__])),
    )


class Contents:
    """Digests of tests."""

    def __init__(self, config, source):
        """Compute the digest that all tests share."""
        self.source, self.of_all, self.values = source, surroundings(config), {}
        self.of_conftests = set()  # without fixtures, which count for the tests that use them
        for name, module in source.modules.items():
            if name.rpartition(".")[2] == "conftest":
                hooks = [place for each in module.places if each.startswith("pytest_") for place in module.places[each]]
                self.of_conftests.update((name, place) for place in ("import", *hooks))

    def of(self, item):
        """Return the digest of a test, or None if it cannot be determined."""
        module = item.module.__name__ if isinstance(item, pytest.Function) else None
        if module not in self.source.modules or item.get_closest_marker("realdata"):
            return None
        texts, nodes = self.parts(item)
        return reach.digest(self.of_all, texts, self.source.content(nodes))

    def parts(self, item):
        """Return the texts and nodes of the test, its fixtures, and its parameter values."""
        texts, nodes = [item.nodeid], {*self.of_conftests}
        for name in (item.nodeid.split("::")[1].partition("[")[0], "pytestmark"):
            nodes.update(self.source.of_name(item.module.__name__, name))
        for fixtures in item._fixtureinfo.name2fixturedefs.values():
            nodes.update(node for each in fixtures for node in self._definition(each.func))
        for name, value in sorted(item.callspec.params.items() if hasattr(item, "callspec") else ()):
            text, found = self._of_value(value)
            texts += [name, text]
            nodes |= found
        return texts, nodes

    def _of_value(self, value):
        if id(value) not in self.values:
            parts = list(self._parts(value, {}))
            text = reach.digest([part for part in parts if isinstance(part, str)])
            nodes = {part for part in parts if isinstance(part, tuple)}
            self.values[id(value)] = text, nodes, value  # keep the value alive, so that its id is not reused
        return self.values[id(value)][:2]

    def _definition(self, value):
        """Return the nodes of the top-level definition that created a function or a class."""
        module, name = getattr(value, "__module__", None), value.__qualname__
        if module not in self.source.modules:
            return [("text", f"{module}.{name}")]
        return self.source.of_name(module, name.partition(".")[0]) or [(module, "*")]

    def _parts(self, value, seen):
        """Yield the nodes and texts that a value consists of."""
        inner = ()
        if isinstance(value, bool | int | float | complex | str | bytes | np.generic | np.dtype | None):
            yield repr(value)
            if isinstance(value, str):
                for word in reach.words_in([value.replace("*", " ")]):
                    yield from self.source.of_string(word)
                yield from [reach.EVERYTHING] * (str(reach.ROOT) in value)
        elif id(value) in seen:
            yield f"as number {seen[id(value)]}"
        elif isinstance(value, ModuleType):
            yield (value.__name__, "*") if value.__name__ in self.source.modules else ("text", value.__name__)
        elif isinstance(value, functools.partial):
            inner = value.func, value.args, value.keywords
        elif isinstance(value, dict | MappingProxyType):
            inner = [each for pair in value.items() for each in pair]
        elif isinstance(value, tuple | list):
            inner = [type(value), *value]
        elif isinstance(getattr(value, "__qualname__", None), str):
            yield from self._definition(value)
            if "<" in value.__qualname__:  # created at run time: contains <locals> or <lambda>
                cells = getattr(value, "__closure__", None) or ()
                defaults = [getattr(value, name, None) for name in ("__defaults__", "__kwdefaults__")]
                inner = [*defaults, *(cell.cell_contents for cell in cells)]
        elif isinstance(getattr(value, "dtype", None), np.dtype):  # a NumPy or JAX array
            yield f"{value.dtype}{value.shape}{reach.digest(np.asarray(value).tolist())}"
        elif type(value).__module__ in self.source.modules and hasattr(value, "__dict__"):
            inner = type(value), vars(value)
        else:
            yield reach.EVERYTHING
        seen[id(value)] = len(seen)
        yield f"{len(inner)} parts"
        for each in inner:
            yield from self._parts(each, seen)


class SkipUnchanged:
    """Skip tests whose content has passed before, and record new passes.

    With pytest-xdist, the main process reads the records and sends them to the workers, so that all choose the same
    tests. Only the main process writes, at the end.
    """

    def __init__(self, config, folder):
        """Read the records and the sources."""
        self.config, self.records, self.sources = config, folder / "passed", folder / "sources.json"
        self.is_main, self.is_same = not hasattr(config, "workerinput"), True
        self.skipped, self.contents, self.phases = [], {}, defaultdict(dict)
        if self.is_main:
            self.records.mkdir(parents=True, exist_ok=True)
            self.files, self.passed = reach.files_digest(reach.ROOT), set(os.listdir(self.records))
        else:
            self.passed = set(config.workerinput["passed"])
        try:
            parsed = json.loads(self.sources.read_text())
        except (OSError, ValueError):
            parsed = {}
        known = set(parsed)
        self.source = reach.Source(parsed)
        if self.is_main and parsed.keys() != known:
            draft = self.sources.with_suffix(f".{os.getpid()}")
            draft.write_text(json.dumps(parsed))
            draft.replace(self.sources)

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node):
        node.workerinput["passed"] = sorted(self.passed)

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items):
        contents, chosen, skipped = Contents(self.config, self.source), [], []
        for item in items:
            content = contents.of(item)
            item.user_properties.append(("content", content))
            if content in self.passed and os.environ.get("ALL") != "1":
                self.skipped.append(content)
                skipped.append(item)
            else:
                chosen.append(item)
        items[:] = chosen
        if skipped:
            self.config.hook.pytest_deselected(items=skipped)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call):
        report = yield
        reason = getattr(getattr(call.excinfo, "value", None), "__context__", None)
        # a law that does not apply stays inapplicable; other reasons for skipping may disappear
        if report.skipped and type(reason).__name__ != "DoesNotApply":
            report.user_properties = [*report.user_properties, ("content", None)]
        return report

    def pytest_runtest_logreport(self, report):
        content = dict(report.user_properties).get("content")
        known = self.contents.setdefault(report.nodeid, content)  # the report of a crash does not include it
        self.phases[known][report.when] = content is not None and not report.failed

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node):
        self.skipped = getattr(node, "workeroutput", {}).get("skipped", self.skipped)

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self, session, exitstatus):
        if not self.is_main:
            self.config.workeroutput["skipped"] = self.skipped
            return
        if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self.skipped:
            session.exitstatus = pytest.ExitCode.OK
        reach.files_digest.cache_clear()
        self.is_same = self.files == reach.files_digest(reach.ROOT)
        self.phases.pop(None, None)
        passed = {content for content, phases in self.phases.items() if len(phases) == 3 and all(phases.values())}
        for content in [*self.skipped, *(passed if self.is_same else ())]:
            (self.records / content).touch()
        for content in self.phases.keys() - passed:
            (self.records / content).unlink(missing_ok=True)
        if len(records := list(self.records.iterdir())) > MOST_RECORDS:
            with suppress(FileNotFoundError):  # another test process that ends at the same time may delete them, too
                for path in sorted(records, key=lambda path: path.stat().st_mtime)[:-MOST_RECORDS]:
                    path.unlink()

    def pytest_terminal_summary(self, terminalreporter):
        if self.skipped:
            number = len(self.skipped)
            terminalreporter.write_line(f"{number} tests left out: they passed with the same content; ALL=1 runs them")
        if not self.is_same:
            terminalreporter.write_line("files have changed since the tests began: what passed is not recorded")


def pytest_configure(config):
    """Install the plugin if the tests import this checkout, not an installed copy, and git can list its files."""
    is_ours = Path(find_spec("elastic_jax").origin).parents[1] == reach.ROOT
    if is_ours and subprocess.run(["git", "-C", str(reach.ROOT), "rev-parse"], capture_output=True).returncode == 0:
        config.pluginmanager.register(SkipUnchanged(config, Path(os.environ["SKIP_UNCHANGED"])), "unchanged")
