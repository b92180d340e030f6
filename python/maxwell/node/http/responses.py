"""Builds JSON, error and streaming HTTP responses."""

from __future__ import annotations

import os
import traceback
from typing import TYPE_CHECKING, Final

import msgspec
from starlette.responses import Response, StreamingResponse

from maxwell.config.task_rows import rows_as_json
from maxwell.errors import InternalError, MaxwellError
from maxwell.records.api.models import Error, UnreachedNode

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from starlette.types import Receive, Scope, Send

JSON_TYPE: Final = "application/json"
_STATUS: Final = {
    "MX1301": 402,
    "MX1620": 401,
    "MX2002": 404,
    "MX2004": 401,
    "MX2005": 409,
    "MX2101": 400,
    "MX2102": 400,
    "MX2108": 400,
}
_CLIENT_ERROR_PREFIXES: Final = ("MX10", "MX11", "MX12", "MX15")
"""Code prefixes of client errors: an invalid configuration, module, workload or bid."""

encode: Final = msgspec.json.Encoder(enc_hook=rows_as_json).encode


def json_response(record: object, status: int = 200) -> Response:
    return Response(encode(record), status, media_type=JSON_TYPE)


def error_response(error: Exception, status: int | None = None) -> Response:
    """Converts an exception to a response. Unexpected exceptions become internal errors."""
    if not isinstance(error, MaxwellError):
        place = traceback.extract_tb(error.__traceback__)[-1:]
        where = "".join(f" ({os.path.basename(at.filename)}:{at.lineno})" for at in place)
        error = InternalError(f"{type(error).__name__}: {error}{where}")
    if status is None:
        status = _STATUS.get(
            error.code, 400 if error.code.startswith(_CLIENT_ERROR_PREFIXES) else 500
        )
    return json_response(_record(error), status)


def _record(error: MaxwellError) -> Error:
    unreached = msgspec.convert(error.unreached, list[UnreachedNode])
    return Error(
        code=error.code,
        message=error.message,
        hint=error.hint,
        more=[_record(other) for other in error.more],
        unreached=unreached or msgspec.UNSET,
    )


class ClosingStreamingResponse(StreamingResponse):
    """A streaming response that always calls `release` when it ends, even on disconnect."""

    def __init__(
        self, content: AsyncIterator[bytes], media_type: str, release: Callable[[], None]
    ) -> None:
        super().__init__(content, media_type=media_type)
        self._release = release

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await super().__call__(scope, receive, send)
        finally:
            self._release()
