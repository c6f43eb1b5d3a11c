"""Find problems by their names."""

import importlib
from types import ModuleType

from elastic_jax._core import registry

_PACKAGE = "elastic_jax.problems"


def problems() -> dict[str, ModuleType]:
    """Return {name: module} for all problems."""
    return registry.modules(_PACKAGE)


def names() -> list[str]:
    """Return the names of all problems, in the order of registration."""
    return list(registry.names(_PACKAGE))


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
    return importlib.import_module(f"{_PACKAGE}.{arguments.one_of('problem', name, names())}")
