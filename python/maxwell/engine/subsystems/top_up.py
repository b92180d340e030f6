"""Refills process balances from their accounts without starving the accounts' other processes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.engine.core.spending_limits import refill_max, within_reservation

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.market.ledger import Ledger

RUNWAY_EPOCHS: Final = 20
"""Number of 100 ms periods of spending that a top-up may cover.

Without this, small initial funds would throttle a process.
"""


class TopUps:
    """Refills the balances of processes with `top_up` or a default budget, once per epoch.

    A process is normally refilled to its initial funds. If no other process can draw on an account,
    now or later, the account's `top_up` processes share all of its credits instead.

    Args:
        ledger: the node's ledger.
        accepts_jobs: whether more processes can be submitted later.
    """

    def __init__(self, ledger: Ledger, *, accepts_jobs: bool) -> None:
        self._ledger = ledger
        self._accepts_jobs = accepts_jobs
        self._spent_uj: dict[int, int] = {}
        """Each refilled process's charges at the previous epoch, by pid."""

    def refill(
        self, entries: Collection[ProcessEntry], income: Mapping[str, int], now_ns: int
    ) -> dict[int, int]:
        """Moves credits from accounts to their processes and returns the amounts by pid.

        Args:
            entries: the running and pending processes, except for idle ones.
            income: the credits that each account received in this epoch.
            now_ns: the current time on the node's clock.
        """
        recipients: dict[str, list[ProcessEntry]] = {}
        for entry in entries:
            if entry.is_refilled and entry.is_alive:
                recipients.setdefault(entry.config.account, []).append(entry)
        shared: set[str] = set()
        pending = dict.fromkeys(recipients, 0)
        for entry in entries if recipients else ():
            account = entry.config.account
            if self._accepts_jobs or _needs_account(entry):
                shared.add(account)
            # A fleet run reserves funds for processes that start later; a daemon does not.
            is_due = not self._accepts_jobs or (
                entry.config.start_after_ns <= now_ns and not entry.awaits_resources
            )
            if account in recipients and not entry.placed and is_due and not entry.awaits_resume:
                pending[account] += entry.funds_credits
        refills: dict[int, int] = {}
        for account, group in recipients.items():
            balance = self._ledger.balance(account)
            # While the account saves up for pending processes, purses get half of its income.
            available = max(balance - pending[account], min(balance, income.get(account, 0) // 2))
            for entry in group:
                entry.account_reserved_credits = pending[account]
                credits = self._refill_amount(
                    entry, available // len(group), is_shared=account in shared
                )
                if credits > 0:
                    self._ledger.lease(entry.pid, account, credits)
                    entry.refilled_credits += credits
                    refills[entry.pid] = credits
        self._spent_uj = {
            entry.pid: entry.local_uj for group in recipients.values() for entry in group
        }
        return refills

    def _refill_amount(self, entry: ProcessEntry, share: int, *, is_shared: bool) -> int:
        """Returns the credits to add to a process's balance, at most `share`."""
        if is_shared:
            target = entry.config.funds_uj
            if entry.config.top_up:
                spent_uj = entry.local_uj - self._spent_uj.get(entry.pid, entry.local_uj)
                target = max(target, RUNWAY_EPOCHS * spent_uj)
            bond = 0 if entry.slot is None else entry.slot.bond
            share = min(share, target + bond - self._ledger.lease_balance(entry.pid))
        share = within_reservation(entry, share)
        limit = refill_max(self._ledger, entry)
        return share if limit is None else min(share, limit)


def _needs_account(entry: ProcessEntry) -> bool:
    """Returns whether a process may draw on its account other than through `top_up`."""
    config = entry.config
    return not entry.placed or (
        not config.top_up and bool(entry.capabilities.model_gateway or config.default_budget_uj)
    )
