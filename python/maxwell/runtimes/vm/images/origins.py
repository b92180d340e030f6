"""Records which images are cached, and how to get them again.

Only an image with the mark `images/HEX.cached` may be evicted, and the mark's time is its last use.
`origins/HEX.json` outlasts the eviction, which turns each name into a link `evicted/NAME` to it.
Callers that change these files hold the lock `images`.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from maxwell.runtimes.vm.images.names import parse_digest_prefix, parse_name
from maxwell.runtimes.vm.images.staging import subdirectory
from maxwell.runtimes.vm.storage import vm_directory
from maxwell.util.durability import sync_path

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path


class Origin(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The way back to a cached image. If it is empty, the job that built it builds it again."""

    source: str = ""
    """`REPOSITORY@DIGEST` in a registry."""
    recipe: str = ""
    """The sandbox endpoint's record of a template's build."""


class Evicted(NamedTuple):
    """An image that was evicted."""

    hex_digest: str
    origin: Origin

    def names(self) -> list[str]:
        """Returns its names that have been neither removed nor given to another image."""
        return [name for name, digits in evicted_names().items() if digits == self.hex_digest]


def cache_mark(image: Path) -> Path:
    return image.with_suffix(".cached")


def note_use(image: Path) -> None:
    """Makes a cached image the most recently used one. Needs no lock."""
    with suppress(OSError):
        os.utime(cache_mark(image))


def record_origin(image: Path, origin: Origin | None) -> None:
    """Marks an image that is about to be stored as cached, or without an origin as kept.

    A kept image never becomes a cached one.
    """
    mark = cache_mark(image)
    if origin is None:
        with suppress(FileNotFoundError):
            mark.unlink()
            sync_path(mark.parent)
    elif mark.exists() or not image.exists():
        if origin != Origin():
            draft = subdirectory("origins") / ".draft"
            draft.write_bytes(msgspec.json.encode(origin))
            sync_path(draft)
            draft.replace(_record(image.stem))
            sync_path(draft.parent)
        mark.touch()


def record_eviction(image: Path, names: Sequence[str]) -> None:
    """Remembers the names of an image that is about to be evicted, if it can come back."""
    if (record := _record(image.stem)).exists():
        directory = subdirectory("evicted")
        for name in names:
            forget_name(name)
            _link(name).symlink_to(f"../origins/{record.name}")
        sync_path(directory)


def find_evicted(reference: str) -> Evicted | None:
    """Looks up a name or a whole digest that the store does not have."""
    name = parse_name(reference)
    record = _link(name) if name else _record(parse_digest_prefix(reference) or "")
    try:
        return Evicted(record.resolve().stem, msgspec.json.decode(record.read_bytes(), type=Origin))
    except OSError, msgspec.DecodeError:
        return None


def evicted_names() -> dict[str, str]:
    """Returns the digits of the digest behind each evicted name."""
    names: dict[str, str] = {}
    for link in (vm_directory() / "evicted").glob("*"):
        with suppress(OSError):
            names[link.name.replace("+", "/")] = link.readlink().stem
    return names


def forget_name(name: str) -> None:
    """Keeps a name from bringing back an evicted image."""
    _link(name).unlink(missing_ok=True)


def forget_origin(hex_digest: str) -> None:
    _record(hex_digest).unlink(missing_ok=True)


def _record(hex_digest: str) -> Path:
    return vm_directory() / "origins" / f"{hex_digest}.json"


def _link(name: str) -> Path:
    return vm_directory() / "evicted" / name.replace("/", "+")
