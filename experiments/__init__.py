"""Experiments: one script per question, which answers it with a number, a table and a figure.

A script has `SIZES` (its `Config` for smoke, small and paper) and `main(config, *, size, run_dir) -> Answer`. It is
registered by a line in `__init__.pyi`, and imported when it is first used.
"""

import pkgutil

import lazy_loader

# Otherwise this package would hide a user's folder of its name without `__init__.py`. The search path sets the order.
__path__ = list(dict.fromkeys([*pkgutil.extend_path([], __name__), *__path__]))
__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
