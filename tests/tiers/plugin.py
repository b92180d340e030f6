"""Pytest plugin that selects the tests of one tier with `--tier`.

Without `--tier` or `-m`, a directory runs its part of `make test`, and a file all of its tests.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tiers.plan import QUICK, SLOW_DIRECTORY, Plan, file_of


class TierSelection:
    def __init__(self, plan: Plan, tier: str, named_files: set[Path]) -> None:
        self._plan = plan
        self._tier = tier
        self._named_files = named_files

    def pytest_ignore_collect(self, collection_path: Path, config: pytest.Config) -> bool | None:
        """Skips the files that have no test of this tier, because every worker imports the rest."""
        if not collection_path.match("test_*.py"):
            return None
        if not collection_path.is_relative_to(config.rootpath):
            return None
        file = collection_path.relative_to(config.rootpath).as_posix()
        return None if self._plan.may_have_tests(self._tier, file) else True

    def pytest_collection_modifyitems(
        self, config: pytest.Config, items: list[pytest.Item]
    ) -> None:
        selected, deselected = [], []
        for item in items:
            if self._plan.tier_of(item) == self._tier or item.path in self._named_files:
                selected.append(item)
            else:
                deselected.append(item)
        items[:] = selected
        config.hook.pytest_deselected(items=deselected)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", help="run only the tests of this tier: test, ci or a shard's number")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "tier(name, cases): the tier that runs this slow test")
    tier = config.getoption("tier")
    invocation = config.invocation_params
    named_files = set()
    if tier is None:
        # `-m ''` selects every test, although its value equals the default.
        if config.getoption("markexpr") or "-m" in invocation.args:
            return
        tier = QUICK
        named_files = {(invocation.dir / file_of(argument)).resolve() for argument in config.args}
    plan = Plan(config.rootpath)
    if tier not in plan.tiers:
        raise pytest.UsageError(f"unknown tier `{tier}`; choose from {', '.join(plan.tiers)}")
    config.pluginmanager.register(TierSelection(plan, tier, named_files))


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.nodeid.startswith(SLOW_DIRECTORY):
        item.add_marker(pytest.mark.slow)
