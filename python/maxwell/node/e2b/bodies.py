"""Reads the JSON bodies and numeric parameters of requests."""

from __future__ import annotations

from datetime import UTC, datetime
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.node.e2b.errors import E2bError, invalid

if TYPE_CHECKING:
    from starlette.requests import Request

BODY_BYTES_MAX: Final = 16 << 20
"""Commands receive their input in one message."""
CONTROL_BYTES_MAX: Final = 4 << 20


async def read_json[T](request: Request, kind: type[T], bytes_max: int = CONTROL_BYTES_MAX) -> T:
    """Decodes a request's body; an empty one selects the defaults. Raises `E2bError`."""
    body = bytearray()
    async for part in request.stream():
        body += part
        require_size(len(body), bytes_max)
    return decode_json(body or b"{}", kind)


def decode_json[T](data: bytes | bytearray, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise invalid(f"invalid request: {str(error)[:200]}") from None


def require_size(size: int, bytes_max: int) -> None:
    if size > bytes_max:
        status = HTTPStatus.REQUEST_ENTITY_TOO_LARGE
        raise E2bError(status, f"the request is larger than {bytes_max >> 20} MiB")


def read_integer(text: str | None, name: str, default: int = 0) -> int:
    """Parses a parameter or header that is a non-negative integer; raises `E2bError`."""
    if not text:
        return default
    if not (text.isascii() and text.isdecimal() and len(text) <= 15):
        raise invalid(f"{name}: expected a non-negative integer, found {text[:40]!r}")
    return int(text)


def timestamp(unix_ms: int) -> str:
    """Formats a time as RFC 3339. A guest can report any time, so it is clamped to valid years."""
    time = datetime.fromtimestamp(max(0, min(unix_ms, 253_402_300_799_000)) / 1_000, UTC)
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")
