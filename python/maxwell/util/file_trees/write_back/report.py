"""The warnings of a write-back, which are the same for every kind of job."""

from __future__ import annotations

from collections import defaultdict
from typing import Final, NamedTuple

from maxwell.util.file_trees.archive.skipped_paths import SkippedPaths

NOT_COPIED: Final = "not copied to the job"
NOT_WRITTEN: Final = "not written back"
NOT_DELETED: Final = "not deleted"
UNAPPLIED: Final = "deletions not applied"
RENAMED: Final = "conflicting results saved under new names"
SAVED_BESIDE: Final = "originals kept, recovered versions saved"
RECOVERED: Final = "new files recovered"
UNVERIFIED: Final = "may be incomplete"
RECREATED: Final = "recreated for results"
PROTECTED: Final = "the path is protected"
EXCLUDED: Final = "matches --exclude or .maxwellignore"
_REMEMBERED_MAX: Final = 1_000
"""Limit on the warnings that are remembered so that later change sets do not repeat them."""


class Refusal(NamedTuple):
    """The reason why an entry is not written, and the entry or its parent that this applies to."""

    reason: str
    path: str
    is_protected: bool = False
    """Whether the entry is a result that the node should keep."""


class Report:
    """Collects warnings of the form `OUTCOME (REASON): PATHS`.

    Attributes:
        outcomes: the outcomes that any path has had.
    """

    def __init__(self) -> None:
        self.outcomes: Final[set[str]] = set()
        self._paths = defaultdict[str, SkippedPaths](SkippedPaths)
        self._seen: set[tuple[str, str, str]] = set()

    def add(self, outcome: str, reason: str, path: str) -> None:
        self.outcomes.add(outcome)
        if (outcome, reason, path) not in self._seen:
            if len(self._seen) < _REMEMBERED_MAX:
                self._seen.add((outcome, reason, path))
            self._paths[outcome].add(path, OSError(0, reason))

    def take(self) -> list[str]:
        """Returns the warnings since the last call."""
        lines = [line for outcome, paths in self._paths.items() for line in paths.warnings(outcome)]
        self._paths.clear()
        return lines
