"""Mark some cases of a test by their names."""

import pytest


def slow_except(cases, *quick):
    """Return the cases as test parameters, of which `make test` runs only those that are named."""
    assert set(quick) <= set(cases)
    return [case if case in quick else pytest.param(case, marks=pytest.mark.slow) for case in cases]
