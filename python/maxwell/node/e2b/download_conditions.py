"""Evaluates a download's conditional and `Range` headers, as RFC 9110 defines them."""

from __future__ import annotations

import re
from contextlib import suppress
from email.utils import formatdate, mktime_tz, parsedate_tz
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

_RANGE: Final = re.compile(r"bytes=([0-9]{0,20})-([0-9]{0,20})")
_UNIX_S_MAX: Final = 1 << 34


class Selection(NamedTuple):
    """The head of a response, and the bytes to send if they are not the whole file."""

    status: HTTPStatus
    headers: dict[str, str]
    span: range | None = None


def select(request: Mapping[str, str], size_bytes: int, modified_ns: int) -> Selection:
    """Returns the response to a request's headers. Invalid or several ranges are ignored."""
    modified_s = min(max(modified_ns // 10**9, 0), _UNIX_S_MAX)
    tag, date = f'"{modified_ns:x}-{size_bytes:x}"', formatdate(modified_s, usegmt=True)
    headers = {"accept-ranges": "bytes", "etag": tag, "last-modified": date}

    def is_unchanged(tags_header: str, date_header: str, *tags: str) -> bool | None:
        if tags_header in request:
            return any(x.strip() in {"*", *tags} for x in request[tags_header].split(","))
        with suppress(ValueError, OverflowError, IndexError):
            if since := parsedate_tz(request.get(date_header, "")):
                return modified_s <= mktime_tz(since)
        return None

    if is_unchanged("if-match", "if-unmodified-since", tag) is False:
        return Selection(HTTPStatus.PRECONDITION_FAILED, headers, range(0))
    if not size_bytes:  # Files in /proc have content, but no size or time of change.
        return Selection(HTTPStatus.OK, headers)
    if is_unchanged("if-none-match", "if-modified-since", tag, f"W/{tag}"):
        return Selection(HTTPStatus.NOT_MODIFIED, headers, range(0))
    match = _RANGE.fullmatch(request.get("range", ""))
    if not match or not any(match.groups()) or request.get("if-range", tag) not in {tag, date}:
        return Selection(HTTPStatus.OK, headers)
    first, last = match.groups()
    start = int(first) if first else max(size_bytes - int(last), 0)
    span = range(size_bytes)[start : int(last) + 1 if first and last else None]
    if not span:
        headers["content-range"] = f"bytes */{size_bytes}"
        return Selection(HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE, headers, span)
    headers["content-range"] = f"bytes {start}-{span[-1]}/{size_bytes}"
    headers["content-length"] = str(span.stop - start)
    return Selection(HTTPStatus.PARTIAL_CONTENT, headers, span)
