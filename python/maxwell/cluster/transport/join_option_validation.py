"""Validates the cluster URL and node name given on the command line."""

from __future__ import annotations

import re
from importlib.util import find_spec
from typing import Final
from urllib.parse import urlsplit

from maxwell.cluster.transport.credentials import load_credentials, tls_context
from maxwell.errors import ConfigError
from maxwell.util.install_hints import extra_command

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")


def is_join_url(url: str) -> bool:
    """Returns whether `url` is a comma-separated list of NATS server URLs."""
    try:
        servers = [urlsplit(server.strip()) for server in url.split(",")]
        return all(s.scheme in ("nats", "tls") and s.hostname and s.port != 0 for s in servers)
    except ValueError:
        return False


def redact_url(url: str) -> str:
    """Returns server URLs with credentials removed."""
    parts = [urlsplit(server.strip()) for server in url.split(",")]
    return ",".join(f"{part.scheme}://{part.netloc.rpartition('@')[2]}" for part in parts)


def check_join(url: str, name: str) -> None:
    """Validates the `--join` and `--name` options.

    Raises:
        ConfigError: MX1000 if the URL, name or credentials are invalid, or nats-py is missing.
    """
    if not is_join_url(url):
        raise ConfigError(
            "--join: invalid NATS server URL",
            hint="use nats://host:4222 or tls://host:4222; separate multiple URLs with commas",
        )
    if name and _NAME.fullmatch(name) is None:
        raise ConfigError(
            f"--name: invalid node name {name[:80]!r}",
            hint="use 1 to 64 letters, digits, '_' or '-', starting with a letter or digit",
        )
    load_credentials()
    tls_context(url)
    if find_spec("nats") is None:
        raise ConfigError(
            "--join requires the `cluster` extra",
            hint=f"install it with `{extra_command('cluster')}`",
        )
