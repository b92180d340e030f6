"""Tests that minting respects the cap, loses nothing to rounding and never double-counts."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from maxwell.config import FleetConfig, parse_fleet
from maxwell.errors import ConfigError, InternalError
from maxwell.market.ledger import Ledger
from maxwell.market.mint import BudgetMint, PowerMint, open_books


def ledger(*names: str) -> Ledger:
    result = Ledger()
    for name in names:
        result.open_account(name)
    return result


def fleet(node: dict[str, object], **tables: object) -> FleetConfig:
    data: dict[str, object] = {
        "node": node,
        "process": [{"name": "p", "module": "x.wasm", "funds": "5 J"}],
        "sponsor": [{"name": "s", "escrow": "2 J"}],
        **tables,
    }
    return parse_fleet(data, Path("/"), cpus=1)


NS = 1_000_000_000


def test_one_second_of_power_is_split_by_share() -> None:
    books = ledger("a", "b")
    mint = PowerMint(12_000, 2_000, {"a": 500_000, "b": 250_000})
    income = mint.epoch(books, elapsed_ns=10**9, system_uj=2_000_000)
    assert income == {"a": 4_000_000, "b": 2_000_000}  # 75% of (12 - 2) J - 2 J
    assert books.minted("power") == 6_000_000
    assert books.treasury() == 0
    assert mint.epoch(books, elapsed_ns=10**9, system_uj=2_000_000) == {}


@given(
    power=st.integers(1, 10**6),
    idle=st.integers(0, 10**6),
    shares=st.lists(st.integers(0, 333_333), max_size=3),
    steps=st.lists(st.tuples(st.integers(0, 10**9), st.integers(0, 10**6)), max_size=20),
)
def test_epochs_sum_to_cumulative_total(
    power: int, idle: int, shares: list[int], steps: list[tuple[int, int]]
) -> None:
    """Per-epoch minting matches the cumulative formula and never exceeds the cap."""
    power += idle
    names = {f"a{i}": share for i, share in enumerate(shares)}
    books, mint = ledger(*names), PowerMint(power, idle, names)
    elapsed = system = peak = 0
    for step_ns, step_uj in steps:
        elapsed += step_ns
        system += step_uj
        mint.epoch(books, elapsed_ns=elapsed, system_uj=system)
        peak = max(peak, (power - idle) * elapsed - system * 10**6)
        assert books.minted("power") * 10**6 <= (power - idle) * elapsed
        for name, share in names.items():
            assert books.balance(name) == peak * share // 10**12 if share else True
    assert sum(books.balance(name) for name in names) == books.minted("power")


def test_rent_is_minted_beside_the_cap_but_only_as_paid_while_the_cap_is_cut() -> None:
    books, mint = ledger("a"), PowerMint(3_000, 1_000, {"a": 1_000_000})
    mint.rent_mw = 5_000
    assert mint.epoch(books, elapsed_ns=NS, system_uj=0) == {"a": 7_000_000}
    assert books.sums.cap_uj == 8_000_000
    mint.set_cap(500_000)
    assert mint.epoch(books, elapsed_ns=2 * NS, system_uj=0) == {"a": 1_000_000}
    books.rent_paid_credits += 3_000_000
    assert mint.epoch(books, elapsed_ns=3 * NS, system_uj=0) == {"a": 4_000_000}
    assert mint.epoch(books, elapsed_ns=4 * NS, system_uj=0) == {"a": 1_000_000}


def test_system_energy_deficit_pauses_minting() -> None:
    books = ledger("a")
    mint = PowerMint(2_000, 1_000, {"a": 1_000_000})
    assert mint.epoch(books, elapsed_ns=10**9, system_uj=3_000_000) == {}
    assert mint.epoch(books, elapsed_ns=3 * 10**9, system_uj=3_000_000) == {}
    # Lowering the system energy estimate does not mint extra credits.
    assert mint.epoch(books, elapsed_ns=4 * 10**9, system_uj=0) == {"a": 1_000_000}


def test_new_share_is_not_retroactive() -> None:
    ledger = Ledger()
    mint = PowerMint(12_000, 2_000, {"first": 1_000_000})
    ledger.open_account("first")
    assert mint.epoch(ledger, elapsed_ns=NS, system_uj=0) == {"first": 10_000_000}
    ledger.open_account("late")
    mint.set_shares({"first": 750_000, "late": 250_000})
    assert mint.epoch(ledger, elapsed_ns=NS, system_uj=0) == {}
    assert mint.epoch(ledger, elapsed_ns=2 * NS, system_uj=0) == {
        "first": 7_500_000,
        "late": 2_500_000,
    }


def test_decreasing_time_raises() -> None:
    mint = PowerMint(2_000, 1_000, {})
    mint.epoch(ledger(), elapsed_ns=10, system_uj=0)
    with pytest.raises(InternalError):
        mint.epoch(ledger(), elapsed_ns=9, system_uj=0)


@pytest.mark.parametrize("power", [0, 1_999, 2_000])
def test_cap_not_above_idle_is_rejected(power: int) -> None:
    with pytest.raises(ConfigError, match=r"must exceed the node's idle power of 2 W") as caught:
        PowerMint(power, 2_000, {})
    assert caught.value.code == "MX1013"


@pytest.mark.parametrize("shares", [{"a": 600_000, "b": 400_001}, {"a": -1}])
def test_invalid_shares_are_rejected(shares: dict[str, int]) -> None:
    with pytest.raises(ConfigError) as caught:
        PowerMint(2_000, 1_000, shares)
    assert caught.value.code == "MX1014"


def test_opening_under_a_budget() -> None:
    books = Ledger()
    mint = open_books(fleet({"budget": "10 J"}), books, idle_power_mw=1_000)
    assert isinstance(mint, BudgetMint)
    totals = books.totals(())
    assert (totals.minted, totals.held, totals.escrowed) == (10_000_000, 8_000_000, 2_000_000)
    assert (books.balance("p"), books.treasury()) == (5_000_000, 3_000_000)
    assert mint.epoch(books, elapsed_ns=10**9, system_uj=0) == {}
    assert books.minted("budget") == 10_000_000


def test_opening_under_a_power_cap() -> None:
    books = Ledger()
    accounts = [{"name": "a", "income_share": 1.0}]
    mint = open_books(fleet({"power": "3 W"}, account=accounts), books, idle_power_mw=1_000)
    assert books.minted("opening") == 7_000_000
    assert books.treasury() == 0
    assert mint.epoch(books, elapsed_ns=10**9, system_uj=0) == {"a": 2_000_000}
    books.check(())
    with pytest.raises(ConfigError, match="idle"):
        open_books(fleet({"power": "1 W"}), Ledger(), idle_power_mw=1_000)


def test_budget_below_opening_funds_is_rejected() -> None:
    import msgspec

    result = fleet({"budget": "10 J"})
    node = msgspec.structs.replace(result.node, budget_uj=6_000_000)
    with pytest.raises(ConfigError, match="6 J does not cover initial funds of 5 J") as caught:
        open_books(msgspec.structs.replace(result, node=node), Ledger(), idle_power_mw=0)
    assert caught.value.code == "MX1010"


def test_cap_total_is_power_times_time() -> None:
    ledger = Ledger()
    ledger.open_account("a")
    mint = PowerMint(1_234, 234, {"a": 1_000_000})
    for elapsed_ns in (7, 1_000, 999_999_999, 3_000_000_001):
        mint.epoch(ledger, elapsed_ns=elapsed_ns, system_uj=0)
    assert ledger.sums.cap_uj == 1_234 * 3_000_000_001 // 1_000_000
    assert ledger.minted("power") <= ledger.sums.cap_uj
