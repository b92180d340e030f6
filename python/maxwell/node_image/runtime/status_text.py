"""Formats the node's status for the console."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.units import format_bytes, format_power
from maxwell.util.printable_text import masked

if TYPE_CHECKING:
    from maxwell.node_image.runtime.layout import Settings
    from maxwell.node_image.runtime.status import Status

ADDRESSES_MAX: Final = 3
PORTS_MAX: Final = 6
PROBLEMS_MAX: Final = 5
LINE_LENGTH_MAX: Final = 400
"""Five rows of a text-mode screen."""
_LABEL_WIDTH: Final = 13
"""Leaves room for a fingerprint in 80 columns."""


def status_lines(status: Status, *, with_usage: bool) -> list[str]:
    """Returns the status as lines without control characters.

    Args:
        with_usage: whether to include the figures that change continuously.
    """
    settings = status.settings
    fields = [("Status", status.state), *_network_fields(status)]
    if settings is not None:
        fields += _node_fields(status, settings)
    storage = str(status.storage.level)
    if with_usage:
        free, total = map(format_bytes, (status.storage.free_bytes, status.storage.total_bytes))
        storage += f", {free} of {total} free"
    fields.append(("Storage", storage))
    if with_usage and status.node is not None:
        power = format_power(status.node.power_mw)
        fields.append(("Load", f"{status.node.processes:,} running, {power}"))
    lines = [f"Maxwell node {settings.name}" if settings else "Maxwell node"]
    lines += [f"{f'{label}:':{_LABEL_WIDTH}}{value}" for label, value in fields]
    for problem in status.problems[:PROBLEMS_MAX]:
        lines.append(f"{problem.code}: {problem.message}")
        if problem.hint:
            lines.append(f"  hint: {problem.hint}")
    if len(status.problems) > PROBLEMS_MAX:
        lines.append(f"and {len(status.problems) - PROBLEMS_MAX} more")
    if status.state == "failed" and settings is None:
        lines.append("The node has not started, and its state is unchanged.")
        if status.host and status.host.is_previous:
            lines.append("The network and SSH keys are those of the last valid configuration.")
        if status.host and status.host.ssh_fingerprint:
            lines.append("Log in as root over SSH, correct the problem and reboot.")
        else:
            lines.append("Turn the machine off, correct the problem and start it again.")
    elif status.state == "failed":
        lines.append("The node retries every 10 seconds.")
    return [printable(line) for line in lines]


def _network_fields(status: Status) -> list[tuple[str, str]]:
    settings, host = status.settings, status.host
    if settings is None and host is None:
        return []
    addresses = list(status.addresses[:ADDRESSES_MAX])
    if settings is not None and not settings.listen:
        addresses = [f"https://{address}:{settings.port}" for address in addresses]
    elif settings is not None and status.node is not None:
        addresses = [f"https://{settings.listen}:{settings.port}"]
    awaited = "a link on the configured port" if host and host.addresses else "a network with DHCP"
    fields = [("Address", address) for address in addresses or [f"none; waiting for {awaited}"]]
    fields += [("Interface", port) for port in status.ports[:PORTS_MAX]]
    if host is not None:
        fields.append(("SSH", host.ssh_fingerprint or "off"))
    return fields


def _power_cap(status: Status, settings: Settings) -> str:
    if settings.limit or status.node is None or status.node.power_cap_mw is None:
        return settings.limit or "not set"
    return f"{format_power(status.node.power_cap_mw)} (not set; enough for all cores)"


def _node_fields(status: Status, settings: Settings) -> list[tuple[str, str]]:
    token = "set in maxwell.toml" if settings.token else "hidden; set token in maxwell.toml"
    fields = [
        ("Fingerprint", status.fingerprint or "not generated yet"),
        ("Token", status.token or ("not shown yet" if settings.show_token else token)),
        ("Power cap", _power_cap(status, settings)),
    ]
    if status.node is not None:
        ejection = status.node.scheduler_ejection
        cause = f" (Linux ejected the kernel scheduler: {ejection})" if ejection else ""
        fields.append(("Scheduler", status.node.scheduler + cause))
    membership = f"{'joined' if status.is_joined else 'joining'} {settings.cluster}"
    return [*fields, ("Cluster", membership if settings.cluster else "none")]


def printable(text: str) -> str:
    r"""Truncates a line and replaces its control characters, which jobs can put in messages.

    >>> printable("a\x1b[2J\nb")
    'a?[2J?b'
    """
    return masked(text[:LINE_LENGTH_MAX])
