"""Keeps a Python program's `.env` files from overriding the variables that lead to the gateway.

The program's other assignments take effect, as do the files' other variables. The job's own
interpreter runs this file, so it imports nothing that an interpreter has not already loaded.
"""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec
    from types import ModuleType

NAMES_VARIABLE = "MAXWELL_KEPT_VARIABLES"
"""The variables to keep, separated by commas."""
FILES_VARIABLE = "MAXWELL_KEPT_AGAINST"
"""The files whose values they must not take, one on each line."""


def install() -> None:
    """Makes `os.environ` and `dotenv` ignore such values for as long as `NAMES_VARIABLE` is set."""
    kind = type(os.environ)
    assign = kind.__setitem__
    if assign.__name__ == "assign_unless_kept":
        return

    def assign_unless_kept(self: "os._Environ[str]", name: str, value: str) -> None:  # pyright: ignore[reportPrivateUsage]
        if not (self is os.environ and name in _kept_names() and _is_in_file(value)):
            assign(self, name, value)

    setattr(kind, "__setitem__", assign_unless_kept)  # noqa: B010 - a method cannot be assigned
    if "dotenv.main" in sys.modules:
        guard_dotenv(sys.modules["dotenv.main"])
    else:
        sys.meta_path.insert(0, _DotenvFinder())


class _DotenvFinder:
    """Guards `dotenv` when the program imports it."""

    def find_spec(self, name: str, *_: object) -> "ModuleSpec | None":
        if name != "dotenv.main":
            return None
        from importlib.util import find_spec

        sys.meta_path.remove(self)
        spec = find_spec(name)
        if spec and spec.loader:
            execute = spec.loader.exec_module

            def execute_and_guard(module: "ModuleType") -> None:
                execute(module)
                if module.__name__ == name:  # The modules of an archive share their loader.
                    guard_dotenv(module)

            spec.loader.exec_module = execute_and_guard
        return spec


def guard_dotenv(module: "ModuleType") -> None:
    """Replaces the method from which `load_dotenv` and `dotenv_values` take a file's values."""
    if not hasattr(module, "DotEnv"):  # It is another package of that name.
        return
    read = module.DotEnv.dict

    def read_with_kept(self: object) -> "dict[str, str | None]":
        values = read(self)
        stream = getattr(self, "stream", None)
        if not _is_listed(getattr(self, "dotenv_path", None) or getattr(stream, "name", "")):
            return values
        for name in values.keys() & _kept_names():
            if name in os.environ:
                values[name] = os.environ[name]
            else:
                del values[name]
        return values

    module.DotEnv.dict = read_with_kept


def _kept_names() -> "list[str]":
    return os.environ.get(NAMES_VARIABLE, "").split(",")


def _listed_files() -> "list[str]":
    return os.environ.get(FILES_VARIABLE, "").splitlines()


def _is_listed(path: str) -> bool:
    try:
        return any(os.path.samefile(path, one) for one in filter(os.path.exists, _listed_files()))
    except (OSError, TypeError):  # An old `dotenv` takes a stream in place of the path.
        return False


def _is_in_file(value: str) -> bool:
    for path in filter(os.path.isfile, _listed_files()):  # Reading a pipe would empty it.
        try:
            with open(path, "rb") as file:
                if value and os.fsencode(value) in file.read():
                    return True
        except OSError:
            continue
    return False
