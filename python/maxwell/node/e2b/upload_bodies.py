"""Decodes the body of an upload as it arrives: raw or multipart, and optionally compressed."""

from __future__ import annotations

import asyncio
import re
import zlib
from typing import TYPE_CHECKING, Final, NamedTuple

from python_multipart import MultipartParser
from python_multipart.multipart import parse_options_header

from maxwell.node.e2b.errors import invalid, unsupported

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.requests import Request

FILES_MAX: Final = 10_000
_PART_BYTES: Final = 256 << 10
_HEADER_BYTES_MAX: Final = 16 << 10
_GZIP: Final = 16 + zlib.MAX_WBITS
_FILE_NAME: Final = re.compile(rb';\s*filename="((?:[^"\\]|\\.)*)"', re.IGNORECASE)


class FileStart(NamedTuple):
    """Precedes a file's content. A raw upload has no name."""

    name: str = ""


async def read_upload(request: Request) -> AsyncIterator[FileStart | bytes]:
    """Yields the start and content of each file; raises `E2bError` if the body is malformed."""
    parts = request.stream()
    if (encoding := request.headers.get("content-encoding", "identity").lower()) == "gzip":
        parts = _decompress(parts)
    elif encoding != "identity":
        raise unsupported(f"the content encoding {encoding[:40]!r}")
    kind, options = parse_options_header(request.headers.get("content-type"))
    if kind != b"multipart/form-data":
        yield FileStart()
        async for part in parts:
            yield part
        return
    try:
        form = _Form(options.get(b"boundary", b""))
        async for part in parts:
            for item in form.feed(part):
                yield item
    except ValueError as error:
        raise invalid(f"invalid multipart body: {str(error)[:200]}") from None
    if not form.is_complete:
        raise invalid("the multipart body is incomplete")


async def _decompress(parts: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    decoder = zlib.decompressobj(_GZIP)
    try:
        async for part in parts:
            rest = part
            while rest:
                if decoder.eof:
                    decoder = zlib.decompressobj(_GZIP)
                yield decoder.decompress(rest, _PART_BYTES)
                await asyncio.sleep(0)  # One part of the body can expand a thousandfold.
                rest = decoder.unused_data if decoder.eof else decoder.unconsumed_tail
        yield decoder.flush()
    except zlib.error as error:
        raise invalid(f"invalid gzip body: {error}") from None
    if not decoder.eof:
        raise invalid("the gzip body is incomplete")


class _Form:
    """Extracts the files of a multipart body, and skips its other fields."""

    def __init__(self, boundary: bytes) -> None:
        self.is_complete = False
        self._items: list[FileStart | bytes] = []
        self._headers = bytearray()
        self._is_file = False
        self._count = 0
        self._parser = MultipartParser(
            boundary,
            {
                "on_part_begin": self._headers.clear,
                "on_header_value": self._on_header,
                "on_headers_finished": self._on_content,
                "on_part_data": self._on_data,
                "on_end": self._on_end,
            },
        )

    def feed(self, data: bytes) -> list[FileStart | bytes]:
        self._parser.write(data)
        items, self._items = self._items, []
        return items

    def _on_header(self, data: bytes, start: int, end: int) -> None:
        self._headers += data[start:end]
        if len(self._headers) > _HEADER_BYTES_MAX:
            raise ValueError("a part's headers are too long")

    def _on_content(self) -> None:
        self._count += 1
        if self._count > FILES_MAX:
            raise ValueError(f"more than {FILES_MAX:,} files")
        # The library would drop the directories from a name with backslashes.
        match = _FILE_NAME.search(self._headers)
        self._is_file = match is not None
        if match is not None:
            name = re.sub(rb'\\(["\\])', rb"\1", match[1])
            name = re.sub(rb"%(22|0A|0D)", lambda m: bytes.fromhex(m[1].decode()), name)
            self._items.append(FileStart(name.decode()))

    def _on_data(self, data: bytes, start: int, end: int) -> None:
        if self._is_file:
            self._items.append(data[start:end])

    def _on_end(self) -> None:
        self.is_complete = True
