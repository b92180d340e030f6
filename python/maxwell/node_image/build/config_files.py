"""Validates and reads the configuration files for the boot partition."""

from __future__ import annotations

from pathlib import Path
from typing import Final, TypeAlias

from maxwell.errors import ConfigError
from maxwell.node_image.runtime.config import load_config

CONFIG_NAME: Final = "maxwell.toml"
TEMPLATE: Final = Path(__file__).parents[1] / "rootfs/boot" / CONFIG_NAME

ConfigFiles: TypeAlias = dict[str, bytes]
"""The content of each file, by its name on the boot partition."""


def read_config_files(path: Path) -> ConfigFiles:
    """Returns a configuration file and the files that it names.

    Raises:
        ConfigError: MX2220 if the file is invalid, or a file is unreadable.
    """
    references = load_config(path).files.values()
    sources = {x.path.name: (x.path, x.where) for x in references} | {
        CONFIG_NAME: (path, "--config")
    }
    files: ConfigFiles = {}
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
