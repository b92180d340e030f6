"""Reads the operator's systemd-networkd files, which lie next to `maxwell.toml`."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.config.text_file import read_text
from maxwell.errors import ConfigError
from maxwell.node_image.runtime.config_file import REFERENCE_HINT, as_config_error, check_file_name

if TYPE_CHECKING:
    from pathlib import Path

CHARACTERS_MAX: Final = 256 << 10
"""The limit for all files together, which the record of the last boot must hold."""
_NAME: Final = re.compile(r"(([^.].*)\.(network|netdev))(?:\.txt|\.rtf)?", re.IGNORECASE)
"""Excludes hidden files, because macOS adds a `._` file for each file that it copies."""
_LINE: Final = re.compile(r"\[\w+\]|\w+\s*=.*")
_REQUIRED_SECTIONS: Final = {"network": "[Match]", "netdev": "[NetDev]"}


def read_network_files(directory: Path) -> dict[str, str]:
    """Returns the text of each `.network` and `.netdev` file by name. Checks only the syntax.

    Raises:
        ConfigError: MX2220 if a file is invalid, or an editor has saved it under another name.
    """
    files: dict[str, str] = {}
    try:
        for entry in sorted(directory.glob("*")):
            if (match := _NAME.fullmatch(entry.name)) and not entry.is_dir():
                path, kind = directory / match[1], match[3].lower()
                check_file_name(path)
                text = read_text(path, what="file", such_as="a.network", too_long=REFERENCE_HINT)
                _check_syntax(path, text, _REQUIRED_SECTIONS[kind])
                files[f"{match[2]}.{kind}"] = text
    except ConfigError as error:
        raise as_config_error(error) from None
    if sum(map(len, files.values())) > CHARACTERS_MAX:
        message = f"the network files in {directory} exceed {CHARACTERS_MAX:,} characters"
        raise as_config_error(ConfigError(message))
    return files


def _check_syntax(path: Path, text: str, section: str) -> None:
    """Rejects a file that networkd would skip. Lines are not quoted, as they can hold keys."""
    lines = [line.strip() for line in text.split("\n")]
    is_continuation = False
    for number, line in enumerate(lines, 1):
        if line.startswith(("#", ";")):
            continue
        if line and not is_continuation and not _LINE.fullmatch(line):
            raise ConfigError(f"{path}:{number}: expected [Section] or Key=Value")
        is_continuation = line.endswith("\\")
    if section not in lines:
        raise ConfigError(f"{path} has no {section} section")
