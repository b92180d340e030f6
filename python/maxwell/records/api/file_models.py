"""The requests and results of operations on the files of a running job."""

from __future__ import annotations

from typing import Literal

import msgspec

from maxwell.records.api.models import Error

type FileKind = Literal["file", "directory", "symlink", "other"]


class FileEntry(msgspec.Struct, kw_only=True, frozen=True):
    """A file, directory or symlink in a job's sandbox."""

    path: str
    """The absolute path, in which symlinks are not resolved."""
    kind: FileKind
    size_bytes: int
    mode: int
    """The permission bits."""
    owner: str
    """The user's name, or else its number."""
    group: str
    modified_ns: int
    """The Unix time of the last change to the content."""
    target: str = ""
    """The absolute path that a symlink leads to, or its text if it leads nowhere."""
    target_kind: FileKind | Literal[""] = ""
    """The kind of a symlink's target; empty if there is none."""
    attributes: dict[str, str] = {}
    """The extended attributes whose names start with `user.`."""


class FileAction(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A change to a path in a job's sandbox."""

    action: Literal["mkdir", "move", "remove"]
    """`mkdir` and `move` create parents. `remove` is recursive, and accepts a missing path."""
    path: str
    destination: str = ""
    """The new path, for `move`."""
    user: str = ""
    """The user whose permissions apply, and at whose home `~` starts."""
    owner: str = ""
    """Instead of `user`: act as root, but create entries for this user, and use its home."""


class FileEvent(msgspec.Struct, kw_only=True, omit_defaults=True, frozen=True):
    """One line of a directory's changes: first `ready`, and last an `error`.

    An empty object is a heartbeat.
    """

    kind: Literal["", "ready", "create", "write", "remove", "rename", "chmod"] = ""
    """A renamed entry gets `rename` under its old name, and `create` under the new one."""
    name: str = ""
    """The path, relative to the watched directory."""
    entry: FileEntry | None = None
    """The entry's state shortly after the change, if it was requested and still exists."""
    error: Error | None = None
