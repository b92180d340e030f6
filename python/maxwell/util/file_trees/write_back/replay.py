"""Recreates a job's files in a later copy of the directory that it was submitted from."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.util.file_trees.archive.changes import deleted_paths
from maxwell.util.file_trees.archive.directory_walk import remove_tree
from maxwell.util.file_trees.archive.index import members_of
from maxwell.util.file_trees.write_back.archive_reader import extract_members

if TYPE_CHECKING:
    from collections.abc import Collection
    from pathlib import Path


def changed_paths(changes: Path) -> set[str]:
    """Returns the paths that an archive of changes writes or deletes."""
    return {*members_of(changes), *(deleted_paths(changes) or ())}


def replay(source: Path, paths: Collection[str], root: Path) -> None:
    """Gives some paths below `root` their contents in an archive, and deletes those it lacks.

    Raises:
        OSError: a file cannot be written.
        tarfile.TarError: the archive is invalid.
    """
    members = members_of(source)
    for path in sorted(paths):
        target = root / path
        if not _is_below(root, path):
            continue
        stays_directory = path in members and members[path].isdir()
        if not (stays_directory and _is_directory(target)):
            remove_tree(target)
    extract_members(source, paths, root)


def _is_below(root: Path, path: str) -> bool:
    """Returns whether only directories lead to a path, so that no symlink redirects it."""
    parts = path.split("/")
    if not {"", ".", ".."}.isdisjoint(parts):
        return False
    return all(_is_directory(root.joinpath(*parts[:count])) for count in range(1, len(parts)))


def _is_directory(path: Path) -> bool:
    return not path.is_symlink() and path.is_dir()
