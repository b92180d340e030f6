"""Chooses a proxy according to `http_proxy`, `https_proxy`, `all_proxy` and `no_proxy`."""

from __future__ import annotations

import urllib.request
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from collections.abc import Mapping


def find_proxy(address: str, proxies: Mapping[str, str] | None = None) -> str | None:
    """Returns the proxy for a URL, if any.

    `proxies` is the result of `urllib.request.getproxies`, by default in this process.
    """
    parts = urlsplit(address)
    proxies = urllib.request.getproxies() if proxies is None else proxies
    proxy = proxies.get(parts.scheme) or proxies.get("all")
    if not proxy or urllib.request.proxy_bypass_environment(parts.netloc, proxies):  # type: ignore
        return None
    exempt = proxies.get("no", "").replace(",", " ").split()
    if "*" in exempt or any(_is_in_network(parts.hostname or "", entry) for entry in exempt):
        return None
    return proxy if "://" in proxy else f"http://{proxy}"


def _is_in_network(host: str, network: str) -> bool:
    try:
        return ip_address(host) in ip_network(network.strip("[]"), strict=False)
    except ValueError:  # One of them is a name.
        return False
