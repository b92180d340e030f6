"""Serves the methods of E2B's filesystem service that read or change directory entries.

As in E2B, file operations have root's permissions. Their user owns what they create.
"""

from __future__ import annotations

import posixpath
import stat
from typing import TYPE_CHECKING, Annotated, Final, Literal

import msgspec

from maxwell.node.e2b.bodies import timestamp
from maxwell.node.e2b.errors import invalid
from maxwell.node.e2b.guest_commands import guest_path
from maxwell.records.api.file_models import FileAction, FileEntry

if TYPE_CHECKING:
    from maxwell.node.e2b.connect_rpc import GuestRequest, UnaryMethod

METADATA_PREFIX: Final = "user.e2b."
"""A file's metadata is in its extended attributes with this prefix."""
_TYPES: Final = {"directory": "FILE_TYPE_DIRECTORY", "symlink": "FILE_TYPE_SYMLINK"}
_FORMATS: Final = {"directory": stat.S_IFDIR, "symlink": stat.S_IFLNK}


class _Path(msgspec.Struct, frozen=True):
    path: str = ""
    depth: Annotated[int, msgspec.Meta(ge=0, le=(1 << 32) - 1)] = 0


class _Move(msgspec.Struct, frozen=True):
    source: str
    destination: str


def entry_info(entry: FileEntry) -> dict[str, object]:
    """Converts an entry. As in E2B, a symlink has the type of its target, if that exists."""
    info: dict[str, object] = {
        "name": posixpath.basename(entry.path) or "/",
        "path": entry.path,
        "type": _TYPES.get(entry.target_kind or entry.kind, "FILE_TYPE_FILE"),
        "size": str(entry.size_bytes),
        "mode": entry.mode & 0o777,
        "permissions": stat.filemode(_FORMATS.get(entry.kind, stat.S_IFREG) | entry.mode & 0o7777),
        "owner": entry.owner,
        "group": entry.group,
        "modifiedTime": timestamp(entry.modified_ns // 1_000_000),
        "metadata": metadata_of(entry),
    }
    if entry.kind == "symlink":
        info |= {"symlinkTarget": entry.target, "isSymlink": True}
    return info


def metadata_of(entry: FileEntry) -> dict[str, str]:
    return {
        name.removeprefix(METADATA_PREFIX): value
        for name, value in entry.attributes.items()
        if name.startswith(METADATA_PREFIX)
    }


async def _entries(call: GuestRequest, path: str, depth: int) -> list[dict[str, object]]:
    sandbox = call.sandbox
    query = {"path": guest_path(sandbox, path), "depth": depth, "owner": call.user}
    found = await sandbox.node.ask(list[FileEntry], "GET", f"{sandbox.path}/files", query=query)
    return list(map(entry_info, found))


async def _apply(
    call: GuestRequest, action: Literal["mkdir", "move", "remove"], path: str, destination: str = ""
) -> object:
    sandbox = call.sandbox
    body = FileAction(
        action=action,
        path=guest_path(sandbox, path),
        destination=destination and guest_path(sandbox, destination),
        owner=call.user,
    )
    found = await sandbox.node.ask(list[FileEntry], "POST", f"{sandbox.path}/files", body)
    return {"entry": entry_info(found[0])} if found else {}


async def _stat(call: GuestRequest) -> object:
    (entry,) = await _entries(call, (await call.message(_Path)).path, 0)
    return {"entry": entry}


async def _list_directory(call: GuestRequest) -> object:
    body = await call.message(_Path)
    return {"entries": await _entries(call, body.path, body.depth or 1)}


async def _make_directory(call: GuestRequest) -> object:
    return await _apply(call, "mkdir", (await call.message(_Path)).path)


async def _remove(call: GuestRequest) -> object:
    if not (path := (await call.message(_Path)).path):
        raise invalid("path: must not be empty")
    return await _apply(call, "remove", path)


async def _move(call: GuestRequest) -> object:
    body = await call.message(_Move)
    return await _apply(call, "move", body.source, body.destination)


METHODS: Final[dict[str, UnaryMethod]] = {
    "Stat": _stat,
    "ListDir": _list_directory,
    "MakeDir": _make_directory,
    "Move": _move,
    "Remove": _remove,
}
