"""Generates numbered names for processes, cluster jobs, sponsors and rewards."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.config.job_names import unqualified_name
from maxwell.config.node import PROCESS_NAME_LENGTH_MAX

if TYPE_CHECKING:
    from collections.abc import Container, Iterator

STEMS_MAX: Final = 10_000
"""Maximum number of base names whose last numeric suffix is cached."""


class NameGenerator:
    """Generates `stem`, `stem-2`, `stem-3` and so on, truncating `stem` to fit the length limit.

    Numbering continues across calls, so that repeated submissions do not recheck every earlier
    name. Use a new instance to find the lowest unused number.

    `earlier` has the names from before this instance, which are skipped in logarithmic time.
    """

    def __init__(self, earlier: Container[str] = ()) -> None:
        self._earlier = earlier
        self._last_numbers: dict[str, int] = {}

    def candidates(self, stem: str) -> Iterator[str]:
        """Yields `stem`, then numbered names indefinitely. All keep any `@GRANT_ID` suffix."""
        yield _with_suffix(stem, "")
        while True:
            last = self._skip_earlier(stem, self._last_numbers.pop(stem, 1))
            number = self._last_numbers[stem] = last + 1
            if len(self._last_numbers) > STEMS_MAX:
                del self._last_numbers[next(iter(self._last_numbers))]
            yield _with_suffix(stem, f"-{number}")

    def _skip_earlier(self, stem: str, number: int) -> int:
        """Advances `number` to one whose successor is not among the earlier names."""
        stride = 1
        while stride:
            if _with_suffix(stem, f"-{number + stride}") in self._earlier:
                number, stride = number + stride, stride * 2
            else:
                stride //= 2
        return number

    def unique(self, stem: str, *used: Container[str]) -> str:
        """Returns the first candidate name that is in none of the `used` collections."""
        return next(
            name for name in self.candidates(stem) if all(name not in names for names in used)
        )


def _with_suffix(stem: str, suffix: str) -> str:
    base = unqualified_name(stem)
    return base[: PROCESS_NAME_LENGTH_MAX - len(suffix)] + suffix + stem.removeprefix(base)
