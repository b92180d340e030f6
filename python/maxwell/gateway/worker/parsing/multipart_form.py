"""Reads the `multipart/form-data` bodies of requests that upload images or audio.

The body is forwarded unchanged, so anything that a provider could read differently is rejected.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from maxwell.gateway.shared.error_responses import Refusal

_PARTS_MAX: Final = 256
_HEADER_BYTES_MAX: Final = 4_096
_CONTENT_TYPE: Final = re.compile(
    r"""multipart/form-data; *(?:charset=utf-8; *)?boundary=("?)([\w'()+,./:=?-]{1,70})\1""",
    re.ASCII | re.IGNORECASE,
)
_DISPOSITION: Final = re.compile(
    rb'content-disposition: *form-data; *name=("?)([\w.\[\]-]+)\1(; *filename\*?=[^\n]*)?',
    re.IGNORECASE,
)
_OTHER_HEADER: Final = re.compile(rb"content-(?:type|length):[^\n]*", re.IGNORECASE)


class Part(NamedTuple):
    """One field or file of a form."""

    name: str
    content: memoryview
    is_file: bool


def is_form(content_type: str) -> bool:
    """Returns whether a `Content-Type` header announces a multipart body."""
    return content_type.lower().startswith("multipart/")


def parse_form(content_type: str, data: bytes) -> list[Part]:
    """Splits a form into its parts, without copying them.

    Raises:
        Refusal: the form is malformed or has too many parts.
    """
    if (match := _CONTENT_TYPE.fullmatch(content_type)) is None:
        raise _invalid("its Content-Type has no valid boundary")
    boundary = b"--" + match[2].encode()
    start = data.find(boundary)
    if start < 0 or data[:start] not in {b"", b"\r\n"}:
        raise _invalid("it does not start with its boundary")
    start += len(boundary)
    parts: list[Part] = []
    while data.startswith(b"\r\n", start):
        if len(parts) == _PARTS_MAX:
            raise _invalid(f"it has more than {_PARTS_MAX} parts")
        end = data.find(boundary, start)
        if end < 0 or not data.endswith(b"\r\n", start, end):
            raise _invalid("a part does not end with the boundary")
        parts.append(_parse_part(data, start + 2, end - 2))
        start = end + len(boundary)
    if data[start:] not in {b"--", b"--\r\n"}:
        raise _invalid("it does not end with its boundary")
    return parts


def _parse_part(data: bytes, start: int, end: int) -> Part:
    split = data.find(b"\r\n\r\n", start, min(end, start + _HEADER_BYTES_MAX))
    lines = data[start : max(start, split)].split(b"\r\n")
    found = [_DISPOSITION.fullmatch(line) for line in lines if not _OTHER_HEADER.fullmatch(line)]
    if len(found) != 1 or found[0] is None:
        raise _invalid("a part has no name, or an unsupported header")
    return Part(found[0][2].decode(), memoryview(data)[split + 4 : end], found[0][3] is not None)


def _invalid(reason: str) -> Refusal:
    return Refusal("request", f"the request is not a valid multipart form: {reason}")
