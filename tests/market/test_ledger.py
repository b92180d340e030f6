"""Tests ledger entries, their validation, and that rejected entries change no balance."""

from __future__ import annotations

from dataclasses import replace

import pytest

from maxwell.errors import InsufficientEnergy, InternalError, LedgerError
from maxwell.market.double_entry import BURNED, COMMONS, TREASURY, BalanceBook, Entry
from maxwell.market.ledger import Ledger
from maxwell.records.ledger_types import Credits
from support.market.slots import FakeSlot


@pytest.fixture
def ledger() -> Ledger:
    """A ledger with 100 credits in an account, 50 in a sponsor's escrow and 10 in the treasury."""
    ledger = Ledger()
    ledger.mint(160, line="budget")
    ledger.open_account("a")
    ledger.open_account("b")
    ledger.open_sponsor("s")
    ledger.fund_account("a", 100)
    ledger.fund_sponsor("s", 50)
    return ledger


def leased(ledger: Ledger, credits: int = 60) -> FakeSlot:
    """Leases to process 1 and fills its purse."""
    ledger.lease(1, "a", credits)
    slot = FakeSlot()
    slot.fund(credits)
    return slot


@pytest.mark.parametrize(("due", "paid"), [(30, 30), (70, 70), (500, 100)])
def test_account_pays_for_preloading_as_far_as_it_can(ledger: Ledger, due: int, paid: int) -> None:
    """The process's refund is whole, and no basic income returns part of the payment."""
    assert ledger.close(1, leased(ledger), preload_credits=due) == 60
    assert ledger.basic_income(["a"]) == 0
    assert ledger.balance("a") == 100 - paid
    statement = ledger.statement(1)
    assert (statement.admission, statement.leased, statement.balance) == (paid, 60 + paid, 0)
    ledger.check({})


def test_process_lifecycle_conserves_credits(ledger: Ledger) -> None:
    """Every credit is accounted for from admission to exit."""
    ledger.lease(1, "a", 60)
    ledger.admission(1, 4)
    assert ledger.lease_balance(1) == 56
    slot = FakeSlot()
    slot.fund(56)
    slot.spend("burned", 20)
    slot.spend("premium", 5)
    slot.spend("rent", 3)
    slot.spend("tax", 2)
    slot.lock("escrow", 6)
    slot.lock("bond", 4)
    ledger.settle(1, slot)
    ledger.check([slot])
    assert ledger.totals({1: slot}) == Credits(
        minted=160, held=50, leased=16, escrowed=60, burned=20, commons=14, expired=0
    )
    assert ledger.reward(1, "s", 30) == 30
    assert ledger.totals([slot]).leased == 46  # includes the reward in transit to the purse
    slot.fund(30)
    slot.end()
    assert ledger.close(1, slot) == 56
    ledger.check([slot])
    assert ledger.totals([slot]) == Credits(
        minted=160, held=106, leased=0, escrowed=20, burned=20, commons=14, expired=0
    )
    assert ledger.balance("a") == 96
    assert ledger.commons_inflow() == 14
    assert not ledger.is_leased(1)


def test_settle_is_idempotent(ledger: Ledger) -> None:
    slot = leased(ledger)
    slot.spend("burned", 7)
    slot.spend("rent", 2)
    ledger.settle(1, slot)
    before = ledger.totals([slot])
    ledger.settle(1, slot)
    ledger.settle(1, slot.copy())
    assert ledger.totals([slot]) == before


@pytest.mark.parametrize("field", ["burned", "premium", "rent", "tax", "sent", "returned"])
def test_decreasing_slot_counter_raises(ledger: Ledger, field: str) -> None:
    slot = leased(ledger)
    slot.spend("burned" if field == "returned" else field, 5)
    if field == "returned":
        slot.end()
    ledger.settle(1, slot)
    before = ledger.totals([slot])
    back = slot.copy()
    setattr(back, field, getattr(back, field) - 1)
    back.purse += 1
    if field == "burned":
        back.energy_uj -= 1
    with pytest.raises(InternalError, match=f"decreased: {field}") as caught:
        ledger.settle(1, back)
    assert caught.value.code == "MX1304"
    with pytest.raises(InternalError):
        ledger.check([back])
    assert ledger.totals([slot]) == before


