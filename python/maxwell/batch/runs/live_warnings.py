"""Reports the warnings of jobs that are still running."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

WARNINGS_MAX: Final = 20


class LiveWarnings:
    """Reports each warning once, up to a limit. The final report has all of them."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._seen: set[tuple[str, str]] = set()
        self.printed: Final[set[tuple[str, str]]] = set()
        """Each warning that was shown, under its job's name and under its batch's."""

    def report(self, name: str, text: str) -> None:
        from maxwell.config.batches import split_member_name

        key = split_member_name(name)[0] or name, text  # A batch's jobs give the same warnings.
        if key in self._seen or len(self._seen) > WARNINGS_MAX:
            return
        self._seen.add(key)
        with suppress(OSError):  # A closed terminal must not end the jobs.
            if len(self._seen) > WARNINGS_MAX:
                self._warn("further warnings are shown when the jobs have exited")
            else:
                self.printed.update({(name, text), key})
                self._warn(f"{name}: {text}")
