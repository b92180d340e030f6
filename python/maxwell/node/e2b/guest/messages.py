"""Parses the bodies of requests, and streams the events of an execution."""

from __future__ import annotations

import json
import os
import re
import select
from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:
    import socket
    from email.message import Message
    from io import BufferedIOBase

BODY_BYTES_MAX = 64 << 20
_LINE_BYTES_MAX = 1024


class RequestError(Exception):
    """A request is answered with an error status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def read_body(headers: Message, file: BufferedIOBase) -> dict[str, object]:
    """Returns the JSON object in a request's body. An empty body is an empty object."""
    if headers.get("Transfer-Encoding", "").lower() == "chunked":
        data = bytearray()
        while size := _parse_size(file.readline(_LINE_BYTES_MAX).partition(b";")[0], 16):
            data += _read(file, size, len(data))
            if file.read(2) != b"\r\n":
                raise RequestError(400, "a chunk of the body is longer than its size")
        while file.readline(_LINE_BYTES_MAX).strip():  # trailers
            pass
    else:
        data = _read(file, _parse_size(headers.get("Content-Length", "0").encode(), 10), 0)
    try:
        body = json.loads(data or b"{}")
    except (ValueError, RecursionError) as error:
        raise RequestError(400, f"the body is not JSON: {error}") from None
    if not isinstance(body, dict):
        raise RequestError(400, "the body must be a JSON object")
    return cast("dict[str, object]", body)


def parse_text(body: dict[str, object], name: str) -> str:
    """Returns an optional string field, which is empty if it is missing or null."""
    if (value := body.get(name)) is not None and not isinstance(value, str):
        raise RequestError(400, f"`{name}` must be a string")
    return value or ""


def parse_env(body: dict[str, object]) -> dict[str, str]:
    if (field := body.get("env_vars")) is None:
        return {}
    if not isinstance(field, dict):
        raise RequestError(400, "`env_vars` must be an object")
    env: dict[str, str] = {}
    for name, value in cast("dict[str, object]", field).items():
        if not name or "=" in name or not isinstance(value, str) or not _fits_env(name + value):
            raise RequestError(400, f"invalid name or value in `env_vars`: {name!r}")
        env[name] = value
    return env


def _fits_env(text: str) -> bool:
    try:
        return b"\0" not in os.fsencode(text)
    except UnicodeError:
        return False


def _parse_size(text: bytes, base: int) -> int:
    if not re.fullmatch(rb"[0-9a-fA-F]{1,16}" if base == 16 else rb"[0-9]{1,19}", text.strip()):
        raise RequestError(400, "the size of the body is invalid")
    return int(text, base)


def _read(file: BufferedIOBase, size: int, earlier_size: int) -> bytes:
    if earlier_size + size > BODY_BYTES_MAX:
        raise RequestError(413, f"a request can have at most {BODY_BYTES_MAX >> 20} MiB")
    if len(data := file.read(size)) < size:
        raise RequestError(400, "the body is incomplete")
    return data


class EventStream:
    """A chunked response of JSON lines. Sending waits for the client, and never fails."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self._is_broken = False

    def has_left(self) -> bool:
        poll = select.poll()
        poll.register(self.connection, select.POLLRDHUP)
        return self._is_broken or bool(poll.poll(0))

    def send(self, kind: str, **fields: object) -> None:
        self.send_line(json.dumps({"type": kind, **fields}).encode())

    def send_error(self, name: str, value: str) -> None:
        self.send("error", name=name, value=value, traceback=f"{name}: {value}")

    def send_line(self, line: bytes | bytearray) -> None:
        self._write(b"%x\r\n%b\n\r\n" % (len(line) + 1, line))

    def end(self) -> None:
        self.send("end_of_execution")
        self._write(b"0\r\n\r\n")

    def _write(self, data: bytes) -> None:
        try:
            if not self._is_broken:
                self.connection.sendall(data)
        except OSError:
            self._is_broken = True
