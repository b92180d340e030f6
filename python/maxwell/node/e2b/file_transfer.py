"""Serves `/files`, which reads and writes the content of a sandbox's files."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import posixpath
import re
import zlib
from base64 import b64encode
from contextlib import ExitStack, closing, suppress
from email.utils import formatdate, mktime_tz, parsedate_tz
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from python_multipart import MultipartParser
from python_multipart.multipart import parse_options_header
from starlette.responses import Response

from maxwell.node.e2b.errors import E2bError, invalid, unsupported
from maxwell.node.e2b.filesystem import METADATA_PREFIX, metadata_of
from maxwell.node.e2b.guest_commands import guest_path
from maxwell.node.e2b.node_calls import successful
from maxwell.node.http.responses import ClosingStreamingResponse, encode, json_response
from maxwell.records.api.file_models import FileEntry

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping

    from starlette.requests import Request

    from maxwell.node.e2b.connect_rpc import GuestRequest
    from maxwell.node.e2b.sandbox import Sandbox
    from maxwell.node.http.internal_request import InternalRequest

_METADATA_HEADER: Final = "x-metadata-"
_DOWNLOAD_HEADERS: Final = {
    "cache-control": "no-store",
    "content-disposition": "attachment",
    "x-content-type-options": "nosniff",
}
"""All sandboxes share this origin, so a browser must not render or cache their files."""
_RANGE: Final = re.compile(r"bytes=([0-9]{0,20})-([0-9]{0,20})")
_UNIX_S_MAX: Final = 1 << 34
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
        """Tests the client's entity tags, or else its date. Returns None if it sent neither."""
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


def is_signed_for(request: Request, sandbox: Sandbox) -> bool:
    """Returns whether a URL has the signature that an SDK derives from the sandbox's token."""
    query = request.query_params
    operation = "read" if request.method == "GET" else "write"
    fields = [query.get("path", ""), operation, query.get("username", ""), sandbox.record.token]
    fields += filter(None, [query.get("signature_expiration")])
    digest = b64encode(hashlib.sha256(":".join(fields).encode()).digest()).rstrip(b"=")
    return hmac.compare_digest(b"v1_" + digest, query.get("signature", "").encode())


def check_expiry(request: Request, now_s: float) -> None:
    text = request.query_params.get("signature_expiration")
    if text and not (text.isascii() and text.isdecimal() and float(text) >= now_s):
        raise E2bError(HTTPStatus.UNAUTHORIZED, "signature is already expired")


async def download(call: GuestRequest) -> Response:
    sandbox = call.sandbox
    query = {
        "path": guest_path(sandbox, call.request.query_params.get("path", "")),
        "owner": call.user,
    }
    status, headers, span = await _selection(call, query)
    headers |= _DOWNLOAD_HEADERS
    if span is not None and not span:  # An empty range means a response without a body.
        return Response(status_code=status, headers=headers)
    content = await sandbox.node.open("GET", f"{sandbox.path}/files/data", query=query)

    async def parts() -> AsyncIterator[bytes]:
        offset = 0
        while (span is None or offset < span.stop) and (part := await content.read()):
            yield part[max(span.start - offset, 0) : span.stop - offset] if span else part
            offset += len(part)

    response = ClosingStreamingResponse(parts(), "application/octet-stream", content.close)
    response.status_code = status
    response.headers.update(headers)
    return response


async def _selection(call: GuestRequest, query: dict[str, str]) -> Selection:
    look_up = partial(call.sandbox.node.ask, list[FileEntry], "GET", f"{call.sandbox.path}/files")
    with suppress(E2bError):  # Reading the file reports the error.
        (entry,) = await look_up(query=query)
        if entry.target_kind:
            (entry,) = await look_up(query=query | {"path": entry.target})
        if entry.kind == "file":
            return select(call.request.headers, entry.size_bytes, entry.modified_ns)
    return Selection(HTTPStatus.OK, {})


async def upload(call: GuestRequest) -> Response:
    """Writes each file of the body in turn. A file that does not arrive whole is not stored."""
    path = call.request.query_params.get("path", "")
    written: list[dict[str, object]] = []
    current: InternalRequest | None = None
    with ExitStack() as stack:
        async for item in read_upload(call.request):
            if isinstance(item, FileStart):
                if current is not None and path:
                    raise invalid("path: cannot be used with several files")
                if current is not None:
                    written.append(await _finish(current))
                current = stack.enter_context(closing(_begin(call, path or item.name)))
            elif item and current is not None:
                await current.write(item)
        if current is None:
            raise invalid("the request has no file")
        written.append(await _finish(current))
    return json_response(written)


def _begin(call: GuestRequest, path: str) -> InternalRequest:
    if not path:
        raise invalid("path: must not be empty")
    attributes = {
        METADATA_PREFIX + name.removeprefix(_METADATA_HEADER): value
        for name, value in call.request.headers.items()
        if name.startswith(_METADATA_HEADER)
    }
    query = {
        "path": guest_path(call.sandbox, path),
        "owner": call.user,
        "attributes": encode(attributes).decode(),
        "attribute_prefix": METADATA_PREFIX,
    }
    return call.sandbox.node.begin("PUT", f"{call.sandbox.path}/files/data", query)


async def _finish(request: InternalRequest) -> dict[str, object]:
    await request.write(b"", is_last=True)
    entry = msgspec.json.decode(await (await successful(request)).read_all(), type=FileEntry)
    request.close()
    info: dict[str, object] = {"name": posixpath.basename(entry.path), "path": entry.path}
    metadata = metadata_of(entry)
    return info | {"type": "file"} | ({"metadata": metadata} if metadata else {})
