"""Takes stakes and prepayments out of a command's balance.

A Wasm guest's cell debits these during the host call. For a command, the engine asks the cell
for the debit and waits for its confirmation.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING

from maxwell.engine.subsystems.guest_api.messages import ApiError
from maxwell.units import format_energy

if TYPE_CHECKING:
    from collections.abc import Generator

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import Withdrawn


@dataclass
class _Debit:
    requested: int
    credits: int | None = None
    """The amount that the cell debited; None until it replies."""


class Withdrawals:
    """Tracks the debits that the guest API has requested from cells."""

    def __init__(self, engine: EngineContext) -> None:
        self._engine = engine
        self._ledger = engine.economy.ledger
        self._pending: dict[int, deque[_Debit]] = {}

    def withdraw(self, entry: ProcessEntry, credits: int, purpose: str) -> Generator[None]:
        """Debits a command's balance, leaving its reserve for shutdown.

        The caller must pass the credits to `Ledger.hold_request` before it yields again. If the
        command exits first, they are refunded with its balance.

        Raises:
            ApiError: the balance is too low.
        """
        if not credits:
            return
        pending = self._pending.setdefault(entry.pid, deque())
        if credits <= self._available(entry):
            debit = _Debit(credits)
            pending.append(debit)
            self._engine.send(entry, {"op": "withdraw", "pid": entry.pid, "credits": credits})
            while debit.credits is None:
                yield
            self._engine.settle(entry)
            if debit.credits == credits:
                return
            self._ledger.hold_request(entry.pid, debit.credits)
            self.refund(entry, debit.credits)
        message = f"the balance cannot cover {purpose} of {format_energy(credits)}"
        raise ApiError("insufficient_funds", message)

    def check_stake(self, entry: ProcessEntry, credits: int) -> None:
        """Raises `ApiError` if a stake could not be withdrawn now."""
        if credits and (missing := credits - self._available(entry)) > 0:
            raise ApiError(
                "insufficient_funds",
                f"the balance is {format_energy(missing)} too low for a stake of "
                f"{format_energy(credits)}, because a tenth of the initial funds is reserved; "
                "raise --funds, or `funds` in [[process]]",
            )

    def _available(self, entry: ProcessEntry) -> int:
        self._engine.settle(entry)
        reserve = max(
            entry.funds.pause_reserve_credits,
            entry.funds.shutdown_reserve(entry.funds.full_credits),
        )
        pending = sum(debit.requested for debit in self._pending.get(entry.pid, ()))
        return entry.funds.balance(self._ledger) - reserve - pending

    def confirm(self, event: Withdrawn) -> bool:
        """Records a cell's reply; returns False if it answers a model call's debit instead.

        Replies have no ID, but they arrive in order and debits of one size are interchangeable.
        """
        pending = self._pending.get(event.pid)
        if not pending or pending[0].requested != event.requested:
            return False
        pending.popleft().credits = event.credits
        return True

    def release(self, entry: ProcessEntry, credits: int) -> None:
        """Returns held credits to the command's lease. The caller forfeits or funds them."""
        self._ledger.settle_request(entry.pid, credits, 0)

    def refund(self, entry: ProcessEntry, credits: int) -> None:
        """Returns held credits to the command's spendable balance."""
        if credits:
            self.release(entry, credits)
            self._engine.fund(entry, credits)

    def cancel(self, entry: ProcessEntry) -> None:
        """Fails the unconfirmed debits of an exiting command."""
        for debit in self._pending.pop(entry.pid, ()):
            debit.credits = 0
