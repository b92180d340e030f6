"""Downloads a price list, with the proxy and the certificates that model calls use."""

from __future__ import annotations

import time
import urllib.request
from http.client import HTTPException
from typing import TYPE_CHECKING, Final
from urllib.error import HTTPError, URLError
from urllib.parse import urlsplit

from genai_prices import update_prices

from maxwell.errors import ConfigError
from maxwell.gateway.shared.price_list.storage import LIST_BYTES_MAX
from maxwell.util.proxy_variables import find_proxy
from maxwell.util.tls_context import describe_connection_error, provider_context
from maxwell.version import __version__

if TYPE_CHECKING:
    from http.client import HTTPResponse

_SILENCE_S_MAX: Final = 30
_DURATION_S_MAX: Final = 300
_CHUNK_BYTES: Final = 1 << 16


def publisher_url() -> str:
    """Returns the address at which the installed `genai-prices` expects its current list."""
    return update_prices.DEFAULT_UPDATE_URL


def download(url: str) -> bytes:
    """Returns the content at an HTTP or HTTPS URL.

    Raises:
        ConfigError: MX1002 if the download fails, takes too long or is too large.
    """
    try:
        with _open(url) as response:
            return _read(response)
    except HTTPError as error:
        error.close()
        reason = f"the server answered with status {error.code}"
    except URLError as error:
        reason = describe_connection_error(error.reason)
    except (OSError, HTTPException, ValueError) as error:
        reason = str(error) or type(error).__name__
    raise ConfigError(
        f"failed to download {url}: {reason}",
        code="MX1002",
        hint="the old prices stay in use; check https_proxy, or download the list in another way "
        "and run `maxwell prices update FILE`",
    )


def _open(url: str) -> HTTPResponse:
    scheme = urlsplit(url).scheme
    proxy = find_proxy(url)
    if proxy and not proxy.startswith(("http://", "https://")):
        raise ValueError("this command supports only HTTP proxies")
    # Without a handler for plain HTTP, a redirect cannot leave HTTPS.
    opener = urllib.request.OpenerDirector()
    for handler in (
        urllib.request.ProxyHandler({scheme: proxy} if proxy else {}),
        urllib.request.HTTPSHandler(context=provider_context()),
        *([urllib.request.HTTPHandler()] if scheme == "http" else []),
        urllib.request.HTTPRedirectHandler(),
        urllib.request.HTTPErrorProcessor(),
        urllib.request.HTTPDefaultErrorHandler(),
        urllib.request.UnknownHandler(),
    ):
        opener.add_handler(handler)
    opener.addheaders = [("User-Agent", f"maxwell/{__version__}")]
    return opener.open(url, timeout=_SILENCE_S_MAX)


def _read(response: HTTPResponse) -> bytes:
    deadline = time.monotonic() + _DURATION_S_MAX
    data = bytearray()
    while chunk := response.read1(_CHUNK_BYTES):
        data += chunk
        if len(data) > LIST_BYTES_MAX:
            raise ValueError(f"it is larger than {LIST_BYTES_MAX >> 20} MiB")
        if time.monotonic() > deadline:
            raise TimeoutError(f"it took longer than {_DURATION_S_MAX} s")
    return bytes(data)
