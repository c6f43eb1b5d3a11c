"""Unpack the archives of `stored/`."""

import tarfile

AS_DATA = {"filter": "data"} if hasattr(tarfile, "data_filter") else {}
"""Keywords of `extractall`: Python 3.12 warns without a filter, and Debian 12's Python 3.11.2 has none."""
