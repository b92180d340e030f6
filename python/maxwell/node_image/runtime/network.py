"""Describes this machine's network ports, and waits for an address."""

from __future__ import annotations

import socket
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from maxwell.errors import ConfigError

_ADDRESS_WAIT_S: Final = 60


def network_ports() -> list[str]:
    """Describes each physical port by name, MAC address and state, starting with those in use."""
    ports: list[str] = []
    for device in sorted(Path("/sys/class/net").glob("*/device")):
        with suppress(OSError):
            facts = (device.with_name(name).read_text("ascii") for name in ("address", "operstate"))
            ports.append(" ".join([device.parent.name, *map(str.strip, facts)]))
    return sorted(ports, key=lambda port: not port.endswith(" up"))


def await_address(host: str) -> None:
    """Waits up to a minute until the machine has an address, which is written as in a URL.

    Raises:
        ConfigError: MX2220 if the address does not appear.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for _ in range(_ADDRESS_WAIT_S):
        with suppress(OSError), socket.socket(family) as probe:
            probe.bind((host.strip("[]"), 0))
            return
        time.sleep(1)
    raise ConfigError(
        f"listen: no network port has the address {host}",
        code="MX2220",
        hint="check the cable, and listen and [network] in maxwell.toml",
    )
