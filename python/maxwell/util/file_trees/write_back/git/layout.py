"""Recognizes git directories, and lists the entries in them that hold only data."""

from __future__ import annotations

import os
import re
import stat
from typing import Final

from maxwell.util.file_trees.write_back.git.config_file import read_small_file

_SIGNATURES: Final = (("HEAD", "objects", "refs"), ("HEAD", "commondir"))
"""Git takes any directory with one of these sets of entries for a repository."""
SIGNATURE_NAMES: Final = {name.lower(): name for names in _SIGNATURES for name in names}
_HISTORY: Final = {
    stat.S_IFDIR: r"""(?x) objects(/([0-9a-f]{2}|pack|info|info/commit-graphs))?
        | (refs|logs/refs|(lfs|annex)/objects)(/.+)? | logs | lfs | annex | reftable | info""",
    stat.S_IFREG: r"""(?x) ((ORIG|FETCH|MERGE|REVERT|CHERRY_PICK)_)?HEAD | AUTO_MERGE
        | COMMIT_EDITMSG | MERGE_(MSG|MODE) | SQUASH_MSG | index | packed-refs | shallow | info/refs
        | (refs|logs/refs|(lfs|annex)/objects)/.+ | logs/HEAD
        | reftable/(tables\.list|[0-9a-fx-]+\.ref)
        | objects/([0-9a-f]{2}|pack|info/commit-graphs)/[\w.-]+
        | objects/info/(packs|commit-graph)""",
}
_TEMPLATE: Final = {
    stat.S_IFDIR: "hooks|branches",
    stat.S_IFREG: r"config|description|info/exclude|hooks/[a-z-]+\.sample",
}
_IGNORABLE: Final = dict.fromkeys(
    (*range(0x200C, 0x2010), *range(0x202A, 0x202F), *range(0x206A, 0x2070), 0xFEFF)
)


def fold(name: str) -> str:
    """Returns the name that a case-insensitive, FAT, NTFS or HFS+ file system may take this for."""
    folded = (name if name.isascii() else name.translate(_IGNORABLE)).casefold()
    folded = folded.partition(":")[0].rstrip(". ")
    return ".git" if folded == "git~1" else folded


def is_history(path: str, kind: int) -> bool:
    """Returns whether an entry of a git directory holds objects, refs, logs or the index."""
    return kind in _HISTORY and re.fullmatch(_HISTORY[kind], path) is not None


def is_template(path: str, kind: int) -> bool:
    """Returns whether an entry is among the others that `git init` creates."""
    return kind in _TEMPLATE and re.fullmatch(_TEMPLATE[kind], path) is not None


def split_submodule(path: str) -> tuple[str, str]:
    """Splits an entry of a git directory into a submodule's git directory and the path in that.

    A submodule's name may have slashes, so it ends at the first name that a git directory has. The
    first part is empty for an entry outside `modules`.

    >>> split_submodule("modules/lib/a/modules/b/refs/modules/c"), split_submodule("refs/tags")
    (('modules/lib/a/modules/b', 'refs/modules/c'), ('', 'refs/tags'))
    """
    names = path.split("/")
    if names[0] != "modules":
        return "", path
    for end in range(2, len(names)):
        kinds = (stat.S_IFDIR, stat.S_IFREG)
        is_own = any(is_history(names[end], k) or is_template(names[end], k) for k in kinds)
        if is_own and names[end - 1] != "modules":
            return "/".join(names[:end]), "/".join(names[end:])
    return path, ""


def has_signature(directory: str, added: str = "") -> bool:
    """Returns whether git may take a directory for a repository, once it has the entry `added`."""
    return any(
        all(name == added or os.path.lexists(f"{directory}/{name}") for name in names)
        for names in _SIGNATURES
    )


def read_pointer(directory: str, name: str) -> str:
    """Returns the path that a `.git` or `commondir` file refers to, or an empty string."""
    text = os.fsdecode(read_small_file(f"{directory}/{name}")[:4_096])
    target = text.partition("\0")[0].removeprefix("gitdir: ").rstrip("\r\n")
    return target and os.path.join(directory, target)
