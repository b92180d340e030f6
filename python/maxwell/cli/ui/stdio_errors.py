"""Handles closed, full or non-blocking standard streams and limited encodings.

Python would otherwise raise on the next write. A closed stream's descriptor would also be reused by
the next file opened.
"""

from __future__ import annotations

import codecs
import io
import os
import sys
from typing import TYPE_CHECKING, Final, TextIO, cast

from maxwell.util import fdio

if TYPE_CHECKING:
    from collections.abc import Buffer

STDOUT: Final = 1
STDERR: Final = 2

ERROR_HANDLER: Final = "maxwell.ascii_fallback"
ASCII_FALLBACKS: Final = {
    "µ": "u", "±": "+-", "·": "*", "×": "x", "−": "-", "–": "-", "…": "...", "→": "->",
    "≤": "<=", "≥": ">=", "²": "^2", "°": " deg ", "█": "#",
}  # fmt: skip
"""ASCII fallbacks for characters that the locale cannot encode."""


class _Output(io.FileIO):
    """Raw stdout or stderr writer that never closes its descriptor.

    If `unbuffered` is set, partial writes are retried until complete.
    """

    def __init__(self, descriptor: int, *, unbuffered: bool) -> None:
        super().__init__(descriptor, "w", closefd=False)
        self._unbuffered = unbuffered

    def write(self, data: Buffer, /) -> int:
        """Writes once the stream is ready, ignoring stderr errors other than EPIPE.

        Raises:
            BrokenPipeError: The reader closed the pipe.
            MaxwellError: MX1903 if writing to stdout fails.
        """
        size = memoryview(data).nbytes
        try:
            if not self._unbuffered:
                return fdio.write(self.fileno(), data)
            fdio.write_all(self.fileno(), data)
        except BrokenPipeError:
            raise
        except OSError as error:
            if self.fileno() == STDOUT:
                from maxwell.errors import MaxwellError

                raise MaxwellError(
                    f"failed to write to standard output: {error.strerror}",
                    code="MX1903",
                    hint="free disk space or redirect the output; the output is incomplete",
                ) from error
        return size


def drop_output() -> None:
    """Redirects stdout to /dev/null so that Python's flush at exit cannot fail."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), STDOUT)


def open_streams() -> None:
    """Reopens closed standard streams on /dev/null, and makes stdout and stderr safe to write to.

    The new writers handle non-blocking descriptors, write errors and unencodable characters.
    """
    for descriptor in range(3):
        try:
            os.fstat(descriptor)
        except OSError:
            # open() returns the lowest free descriptor, which is the closed one.
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)
    if sys.stdin is None:
        sys.stdin = open(0, encoding="utf-8", closefd=False)  # noqa: SIM115
    codecs.register_error(ERROR_HANDLER, _encode_with_fallback)
    sys.stdout = _text(STDOUT, sys.stdout)
    sys.stderr = _text(STDERR, sys.stderr)


def _text(descriptor: int, original: TextIO | None) -> io.TextIOWrapper:
    """Wraps `descriptor` in a text stream, copying the encoding and buffering of `original`.

    Uses buffered UTF-8 if `original` is None.
    """
    template = cast(
        "io.TextIOWrapper | None", original if hasattr(original, "write_through") else None
    )
    unbuffered = template is not None and template.write_through
    raw = _Output(descriptor, unbuffered=unbuffered)
    return io.TextIOWrapper(
        raw if unbuffered else io.BufferedWriter(raw),
        encoding="utf-8" if template is None else template.encoding,
        errors=ERROR_HANDLER,
        newline="\n",
        line_buffering=descriptor == STDERR or (template is not None and template.line_buffering),
        write_through=unbuffered,
    )


def _encode_with_fallback(error: UnicodeError) -> tuple[bytes, int]:
    """Codec error handler that preserves file name bytes and falls back to ASCII."""
    assert isinstance(error, UnicodeEncodeError), f"BUG: {error!r}; please report"
    return b"".join(map(_fallback_bytes, error.object[error.start : error.end])), error.end


def _fallback_bytes(character: str) -> bytes:
    """Returns the fallback bytes for an unencodable character."""
    try:
        return character.encode("ascii", "surrogateescape")
    except UnicodeEncodeError:
        return ASCII_FALLBACKS.get(character, character).encode("ascii", "backslashreplace")
