"""A pytest plugin for large products of cases: the marks `full`, `each_value_once` and `grouped_by`."""

from collections import Counter, defaultdict

import pytest


def pytest_addoption(parser):
    parser.addoption("--full", action="store_true", help="also run the whole products of variants and arguments")


@pytest.hookimpl(tryfirst=True)  # before -m selects by marks
def pytest_collection_modifyitems(config, items):
    _move_groups_together(items)
    _mark_products(items)
    if not config.option.full:
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("full")])
        items[:] = [item for item in items if not item.get_closest_marker("full")]


def group_of(item):
    """Return what the tests of a file have in common if they share the parameter named by `grouped_by`; else None."""
    mark = item.get_closest_marker("grouped_by")
    value = mark and hasattr(item, "callspec") and item.callspec.params.get(mark.args[0])
    return (item.path, value) if value else None


def covering(cases, always=()):
    """Return the places of a few cases, each a set of values, that have all values about equally often."""
    chosen, used = set(always), Counter(value for place in always for value in cases[place])
    while wanted := [place for place, case in enumerate(cases) if not case <= used.keys()]:
        best = min(wanted, key=lambda place: sorted(used[value] for value in cases[place]))
        chosen.add(best)
        used.update(cases[best])
    return chosen


def _move_groups_together(items):
    first, places = {}, {}
    for place, item in enumerate(items):
        places[item] = first.setdefault(group_of(item) or item, place)
    items.sort(key=places.__getitem__)


def _mark_products(items):
    products = defaultdict(list)
    for item in items:
        if item.get_closest_marker("each_value_once"):
            products[item.nodeid.partition("[")[0]].append(item)
    for cases in products.values():
        values = [{(name, repr(value)) for name, value in item.callspec.params.items()} for item in cases]
        chosen = covering(values, [place for place, item in enumerate(cases) if item.get_closest_marker("ci")])
        for place in set(range(len(cases))) - chosen:
            cases[place].add_marker("full")