def test_inconsistent_slot_raises(ledger: Ledger) -> None:
    slot = leased(ledger)
    for bad in (
        replace(slot, purse=slot.purse + 1),
        replace(slot, energy_uj=1),
        replace(slot, uncollected_uj=1),
    ):
        with pytest.raises(InternalError) as caught:
            ledger.settle(1, bad)
        assert caught.value.code == "MX1303"
        with pytest.raises(InternalError):
            ledger.check([bad])


def test_slot_with_ungranted_credits_raises(ledger: Ledger) -> None:
    slot = leased(ledger)
    slot.fund(1)
    with pytest.raises(InternalError, match="granted 60"):
        ledger.settle(1, slot)
    unleased = FakeSlot(pid=9)
    unleased.fund(1)
    with pytest.raises(InternalError, match="without a lease"):
        ledger.check([unleased])
    ledger.check([FakeSlot(pid=9)])  # an unused slot needs no lease


def test_uncollected_energy_burns_no_credits(ledger: Ledger) -> None:
    slot = leased(ledger, 10)
    slot.spend("burned", 25)
    assert (slot.burned, slot.uncollected_uj) == (10, 15)
    ledger.settle(1, slot)
    ledger.check([slot])
    assert ledger.totals([slot]).burned == 10


def test_transfer_funds_receiver(ledger: Ledger) -> None:
    one = leased(ledger)
    ledger.lease(2, "a", 5)
    two = FakeSlot(pid=2)
    two.fund(5)
    one.spend("sent", 20)
    ledger.settle(1, one)
    ledger.check([one, two])
    ledger.transfer(1, 2, 20)
    ledger.check([one, two])
    two.fund(20)
    ledger.settle(2, two)
    ledger.check([one, two])
    assert ledger.lease_balance(2) == 25
    with pytest.raises(LedgerError, match="no lease"):
        ledger.transfer(1, 3, 1)


def test_unbooked_transfer_is_refunded_on_close(ledger: Ledger) -> None:
    slot = leased(ledger)
    slot.spend("sent", 20)
    slot.end()
    assert ledger.close(1, slot) == 60
    ledger.check([slot])


def test_killed_cell_balances_are_refunded(ledger: Ledger) -> None:
    slot = leased(ledger)
    slot.spend("burned", 10)
    slot.lock("escrow", 5)
    slot.lock("bond", 5)
    assert ledger.close(1, slot) == 50
    ledger.check([slot])
    assert ledger.balance("a") == 90


def test_process_without_slot_is_fully_refunded(ledger: Ledger) -> None:
    ledger.lease(1, "a", 60)
    ledger.check(())
    assert ledger.totals(()).leased == 60
    assert ledger.close(1, None) == 60
    with pytest.raises(LedgerError, match="closed lease"):
        ledger.close(1, None)
    with pytest.raises(LedgerError, match="is closed"):
        ledger.lease(1, "a", 1)


def test_rewards_are_capped_by_escrow(ledger: Ledger) -> None:
    leased(ledger)
    assert ledger.reward(1, "s", 30) == 30
    assert ledger.reward(1, "s", 30) == 20
    assert ledger.reward(1, "s", 30) == 0
    assert ledger.sponsor_balance("s") == 0


