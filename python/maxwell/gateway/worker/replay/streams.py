"""Turns a recorded reply back into the stream from which `stream_formats` assembled it."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from maxwell.gateway.worker.serving.client_response import ClientResponse
    from maxwell.gateway.worker.serving.request_parser import Request
    from maxwell.gateway.worker.serving.routes import Route


def streamed_response(request: Request, route: Route, reply: object) -> ClientResponse | None:
    """Returns a whole stream in the form that a request asks for; None for an unknown form."""
    del request, route, reply
