"""Keeps the results of build steps, separately for the operator and for each root grant."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.runtimes.vm.images.layer_check import check_layer
from maxwell.runtimes.vm.images.staging import locked, subdirectory
from maxwell.runtimes.vm.storage import file_digest, vm_directory
from maxwell.util.durability import sync_path

if TYPE_CHECKING:
    from pathlib import Path

LAYERS_MAX: Final = 5_000
_DIRECTORY: Final = "layers"


class Layer(NamedTuple):
    """A file that `check_layer` has accepted."""

    path: Path
    hex_digest: str
    disk_bytes: int
    """The space that it needs when unpacked."""


def read_layer(path: Path) -> Layer:
    """Raises MX2104 if the file is not a valid layer."""
    disk_bytes = check_layer(path)
    return Layer(path, file_digest(path).removeprefix("sha256:"), disk_bytes)


def cache_directory(grant_id: str) -> Path:
    return vm_directory() / _DIRECTORY / (grant_id or "operator")


class LayerCache:
    """One owner's layers, each in a file named `KEY-DIGEST-DISK_BYTES`. Thread-safe."""

    def __init__(self, grant_id: str, bytes_max: int | None = None) -> None:
        self._directory = cache_directory(grant_id)
        self._bytes_max = bytes_max

    def create(self) -> None:
        subdirectory(_DIRECTORY)
        self._directory.mkdir(exist_ok=True)

    def size_bytes(self) -> int:
        with locked(_DIRECTORY):
            return sum(path.stat().st_size for path in self._directory.glob("*"))

    def find(self, key: str, link: Path) -> Layer | None:
        """Links a layer into a staging directory, where its eviction does not affect it."""
        with locked(_DIRECTORY):
            for path in self._directory.glob(f"{key}-*"):
                _, hex_digest, disk_bytes = path.name.split("-")
                os.utime(path)
                os.link(path, link)
                return Layer(link, hex_digest, int(disk_bytes))
        return None

    def add(self, key: str, layer: Layer) -> None:
        """Stores a layer if it fits, and evicts those that were used least recently."""
        sync_path(layer.path)
        with locked(_DIRECTORY), suppress(FileNotFoundError):  # The grant may have ended.
            for path in self._directory.glob(f"{key}-*"):
                path.unlink()
            if self._bytes_max is not None and layer.path.stat().st_size > self._bytes_max:
                return
            os.link(layer.path, self._directory / f"{key}-{layer.hex_digest}-{layer.disk_bytes}")
            if self._bytes_max is None:  # Only a grant has a quota besides `--image-cache-max`.
                return
            files = [(path.stat(), path) for path in self._directory.iterdir()]
            total_bytes = 0
            for index, (status, path) in enumerate(sorted(files, key=lambda x: -x[0].st_mtime_ns)):
                total_bytes += status.st_size
                if index >= LAYERS_MAX or total_bytes > self._bytes_max:
                    path.unlink()
