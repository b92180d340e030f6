"""Removes credentials from the bodies that a transcript keeps."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.gateway.shared.environment import KEY_PREFIX
from maxwell.gateway.worker.providers.key_redaction import KeyRedactor

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.gateway.shared.billing_ipc import Provider

SECRET_BYTES_MAX: Final = 4_096
"""Longer than any key, including an AWS session token."""
_GATEWAY_KEY: Final = re.compile(rb"(?<=%b)[0-9a-f]++" % re.escape(KEY_PREFIX).encode())
_STRING: Final = rb'"(?>[^"\\]++|\\.)*+"'
_TOKEN_FIELD: Final = re.compile(rb'("(?:authorization(?:_token)?|api_key)"\s*+:\s*+)' + _STRING)
_HEADERS_FIELD: Final = re.compile(
    rb'("(?:extra_)?headers"\s*+:\s*+)\{(?>\s*+%b\s*+:\s*+%b\s*+,?)++\s*+\}' % (_STRING, _STRING)
)
"""A request passes the credentials of a remote tool, such as an MCP server, in these fields."""
_SCHEMA_TYPE: Final = re.compile(
    rb'"\$ref"|"type"\s*+:\s*+"(?:object|string|array|boolean|integer|number)"', re.IGNORECASE
)
_MESSAGE_KEYS: Final = ("messages", "contents")
"""These lists have a model's tool calls as objects. An `input` can also define remote tools."""
_decode_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class KeyMask:
    """Overwrites the keys of a job and of all of its providers, as an agent's `env` shows them."""

    def __init__(self, providers: Iterable[Provider]) -> None:
        self._redactors = [KeyRedactor(provider) for provider in providers]

    def body(self, data: bytes) -> bytes:
        """Returns a reply, or any other text, without keys."""
        for redactor in self._redactors:
            data = redactor.body(data, is_error=True)
        if KEY_PREFIX.encode() in data:
            data = _GATEWAY_KEY.sub(lambda match: b"*" * len(match[0]), data)
        return data

    def request(self, data: bytes) -> bytes:
        """Returns a request without keys, and without the headers for remote tools."""
        if (masked := _without_credentials(data)) != data:
            before, messages, after = _split_at_messages(data)
            if messages:
                masked = _without_credentials(before) + messages + _without_credentials(after)
        return self.body(masked)


def _split_at_messages(data: bytes) -> tuple[bytes, bytes, bytes]:
    """Finds the messages, in which `headers` or `api_key` is an argument that a model chose."""
    with suppress(ValueError, RecursionError):
        fields = _decode_fields(data)
        for key in filter(fields.__contains__, _MESSAGE_KEYS):
            if (messages := bytes(fields[key])).startswith(b"["):
                return data.partition(messages)
    return data, b"", b""


def _without_credentials(data: bytes) -> bytes:
    if b'"authorization' in data or b'"api_key"' in data:
        data = _TOKEN_FIELD.sub(rb'\1"***"', data)
    if b'headers"' in data:
        data = _HEADERS_FIELD.sub(_without_headers, data)
    return data


def _without_headers(match: re.Match[bytes]) -> bytes:
    """Empties an object of headers, unless it is the schema of a tool's parameter."""
    return match[0] if _SCHEMA_TYPE.search(match[0]) else match[1] + b"{}"
