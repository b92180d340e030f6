"""Parses the ports that a VM or a confined command publishes."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, cast

from maxwell.config.schema import PortMapping

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.config.table_reader import Table

PORTS_MAX: Final = 64
_HINT: Final = "use PORT or HOST_PORT:PORT, such as 8000 or 8080:8000; 0:8000 picks a free port"


def parse_port_mapping(text: str) -> PortMapping:
    """Parses `[[127.0.0.1:]HOST_PORT:]PORT[/tcp]`, or raises `ValueError` with the reason.

    >>> parse_port_mapping("127.0.0.1::80/tcp")
    PortMapping(port=80, host_port=0)
    """
    ports, slash, protocol = text.partition("/")
    if slash and protocol.lower() != "tcp":
        raise ValueError(f"only TCP is supported, not {protocol[:20]!r}")
    *host, port = ports.rsplit(":", 2)
    if len(host) == 2 and host[0] not in {"127.0.0.1", "localhost"}:
        raise ValueError(f"ports are published only on 127.0.0.1, not on {host[0][:60]!r}")
    return PortMapping(_port(port, 1), _port(host[-1] or "0", 0) if host else None)


def _port(text: str, minimum: int) -> int:
    if re.fullmatch(r"\d+-\d+", text):
        raise ValueError("port ranges are not supported")
    if not (re.fullmatch(r"[0-9]{1,5}", text) and minimum <= int(text) <= 65_535):
        raise ValueError(f"{text[:20]!r} is not a port from {minimum} to 65535")
    return int(text)


def read_publish(table: Table, key: str) -> tuple[PortMapping, ...]:
    """Returns the published ports, which may be numbers or strings, and reports invalid ones."""
    value = table.raw(key)
    is_list = isinstance(value, list | tuple)
    items = cast("Sequence[object]", value) if is_list else table.texts(key)
    if len(items) > PORTS_MAX:
        table.reject(key, f"too many entries (maximum {PORTS_MAX})")
    mappings: list[PortMapping] = []
    for text in map(str, items[:PORTS_MAX]):
        try:
            mapping = parse_port_mapping(text)
            _check_unique(mapping, mappings)
        except ValueError as error:
            table.reject(key, f"invalid value {text[:80]!r}: {error}", hint=_HINT)
        else:
            mappings.append(mapping)
    fixed = next((mapping for mapping in mappings if mapping.fixed_port), None)
    if fixed and table.data.get("count", 1) != 1:
        table.reject(
            key,
            f"the jobs of a batch cannot share host port {fixed.fixed_port}",
            code="MX1009",
            hint=f"use 0:{fixed.port}, which gives each job a free port",
        )
    return tuple(mappings)


def _check_unique(mapping: PortMapping, others: Sequence[PortMapping]) -> None:
    for other in others:
        if other.port == mapping.port:
            raise ValueError(f"port {mapping.port} is already published")
        if other.fixed_port == mapping.fixed_port != 0:
            raise ValueError(f"host port {mapping.fixed_port} is listed twice")
