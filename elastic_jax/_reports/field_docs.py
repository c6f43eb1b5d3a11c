"""The docstrings of the fields of dataclasses."""

from __future__ import annotations

import ast
import dataclasses
import functools
import inspect
import itertools
import textwrap
from typing import Any


@functools.cache
def of(owner: type) -> dict[str, str]:
    """Return the docstrings of the fields of a dataclass and of its bases, which Python keeps only in the source."""
    found = {}
    for each in filter(dataclasses.is_dataclass, reversed(owner.__mro__)):
        source: Any = ast.parse(textwrap.dedent(inspect.getsource(each))).body[0]
        for line, after in itertools.pairwise(source.body):
            if isinstance(line, ast.AnnAssign) and isinstance(after, ast.Expr):
                found[ast.unparse(line.target)] = " ".join(ast.literal_eval(after.value).split())
    return found
