"""Reads the table of shards, and finds the tier of a test from its markers and its directory."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import pytest

QUICK = "test"
CI = "ci"

SLOW_DIRECTORY = "tests/conformance/"
"""Its tests are end-to-end scenarios, which are slow without being marked."""
SLOW_MODULE = re.compile(r"^pytestmark = (\[\n[^=]*?|[^#\n]*)\bpytest\.mark\.slow\b", re.MULTILINE)
TIER_MARKER = re.compile(r'\bmark\.tier\(\s*"(\w+)"')


@dataclass(frozen=True)
class Shard:
    """One table of shards.toml, which explains the fields."""

    name: str
    directories: Sequence[str] = ()
    setup: Sequence[str] = ()
    targets: Sequence[str] = ()
    pytest_options: Sequence[str] = ()
    loopback_only: bool = False
    has_tests: bool = True


def file_of(test_id: str) -> str:
    return test_id.partition("::")[0]


def case_of(item: pytest.Item) -> str | None:
    """Returns the part of a parametrized test's ID that is in brackets."""
    return item.callspec.id if hasattr(item, "callspec") else None


def marked_tiers(item: pytest.Item) -> set[str]:
    """Returns the tiers that markers name for this case of a test."""
    return {
        marker.args[0]
        for marker in item.iter_markers("tier")
        if "cases" not in marker.kwargs or case_of(item) in marker.kwargs["cases"]
    }


class Plan:
    """The tiers of a repository. A shard's tier is its number, as a string."""

    def __init__(self, repository: Path) -> None:
        shards = tomllib.loads((repository / "tests/tiers/shards.toml").read_text())
        self.shards = {number: Shard(**table) for number, table in shards.items()}
        self.tiers = (QUICK, CI, *self.shards)
        self._repository = repository
        self._shard_by_directory = {
            PurePosixPath("tests", directory): number
            for number, shard in self.shards.items()
            for directory in shard.directories
        }

    def tier_of(self, item: pytest.Item) -> str | None:
        """Returns the tier that runs a test, or None if no shard covers its directory."""
        if item.get_closest_marker("slow") is None:
            return QUICK
        marked = marked_tiers(item)
        earliest = next((tier for tier in self.tiers if tier in marked), None)
        return earliest or self.shard_of(file_of(item.nodeid))

    def shard_of(self, file: str) -> str | None:
        """Returns the shard of the innermost directory of `file` that has one."""
        shards = map(self._shard_by_directory.get, PurePosixPath(file).parents)
        return next(filter(None, shards), None)

    def may_have_tests(self, tier: str, file: str) -> bool:
        """Returns whether a test of `file` can be in `tier`, without importing the file."""
        text = (self._repository / file).read_text()
        if tier == self.shard_of(file) or tier in TIER_MARKER.findall(text):
            return True
        is_all_slow = file.startswith(SLOW_DIRECTORY) or SLOW_MODULE.search(text)
        return tier == QUICK and not is_all_slow
