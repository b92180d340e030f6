"""Finds the host's repositories whose hooks or configuration may be among a job's files."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from maxwell.util.file_trees.write_back.git.layout import has_signature

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from maxwell.util.file_trees.write_back.baseline import Baseline


def find_repositories(trees: Mapping[str, Baseline]) -> list[str]:
    """Returns the work trees and git directories in and above the directories of a job.

    A directory that the job did not receive is checked but not searched, as it can be of any size.
    """
    return [
        directory
        for root, baseline in trees.items()
        for directory in _candidates(os.path.realpath(root), baseline)
        if os.path.lexists(f"{directory}/.git") or has_signature(directory)
    ]


def _candidates(root: str, baseline: Baseline) -> Iterator[str]:
    yield from (root, *map(str, Path(root).parents))
    pending = [root]
    while pending:
        with suppress(OSError), os.scandir(pending.pop()) as entries:
            for entry in entries:
                if entry.name != ".git" and entry.is_dir(follow_symlinks=False):
                    yield entry.path
                    if os.fsencode(entry.path[len(root) + 1 :]) in baseline.copied:
                        pending.append(entry.path)
