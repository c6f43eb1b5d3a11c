"""Fail tests that run code `reach` did not find: `SKIP_UNCHANGED=folder ALL=1 python -m pytest -p check_reach ...`.

Code whose result an earlier test left in a cache does not run again, so run few tests at a time to see the most.
"""

import inspect
import sys
import threading

import pytest

ran = set()


def _record(frame, event, argument):
    if frame.f_code.co_flags & inspect.CO_OPTIMIZED:  # a function, not a module or a class that is being defined
        ran.add(frame.f_code)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_setup(item):
    ran.clear()
    threading.setprofile(_record)
    sys.setprofile(_record)
    return (yield)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_teardown(item):
    import reach  # imported late, so that pytest can rewrite its assertions
    import skip_unchanged

    result = yield
    sys.setprofile(None)
    threading.setprofile(None)
    source = item.config.pluginmanager.get_plugin("unchanged").source
    reached = source.reached(skip_unchanged.Contents(item.config, source).parts(item)[1])
    texts = {source.own_text(*node) for node in reached}
    ours = {str(each.path): name for name, each in source.modules.items() if name.startswith(reach.FOLDERS)}
    names = {(ours[code.co_filename], code.co_qualname.partition(".")[0]) for code in ran if code.co_filename in ours}
    missing = [
        f"{module}.{name}"
        for module, name in names
        for place in source.modules[module].places.get(name, ())
        if source.own_text(module, place) not in texts
    ]
    assert {reach.EVERYTHING, reach.INSTALLED} & reached or not missing, f"reach.py does not find {missing}"
    return result
