"""Check that the library itself refuses bad input, with a message that names it."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import jax
import pytest

import elastic_jax

HOME = Path(elastic_jax.__file__).parent


@contextmanager
def library_error(match: str) -> Iterator[pytest.ExceptionInfo]:
    """Check that the library raises a `TypeError` or `ValueError` whose message begins with `match`."""
    filtering = jax.config.jax_traceback_filtering
    jax.config.update("jax_traceback_filtering", "off")  # for thousands of errors, this takes longer than raising them
    try:
        with pytest.raises((TypeError, ValueError), match=f"^(?:{match})") as caught:
            yield caught
    finally:
        jax.config.update("jax_traceback_filtering", filtering)
    assert Path(str(caught.traceback[-1].path)).is_relative_to(HOME), "raised outside the library"


def refuses(match, function, *positional, **named):
    """Check that `function` raises an error of the library that begins with `match`."""
    with library_error(match):
        function(*positional, **named)


def rejects(name, value, function, /, *positional, **named):
    """Check that `function` raises an error of the library that begins with "name = value"."""
    with library_error(f"{re.escape(name)} = ") as caught:
        function(*positional, **named)
    assert repr(value) in str(caught.value), caught.value
