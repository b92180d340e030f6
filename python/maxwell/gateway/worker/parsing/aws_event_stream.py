"""Reads and writes AWS's binary event stream, `application/vnd.amazon.eventstream`.

A message has its total length, the length of its headers, a checksum, the headers, the payload and
another checksum. The client verifies the checksums.
"""

from __future__ import annotations

import base64
import struct
import zlib
from typing import Final

import msgspec

from maxwell.gateway.worker.parsing.json_values import Json, as_object, as_text
from maxwell.gateway.worker.parsing.reply_json import decode_reply

CONTENT_TYPE: Final = "application/vnd.amazon.eventstream"
_PRELUDE: Final = struct.Struct(">II4x")
_CHECKSUM_BYTES: Final = 4
MESSAGE_BYTES_MIN: Final = _PRELUDE.size + _CHECKSUM_BYTES
_HEADERS_MAX: Final = 64
_STRING_TYPE: Final = 7
_VALUE_BYTES: Final = {0: 0, 1: 0, 2: 1, 3: 2, 4: 4, 5: 8, 8: 8, 9: 16}
"""The size of a header's value, by type. Strings and byte arrays state their own."""


def is_message(event: bytes) -> bool:
    """Returns whether an event is one whole message. Text read as a length is far too large."""
    return len(event) >= MESSAGE_BYTES_MIN and int.from_bytes(event[:4]) == len(event)


def with_checksum(message: bytes) -> bytes:
    """Returns a message whose content was overwritten in place, with a valid checksum."""
    content = message[:-_CHECKSUM_BYTES]
    return content + zlib.crc32(content).to_bytes(_CHECKSUM_BYTES)


def encode_event(kind: str, payload: object) -> bytes:
    """Returns the message for an event. Bytes in its payload are encoded as base64."""
    fields = {":event-type": kind, ":content-type": "application/json", ":message-type": "event"}
    headers = b"".join(
        struct.pack(f">{len(name) + 1}pBH", name.encode(), _STRING_TYPE, len(text)) + text.encode()
        for name, text in fields.items()
    )
    content = headers + msgspec.json.encode(payload)
    prelude = with_checksum(_PRELUDE.pack(MESSAGE_BYTES_MIN + len(content), len(headers)))
    return with_checksum(prelude + content + bytes(_CHECKSUM_BYTES))


def message_data(message: bytes) -> Json:
    """Returns a message's content.

    That is the model's own event for a `chunk`, `{"error": ...}` for an exception, and otherwise
    `{TYPE: PAYLOAD}`, as in boto3.
    """
    end = _PRELUDE.size + _PRELUDE.unpack_from(message)[1]
    headers = _headers(message[_PRELUDE.size : end])
    payload = as_object(decode_reply(message[end:-_CHECKSUM_BYTES]))
    if headers.get(b":message-type") in {b"exception", b"error"}:
        name = headers.get(b":exception-type", b"").decode(errors="replace")
        return {"type": "error", "error": {"type": name} | payload}
    kind = headers.get(b":event-type", b"").decode(errors="replace")
    if kind != "chunk":
        return {kind: payload}
    try:
        return as_object(decode_reply(base64.b64decode(as_text(payload.get("bytes")))))
    except ValueError:
        return {}


def _headers(data: bytes) -> dict[bytes, bytes]:
    headers: dict[bytes, bytes] = {}
    at = 0
    for _ in range(_HEADERS_MAX):
        if at >= len(data) or (type_at := at + 1 + data[at]) >= len(data):
            break
        name, at = data[at + 1 : type_at], type_at + 1
        if (size := _VALUE_BYTES.get(data[type_at])) is None:
            size, at = int.from_bytes(data[at : at + 2]), at + 2
        headers[name] = data[at : at + size]
        at += size
    return headers
