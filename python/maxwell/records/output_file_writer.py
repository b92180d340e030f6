"""Stores guest output in the run directory, in one size-limited file per stream."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.units import format_bytes

if TYPE_CHECKING:
    from maxwell.records.run_directory import RunDirectory

STREAM_BYTES_MAX: Final = 16 * 1024 * 1024
"""Size limit per stream. During the run, a file may grow to 1.5 times this between trims."""

OPEN_FILES_MAX: Final = 64
"""Files kept open at once; well below the usual limit of 1,024 descriptors."""


class OutputFiles:
    """Appends guest output to `output/NAME.stdout` and `output/NAME.stderr`.

    Each file keeps the newest output. Bytes that are dropped because of the size limit or a write
    error are counted, and no exception is raised. `close` appends the number of dropped bytes to
    each truncated file.

    Args:
        directory: The run directory, whose `output` subdirectory must exist.
        stream_bytes_max: Size limit per stream.
    """

    def __init__(
        self, directory: RunDirectory, *, stream_bytes_max: int = STREAM_BYTES_MAX
    ) -> None:
        assert stream_bytes_max > 0
        self._directory = directory
        self._bytes_max = stream_bytes_max
        self._written_bytes: dict[tuple[str, str], int] = {}
        self._lost: dict[tuple[str, str], int] = {}
        self._open: dict[tuple[str, str], int] = {}

    def write(self, process: str, stream: str, data: bytes, lost_bytes: int = 0) -> None:
        """Appends output. `lost_bytes` counts the bytes that the worker dropped before `data`."""
        assert stream in {"stdout", "stderr"}, f"BUG: unknown stream {stream!r}; please report"
        assert lost_bytes >= 0
        key = (process, stream)
        if key not in self._written_bytes:
            self._written_bytes[key] = 0
            with suppress(OSError):  # A resumed race continues its files.
                self._written_bytes[key] = self._directory.output_file(*key).stat().st_size
        size = self._written_bytes[key]
        written = self._append(key, data) if data else 0
        self._written_bytes[key] = size + written
        missing = lost_bytes + len(data) - written
        if missing:
            self._lost[key] = self._lost.get(key, 0) + missing
        if size + written > self._bytes_max * 3 // 2:
            self._trim(key)

    def lost(self) -> dict[tuple[str, str], int]:
        """Returns the number of dropped bytes for each (process, stream) that lost output."""
        return dict(self._lost)

    def warnings(self) -> tuple[str, ...]:
        """Returns a warning for the report if any output was dropped."""
        if not self._lost:
            return ()
        total = sum(self._lost.values())
        names = sorted({process for process, _ in self._lost})
        listed = ", ".join(names[:5]) + (", …" if len(names) > 5 else "")
        return (f"{format_bytes(total)} of guests' output were dropped: {listed}",)

    def close(self) -> None:
        """Trims files to the limit, appends a notice to each truncated one and closes them."""
        for key, size in self._written_bytes.items():
            if size > self._bytes_max:
                self._trim(key)
        for key, missing in self._lost.items():
            self._append(key, f"\n[maxwell: {missing:,} bytes lost]\n".encode())
        for descriptor in self._open.values():
            os.close(descriptor)
        self._open.clear()

    def _trim(self, key: tuple[str, str]) -> None:
        """Drops a file's oldest bytes in place, which requires no free disk space."""
        excess = self._written_bytes[key] - self._bytes_max
        descriptor = self._open.pop(key, None)
        if descriptor is not None:
            os.close(descriptor)  # Otherwise a deleted file would grow without limit.
        with suppress(OSError), self._directory.output_file(*key).open("r+b") as file:
            file.seek(excess)
            newest = file.read(self._bytes_max)
            file.seek(0)
            file.write(newest)
            file.truncate()
        self._written_bytes[key] = self._bytes_max
        self._lost[key] = self._lost.get(key, 0) + excess

    def _append(self, key: tuple[str, str], data: bytes) -> int:
        """Appends as much of `data` as possible and returns the number of bytes written."""
        written = 0
        try:
            descriptor = self._descriptor(key)
            while written < len(data):
                written += os.write(descriptor, data[written:])
        except OSError:
            # Counted by the caller as lost, and shown in the file and the report.
            pass
        return written

    def _descriptor(self, key: tuple[str, str]) -> int:
        """Opens a stream's file, closing the oldest one if too many are open."""
        if key not in self._open:
            if len(self._open) >= OPEN_FILES_MAX:
                os.close(self._open.pop(next(iter(self._open))))
            path = self._directory.output_file(*key)
            flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
            self._open[key] = os.open(path, flags, 0o644)
        return self._open[key]
