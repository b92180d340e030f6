"""Subjects, messages and errors of the NATS protocol."""

import functools
import re
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from typing import NamedTuple

_EPOCH = datetime(2030, 1, 1, tzinfo=UTC)
_EPOCH_NS = int(_EPOCH.timestamp()) * 10**9
_WILDCARDS = {"*": r"[^.]+", ">": r".+"}


class Message(NamedTuple):
    """A message in transit. Nothing may modify its headers."""

    subject: str
    reply: str = ""
    data: bytes = b""
    headers: dict | None = None

    @property
    def size(self):
        """The size that the server's limits apply to, which includes the headers."""
        return len(self.data) + (len(encode_headers(self.headers)) if self.headers else 0)


class ApiError(Exception):
    """An error response of JetStream."""

    def __init__(self, code, err_code, description):
        super().__init__(description)
        self.response = {"error": {"code": code, "err_code": err_code, "description": description}}


def status(subject, code, description="", headers=None):
    """Returns an empty message with a status line."""
    return Message(
        subject, headers={"Status": str(code), "Description": description, **(headers or {})}
    )


def encode_headers(headers):
    lines = "".join(f"{key}: {value}\r\n" for key, value in headers.items())
    return f"NATS/1.0\r\n{lines}\r\n".encode()


def has_wildcard(pattern):
    return any(token in _WILDCARDS for token in pattern.split("."))


@functools.lru_cache(maxsize=256)
def literal_prefix(pattern):
    """Returns the tokens before the first wildcard."""
    return tuple(takewhile(lambda token: token not in _WILDCARDS, pattern.split(".")))


@functools.lru_cache(maxsize=256)
def matcher(*patterns):
    """Returns a function that tests whether a subject matches any of the patterns."""
    expressions = (
        r"\.".join(_WILDCARDS.get(token) or re.escape(token) for token in pattern.split("."))
        for pattern in patterns
    )
    return re.compile("|".join(expressions)).fullmatch


def timestamp_ns(at_s):
    """Converts a time of the event loop to the server's wall time."""
    return _EPOCH_NS + int(at_s * 1e9)


def timestamp_text(at_s):
    """Like `timestamp_ns`, in ISO 8601."""
    return (_EPOCH + timedelta(seconds=at_s)).isoformat()
