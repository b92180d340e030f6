"""Archives that hold only what has changed in a directory since it was extracted from another.

The last member is the root directory, whose comment lists the deleted paths. It also has a random
ID, so no two jobs share an archive, and deleting a delivered one affects no other job.
"""

from __future__ import annotations

import json
import os
import secrets
import tarfile
from typing import IO, TYPE_CHECKING, Final

from maxwell.util.file_trees.archive.directory_tarball import END_MARKER, file_mode

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

_PREFIX: Final = "maxwell changes "


class ChangeFilter:
    """Selects the members that differ from `baseline`, those of the first archive."""

    def __init__(self, baseline: Iterable[tarfile.TarInfo]) -> None:
        self._unseen = {_path(member): _version(member) for member in baseline}

    def is_unchanged(self, member: tarfile.TarInfo) -> bool:
        """Must be called once for each entry, because those never seen count as deleted."""
        return self._unseen.pop(_path(member), None) == _version(member)

    def finish(self, out: IO[bytes]) -> bool:
        """Adds the deletions to a written archive, and returns whether anything has changed."""
        has_members = out.seek(-len(END_MARKER), os.SEEK_END) > 0
        root = tarfile.TarInfo(".")
        root.type, root.mode = tarfile.DIRTYPE, 0o700
        details = {"id": secrets.token_hex(16), "deleted": sorted(self._unseen)}
        root.pax_headers = {"comment": _PREFIX + json.dumps(details)}
        out.write(root.tobuf(tarfile.PAX_FORMAT) + END_MARKER)
        out.flush()
        return has_members or bool(self._unseen)


def deleted_paths(source: Path) -> list[str] | None:
    """Returns the deletions in an archive of changes, or None for that of a whole directory."""
    with tarfile.open(source, "r:") as archive:
        for member in archive:
            comment = member.pax_headers.get("comment", "")
            if member.name == "." and comment.startswith(_PREFIX):
                return json.loads(comment.removeprefix(_PREFIX))["deleted"]
    return None


def _path(member: tarfile.TarInfo) -> str:
    return member.name.removeprefix("./")


def _version(member: tarfile.TarInfo) -> tuple[object, ...]:
    mode = file_mode(member.mode) if member.isfile() else member.mode
    return member.type, member.size, member.mtime, mode, member.linkname
