"""Daemon startup: recovers the previous boot and records the new one in one transaction."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from maxwell.serve.backups import Fence
from maxwell.serve.books import Books
from maxwell.serve.leftovers import end_leftovers
from maxwell.serve.meters import Meters
from maxwell.serve.patrons import endow
from maxwell.serve.recorder import Recorder
from maxwell.serve.recovery import REASON, recover
from maxwell.serve.store import Store
from maxwell.serve.usage import Usage
from maxwell.serve.verbs import DEFAULT_ACCOUNT

if TYPE_CHECKING:
    from collections.abc import Sequence
    from contextlib import ExitStack

    from maxwell.config import SponsorConfig
    from maxwell.market.ledger import Ledger
    from maxwell.records.segments import Keep
    from maxwell.serve.recovery import Recovered
    from maxwell.serve.state import StateFolder


class Begun(NamedTuple):
    """The persistent stores opened at startup, and the state recovered from them."""

    store: Store
    books: Books
    meters: Meters
    usage: Usage
    recorder: Recorder
    recovered: Recovered


def begin_life(
    stack: ExitStack,
    state: StateFolder,
    *,
    opening_uj: int,
    budget_uj: int,
    sponsors: Sequence[SponsorConfig] = (),
    usage_days: int,
    keep: Keep | None,
) -> Begun:
    """Opens the state directory's stores, recovers the previous boot and starts a new one.

    Args:
        stack: closes the opened resources.
        state: the state directory.
        opening_uj: opening balance, minted on the first boot only.
        budget_uj: total additional budget, including budget minted by earlier boots.
        sponsors: the sponsors in the node's configuration file.
        usage_days: days of usage history to retain.
        keep: retention policy for audit records.

    Raises:
        NodeError: the database is unusable, or orphaned processes do not exit.
    """
    end_leftovers(state.path)
    store = Store(state.books)
    stack.callback(store.close)
    books, meters = Books(store, Fence(state.path, store)), Meters(state.path)
    usage = Usage(store, kept_days=usage_days)
    recorder = Recorder(store, state.records, keep=keep)
    recovered = recover(books, meters)
    usage.recover(lost.gone.record for lost in recovered.lost)
    for lost in recovered.lost:
        name = lost.gone.process.name
        recorder.lost(lost.pid, lost.statement, lost.slot, name=name, reason=REASON)
    _open_money(recovered.ledger, recovered.life.boot, opening_uj, budget_uj)
    recovered.warnings.extend(endow(books, recovered.ledger, sponsors))
    books.begin(recovered.life, recovered.ledger)
    store.after_commit(books.fence.follow)
    books.fence.follow()
    meters.clear()
    return Begun(store, books, meters, usage, recorder, recovered)


def _open_money(ledger: Ledger, boot: int, opening_uj: int, budget_uj: int) -> None:
    if boot == 1:
        ledger.open_account(DEFAULT_ACCOUNT)
        if opening_uj:
            ledger.mint(opening_uj, line="opening")
            ledger.fund_account(DEFAULT_ACCOUNT, opening_uj)
    raised_uj = budget_uj - ledger.minted("budget")
    if raised_uj > 0:
        ledger.mint(raised_uj, line="budget")
        ledger.fund_account(DEFAULT_ACCOUNT, raised_uj)
