"""Collects configuration errors so that they can be reported together."""

from __future__ import annotations

import re
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Generator

MISTAKES_MAX: Final = 20
"""Limits output to about one screen, and bounds the cost of spelling suggestions."""


class Mistakes:
    """Collects the errors of one configuration file.

    Args:
        file: the file name that prefixes each message.
    """

    def __init__(self, file: str = "") -> None:
        self._line = re.compile(rf"{re.escape(file)}:([0-9]+): ")
        self._found: list[ConfigError] = []

    def __bool__(self) -> bool:
        """Returns whether any error was recorded."""
        return bool(self._found)

    def add(self, error: ConfigError) -> None:
        """Records an error, ignoring duplicates.

        Raises:
            ConfigError: the count reached `MISTAKES_MAX`; see `check`.
        """
        if all(error.message != known.message for known in self._found):
            self._found.append(error)
        if len(self._found) == MISTAKES_MAX:
            self.check()

    @contextmanager
    def kept(self) -> Generator[None]:
        """Catches and records a `ConfigError` raised in the block."""
        try:
            yield
        except ConfigError as error:
            self.add(error)

    def check(self) -> None:
        """Raises if any error was recorded.

        Raises:
            ConfigError: the error on the earliest line, with the others in `more`.
        """
        if self._found:
            first, *others = sorted(self._found, key=self._line_of)
            raise first.with_more(others)

    def _line_of(self, error: ConfigError) -> int:
        found = self._line.match(error.message)
        return 0 if found is None else int(found[1])
