"""Holds `--image-cache-max` in the environment, where all processes of a node find it."""

from __future__ import annotations

import os
import shutil
from typing import Final

from maxwell.runtimes.vm.storage import vm_directory
from maxwell.units import parse_bytes

LIMIT_VARIABLE: Final = "MAXWELL_IMAGE_CACHE_MAX"


def set_limit(text: str | None) -> None:
    """Applies the option, if it was given; raises `ConfigError` if it is not a size."""
    if text is not None:
        parse_bytes(text, what="--image-cache-max")
        os.environ[LIMIT_VARIABLE] = text


def limit_bytes() -> int:
    """Returns the limit, by default a quarter of the file system of the VM data directory."""
    if text := os.environ.get(LIMIT_VARIABLE):
        return parse_bytes(text, what=LIMIT_VARIABLE)
    return shutil.disk_usage(vm_directory()).total // 4
