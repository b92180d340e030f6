"""Locates and reads the files of a checkpoint, and defines the importer's errors."""

from __future__ import annotations

import json
import os
import shutil
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from maxwell.errors import ProofError
from maxwell.units import format_bytes
from maxwell.util.user_file_io import read_file

if TYPE_CHECKING:
    from pathlib import Path

TEXT_BYTES_MAX: Final = 64 << 20
"""Largest JSON or vocabulary file. A tokenizer with 2^18 tokens takes about 33 MiB."""
_QUOTE_LENGTH_MAX: Final = 80
_LFS_POINTER: Final = b"version https://git-lfs"

JsonObject = dict[str, Any]


class CheckpointFiles(Protocol):
    """The files of a checkpoint, named by paths relative to its root."""

    def size(self, name: str) -> int | None:
        """Returns a file's size without downloading it, or None if it does not exist."""
        ...

    def is_local(self, name: str) -> bool:
        """Returns whether `path` can return an existing file without downloading it."""
        ...

    def path(self, name: str) -> Path | None:
        """Returns a file's local path, downloading it if necessary; None if it does not exist."""
        ...


class DirectoryFiles:
    """A checkpoint in a local directory."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def size(self, name: str) -> int | None:
        path = self.path(name)
        try:
            return None if path is None else path.stat().st_size
        except OSError as error:
            raise unreadable(name, error) from error

    def is_local(self, name: str) -> bool:
        return True

    def path(self, name: str) -> Path | None:
        # A dangling link is an error when it is read; ignoring it would change the digest.
        path = self._root / name
        return path if os.path.lexists(path) else None


def quote(value: object) -> str:
    """Formats a value from a checkpoint for a message: short and without control characters."""
    if isinstance(value, dict | list):
        return "{...}" if isinstance(value, dict) else "[...]"
    text = json.dumps(value).replace("\x7f", "\\u007f")
    return text if len(text) <= _QUOTE_LENGTH_MAX else text[:_QUOTE_LENGTH_MAX] + "..."


def corrupt(message: str, hint: str = "download or export the checkpoint again") -> ProofError:
    """Builds the error for a missing or malformed file."""
    return ProofError(message, code="MX1741", hint=hint)


def unreadable(name: str, error: OSError) -> ProofError:
    return corrupt(f"cannot read {name}: {error.strerror}", "check the file and its permissions")


def check_not_lfs_pointer(name: str, start: bytes) -> None:
    """Rejects the placeholder that `git clone` leaves when Git LFS is not installed."""
    if start.startswith(_LFS_POINTER):
        raise corrupt(
            f"{name} is a Git LFS pointer, not the file itself",
            "run `git lfs pull` in the checkpoint's directory, or use `hf:OWNER/NAME`",
        )


def is_relative_name(name: object) -> bool:
    """Returns whether a file name found in a checkpoint is printable and stays inside it."""
    return (
        isinstance(name, str)
        and len(name) <= 255
        and name.isascii()
        and name.isprintable()
        and "\\" not in name
        and all(part not in ("", ".", "..") for part in name.split("/"))
    )


def read_text(files: CheckpointFiles, name: str) -> str | None:
    """Reads a UTF-8 file, without its byte order mark and with Unix line endings."""
    size = files.size(name)
    if size is not None and size > TEXT_BYTES_MAX:
        raise corrupt(f"{name} has {format_bytes(size)}; the limit is 64 MiB")
    path = None if size is None else files.path(name)
    if path is None:
        return None
    try:
        data = read_file(path, TEXT_BYTES_MAX)
        check_not_lfs_pointer(name, data)
        return data.decode("utf-8-sig").replace("\r\n", "\n")
    except OSError as error:
        raise unreadable(name, error) from error
    except UnicodeDecodeError as error:
        raise corrupt(f"{name} is not UTF-8 text (byte {error.start})") from error


def read_json(files: CheckpointFiles, name: str) -> object:
    text = read_text(files, name)
    try:
        return None if text is None else json.loads(text)
    except (ValueError, RecursionError) as error:
        raise corrupt(f"{name} is not valid JSON: {error}") from error


def read_object(files: CheckpointFiles, name: str) -> JsonObject | None:
    """Parses a file that holds a JSON object, or returns None if it does not exist."""
    value = read_json(files, name)
    if value is not None and not isinstance(value, dict):
        raise corrupt(f"{name} does not contain a JSON object")
    return cast("JsonObject | None", value)


def as_object(value: object) -> JsonObject:
    """Returns a JSON object unchanged, and an empty one for any other value."""
    return cast("JsonObject", value) if isinstance(value, dict) else {}


def as_list(value: object) -> list[Any]:
    """Returns a JSON array unchanged, an empty list for null, and wraps any other value."""
    if isinstance(value, list):
        return cast("list[Any]", value)
    return [] if value is None else [value]


def check_free_space(directory: Path, needed_bytes: int, purpose: str, hint: str) -> None:
    """Checks the file system on which `directory` is, or will be, created.

    Raises:
        ProofError: MX1743 if it has less than `needed_bytes` free.
    """
    directory = directory.absolute()
    existing = next(path for path in (directory, *directory.parents) if os.path.exists(path))
    free_bytes = shutil.disk_usage(existing).free
    if free_bytes < needed_bytes:
        raise ProofError(
            f"{purpose} needs {format_bytes(needed_bytes)} in {directory}, "
            f"but only {format_bytes(free_bytes)} is free",
            code="MX1743",
            hint=hint,
        )
