"""Validates a sandbox's allowed hosts and configures its HTTP proxy."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from maxwell.errors import ConfigError
from maxwell.gateway.shared.providers import OLLAMA, OLLAMA_PORT, PROVIDERS, known_providers
from maxwell.runtimes.command.confine.upstream_proxy import PROXY_VARIABLES, UpstreamSettings
from maxwell.runtimes.command.supervisor_protocol import NETWORK_VARIABLE
from maxwell.util.host_port import SANDBOX_LOOPBACK, Endpoint, parse_allowlist, parse_endpoint
from maxwell.util.ip_classification import is_loopback

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

_PROXY_PORT: Final = 3128
_OWN_NAMES: Final = ("::1", "0.0.0.0", "maxwell")  # noqa: S104 - a destination
"""The last one is every VM's host name."""


class NetworkPolicy:
    """The endpoints that a confined command may connect to.

    Args:
        allow_hosts: validated `HOST[:PORT]` entries.
        environ: the command's environment before the gateway replaces the providers' addresses.
        advice: how to allow the host `{0}`, if the node's operator decides that.
        link: the arguments of the proxy's `EngineLink`.

    Raises:
        ConfigError: MX1060 if an entry is a model provider.
    """

    def __init__(
        self,
        allow_hosts: Sequence[str],
        environ: Mapping[str, str],
        advice: str = "",
        link: Sequence[object] = (),
    ) -> None:
        self._allowed = parse_allowlist(allow_hosts)
        self._providers = sorted(set(_configured_providers(environ)))
        default_hosts = {urlsplit(spec.address).hostname for spec in PROVIDERS.values()}
        reserved = {Endpoint(host, 443) for host in default_hosts if host}
        # An operator's list or a wildcard may cover providers and proxies that the user did not
        # name. The proxy refuses `reserved` hosts, so that no model call bypasses the gateway.
        if advice or any("*" in entry for entry in allow_hosts):
            reserved.update(_configured_providers(os.environ))
            reserved.update(_upstream_proxies(os.environ), _upstream_proxies(environ))
        advice = advice or "add --allow-host {0}"
        upstream = UpstreamSettings.from_environment()
        self._settings = [self._allowed, self._providers, sorted(reserved), advice, link, upstream]
        loopback_ports = {port for host, port in self._providers if is_loopback(host)}
        for endpoint in self._allowed:
            if (
                endpoint.host in default_hosts
                or endpoint in self._providers
                or (is_loopback(endpoint.host) and endpoint.port in loopback_ports)
            ):
                raise ConfigError(
                    f"allow_hosts: {endpoint} is a model provider, and direct calls to it would "
                    "not be billed",
                    code="MX1060",
                    hint="remove this host; the command reaches configured providers through the "
                    "model gateway",
                )

    def proxy_settings(self, gateway_port: int) -> tuple[list[int], dict[str, str]]:
        """Returns the ports to listen on inside the sandbox, and the proxy's variables."""
        forwarded = {port for host, port in self._allowed if host in SANDBOX_LOOPBACK}
        port = next(p for p in count(_PROXY_PORT) if p not in {*forwarded, gateway_port})
        url = f"http://127.0.0.1:{port}"
        variables = {"http_proxy": url, "https_proxy": url, "no_proxy": self._no_proxy()}
        variables |= {name.upper(): value for name, value in variables.items()}
        variables[NETWORK_VARIABLE] = json.dumps(self._settings)
        return [port, *sorted(forwarded - {gateway_port})], variables

    def _no_proxy(self) -> str:
        """Lists the sandbox's own names, except those that would also match an allowed host."""
        hosts = {host for host, _ in self._allowed}.difference(SANDBOX_LOOPBACK)
        names = [name for name in _OWN_NAMES if not any(host.endswith(name) for host in hosts)]
        if not any(host.startswith("127.") for host in hosts):
            names.append("127.0.0.0/8")
        return ",".join([*SANDBOX_LOOPBACK, *names])


def _upstream_proxies(environ: Mapping[str, str]) -> Iterator[Endpoint]:
    """Yields the host's own proxies, which would connect to the hosts that this one refuses."""
    for name, value in environ.items():
        if value and name.lower() in PROXY_VARIABLES:
            with suppress(ValueError):
                url = urlsplit(value if "://" in value else f"//{value}")
                yield parse_endpoint(
                    url.netloc.split("@")[-1], 443 if url.scheme == "https" else 80
                )


def _configured_providers(environ: Mapping[str, str]) -> Iterator[Endpoint]:
    """Yields the endpoint of every provider base URL in an environment."""
    for name, spec in known_providers(environ).items():
        for value in filter(None, (environ.get(key, "").strip() for key in spec.addresses)):
            with suppress(ValueError):  # The gateway reports invalid URLs.
                url = urlsplit(value if "://" in value else f"//{value}")
                ports = {"http": 80, "": OLLAMA_PORT if name == OLLAMA else 443}
                host = (url.hostname or "127.0.0.1").removesuffix(".")
                yield Endpoint(host, url.port or ports.get(url.scheme, 443))
