"""Closed and expired accounts return their balance and income share to the default account."""

from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from maxwell.config import AccountConfig, FleetConfig, NodeConfig
from maxwell.engine.core.clock import RunClock
from maxwell.engine.core.economy import Economy
from maxwell.errors import NodeError
from maxwell.node.services.accounts import AccountManager
from support.clock import FakeClock

J = 1_000_000


class Rows(dict[str, Any]):
    def load(self) -> dict[str, Any]:
        return dict(self)


@dataclass
class AccountFixture:
    """An account manager with a fake clock and no processes."""

    book: AccountManager
    economy: Economy
    rows: Rows
    now: list[float]


@pytest.fixture
def made() -> AccountFixture:
    default = AccountConfig(name="default", funds_uj=100 * J, income_share_ppm=1_000_000)
    node = NodeConfig(power_mw=50_000, idle_power_mw=1_000)
    fleet = FleetConfig(node=node, accounts=(default,), processes=(), base_dir=Path("/"))
    economy = Economy(fleet, idle_power_mw=1_000)
    now = [0.0]
    clock = RunClock(FakeClock(lambda: int(now[0] * 1e9)))
    rows = Rows()
    processes = SimpleNamespace(by_account={})
    engine = cast("Any", SimpleNamespace(economy=economy, processes=processes, clock=clock))
    book = AccountManager(engine, cast("Any", SimpleNamespace(accounts=rows)))
    return AccountFixture(book, economy, rows, now)


def test_idle_submission_account_is_closed_after_a_day(made: AccountFixture) -> None:
    book, economy, rows, now = made.book, made.economy, made.rows, made.now
    book.open([AccountConfig(name="kept", funds_uj=J, income_share_ppm=100_000)])
    book.open_or_top_up(
        [AccountConfig(name=n, funds_uj=J, income_share_ppm=50_000) for n in "ab"], escrows_uj=0
    )
    number = economy.account_number("a")
    worker = cast("Any", SimpleNamespace(account="b"))
    for _ in range(26):
        now[0] += 3_600
        book.close_unused([worker])
    assert {a.name: a.balance_credits for a in book.records()} == {
        "default": 98 * J,
        "kept": J,
        "b": J,
    }
    assert {a.name: a.share_ppm for a in book.records()}["default"] == 850_000
    assert rows.keys() == {"kept", "b"}
    book.open_or_top_up([AccountConfig(name="c", funds_uj=0)], escrows_uj=0)
    assert economy.account_number("c") == number, "account IDs must be reused"
    economy.check({})


def test_only_unused_account_can_be_closed(made: AccountFixture) -> None:
    made.book.open([AccountConfig(name="a", funds_uj=J, income_share_ppm=100_000)])
    worker = cast("Any", SimpleNamespace(account="a", name="w"))
    for name, users, why in (
        ("default", [], "pays for processes that specify no account"),
        ("a", [worker], "'w' is using it"),
        ("b", [], "account 'b' not found"),
    ):
        with pytest.raises(NodeError, match=why):
            made.book.close(name, users)
    made.economy.payers["grant:1"] = "a"
    with pytest.raises(NodeError, match="has active grants"):
        made.book.close("a", [])
    made.economy.payers.clear()
    assert made.book.close("a", []).balance_credits == J
    [left] = made.book.records()
    assert (left.balance_credits, left.share_ppm) == (100 * J, 1_000_000)
    assert not made.rows
    made.economy.check({})


def test_income_cap_reads_only_accounts_with_income(
    made: AccountFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    made.book.open([AccountConfig(name="saver", funds_uj=J)])
    read: list[str] = []
    monkeypatch.setattr(made.economy.ledger, "balance", lambda name: read.append(name) or 0)
    made.book.expire_income()
    assert read == ["default"]


@pytest.mark.parametrize("line", ["budget", "adopted", "power"])
@pytest.mark.parametrize("has_default_cap", [True, False])
def test_default_power_cap_expires_only_income(made, line, has_default_cap):
    ledger, credits = made.economy.ledger, 10**7 * J
    made.economy.has_default_cap = has_default_cap
    ledger.mint(credits, line=line)
    ledger.fund_account("default", credits)
    made.book.expire_income()
    assert (ledger.balance("default") >= credits) == (has_default_cap and line != "power")
