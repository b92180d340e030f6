"""Marks, commands and paying agents for the tests of clusters with two releases."""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

import pytest

from maxwell.client.sync import SyncProcess
from maxwell.records.api.models import Account
from support.cluster.nodes import Member
from support.cluster.old_release import Release
from support.program import await_true, maxwell
from support.provider import Provider

DEFAULT_OPTIONS = ("--cells", "1")
"""Replaces the budget of a `Member`, which then has the default power cap."""
AGENT = Path(__file__).with_name("stepped_agent.py")


def needs(release: Release) -> pytest.MarkDecorator:
    is_built = release.native_module.exists()
    return pytest.mark.skipif(not is_built, reason=f"{release.commit} is not built")


def prefix(environ: Mapping[str, str]) -> tuple[str, ...]:
    """Returns the command prefix that sets these variables."""
    return ("env", *(f"{name}={value}" for name, value in environ.items()))


def numbers(path: Path) -> Counter[int]:
    return Counter(map(int, path.read_text().split())) if path.exists() else Counter()


def account(node: Member, name: str) -> Account:
    return next(a for a in node.client.accounts() if a.name.partition("@")[0] == name)


def reported(node: Member, counter: str) -> Counter[str]:
    """Returns a counter of `maxwell report` for each account."""
    result = maxwell("report", "--json", "--node", str(node.state), cwd=node.state.parent)
    assert result.code == 0, result.err
    totals = Counter[str]()
    for row in json.loads(result.out):
        totals[row["account"].partition("@")[0]] += int(row[counter])
    return +totals


class Agents:
    """Carried jobs that run `stepped_agent.py`, with their journals under `root`."""

    def __init__(self, root: Path, provider: Provider) -> None:
        self._root, self._provider = root, provider

    def directory(self, name: str) -> Path:
        return self._root / name / "work"

    def submit(
        self, node: Member, name: str, payer: str, *, is_service: bool = False, **terms
    ) -> SyncProcess:
        journal = self._root / name
        self.directory(name).mkdir(parents=True)
        for file in ("limit", "calls"):
            (journal / file).touch()
        kind = "service" if is_service else "job"
        command = [sys.executable, "-IS", str(AGENT), str(journal), payer, kind]
        # A new account would need a minute of income for the default funds of a few jobs.
        terms = {"funds": "1 J", "top_up": True} | terms
        return node.client.submit(
            command, name=name, cwd=self.directory(name), carry=True, account=payer, **terms
        )

    def starts(self, name: str) -> Counter[int]:
        return numbers(self._root / name / "starts")

    def calls(self, name: str) -> Counter[int]:
        return numbers(self._root / name / "calls")

    def release(self, name: str, steps: int) -> None:
        """Allows further calls."""
        with (self._root / name / "limit").open("a") as file:
            file.write("1\n" * steps)

    def advance(self, name: str, steps: int) -> None:
        """Allows further calls, and waits until they are answered."""
        self.release(name, steps)
        limit = numbers(self._root / name / "limit").total()
        await_true(f"{name} has made {limit} calls", lambda: self.calls(name).total() == limit)

    @property
    def invoice(self) -> Counter[str]:
        """The micro-dollars that the provider has billed for each account's calls."""
        totals = Counter[str]()
        with self._provider.lock:
            calls = [one for one in self._provider.requests if one.path.endswith("/completions")]
            for request, line in zip(calls, self._provider.invoice.lines, strict=True):
                totals[request.body["user"]] += line.cost_microusd
        return totals

    def await_reported(self, node: Member) -> None:
        """Waits until all bills are paid, and checks that `report` equals the invoice."""
        await_true(
            "the report has all calls",
            lambda: reported(node, "model_cost_microusd").total() >= self.invoice.total(),
        )
        assert reported(node, "model_cost_microusd") == self.invoice
