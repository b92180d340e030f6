"""Serves the node's price list. The gateway's workers notice a change by themselves."""

from __future__ import annotations

import asyncio
from importlib import import_module
from typing import TYPE_CHECKING

from maxwell.gateway.shared.price_list.storage import LIST_BYTES_MAX
from maxwell.node.http.responses import json_response
from maxwell.node.http.validation import TooLarge

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


async def show_prices() -> Response:
    """Describes the list in use."""
    await _import_in_thread()
    from maxwell.gateway.shared.price_list.updates import current_status

    return json_response(await asyncio.to_thread(current_status))


async def update_prices(request: Request, *, is_fresh: bool) -> Response:
    """Checks and stores the list in a request's body.

    Raises:
        TooLarge: MX1006 if the body exceeds the size limit.
        ConfigError: MX1002 if the list is damaged or cannot be stored.
    """
    data = bytearray()
    async for part in request.stream():
        data += part
        if len(data) > LIST_BYTES_MAX:
            raise TooLarge(f"the price list exceeds {LIST_BYTES_MAX >> 20} MiB", code="MX1006")
    await _import_in_thread()
    from maxwell.gateway.shared.price_list.updates import check_published, store_list

    checked = await asyncio.to_thread(check_published, bytes(data), is_fresh=is_fresh)
    return json_response(await asyncio.to_thread(store_list, checked))


async def reset_prices() -> Response:
    """Removes the stored list."""
    await _import_in_thread()
    from maxwell.gateway.shared.price_list.updates import remove_list

    return json_response(await asyncio.to_thread(remove_list))


async def _import_in_thread() -> None:
    """Imports `genai-prices`, which would stall other requests, and which most nodes never need."""
    await asyncio.to_thread(import_module, "maxwell.gateway.shared.price_list.updates")
