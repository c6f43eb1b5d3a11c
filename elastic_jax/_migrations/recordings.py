"""Read a file of `Recorder` in format 1 as one in format 2. That is today's, without checksums and times."""

from collections.abc import Iterator, Mapping
from io import BufferedReader
from typing import Any


def lines_of_format_1(header: Mapping[str, Any], file: BufferedReader) -> Iterator[dict[str, Any]]:
    """Yield the lines of JSON that format 2 would have; the caller skips the rows after each.

    Format 1 has only gradients: its header names the tensors, and each step has two rows.
    """
    tensors = {
        name: {"shape": shape, "dtype": header["dtype"], "entries": header["entries"][name]}
        for name, shape in header["shapes"].items()
    }
    yield {"kind": "grads", "tensors": tensors, "dtype": header["dtype"]}
    while file.peek(1):
        yield {"rows": 2}
