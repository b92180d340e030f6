"""Summarises the paths that a directory copy left out."""

from __future__ import annotations

from collections import Counter
from typing import Final

LISTED_MAX: Final = 10
"""Paths listed per warning; the rest are counted."""
OUTSIDE_LINK: Final = "symlink to outside the directory"
SPECIAL_FILE: Final = "FIFO, socket or device"
_SHOWN_CHARS_MAX: Final = 100


class SkippedPaths:
    """Paths that were not copied, grouped by reason."""

    def __init__(self) -> None:
        self._paths: dict[str, list[str]] = {}
        self._counts = Counter[str]()

    def add(self, path: str, error: OSError) -> None:
        """Records a skipped path. Bytes that are not UTF-8 are shown in hexadecimal."""
        reason = error.strerror or str(error)
        self._counts[reason] += 1
        if self._counts[reason] <= LISTED_MAX:
            half = _SHOWN_CHARS_MAX // 2
            shown = path if len(path) <= _SHOWN_CHARS_MAX else f"{path[:half]}...{path[-half:]}"
            self._paths.setdefault(reason, []).append(repr(shown).replace("\\udc", "\\x"))

    @property
    def has_data(self) -> bool:
        """Whether file contents were skipped, as opposed to only links and special files."""
        return bool(self._counts.keys() - {OUTSIDE_LINK, SPECIAL_FILE})

    def failure(self, prefix: str, *intended: str) -> str:
        """Says why file contents were skipped, except for `intended` reasons; empty if none was."""
        reasons = sorted(self._counts.keys() - {OUTSIDE_LINK, SPECIAL_FILE, *intended})
        return f"{prefix}: {', '.join(reasons)}" if reasons else ""

    def warnings(self, prefix: str) -> list[str]:
        """Returns one warning per reason."""
        lines: list[str] = []
        for reason, paths in self._paths.items():
            unlisted = self._counts[reason] - len(paths)
            more = f" and {unlisted:,} more" if unlisted else ""
            lines.append(f"{prefix} ({reason}): {', '.join(paths)}{more}")
        return lines
