"""Writes files that are not yet in their place, and hashes them on the way."""

from __future__ import annotations

import os
from contextlib import contextmanager
from hashlib import sha256
from typing import TYPE_CHECKING, BinaryIO, Final

from maxwell.market.receipts.score_statement import SignedFile

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

_BUFFER_BYTES: Final = 1 << 20


class HashedWriter:
    """A file that is being written."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.digest: Final = sha256()
        self.size_bytes = 0

    def write(self, data: bytes) -> None:
        self._file.write(data)
        self.digest.update(data)
        self.size_bytes += len(data)


class StagedFiles:
    """The files in a temporary `folder`, each known by its later path in a run directory.

    Attributes:
        files: those that are complete and durable.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.files: Final[dict[str, SignedFile]] = {}

    def path(self, name: str) -> Path:
        return self._folder / name.rpartition("/")[2]

    @contextmanager
    def open(self, name: str) -> Generator[HashedWriter]:
        with self.path(name).open("xb", buffering=_BUFFER_BYTES) as file:
            writer = HashedWriter(file)
            yield writer
            file.flush()
            os.fsync(file.fileno())
        self.files[name] = SignedFile(name, writer.size_bytes, writer.digest.digest())

    def write(self, name: str, data: bytes) -> None:
        with self.open(name) as file:
            file.write(data)
