"""Parses the keys of `maxwell.toml` that configure the network, SSH and the serial console.

These values end up in the files of systemd and sshd, so each one is either rebuilt from its parsed
form or matched against a pattern without white space.
"""

from __future__ import annotations

import re
from contextlib import suppress
from ipaddress import ip_address, ip_interface
from typing import TYPE_CHECKING, Final, cast

from maxwell.errors import ConfigError
from maxwell.node_image.runtime.config_file import INVALID_CONFIG
from maxwell.node_image.runtime.layout import HostSettings
from maxwell.node_image.runtime.ssh import parse_public_key

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.config.table_reader import Table

NETWORK_KEYS: Final = ("interface", "address", "gateway", "dns", "ntp")
_CONSOLES: Final = ("ttyS0", "ttyS1", "ttyS2", "ttyS3")
_MAC: Final = re.compile(r"[0-9A-Fa-f]{2}([:-][0-9A-Fa-f]{2}){5}")
_INTERFACE: Final = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,126}")
_HOST_NAME: Final = re.compile(
    r"(?=.{1,253}$)(?=.*[A-Za-z])[\w-]{1,63}(\.[\w-]{1,63})*\.?", re.ASCII
)


def read_host_settings(access: Table, network: Table) -> HostSettings:
    """Returns the settings, and reports errors to the tables."""
    if network.has("gateway"):
        network.required("address", example='"192.0.2.17/24"')
    addresses = _read_list(network, "address", _parse_address)
    return HostSettings(
        ssh_keys=_read_list(access, "ssh_keys", parse_public_key),
        console=access.choice("console", _CONSOLES, default=_CONSOLES[0]),
        interface=_read_one(network, "interface", _parse_interface),
        addresses=addresses,
        gateways=_read_list(network, "gateway", lambda text: _parse_gateway(text, addresses)),
        dns=_read_list(network, "dns", _parse_ip),
        ntp=_read_list(network, "ntp", _parse_server),
    )


def read_listen(access: Table) -> str:
    """Returns the API's address as in a URL, or an empty string for all addresses."""
    if access.has("listen") and access.raw("listen") in ("0.0.0.0", "::"):  # noqa: S104
        hint = "remove the line to listen on all addresses"
        access.report_error(
            "listen", "listen: expected one address", code=INVALID_CONFIG, hint=hint
        )
        return ""
    address = _read_one(access, "listen", _parse_ip)
    return f"[{address}]" if ":" in address else address


def _read_one(table: Table, key: str, parse: Callable[[str], str]) -> str:
    values = _read_list(table, key, parse)
    if len(values) > 1:
        table.report_error(key, f"{key}: expected one value", code=INVALID_CONFIG)
    return values[0] if values else ""


def _read_list(table: Table, key: str, parse: Callable[[str], str]) -> tuple[str, ...]:
    """Parses a list of strings, or a string with one value on each line."""
    if not table.has(key):
        return ()
    raw = table.raw(key)
    items = cast("list[object]", raw) if isinstance(raw, list) else [raw]
    texts = [item for item in items if isinstance(item, str)]
    if len(texts) < len(items):
        hint = f'write {key} = "VALUE"'
        table.report_error(key, f"{key}: expected text in quotes", code=INVALID_CONFIG, hint=hint)
        return ()
    lines = [line for text in texts for line in re.split(r"\s*\n\s*", text.strip())]
    values: list[str] = []
    try:
        for line in lines:
            values.append(parse(line))  # noqa: PERF401 - the length locates an error
    except ConfigError as error:
        label = f"{key}: value {len(values) + 1}" if len(lines) > 1 else key
        table.report_error(key, f"{label}: {error.message}", code=INVALID_CONFIG, hint=error.hint)
        return ()
    return tuple(dict.fromkeys(values))


def _parse_ip(text: str) -> str:
    with suppress(ValueError):
        address = ip_address(text)
        # Python accepts any text as the zone of an IPv6 address.
        if not ("%" in text or address.is_unspecified or address.is_multicast):
            return str(address)
    hint = 'use an address such as "192.0.2.1", without a port; write a list as ["A", "B"]'
    raise ConfigError(f"invalid IP address {text[:64]!r}", hint=hint)


def _parse_address(text: str) -> str:
    host, _, prefix = text.partition("/")
    try:
        address = ip_interface(f"{_parse_ip(host)}/{prefix}")
    except ValueError, ConfigError:
        hint = 'write it like "192.0.2.17/24", or remove the line to use DHCP'
        message = f"expected an IP address and a prefix length, found {text[:64]!r}"
        raise ConfigError(message, hint=hint) from None
    network = address.network
    has_broadcast = address.version == 4 and network.num_addresses > 2
    is_reserved = has_broadcast and address.ip in (network[0], network[-1])
    if is_reserved or address.ip.is_loopback or not network.prefixlen:
        raise ConfigError(f"{address} is not a host's address", hint="use the node's own address")
    return str(address)


def _parse_gateway(text: str, addresses: tuple[str, ...]) -> str:
    gateway = ip_address(_parse_ip(text))
    own = [each for each in map(ip_interface, addresses) if each.version == gateway.version]
    # Hosting providers assign single addresses whose gateway is in another subnet.
    is_reachable = any(
        gateway in each.network or gateway.is_link_local or each.network.num_addresses == 1
        for each in own
    )
    if addresses and (not is_reachable or any(gateway == each.ip for each in own)):
        message = f"{gateway} is not another host in the subnet of {', '.join(addresses)}"
        raise ConfigError(message, hint="check the gateway, the address and its prefix length")
    return str(gateway)


def _parse_server(text: str) -> str:
    with suppress(ConfigError):
        return text if _HOST_NAME.fullmatch(text) else _parse_ip(text)
    hint = 'use a host name or an IP address, without a port; write a list as ["A", "B"]'
    raise ConfigError(f"invalid server {text[:64]!r}", hint=hint)


def _parse_interface(text: str) -> str:
    if _MAC.fullmatch(text):
        return text.lower().replace("-", ":")
    if _INTERFACE.fullmatch(text):
        return text
    hint = 'use a name such as "eno1", or a MAC address; a VLAN needs .netdev and .network files'
    raise ConfigError(f"invalid network interface {text[:64]!r}", hint=hint)
