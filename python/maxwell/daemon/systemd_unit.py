"""Generates the systemd unit that `maxwell up --unit` prints."""

from __future__ import annotations

import os
import re
import sys
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

SYSTEM_STATE: Final = "/var/lib/maxwell"
_PLAIN: Final = re.compile(r"[A-Za-z0-9_@%+=:,./-]+")

_UNIT: Final = """\
# {where}
# {start}

[Unit]
Description=Maxwell node daemon
{after}# Never stop restarting, so that the daemon recovers once a full disk has space again.
StartLimitIntervalSec=0

[Service]
Type=notify
NotifyAccess=main
ExecStart={command}
{user_settings}Restart=on-failure
RestartSec=10
WatchdogSec=60

# Let the daemon settle accounts and stop its commands before systemd kills what remains.
KillMode=mixed
TimeoutStopSec=90

# The daemon creates a child cgroup for each command to meter, pause and limit it.
Delegate=yes
TasksMax=infinity
# Keep the daemon running when the OOM killer terminates a command.
OOMPolicy=continue

# Prevent commands from gaining privileges and escaping their cgroup. Remove this line if
# commands need sudo or rootless containers.
NoNewPrivileges=yes
{hardening}
[Install]
WantedBy={wanted_by}
"""


def unit_text(options: Sequence[str], *, system: bool, has_state: bool = False) -> str:
    """Returns a systemd unit that runs the daemon as the current user.

    Args:
        options: arguments for `maxwell up`, with absolute paths.
        system: whether to generate a system unit instead of a user unit.
        has_state: whether `options` includes `--state`.
    """
    command = [*program(), "up", *options]
    if not system:
        return _UNIT.format(
            where="maxwell up --unit > ~/.config/systemd/user/maxwell.service",
            start="systemctl --user enable --now maxwell; loginctl enable-linger",
            after="",
            command=_command_line(command),
            user_settings="",
            hardening="",
            wanted_by="default.target",
        )
    import pwd

    user = pwd.getpwuid(os.getuid()).pw_name
    user_settings = f"# Commands run as this user.\nUser={user}\n"
    if not has_state:
        command += ["--state", SYSTEM_STATE]
        user_settings += "StateDirectory=maxwell\nStateDirectoryMode=0700\n"
    return _UNIT.format(
        where="maxwell up --unit --system | sudo tee /etc/systemd/system/maxwell.service",
        start="sudo systemctl enable --now maxwell",
        after="Wants=network-online.target\nAfter=network-online.target\n",
        command=_command_line(command),
        user_settings=user_settings,
        hardening="" if user == "root" else "CapabilityBoundingSet=\n",
        wanted_by="multi-user.target",
    )


def program() -> list[str]:
    """Returns a command line that starts Maxwell from any working directory."""
    script = os.path.abspath(sys.argv[0])
    if os.path.basename(script) == "maxwell" and os.access(script, os.X_OK):
        return [script]
    return [sys.executable, "-m", "maxwell"]


def _command_line(argv: Sequence[str]) -> str:
    first, *others = argv
    return " ".join([quoted(first), *(quoted(argument).replace("$", "$$") for argument in others)])


def quoted(argument: str) -> str:
    r"""Quotes an argument for a systemd unit file.

    >>> quoted("12W"), quoted("/srv/my node"), quoted('100%"')
    ('12W', '"/srv/my node"', '"100%%\\""')
    """
    text = argument.replace("%", "%%")
    if _PLAIN.fullmatch(argument):
        return text
    escaped = "".join(f"\\{c}" if c in '"\\' else c if c.isprintable() else _bytes(c) for c in text)
    return f'"{escaped}"'


def _bytes(character: str) -> str:
    return "".join(f"\\x{byte:02x}" for byte in os.fsencode(character))
