"""Imports a package's public names on first use to reduce startup time."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping


def lazy_names(
    package: str, exports: Mapping[str, Iterable[str]], *, also: Iterable[str] = ()
) -> tuple[Callable[[str], object], Callable[[], list[str]]]:
    """Returns `__getattr__` and `__dir__` functions that import a package's names lazily.

    Args:
        package: the package's `__name__`.
        exports: the public names, grouped by defining module.
        also: public names that the package defines directly.
    """
    module_of = {name: module for module, names in exports.items() for name in names}
    public_names = sorted({*module_of, *also})

    def load(name: str) -> object:
        """Loads a public name when it is first used."""
        module = module_of.get(name)
        if module is None:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return getattr(import_module(module), name)

    return load, public_names.copy
