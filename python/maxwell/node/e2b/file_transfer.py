"""Serves `/files`, which reads and writes the content of a sandbox's files."""

from __future__ import annotations

import hashlib
import hmac
import posixpath
from base64 import b64encode
from contextlib import ExitStack, closing, suppress
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

import msgspec
from starlette.responses import Response

from maxwell.node.e2b.download_conditions import Selection, select
from maxwell.node.e2b.errors import E2bError, invalid
from maxwell.node.e2b.filesystem import METADATA_PREFIX, metadata_of
from maxwell.node.e2b.guest_commands import guest_path
from maxwell.node.e2b.node_calls import successful
from maxwell.node.e2b.upload_bodies import FileStart, read_upload
from maxwell.node.http.responses import ClosingStreamingResponse, encode, json_response
from maxwell.records.api.file_models import FileEntry

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.requests import Request

    from maxwell.node.e2b.connect_rpc import Call
    from maxwell.node.e2b.sandbox import Sandbox
    from maxwell.node.http.internal_request import InternalRequest

_METADATA_HEADER: Final = "x-metadata-"
_DOWNLOAD_HEADERS: Final = {
    "cache-control": "no-store",
    "content-disposition": "attachment",
    "x-content-type-options": "nosniff",
}
"""All sandboxes share this origin, so a browser must not render or cache their files."""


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


async def download(call: Call) -> Response:
    sandbox = call.sandbox
    query = {
        "path": guest_path(sandbox, call.request.query_params.get("path", "")),
        "owner": call.user,
    }
    status, headers, span = await _selection(call, query)
    headers |= _DOWNLOAD_HEADERS
    if span is not None and not span:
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


async def _selection(call: Call, query: dict[str, str]) -> Selection:
    look_up = partial(call.sandbox.node.ask, list[FileEntry], "GET", f"{call.sandbox.path}/files")
    with suppress(E2bError):  # Reading the file reports the error.
        (entry,) = await look_up(query=query)
        if entry.target_kind:
            (entry,) = await look_up(query=query | {"path": entry.target})
        if entry.kind == "file":
            return select(call.request.headers, entry.size_bytes, entry.modified_ns)
    return Selection(HTTPStatus.OK, {})


async def upload(call: Call) -> Response:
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


def _begin(call: Call, path: str) -> InternalRequest:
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
