"""Configures the network and SSH at boot, even if the daemon cannot start."""

from __future__ import annotations

import shutil
import subprocess
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import ConfigError
from maxwell.node_image.runtime.config import load_config
from maxwell.node_image.runtime.last_boot import (
    LastBoot,
    check_nothing_dropped,
    load_last_boot,
    store_last_boot,
)
from maxwell.node_image.runtime.layout import HostSettings, HostStatus, read_record, write_record
from maxwell.node_image.runtime.ssh import install_keys
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from maxwell.node_image.runtime.layout import Layout

_PREFIX: Final = "network/10-boot-"
"""Sorts the operator's files before the image's own, because networkd uses the first match."""
_WIRED: Final = "network/80-wired.network.d/maxwell.conf"
_MANAGEMENT_DRIVERS: Final = "cdc_ether cdc_eem rndis_host"
"""A server's management controller appears as a USB port that always has a link."""


def prepare_host(layout: Layout) -> HostSettings:
    """Writes the files of networkd, resolved, timesyncd and sshd, and the console's record.

    If the configuration is invalid, the last valid one applies, so that the operator can log in
    and correct it.
    """
    try:
        last = load_last_boot(layout)
    except OSError:  # The operator needs SSH to repair the state partition.
        last = LastBoot("unknown")
    try:
        config = load_config(layout.config)
        check_nothing_dropped(layout, config, last)
        host, is_previous = config.host, False
    except ConfigError:
        host, is_previous = last.host, last.host != HostSettings()
    # A revoked key must stay revoked, even if the rest of this boot's setup fails.
    with suppress(OSError):
        if host != last.host and read_record(layout.last_boot, LastBoot) == last:
            store_last_boot(layout, msgspec.structs.replace(last, host=host))
    fingerprint, problems = install_keys(layout, host.ssh_keys)
    for name, text in _systemd_files(host).items():
        path = layout.systemd_directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        put_file(path, text.encode(), mode=0o640 if name.startswith(_PREFIX) else 0o644)
    status = HostStatus(
        ssh_fingerprint=fingerprint,
        console=host.console,
        addresses=host.addresses,
        is_previous=is_previous,
        problems=tuple(problems),
    )
    write_record(layout.host_status, status)
    return host


def activate_host(layout: Layout, host: HostSettings) -> None:
    """Hands the prepared files to their services. networkd and sshd have not started yet."""
    for name in host.network_files:
        shutil.chown(layout.systemd_directory / f"{_PREFIX}{name}", group="systemd-network")
    for unit, servers in (("systemd-resolved", host.dns), ("systemd-timesyncd", host.ntp)):
        if servers:
            argv = ["/usr/bin/systemctl", "--no-block", "try-restart", unit]
            subprocess.run(argv, check=False)  # noqa: S603 - a fixed command


def _systemd_files(host: HostSettings) -> dict[str, str]:
    files = {f"{_PREFIX}{name}": text for name, text in host.network_files.items()}
    if host.interface or host.addresses:
        files[_WIRED] = _wired_settings(host)
    if host.dns:
        # The routing domain prefers these servers to those from DHCP.
        files["resolved.conf.d/maxwell.conf"] = f"[Resolve]\nDNS={' '.join(host.dns)}\nDomains=~.\n"
    if host.ntp:
        files["timesyncd.conf.d/maxwell.conf"] = f"[Time]\nNTP={' '.join(host.ntp)}\n"
    return files


def _wired_settings(host: HostSettings) -> str:
    match = f"Driver=!{_MANAGEMENT_DRIVERS}"
    if host.interface:
        match = f"{'MACAddress' if ':' in host.interface else 'Name'}={host.interface}"
    lines = ["[Match]", match]
    if host.addresses:
        lines += ["[Network]", "DHCP=no", *(f"Address={address}" for address in host.addresses)]
    for gateway in host.gateways:
        lines += ["[Route]", f"Gateway={gateway}", "GatewayOnLink=yes"]
    return "\n".join([*lines, ""])
