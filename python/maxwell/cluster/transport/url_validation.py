"""Validates the cluster URL and node name given on the command line."""

from __future__ import annotations

import re
from importlib.util import find_spec
from typing import Final
from urllib.parse import urlsplit

from maxwell.errors import ConfigError
from maxwell.util.install_hints import extra_command

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")


def check_join(url: str, name: str) -> None:
    """Validates the `--join` and `--as` options.

    Raises:
        ConfigError: MX1000 if the URL or name is invalid, or the NATS client is not installed.
    """
    for server in url.split(","):
        try:
            parts = urlsplit(server.strip())
            is_valid = parts.scheme in ("nats", "tls") and bool(parts.hostname) and parts.port != 0
        except ValueError:
            is_valid = False
        if not is_valid:
            raise ConfigError(
                "--join: not the address of a NATS server",
                hint="such as nats://host:4222, or tls://host:4222; several with commas between",
            )
    if name and _NAME.fullmatch(name) is None:
        raise ConfigError(
            f"--as: not a name: {name[:80]!r}",
            hint="1 to 64 letters, digits, '_' or '-', first a letter or digit",
        )
    if find_spec("nats") is None:
        raise ConfigError(
            "--join needs the extra `cluster`", hint=f"`{extra_command('cluster')}` adds it"
        )
