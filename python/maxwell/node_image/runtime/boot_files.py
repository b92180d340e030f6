"""Validates the files that `maxwell.toml` names, and copies them to where the daemon reads them."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.cluster.transport.credentials import CREDS_VARIABLE, parse_credentials
from maxwell.cluster.transport.env_keys import ENV_KEY_VARIABLE, parse_keys
from maxwell.config.text_file import read_text
from maxwell.errors import ConfigError
from maxwell.node_image.runtime.config_file import (
    REFERENCE_HINT,
    as_config_error,
    check_file_name,
    read_config_file,
)
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from maxwell.node_image.runtime.config import ImageConfig

_SYSTEM_AUTHORITIES: Final = Path("/etc/ssl/certs/ca-certificates.crt")
_HEAT_TABLES: Final = {
    "on": b'\n[heat]\nsensor = "auto"\n',
    "log": b'\n[heat]\nsensor = "auto"\nlog_only = true\n',
}
"""The text that each value of `heat` adds to the daemon's configuration file."""


def copy_files(config: ImageConfig, directory: Path) -> dict[str, Path]:
    """Copies the files to `directory` as UTF-8, and returns each copy's path by its key.

    Raises:
        ConfigError: MX2220 if a file is missing or invalid.
    """
    copies: dict[str, Path] = {}
    for key, file in config.files.items():
        try:
            check_file_name(file.path)
            text = read_text(file.path, what="file", such_as="ca.pem", too_long=REFERENCE_HINT)
            if key == "daemon_config":
                _check_daemon_config(file.path, config)
            elif key == "creds_file":
                parse_credentials(text.encode())
            elif key == "env_key_file":
                parse_keys(text)
            elif key == "ca_file":
                text = _with_system_authorities(text)
            copies[key] = directory / key
            put_file(copies[key], text.encode(), secret=True)
            if key == "key_file" or (key == "cert_file" and "key_file" not in config.files):
                _check_client_certificate(config.join, copies)
        except ConfigError as error:
            variable = ENV_KEY_VARIABLE if key == "env_key_file" else CREDS_VARIABLE
            message = f"{file.where}: {error.message.removeprefix(f'{variable}: ')}"
            located = ConfigError(message, hint=error.hint).with_more(error.more)
            raise as_config_error(located) from None
    if table := _HEAT_TABLES.get(config.heat):
        start = copies["daemon_config"].read_bytes() if "daemon_config" in copies else b""
        copies["daemon_config"] = directory / "daemon_config"
        put_file(copies["daemon_config"], start + table, secret=True)
    return copies


def _check_daemon_config(path: Path, config: ImageConfig) -> None:
    from maxwell.config.parse import load_fleet

    read_config_file(path)  # Reports a syntax error without quoting a secret.
    fleet = load_fleet(path, use="node")
    if fleet.heat is not None and config.heat:
        raise ConfigError(f"{path} has [heat], and maxwell.toml sets heat", hint="remove one")
    if fleet.node.power_mw is not None or fleet.node.budget_uj is not None:
        raise ConfigError(f"{path} sets power or budget", hint="move that line to maxwell.toml")


def _with_system_authorities(text: str) -> str:
    """Returns a bundle that still lets the daemon and its jobs verify public servers."""
    start = text.find("-----BEGIN")
    try:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=text[start:].encode("ascii", "replace").decode())
    except (ssl.SSLError, ValueError) as error:
        hint = "export the certificate in PEM (Base-64) format"
        raise ConfigError("the file contains no valid PEM certificate", hint=hint) from error
    system = _SYSTEM_AUTHORITIES.read_text("utf-8") if _SYSTEM_AUTHORITIES.exists() else ""
    return f"{text[start:]}\n{system}"


def _check_client_certificate(url: str, copies: dict[str, Path]) -> None:
    if "cert_file" not in copies or not url.startswith("tls:"):
        hint = "set cert_file and key_file, and use a tls:// URL in join"
        raise ConfigError("a client certificate requires cert_file and TLS", hint=hint)
    try:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_cert_chain(copies["cert_file"], copies.get("key_file"), password="")
    except OSError as error:
        hint = "use a PEM certificate in cert_file and its unencrypted PEM key in key_file"
        raise ConfigError("failed to load the client certificate", hint=hint) from error
