"""Import a package's modules on first use, and hide imported names from `dir()`.

A package registers its modules in its `__init__`:

    if TYPE_CHECKING:
        from experiments import how_b_scales as how_b_scales

    registry.import_on_demand(__name__)

To type checkers and editors, these are ordinary imports. At run time, the names are
read from the same lines. `experiments.how_b_scales` or
`from experiments import how_b_scales` then imports only that one module.
"""

from __future__ import annotations

import ast
import importlib
import pkgutil
import sys
from functools import cache, partial
from types import ModuleType
from typing import Any


def names(package: str) -> tuple[str, ...]:
    """Return the modules that `package` registers, in order, without importing them."""
    return tuple(name for name, home in _registered(package).items() if home == package)


@cache
def _registered(package: str) -> dict[str, str]:
    """Return {name: its module} for the package's own imports under `TYPE_CHECKING`."""
    tree = ast.parse(pkgutil.get_data(package, "__init__.py") or b"")
    blocks = [node.body for node in tree.body if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"]
    lines = [line for block in blocks for line in block if isinstance(line, ast.ImportFrom)]
    homes = {alias.name: str(line.module) for line in lines for alias in line.names if alias.asname}
    return {name: home for name, home in homes.items() if f"{home}.".startswith(f"{package}.")}


def import_on_demand(package: str, *others: str) -> None:
    """Make the registered modules and functions lazy attributes of `package`.

    Each attribute is imported on first access.

    Args:
        package: the name of the package whose `__init__` calls this function.
        others: the names of further packages whose modules also become attributes of
            `package`.
    """
    parent = sys.modules[package]
    homes = {name: home for each in (package, *others) for name, home in _registered(each).items()}

    def get(name: str) -> Any:
        # `from package import *` reads `__all__` first; without one it takes all attributes that exist
        if name == "__all__":
            for name_in_list in homes:
                getattr(parent, name_in_list)
        if name not in homes:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        if homes[name] in (package, *others):
            value = importlib.import_module(f"{homes[name]}.{name}")
        else:
            value = getattr(importlib.import_module(homes[name]), name)
        setattr(parent, name, value)
        return value

    vars(parent).update(__getattr__=get, __dir__=lambda: sorted({*_offered(parent), *homes}))


def hide_imports(module: ModuleType) -> None:
    """Make `dir()` show only the names that a module offers.

    For a package, this also applies to its public modules, even if they are imported
    later.
    """
    vars(module).setdefault("__dir__", partial(_offered, module))
    if "__path__" in vars(module):
        if not isinstance(module, Package):
            module.__class__ = Package
        for name, value in list(vars(module).items()):
            if _is_public_child(module, name, value):
                hide_imports(value)


class Package(ModuleType):
    """A package that applies `hide_imports` to its public modules.

    Python sets each module as an attribute of the package when it is imported.
    """

    def __setattr__(self, name: str, value: Any) -> None:
        if _is_public_child(self, name, value):
            hide_imports(value)
        super().__setattr__(name, value)

    def __reduce__(self) -> tuple[Any, ...]:
        """Be pickled by name, as cloudpickle does with plain modules."""
        return importlib.import_module, (self.__name__,)


def _is_public_child(package: ModuleType, name: str, value: Any) -> bool:
    return isinstance(value, ModuleType) and value.__name__ == f"{package.__name__}.{name}" and name[0] != "_"


def _offered(module: ModuleType) -> list[str]:
    """Return the names of a module that are neither private nor imported.

    `import x as x` offers x, as it does to type checkers.
    """
    source = getattr(module.__loader__, "get_source", lambda _: "")(module.__name__) or ""
    lines = [node for node in ast.parse(source).body if isinstance(node, ast.Import | ast.ImportFrom)]
    aliases = [alias for line in lines for alias in line.names if alias.asname != alias.name]
    imported = {alias.asname or alias.name.partition(".")[0] for alias in aliases}
    exported = {alias.name for line in lines for alias in line.names} - imported

    def is_offered(name: str, value: Any) -> bool:
        if isinstance(value, ModuleType):  # a package has all its modules as attributes, also those that it only uses
            return name in exported or (name in imported and _is_public_child(module, name, value))
        return name.startswith("__") or not (name.startswith("_") or name in imported)

    return [name for name, value in vars(module).items() if is_offered(name, value)]
