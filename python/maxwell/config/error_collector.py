"""Collects configuration errors so that they can be reported together."""

from __future__ import annotations

import re
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Generator

ERRORS_MAX: Final = 20
"""Limits output to about one screen, and bounds the cost of spelling suggestions."""


class ErrorCollector:
    """Collects the errors of one configuration file.

    Args:
        file: the file name that prefixes each message.
    """

    def __init__(self, file: str = "") -> None:
        self._line = re.compile(rf"{re.escape(file)}:([0-9]+): ")
        self._errors: list[ConfigError] = []

    def __bool__(self) -> bool:
        """Returns whether any error was recorded."""
        return bool(self._errors)

    def add(self, error: ConfigError) -> None:
        """Records an error, ignoring duplicates.

        Raises:
            ConfigError: the count reached `ERRORS_MAX`; see `raise_if_any`.
        """
        if all(error.message != known.message for known in self._errors):
            self._errors.append(error)
        if len(self._errors) == ERRORS_MAX:
            self.raise_if_any()

    @contextmanager
    def collecting(self) -> Generator[None]:
        """Catches and records a `ConfigError` raised in the block."""
        try:
            yield
        except ConfigError as error:
            self.add(error)

    def raise_if_any(self) -> None:
        """Raises if any error was recorded.

        Raises:
            ConfigError: the error on the earliest line, with the others in `more`.
        """
        if self._errors:
            first, *others = sorted(self._errors, key=self._line_of)
            raise first.with_more(others)

    def _line_of(self, error: ConfigError) -> int:
        found = self._line.match(error.message)
        return 0 if found is None else int(found[1])
