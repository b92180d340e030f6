"""Summarises a judge's output as it arrives, for its captures and to notice a repeated error."""

from __future__ import annotations

import hashlib
import os
import re
from typing import TYPE_CHECKING, Final, Self

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from maxwell.config.schema import AssignedJob
    from maxwell.engine.core.grade_reader import GradeReader

TAIL_LENGTH_MAX: Final = 300
DIGEST_LENGTH: Final = 16
END_BYTES_MAX: Final = 16 << 10
"""Leaves room for a long message after the line that names an error."""
_LINE_BYTES_MAX: Final = 64 << 10
"""A longer line is digested in parts, so a path that spans two of them is not ignored."""
_DURATION: Final = re.compile(rb" in \d+\.\d+s\b")
"""As pytest and unittest print it, even if they could not run any test."""
_PYTHON_FRAMES: Final = re.compile(
    r"(?:Traceback \(most recent call last\):\n)?"
    r'(?:  File "([^"\n]*)", line (\d+)(?:,.*)?\n(?:    .*\n)*)+'
)


class JudgeOutput:
    """The `end` of the output, and a digest of all of it except for `directories` and durations."""

    def __init__(self, directories: Iterable[Path | str], grade_pattern: str = "") -> None:
        paths = {os.fsencode(directory) for directory in directories}
        paths |= {os.path.realpath(path) for path in paths}
        self._paths = sorted(paths - {b"/"}, key=len, reverse=True)  # One may contain another.
        self._hash = hashlib.sha256()
        self._open_line = b""
        self.end = b""
        self._grade_reader: GradeReader | None = None
        if grade_pattern:
            from maxwell.engine.core import grade_reader

            self._grade_reader = grade_reader.GradeReader(grade_pattern)

    @classmethod
    def of(cls, job: AssignedJob) -> Self:
        """Returns the empty output of a job's judge."""
        return cls(filter(None, (job.folder, job.guest_folder, job.judge_folder)), job.grade)

    def add(self, data: bytes) -> None:
        if self._grade_reader is not None:
            self._grade_reader.add(data)
        self.end = (self.end + data)[-END_BYTES_MAX:]
        pending = self._open_line + data
        end = pending.rfind(b"\n") + 1
        if len(pending) - end > _LINE_BYTES_MAX:
            end = len(pending)
        self._hash.update(self._normalized(pending[:end]))
        self._open_line = pending[end:]

    def finish(self) -> dict[str, object]:
        """Ends the output, and returns the captures that the job's options ask for."""
        return {} if self._grade_reader is None else {"grade": self._grade_reader.finish()}

    def warnings(self) -> list[str]:
        """Says why the captures may not be those that the judge meant."""
        return [] if self._grade_reader is None else self._grade_reader.warnings()

    def tail(self) -> str:
        """Returns the end of the output as one printable line, with a traceback's last frame."""
        text = _PYTHON_FRAMES.sub(r"\1:\2: ", self.end.decode(errors="replace"))
        words = "".join(c if c.isprintable() else " " for c in text).split()
        line = " ".join(words)
        return line if len(line) <= TAIL_LENGTH_MAX else "…" + line[1 - TAIL_LENGTH_MAX :]

    def crash(self, exit_code: int) -> str:
        """Names what a judge with this exit code has crashed with; empty if it has not."""
        from maxwell.engine.core.crashes import crash_of

        return crash_of(self.end.decode(errors="replace"), exit_code)

    def digest(self) -> str:
        whole = self._hash.copy()
        whole.update(self._normalized(self._open_line))
        return whole.hexdigest()[:DIGEST_LENGTH]

    def _normalized(self, data: bytes) -> bytes:
        for path in self._paths:
            data = data.replace(path, b"\0")
        return _DURATION.sub(b"\0", data)
