"""The docstrings of the fields of dataclasses."""

import ast
import dataclasses
import functools
import inspect
import itertools
import textwrap
from typing import Any


@functools.cache
def read_docstrings(owner: type) -> dict[str, str]:
    """Return the docstrings of the fields of a dataclass and of its bases.

    Python keeps these docstrings only in the source code.
    """
    docs = {}
    for cls in filter(dataclasses.is_dataclass, reversed(owner.__mro__)):
        source: Any = ast.parse(textwrap.dedent(inspect.getsource(cls))).body[0]
        for statement, following in itertools.pairwise(source.body):
            if isinstance(statement, ast.AnnAssign) and isinstance(following, ast.Expr):
                docs[ast.unparse(statement.target)] = " ".join(ast.literal_eval(following.value).split())
    return docs
