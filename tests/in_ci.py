"""Choose cases that `.ci/run` checks, however long they take."""

import pytest


def partly_in_ci(cases, every=4):
    """Return the cases as test parameters, every fourth one marked `ci`, beginning with the first.

    A tuple gives several arguments.
    """
    arguments = [case if type(case) is tuple else (case,) for case in cases]
    return [pytest.param(*case, marks=[pytest.mark.ci] * (place % every == 0)) for place, case in enumerate(arguments)]
