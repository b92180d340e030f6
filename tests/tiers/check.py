"""Collects the whole suite, and checks that one tier runs each test: `make lint-tiers`."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path

import pytest

from tiers.plan import CI, QUICK, Plan, file_of, is_all_slow, selects


class Collection:
    """A pytest plugin that records whether each test is slow, by its ID."""

    def __init__(self) -> None:
        self.tests: dict[str, bool] = {}

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        for item in session.items:
            self.tests[item.nodeid] = item.get_closest_marker("slow") is not None


def unreached_tests(repository: Path, plan: Plan, tests: dict[str, bool]) -> Iterator[str]:
    """Describes the tests that have no tier, or are in a file that their tier does not import."""
    quick_files = {file_of(test) for test, is_slow in tests.items() if not is_slow}
    for file in sorted(quick_files):
        if is_all_slow(repository, file):
            yield f"{file} seems to be marked `slow` as a whole, but has quick tests"
    for test in filter(tests.get, tests):
        tier = plan.tier_of(test, is_slow=True)
        if tier is None or not plan.may_have_slow_tests(tier, file_of(test)):
            yield f"{test} is in no tier; add its directory to tests/tiers/shards.toml"


def stale_entries(plan: Plan, tests: dict[str, bool]) -> Iterator[str]:
    """Describes the entries that select nothing, as after a test is renamed."""
    tiers = {test: plan.tier_of(test, is_slow=is_slow) for test, is_slow in tests.items()}
    for tier, entries in plan.listed.items():
        members = [test for test in tiers if tiers[test] == tier]
        for entry in entries:
            if not any(selects(entry, test) for test in members):
                yield f"{entry} selects no test for [{tier}] in tests/tiers/features.toml"
    for prefix, count in Counter(prefix for prefix, _ in plan.prefixes).items():
        if count > 1:
            yield f"{prefix} is in tests/tiers/shards.toml more than once"
        if not any(test.startswith(prefix) for test in tests):
            yield f"{prefix} in tests/tiers/shards.toml matches no test"


def main() -> int:
    repository = Path.cwd()
    plan, collection = Plan(repository), Collection()
    options = ["--collect-only", "-qq", "-m", ""]
    with redirect_stdout(StringIO()) as output:
        status = pytest.main(options, plugins=[collection])
    if status != pytest.ExitCode.OK:
        sys.stderr.write(output.getvalue())
        return status
    tests = collection.tests
    problems = [*unreached_tests(repository, plan, tests), *stale_entries(plan, tests)]
    for problem in problems:
        sys.stderr.write(f"error: {problem}\n")
    counts = Counter(plan.tier_of(test, is_slow=is_slow) for test, is_slow in tests.items())
    sharded = sum(counts[number] for number in plan.shards)
    sys.stdout.write(
        f"{len(tests):,} tests: {counts[QUICK]:,} in `make test`, {counts[CI]:,} more in CI, "
        f"{sharded:,} in shards\n"
    )
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
