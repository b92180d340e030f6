"""Reads and writes image files.

An image is an EROFS file system followed by a trailer that the guest ignores: JSON metadata, padded
with spaces to a whole block, then its length and a magic number. One digest therefore covers the
files and the settings, and one file is all that a peer needs. The store may hold it as a delta
of another image; see `delta`. The trailers of release 0.1.0 have no `config`.
"""

from __future__ import annotations

import os
import struct
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import VmError

if TYPE_CHECKING:
    from pathlib import Path
    from typing import BinaryIO

_FOOTER: Final = struct.Struct("<Q8s")
_MAGIC: Final = b"MXIMAGE1"
BLOCK_BYTES: Final = 4096
METADATA_BYTES_MAX: Final = 1 << 20


class ImageConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A container image's settings for a job that has no command."""

    entrypoint: tuple[str, ...] = ()
    cmd: tuple[str, ...] = ()
    user: str = ""
    workdir: str = ""
    unapplied: tuple[str, ...] = ()
    """Describes the settings and file attributes that have no effect in a VM."""

    @property
    def unapplied_warning(self) -> str:
        return f"image settings that are not applied: {'; '.join(self.unapplied)}"


class TemplateInfo(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The settings of an image that the sandbox endpoint made."""

    name: str
    """The name that its client chose."""
    grant_id: str = ""
    """The root grant of the only tenant that may use it; empty for the operator's image."""
    key: str = ""
    """A digest of all inputs of its build."""
    sandbox_id: str = ""
    """The sandbox that it is a snapshot of."""
    cores: int = 0
    memory_mib: int = 0
    start_command: str = ""
    ready_command: str = ""


class Metadata(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of an image's trailer."""

    env: dict[str, str] = {}
    description: str = ""
    config: ImageConfig | None = None
    """None if not recorded."""
    template: TemplateInfo | msgspec.UnsetType = msgspec.UNSET


def append_metadata(path: Path, metadata: Metadata) -> None:
    data = msgspec.json.encode(metadata)
    data += b" " * (-(path.stat().st_size + len(data) + _FOOTER.size) % BLOCK_BYTES)
    if len(data) > METADATA_BYTES_MAX:
        raise VmError(
            f"the image's settings have {len(data)} bytes; the limit is {METADATA_BYTES_MAX}",
            code="MX2104",
            hint="shorten the image's ENV instructions",
        )
    with path.open("ab") as file:
        file.write(data + _FOOTER.pack(len(data), _MAGIC))


def replace_metadata(path: Path, metadata: Metadata) -> None:
    """Replaces a valid trailer."""
    with path.open("r+b") as file:
        file.truncate(trailer_offset(file))
    append_metadata(path, metadata)


def trailer_offset(file: BinaryIO) -> int:
    """Returns the position at which a valid trailer starts."""
    end = file.seek(-_FOOTER.size, os.SEEK_END)
    return max(0, end - _FOOTER.unpack(file.read(_FOOTER.size))[0])


def read_metadata(path: Path) -> Metadata | None:
    """Returns an image's metadata, or None if the file has no valid trailer."""
    with path.open("rb") as file:
        end = file.seek(0, os.SEEK_END) - _FOOTER.size
        if end < 0:
            return None
        length, magic = _FOOTER.unpack(os.pread(file.fileno(), _FOOTER.size, end))
        if magic != _MAGIC or length > min(end, METADATA_BYTES_MAX):
            return None
        try:
            return msgspec.json.decode(os.pread(file.fileno(), length, end - length), type=Metadata)
        except msgspec.DecodeError, ValueError, RecursionError:
            return None
