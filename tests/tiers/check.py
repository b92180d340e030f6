"""Collects the whole suite, and checks that one tier runs each test: `make lint-tiers`."""

from __future__ import annotations

import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path

import pytest

from tiers.plan import CI, QUICK, Plan, case_of, file_of


class Collection:
    """A pytest plugin that keeps the collected tests."""

    def __init__(self) -> None:
        self.items: list[pytest.Item] = []

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self.items = session.items


def unreached_tests(plan: Plan, items: list[pytest.Item]) -> Iterator[str]:
    """Describes the tests that have no tier, or are in a file that their tier does not import."""
    files = set()
    for item in items:
        if tier := plan.tier_of(item):
            files.add((file_of(item.nodeid), tier))
        else:
            yield f"{item.nodeid} is in no tier; add its directory to tests/tiers/shards.toml"
    for file, tier in sorted(files):
        if tier in plan.shards and not plan.shards[tier].has_tests:
            yield f"{file} has tests of shard {tier}, which runs none"
        elif plan.may_have_tests(tier, file):
            continue
        elif tier == QUICK:
            yield f"{file} seems to be marked `slow` as a whole, but has quick tests"
        else:
            yield f'{file} has tests of tier {tier}, but no literal `mark.tier("{tier}")`'


def stale_markers(plan: Plan, items: list[pytest.Item]) -> Iterator[str]:
    """Describes the markers that select nothing, as after a case is renamed."""
    wanted, selected = {}, defaultdict(set)
    for item in items:
        for node, marker in item.iter_markers_with_node("tier"):
            key = (node.nodeid.partition("[")[0], marker.args[0])
            wanted.setdefault(key, set()).update(marker.kwargs.get("cases", ()))
            if plan.tier_of(item) == marker.args[0]:
                selected[key].add(case_of(item))
    for (name, tier), cases in wanted.items():
        if not selected[name, tier]:
            yield f"{name} selects no test for tier {tier}"
        for case in sorted(cases - selected[name, tier]):
            yield f"{name}[{case}] selects no test for tier {tier}"


def stale_directories(plan: Plan, items: list[pytest.Item]) -> Iterator[str]:
    """Describes the directories of shards that are repeated or have no tests."""
    files = {file_of(item.nodeid) for item in items}
    directories = Counter(name for shard in plan.shards.values() for name in shard.directories)
    for directory, count in directories.items():
        if count > 1:
            yield f"{directory} is in tests/tiers/shards.toml more than once"
        if not any(file.startswith(f"tests/{directory}/") for file in files):
            yield f"{directory} in tests/tiers/shards.toml matches no test"


def main() -> int:
    plan, collection = Plan(Path.cwd()), Collection()
    options = ["--collect-only", "-qq", "-m", ""]
    with redirect_stdout(StringIO()) as output:
        status = pytest.main(options, plugins=[collection])
    if status != pytest.ExitCode.OK:
        sys.stderr.write(output.getvalue())
        return status
    items = collection.items
    checks = (unreached_tests, stale_markers, stale_directories)
    problems = [problem for check in checks for problem in check(plan, items)]
    for problem in problems:
        sys.stderr.write(f"error: {problem}\n")
    counts = Counter(map(plan.tier_of, items))
    sharded = sum(counts[number] for number in plan.shards)
    sys.stdout.write(
        f"{len(items):,} tests: {counts[QUICK]:,} in `make test`, {counts[CI]:,} more in CI, "
        f"{sharded:,} in shards\n"
    )
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
