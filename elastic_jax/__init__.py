"""Distributed SGD as pure JAX functions over stacked per-worker parameters, with numerical checks of its theory."""

import sys as _sys

from elastic_jax._compat.moved import Finder as _Finder

__version__ = "0.4.0"
"""Programs that were written against a released version keep working: nothing that was offered is taken away."""

_sys.meta_path.insert(0, _Finder())
