"""Loads the operator's keys that encrypt jobs' environment variables in NATS."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from maxwell.config.text_file import decode_text
from maxwell.errors import ConfigError
from maxwell.util.user_file_io import read_file

ENV_KEY_VARIABLE: Final = "MAXWELL_NATS_ENV_KEY"
_FILE_BYTES_MAX: Final = 4 << 10
_KEY: Final = re.compile(r"[0-9a-fA-F]{64}")


def parse_keys(text: str) -> list[bytes]:
    """Parses a key file; raises `ConfigError` if it is invalid."""
    lines = text.split()
    if not lines or not all(map(_KEY.fullmatch, lines)):
        raise ConfigError(
            f"{ENV_KEY_VARIABLE}: each line of the file must be a key of 64 hexadecimal digits",
            hint="create a key with `openssl rand -hex 32`",
        )
    return [bytes.fromhex(line) for line in lines]


def load_keys(path: str) -> list[bytes]:
    """Reads a key file; raises `ConfigError` if it is unreadable or invalid."""
    try:
        data = read_file(Path(path), _FILE_BYTES_MAX)
    except OSError as error:
        # Omit the value, in case it is a key instead of a path.
        message = f"{ENV_KEY_VARIABLE}: failed to read the file: {error.strerror}"
        raise ConfigError(message) from None
    return parse_keys(decode_text(data, name=ENV_KEY_VARIABLE))


def take_key_file(default: str = "") -> str:
    """Returns the path of the configured key file, and unsets it so that jobs do not inherit it.

    Raises:
        ConfigError: see `load_keys`.
    """
    if path := os.environ.pop(ENV_KEY_VARIABLE, "") or default:
        path = os.path.abspath(os.path.expanduser(path))
        load_keys(path)
    return path
