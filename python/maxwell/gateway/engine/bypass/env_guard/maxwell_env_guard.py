"""Keeps a Python program's `.env` files from overriding the variables that lead to the gateway.

The program's other assignments take effect, as do the files' other variables. The job's own
interpreter runs this file, so it imports nothing that an interpreter has not already loaded.
"""

import os
import sys

NAMES_VARIABLE = "MAXWELL_KEPT_VARIABLES"
"""The variables to keep, separated by commas."""
FILES_VARIABLE = "MAXWELL_KEPT_AGAINST"
"""The files whose values they must not take, one on each line."""


def install() -> None:
    """Makes `os.environ` ignore such assignments for as long as `NAMES_VARIABLE` is set."""
    kind = type(os.environ)
    assign = kind.__setitem__
    if assign.__name__ == "assign_unless_kept":
        return

    def assign_unless_kept(self: "os._Environ[str]", name: str, value: str) -> None:  # pyright: ignore[reportPrivateUsage]
        if self is os.environ and name in os.environ.get(NAMES_VARIABLE, "").split(","):
            caller = sys._getframe(1).f_globals.get("__name__")  # pyright: ignore[reportPrivateUsage]
            if caller == "dotenv.main" or _is_in_file(value):
                return
        assign(self, name, value)

    setattr(kind, "__setitem__", assign_unless_kept)  # noqa: B010 - a method cannot be assigned


def _is_in_file(value: str) -> bool:
    for path in os.environ.get(FILES_VARIABLE, "").splitlines():
        try:
            with open(path, "rb") as file:
                if value and os.fsencode(value) in file.read():
                    return True
        except OSError:
            continue
    return False
