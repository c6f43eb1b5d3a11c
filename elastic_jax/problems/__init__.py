"""Problems to train on, from quadratics to language models.

Each problem is a module with a function `build(*, num_workers, ...) -> base.Problem`,
in which all arguments except `num_workers` have defaults. To build a problem from your
own loss and data, use `supervised.build`.

Tests and tools find the problems through `names()` and `problem(name)`. A problem is
registered by one line in this file, and is imported when it is first used.
"""

from __future__ import annotations

import importlib
from types import ModuleType
from typing import TYPE_CHECKING

from elastic_jax._core import registry

if TYPE_CHECKING:
    from elastic_jax.problems import (
        cnn as cnn,
        language_model as language_model,
        lenet as lenet,
        log_cosh as log_cosh,
        logistic as logistic,
        mlp as mlp,
        nonconvex_logistic as nonconvex_logistic,
        quadratic as quadratic,
        resnet as resnet,
        transformer as transformer,
        vgg as vgg,
        wide_resnet as wide_resnet,
    )

registry.import_on_demand(__name__)


def problems() -> dict[str, ModuleType]:
    """Return {name: module} for all problems."""
    return registry.modules(__name__)


def names() -> list[str]:
    """Return the names of all problems, in the order of registration."""
    return list(registry.names(__name__))


def problem(name: str) -> ModuleType:
    """Return the module of a problem.

    Args:
        name: the name of a problem of this library, or your own module, given as
            "./my_problem.py" or "my_package.my_problem". Your module must have a
            function `build(*, num_workers, ...)`.

    Raises:
        ValueError: if the name is unknown, or if the module does not have `build`. For
            an unknown name, the message suggests the closest match.
        FileNotFoundError: if the file does not exist.
    """
    from elastic_jax._core import arguments  # imports JAX, and names can be listed without it

    if isinstance(name, str) and name not in names():
        if "." in name:
            module = registry.from_user(name, "my_problem")
            if not callable(getattr(module, "build", None)):
                raise ValueError(
                    f"problem = {name!r} does not have a function `build(*, num_workers, ...)`; "
                    "`elastic-jax new my_problem --problem` writes an example"
                )
            return module
        registry.check_not_a_file("problem", name)
    return importlib.import_module(f"{__name__}.{arguments.one_of('problem', name, names())}")
