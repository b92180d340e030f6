"""Validates and reads the configuration files for the boot partition."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Final

from maxwell.errors import ConfigError
from maxwell.node_image.runtime.boot_files import copy_files
from maxwell.node_image.runtime.config import load_config
from maxwell.node_image.runtime.layout import CONFIG_FILE

TEMPLATE: Final = Path(__file__).parents[1] / "rootfs/boot" / CONFIG_FILE

type ConfigFiles = dict[str, bytes]
"""The content of each file, by its name on the boot partition."""


def read_config_files(path: Path) -> ConfigFiles:
    """Returns a configuration file, the files that it names and the network files next to it.

    Raises:
        ConfigError: MX2220 if any of the files is invalid or unreadable.
    """
    config = load_config(path)
    sources = {file.path.name: (file.path, file.where) for file in config.files.values()}
    sources[CONFIG_FILE] = (path, "--config")
    with tempfile.TemporaryDirectory() as directory:
        copy_files(config, Path(directory))  # The node runs the same checks at boot.
    files: ConfigFiles = {name: text.encode() for name, text in config.host.network_files.items()}
    for name, (source, where) in sources.items():
        try:
            files[name] = source.read_bytes()
        except OSError as error:
            raise ConfigError(
                f"{where}: cannot read {source}: {error.strerror}",
                code="MX2220",
                hint=f"put the file next to {path.name}",
            ) from None
    return files
