"""Receives the files of COPY steps at signed URLs, into their owner's upload store."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import secrets
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from starlette.responses import Response

from maxwell.node.e2b.bodies import read_integer
from maxwell.node.e2b.errors import E2bError, invalid
from maxwell.node.http.upload import receive_upload
from maxwell.node.storage.uploads import UploadError

if TYPE_CHECKING:
    from pathlib import Path

    from starlette.requests import Request

    from maxwell.node.storage.uploads import UploadStore
    from maxwell.util.clock import Clock

UPLOAD_PATH: Final = "/template-files"
URL_LIFETIME_S: Final = 900


class BuildUploads:
    """Stores archives under the hash that a client has computed from their files."""

    def __init__(self, uploads: UploadStore, clock: Clock) -> None:
        self._uploads, self._clock = uploads, clock
        self._secret = secrets.token_bytes(32)

    def url(self, request: Request, grant_id: str, files_hash: str) -> str:
        """Returns the URL at which anybody can upload this one archive."""
        ticket = f"{grant_id}.{_key(files_hash)}.{int(self._clock.wall_s()) + URL_LIFETIME_S}"
        query = f"ticket={ticket}&signature={self._sign(ticket)}"
        return str(request.url.replace(path=UPLOAD_PATH, query=query))

    async def receive(self, request: Request) -> Response:
        ticket, signature = (request.query_params.get(x, "") for x in ("ticket", "signature"))
        if not hmac.compare_digest(self._sign(ticket).encode(), signature.encode()):
            raise E2bError(HTTPStatus.UNAUTHORIZED, "the upload URL has an invalid signature")
        grant_id, key, expiry = ticket.split(".")
        if read_integer(expiry, "ticket") < self._clock.wall_s():
            raise E2bError(HTTPStatus.UNAUTHORIZED, "the upload URL has expired")
        store = self._uploads.of_grant(grant_id)
        await asyncio.to_thread(store.delete, key)
        await receive_upload(request, store, key, is_keyed=True)
        return Response()

    async def has(self, grant_id: str, files_hash: str) -> bool:
        """Returns whether an archive is stored, and postpones its expiry."""
        store = self._uploads.of_grant(grant_id)
        return await asyncio.to_thread(store.find, _key(files_hash)) is not None

    async def path(self, grant_id: str, files_hash: str) -> Path:
        """Returns the path of an archive, or raises `E2bError`."""
        store = self._uploads.of_grant(grant_id)
        try:
            return await asyncio.to_thread(store.link_as, _key(files_hash), "")
        except UploadError:
            raise invalid("its files were not uploaded, or have expired; build again") from None

    def _sign(self, ticket: str) -> str:
        return hmac.new(self._secret, ticket.encode(), "sha256").hexdigest()


def _key(files_hash: str) -> str:
    return hashlib.sha256(f"maxwell template files\0{files_hash}".encode()).hexdigest()
