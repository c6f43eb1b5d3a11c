"""Problems to train on, from quadratics to language models.

Each problem is a module with a function `build(*, num_workers, ...) -> base.Problem`,
in which all arguments except `num_workers` have defaults. To build a problem from your
own loss and data, use `supervised.build`.

Tests and tools find the problems through `names()` and `problem(name)`. A problem is
registered by one line in `__init__.pyi`, and is imported when it is first used.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
