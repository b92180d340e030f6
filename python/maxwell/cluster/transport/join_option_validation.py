"""Validates the cluster URL and node name given on the command line."""

from __future__ import annotations

import re
from importlib.util import find_spec
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from maxwell.cluster.transport.credentials import load_credentials, tls_context
from maxwell.errors import ConfigError
from maxwell.util.install_hints import extra_command

if TYPE_CHECKING:
    from maxwell.cluster.transport.bundle import Bundle

NODE_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")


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


def check_name(name: str, option: str) -> None:
    """Raises `ConfigError` if a node name is invalid."""
    if NODE_NAME.fullmatch(name) is None:
        raise ConfigError(
            f"{option}: invalid node name {name[:80]!r}",
            hint="use 1 to 64 letters, digits, '_' or '-', starting with a letter or digit",
        )


def check_join(url: str, name: str, bundle: Bundle | None = None) -> None:
    """Validates the `--join` and `--name` options.

    Raises:
        ConfigError: MX1000 if the URL, name or credentials are invalid, or nats-py is missing.
    """
    if not is_join_url(url):
        raise ConfigError(
            "--join: invalid NATS server URL, and no such bundle directory",
            hint="use nats://host:4222 or tls://host:4222; separate multiple URLs with commas",
        )
    if name:
        check_name(name, "--name")
    if bundle and name != bundle.manifest.name:
        raise ConfigError(f"--name: the bundle is for {bundle.manifest.name}", hint="omit --name")
    load_credentials(bundle)
    tls_context(url, bundle)
    if find_spec("nats") is None:
        raise ConfigError(
            "--join requires the `cluster` extra",
            hint=f"install it with `{extra_command('cluster')}`",
        )
