"""Reads text files, handling byte order marks and Windows line endings."""

from __future__ import annotations

import codecs
import errno
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError
from maxwell.util.user_file_io import read_file, read_stream

if TYPE_CHECKING:
    from pathlib import Path

FILE_BYTES_MAX: Final = 4 << 20
"""4 MiB: a fleet of 4,096 processes with a kilobyte each."""

_BOMS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
"""Byte order marks. UTF-32 precedes UTF-16 because their marks share a prefix."""


def read_text(file: Path, *, what: str, such_as: str, too_long: str, streams: bool = False) -> str:
    """Reads a text file and normalises line endings to LF.

    Args:
        what: file type for error messages, such as `fleet file`.
        such_as: example file name for hints.
        too_long: hint for a file larger than 4 MiB.
        streams: whether to accept a pipe or terminal, and wait for its end.

    Raises:
        ConfigError: MX1002 if the file is unreadable or not text.
    """
    try:
        data = (read_stream if streams else read_file)(file, FILE_BYTES_MAX)
    except OSError as error:
        hint = f"specify the path of a {what}, such as {such_as}"
        raise ConfigError(
            f"failed to read {what} {file}: {error.strerror or error}",
            code="MX1002",
            hint=too_long if error.errno == errno.EFBIG else hint,
        ) from error
    return decode_text(data, name=str(file))


def find_encoding(data: bytes) -> tuple[bytes, str]:
    """Returns the byte order mark, which may be empty, and the encoding that it stands for."""
    return next((m for m in _BOMS if data.startswith(m[0])), (b"", "utf-8"))


def decode_text(data: bytes, *, name: str) -> str:
    """Decodes bytes according to their byte order mark, defaulting to UTF-8.

    Raises:
        ConfigError: MX1002 for any other encoding; the message names the line.
    """
    bom, encoding = find_encoding(data)
    try:
        text = _with_lf(data[len(bom) :].decode(encoding))
    except UnicodeDecodeError as error:
        offset = error.start + len(bom)
        line = _with_lf(data[len(bom) : offset].decode(encoding)).count("\n") + 1
        raise ConfigError(
            f"{name}:{line}: invalid {encoding.upper()} at byte {offset}: "
            f"{data[offset : offset + 1]!r}",
            code="MX1002",
            hint="save the file as UTF-8; some Windows editors default to a legacy code page",
        ) from error
    if "\0" in text:
        raise ConfigError(
            f"{name}:{text.count(chr(10), 0, text.index(chr(0))) + 1}: unexpected NUL character",
            code="MX1002",
            hint="save the file as UTF-8; it may be binary, or UTF-16 without a byte order mark",
        )
    return text


def _with_lf(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")