def test_rejected_operations_change_no_balance(ledger: Ledger) -> None:
    leased(ledger)
    before = ledger.totals(())
    for refused in (
        lambda: ledger.lease(2, "a", 41),
        lambda: ledger.lease(2, "nobody", 1),
        lambda: ledger.lease(1, "b", 0),
        lambda: ledger.fund_account("a", 11),
        lambda: ledger.fund_sponsor("nobody", 1),
        lambda: ledger.reward(1, "nobody", 1),
        lambda: ledger.reward(2, "s", 1),
        lambda: ledger.admission(1, 61),
        lambda: ledger.open_account("a"),
        lambda: ledger.open_sponsor("s"),
        lambda: ledger.balance("s"),
        lambda: ledger.settle(2, FakeSlot(pid=2)),
        lambda: ledger.basic_income(["a", "a"]),
        lambda: ledger.basic_income(["nobody"]),
    ):
        with pytest.raises(LedgerError) as caught:
            refused()
        assert caught.value.code in {"MX1300", "MX1301"}
    assert ledger.totals(()) == before
    with pytest.raises(LedgerError, match="no lease"):
        ledger.lease_balance(2) if ledger.is_leased(2) else ledger.reward(2, "s", 1)


def test_admission_after_funding_is_rejected(ledger: Ledger) -> None:
    slot = leased(ledger)
    ledger.settle(1, slot)
    with pytest.raises(LedgerError, match="already admitted"):
        ledger.admission(1, 1)


def test_basic_income(ledger: Ledger) -> None:
    """Pays 30% of the new inflow, rounded down twice; the remainder stays in the commons."""
    slot = leased(ledger)
    slot.spend("rent", 25)
    ledger.settle(1, slot)
    assert ledger.basic_income(["a", "b"]) == 3  # 30 % of 25 is 7, halved
    assert (ledger.balance("a"), ledger.balance("b"), ledger.commons()) == (43, 3, 19)
    assert ledger.basic_income(["a", "b"]) == 0
    slot.spend("premium", 10)
    ledger.settle(1, slot)
    assert ledger.basic_income([]) == 0
    assert ledger.basic_income(["a"]) == 0  # the previous call consumed the inflow
    ledger.check([slot])


def test_the_journal_replays_to_the_same_balances() -> None:
    """Replaying the journal reconstructs every balance."""
    entries: list[Entry] = []
    ledger = Ledger(journal=entries.append)
    ledger.mint(100, line="budget")
    ledger.open_account("a")
    ledger.fund_account("a", 90)
    slot = leased(ledger, 50)
    slot.spend("burned", 11)
    slot.spend("tax", 7)
    slot.end()
    ledger.close(1, slot)
    balances: dict[object, int] = {}
    for entry in entries:
        assert entry.credits > 0
        balances[entry.target] = balances.get(entry.target, 0) + entry.credits
        if entry.source is not None:
            balances[entry.source] -= entry.credits
    assert balances == {
        TREASURY: 10,
        ("account", "a"): 72,
        ("lease", 1): 0,
        BURNED: 11,
        COMMONS: 7,
    }
    assert ledger.minted("budget") == 100
    assert ledger.minted("power") == 0


@pytest.mark.parametrize("amount", [-1, 1.0, "1", True, None])
def test_amounts_must_be_non_negative_integers(amount: object) -> None:
    book = BalanceBook()
    with pytest.raises(InternalError, match="invalid credit amount"):
        book.mint(amount, kind="x")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    with pytest.raises(InternalError, match="invalid credit amount"):
        book.post(TREASURY, BURNED, amount, kind="x")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    assert book.minted == 0


def test_insufficient_funds_error_includes_both_amounts() -> None:
    book = BalanceBook()
    book.mint(5, kind="x")
    with pytest.raises(InsufficientEnergy, match="has 5 credits, but needs 6"):
        book.post(TREASURY, BURNED, 6, kind="burn")


def test_check_detects_corrupt_balance() -> None:
    """`check` detects a balance that was modified without an entry."""
    book = BalanceBook()
    book.mint(5, kind="x")
    balances: dict[object, int] = book._balances  # type: ignore[assignment]  # pyright: ignore
    balances[BURNED] = 1
    with pytest.raises(InternalError, match="ledger totals mismatch"):
        book.check()
    balances[BURNED] = -1
    with pytest.raises(InternalError, match="negative"):
        book.check()
