"""Reads the lists of features and shards, and finds the tier of a test."""

from __future__ import annotations

import re
import tomllib
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

QUICK = "test"
CI = "ci"

SLOW_DIRECTORY = "tests/conformance/"
"""Its tests are end-to-end scenarios, which are slow without being marked."""
SLOW_MODULE = re.compile(r"^pytestmark = [^#\n]*\bpytest\.mark\.slow\b", re.MULTILINE)


@dataclass(frozen=True)
class Shard:
    """One table of shards.toml, which explains the fields."""

    name: str
    tests: Sequence[str] = ()
    setup: Sequence[str] = ()
    targets: Sequence[str] = ()
    pytest_options: Sequence[str] = ()
    loopback_only: bool = False


def file_of(test_id: str) -> str:
    return test_id.partition("::")[0]


def selects(entry: str, test_id: str) -> bool:
    """Returns whether `entry` names the test, or its file, class or function."""
    return test_id == entry or test_id.startswith((f"{entry}::", f"{entry}["))


def is_all_slow(repository: Path, file: str) -> bool:
    """Returns whether a file has only slow tests, without importing it."""
    if file.startswith(SLOW_DIRECTORY):
        return True
    return SLOW_MODULE.search((repository / file).read_text()) is not None


class Plan:
    """The tiers of a repository. A shard's tier is its number, as a string."""

    def __init__(self, repository: Path) -> None:
        directory = repository / "tests/tiers"
        features = tomllib.loads((directory / "features.toml").read_text())
        shards = tomllib.loads((directory / "shards.toml").read_text())
        self.shards = {number: Shard(**table) for number, table in shards.items()}
        self.tiers = (QUICK, CI, *self.shards)
        self.listed = {
            tier: [f"tests/{entry}" for entries in features[tier].values() for entry in entries]
            for tier in (QUICK, CI)
        }
        self.prefixes = [
            (f"tests/{prefix}", number)
            for number, shard in self.shards.items()
            for prefix in shard.tests
        ]
        self.prefixes.sort(key=lambda pair: len(pair[0]), reverse=True)
        self._listed_by_file = defaultdict(list)
        for tier, entries in self.listed.items():
            for entry in entries:
                self._listed_by_file[file_of(entry)].append((entry, tier))

    def tier_of(self, test_id: str, *, is_slow: bool) -> str | None:
        """Returns the tier that runs a test, or None if no shard covers its file."""
        if not is_slow:
            return QUICK
        for entry, tier in self._listed_by_file[file_of(test_id)]:
            if selects(entry, test_id):
                return tier
        return self.shard_of(test_id)

    def shard_of(self, test_id: str) -> str | None:
        """Returns the shard that runs a slow test unless it is listed for a feature."""
        for prefix, number in self.prefixes:
            if test_id.startswith(prefix):
                return number
        return None

    def may_have_slow_tests(self, tier: str, file: str) -> bool:
        """Returns whether a slow test of `file` can be in `tier`, without importing the file."""
        if tier not in self.shards:
            return any(tier == listed for _, listed in self._listed_by_file[file])
        if self.shard_of(file) == tier:
            return True
        return any(number == tier and file_of(prefix) == file for prefix, number in self.prefixes)
