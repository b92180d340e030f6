"""Tests whether this machine can connect to a provider, with a worker's proxy and certificates."""

from __future__ import annotations

import asyncio
from functools import cache
from typing import Final

from yarl import URL

from maxwell.gateway.worker.http_client.dial import Dialer
from maxwell.gateway.worker.http_client.errors import NotSent
from maxwell.util.proxy_variables import find_proxy
from maxwell.util.tls_context import provider_context

_DIALER: Final = Dialer(cache(provider_context))


async def connection_error(origin: str, timeout_s: float) -> str:
    """Returns why a connection fails, or an empty string. It sends no request and no key."""
    try:
        proxy = find_proxy(origin)
        async with asyncio.timeout(timeout_s):
            connected, _ = await _DIALER.dial(URL(origin), URL(proxy) if proxy else None)
    except NotSent as error:
        return str(error)
    except TimeoutError:
        return "cannot connect: timed out"
    except ValueError:  # Its message may quote a password.
        return "the address or its proxy is not a valid URL"
    connected.close()
    return ""
