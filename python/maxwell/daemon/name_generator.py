"""Generates numbered names for processes, cluster jobs, sponsors and rewards."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.config.node import PROCESS_NAME_LENGTH_MAX
from maxwell.grants.job_names import unqualified_name

if TYPE_CHECKING:
    from collections.abc import Container, Iterator

STEMS_MAX: Final = 10_000
"""Maximum number of base names whose last numeric suffix is cached."""


class NameGenerator:
    """Generates `stem`, `stem-2`, `stem-3` and so on, truncating `stem` to fit the length limit.

    Numbering continues across calls, so that repeated submissions do not recheck every earlier
    name. Use a new instance to find the lowest unused number.
    """

    def __init__(self) -> None:
        self._last_numbers: dict[str, int] = {}

    def candidates(self, stem: str) -> Iterator[str]:
        """Yields `stem`, then numbered names indefinitely. All keep any `@GRANT_ID` suffix."""
        base = unqualified_name(stem)
        namespace = stem.removeprefix(base)
        yield base[:PROCESS_NAME_LENGTH_MAX] + namespace
        while True:
            number = self._last_numbers[stem] = self._last_numbers.pop(stem, 1) + 1
            if len(self._last_numbers) > STEMS_MAX:
                del self._last_numbers[next(iter(self._last_numbers))]
            suffix = f"-{number}"
            yield base[: PROCESS_NAME_LENGTH_MAX - len(suffix)] + suffix + namespace

    def unique(self, stem: str, *used: Container[str]) -> str:
        """Returns the first candidate name that is in none of the `used` collections."""
        return next(
            name for name in self.candidates(stem) if all(name not in names for names in used)
        )
