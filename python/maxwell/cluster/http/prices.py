"""Passes a request about the price list to the node that it names."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from starlette.routing import Route

from maxwell.errors import NodeError
from maxwell.node.http.routes import PRICE_ROUTES

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.types import ASGIApp

    from maxwell.cluster.http.proxy import ProxyClient
    from maxwell.cluster.member import Member
    from maxwell.node.http.handlers import Handlers


class PriceRouter:
    """Each node has its own price list, so a client updates one after another.

    Attributes:
        routes: override the operator's routes on the node that the client connects to.
    """

    def __init__(self, member: Member, handlers: Handlers, proxy: ProxyClient) -> None:
        self._member, self._handlers, self._proxy = member, handlers, proxy
        self.routes: Final = [
            Route(route.path, partial(self._route, route.name), methods=[route.method])
            for route in PRICE_ROUTES
        ]

    async def _route(self, handler: str, request: Request) -> ASGIApp:
        name = request.query_params.get("node") or self._member.name
        if name == self._member.name:
            return await getattr(self._handlers, handler)(request)
        down = NodeError(f"node {name!r} is unknown or down", code="MX2002")
        node = self._member.reconciler.nodes.get(name)
        if node is None or not node.is_up:
            raise down
        return self._proxy.to(name, grant=None, unreachable=down)
