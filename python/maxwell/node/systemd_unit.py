"""Generates the systemd unit that `maxwell up --print-unit` prints."""

from __future__ import annotations

import os
import re
import sys
from functools import partial
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

SYSTEM_STATE: Final = "/var/lib/maxwell"
START_TIMEOUT_S: Final = 600
"""Calibration and recovery can take longer than systemd's default of 90 s."""
_PATH_VARIABLES: Final = (
    "MAXWELL_CACHE_DIR", "MAXWELL_DATA_DIR", "MAXWELL_TARIFF", "SSL_CERT_FILE",
    "MAXWELL_NATS_CREDS", "MAXWELL_NATS_CERT", "MAXWELL_NATS_KEY", "MAXWELL_NATS_ENV_KEY",
    "MAXWELL_VM_DIR", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "AWS_CA_BUNDLE",
    "NODE_EXTRA_CA_CERTS",
)  # fmt: skip
_OTHER_VARIABLES: Final = (
    "MAXWELL_DEBUG", "MAXWELL_GATEWAY_SKIP", "MAXWELL_METER", "PATH", "SSL_CERT_DIR",
    "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME", "MAXWELL_CORE_POWER",
    "MAXWELL_VM_MONITOR", "MAXWELL_FIRECRACKER", "MAXWELL_NATS_SERVER",
)  # fmt: skip
"""With `_PATH_VARIABLES`, the variables that configure the daemon and hold no secrets."""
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
NotifyAccess=exec
ExecStart={command}
{environment}{user_settings}TimeoutStartSec={start_timeout_s}
Restart=on-failure
RestartSec=10
WatchdogSec=60

# Let the daemon settle accounts, stop commands and write VMs to disk. If it has crashed, let its
# gateway read the model replies in flight. Then kill what remains.
KillMode=process
TimeoutStopSec=90
ExecStopPost=-{wait_command}
ExecStopPost=-{systemctl} kill --signal=SIGKILL %n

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


def unit_text(
    options: Sequence[str],
    *,
    system: bool,
    has_state: bool = False,
    environ: Mapping[str, str] | None = None,
    requires_secrets: bool = False,
) -> str:
    """Returns a systemd unit that runs the daemon as the current user.

    Args:
        options: arguments for `maxwell up`, with absolute paths.
        system: whether to generate a system unit instead of a user unit.
        has_state: whether `options` includes `--state`.
        environ: the caller's environment, from which the daemon's settings are copied.
        requires_secrets: whether the service must fail to start without its `secrets_file`.
    """
    command = [*program(), "up", *options]
    secrets = secrets_file(system=system).replace("~", "%h")
    environment = (
        f"{_environment_lines(environ or {})}"
        "# Unit files are world-readable. Put passwords and API keys in this file (mode 0600).\n"
        f"EnvironmentFile={'' if requires_secrets else '-'}{secrets}\n"
    )
    render = partial(
        _UNIT.format,
        environment=environment,
        start_timeout_s=START_TIMEOUT_S,
        wait_command=_command_line([sys.executable, "-P", "-m", "maxwell.node.last_replies"]),
    )
    if not system:
        return render(
            where="maxwell up --print-unit > ~/.config/systemd/user/maxwell.service",
            start="systemctl --user enable --now maxwell; loginctl enable-linger",
            after="",
            command=_command_line(command),
            user_settings="",
            systemctl="systemctl --user",
            hardening="",
            wanted_by="default.target",
        )
    import pwd

    user = pwd.getpwuid(os.getuid()).pw_name
    user_settings = f"# Commands run as this user.\nUser={user}\n"
    if not has_state:
        command += ["--state", SYSTEM_STATE]
        user_settings += "StateDirectory=maxwell\nStateDirectoryMode=0700\n"
    return render(
        where="maxwell up --print-unit --system | sudo tee /etc/systemd/system/maxwell.service",
        start="sudo systemctl enable --now maxwell",
        after="Wants=network-online.target\nAfter=network-online.target\n",
        command=_command_line(command),
        user_settings=user_settings,
        systemctl="+systemctl",  # The prefix runs it as root.
        hardening="" if user == "root" else "CapabilityBoundingSet=\n",
        wanted_by="multi-user.target",
    )


def secrets_file(*, system: bool) -> str:
    """Returns the path of the unit's `EnvironmentFile`."""
    return "/etc/maxwell.env" if system else "~/.config/maxwell.env"


def _environment_lines(environ: Mapping[str, str]) -> str:
    lines: list[str] = []
    for name in filter(environ.get, sorted(_PATH_VARIABLES + _OTHER_VARIABLES)):
        value = environ[name]
        if name in _PATH_VARIABLES or (
            name in {"MAXWELL_FIRECRACKER", "MAXWELL_NATS_SERVER"} and "/" in value
        ):
            value = os.path.abspath(os.path.expanduser(value))
        lines.append(f"Environment={quoted(f'{name}={value}')}\n")
    return "".join(lines)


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
