"""Ledger entries for minting, accounts, grants and sponsor escrows."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from maxwell.errors import InsufficientEnergy, LedgerError
from maxwell.market.double_entry import EXPIRED, TREASURY, BalanceBook, Key
from maxwell.market.grant_limits import Allowance, Allowances
from maxwell.records.ledger_types import Lease, LedgerCounters

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.market.double_entry import Entry
    from maxwell.market.process_counter_checks import ProcessId


MintLine: TypeAlias = Literal["opening", "budget", "power"]


class AccountLedger:
    """Base of `Ledger`: holds its state and posts the entries that involve no process."""

    def __init__(self, *, journal: Callable[[Entry], None] | None = None) -> None:
        self.grants: Final = Allowances()
        self._book = BalanceBook(journal=journal)
        self._leases: dict[ProcessId, Lease] = {}
        self._promised: dict[str, int] = {}
        self._sums = LedgerCounters()

    # Minting and funding.

    def mint(self, credits: int, *, line: MintLine) -> None:
        """Mints credits into the treasury.

        Args:
            credits: a non-negative amount.
            line: the category: `opening` funds under a power cap, the `budget`, or an epoch's
                `power` income.
        """
        self._book.mint(credits, kind=f"mint {line}")
        self._sums.minted = self._book.minted
        self._sums.minted_by_line[line] = self.minted(line) + credits

    def minted(self, line: MintLine) -> int:
        """Returns the total credits minted in one category."""
        return self._sums.minted_by_line.get(line, 0)

    def open_account(self, name: str) -> None:
        """Opens an account with a balance of zero.

        Raises:
            LedgerError: MX1300 if the name is already in use.
        """
        self._book.open(("account", name))

    def close_account(self, name: str) -> None:
        """Removes an empty account.

        Raises:
            LedgerError: MX1300 if it is not empty or does not exist.
        """
        self._book.close(("account", name))

    def open_sponsor(self, name: str) -> None:
        """Creates an empty escrow for a sponsor: the balance from which it pays rewards.

        Raises:
            LedgerError: MX1300 if the name is already in use.
        """
        self._book.open(("sponsor", name))

    def fund_account(self, name: str, credits: int) -> None:
        """Moves credits from the treasury to an account.

        Raises:
            InsufficientEnergy: MX1301 if the treasury has too few credits.
            LedgerError: MX1300 if the account does not exist.
        """
        self._book.post(TREASURY, ("account", name), credits, kind="fund account")

    def fund_sponsor(self, name: str, credits: int) -> None:
        """Moves credits from the treasury to a sponsor's escrow.

        Raises:
            InsufficientEnergy: MX1301 if the treasury has too few credits.
            LedgerError: MX1300 if the sponsor does not exist.
        """
        self._book.post(TREASURY, ("sponsor", name), credits, kind="fund sponsor")

    # Grants. A grant is an account, and its sub-grants are limits on that account's balance.

    def open_grant(self, name: str, payer: str, allowance: Allowance) -> None:
        """Creates a grant and funds it from the `payer` account.

        Raises:
            InsufficientEnergy: MX1301 if the payer has too few credits.
            LedgerError: MX1300 if the payer does not exist or the grant name is taken.
        """
        credits = allowance.energy_uj or 0
        if self._book.balance(("account", payer)) < credits:
            raise InsufficientEnergy(
                f"account {payer!r} has {self.balance(payer)} credits, "
                f"but the grant requires {credits}"
            )
        self.grants.open(name, allowance)
        self._book.open(("account", name))
        self._book.post(("account", payer), ("account", name), credits, kind="grant")

    def extend_grant(self, name: str, payer: str, credits: int) -> None:
        """Moves credits from `payer` to a grant, and raises the grant's limit by that amount."""
        allowance = self.grants[name]
        self._book.post(("account", payer), ("account", name), credits, kind="grant")
        allowance.energy_uj = (allowance.energy_uj or 0) + credits
        allowance.extended_uj += credits
        self.grants.changed.add(name)

    def close_grant(self, name: str, payer: str) -> int | None:
        """Refunds a grant's remaining credits to `payer` and removes the grant.

        Returns:
            The credits refunded, or None if the grant stays open because a lease refers to it.
        """
        if any(self.grants.root_account(lease.account) == name for lease in self._leases.values()):
            return None
        left = self._book.balance(("account", name))
        self._book.post(("account", name), ("account", payer), left, kind="grant returned")
        self._book.close(("account", name))
        self.grants.close(name)
        return left

    def _withdraw(self, account: str, target: Key, credits: int, *, kind: str) -> None:
        """Withdraws credits from an account, enforcing any grant and sub-grant limits."""
        root_account = self.grants.root_account(account)
        held = self._book.balance(("account", root_account))
        if held >= credits:  # otherwise `post` raises the error
            self.grants.draw(account, credits)
        self._book.post(("account", root_account), target, credits, kind=kind)

    # Transfers.

    def move(self, source: str, target: str, credits: int) -> None:
        """Moves credits from one account to another.

        Raises:
            InsufficientEnergy: MX1301 if the source has too few credits.
            LedgerError: MX1300 if either account does not exist.
        """
        self._book.post(("account", source), ("account", target), credits, kind="move")

    def endow(self, account: str, sponsor: str, credits: int) -> None:
        """Moves credits from an account to a sponsor's escrow, or back if negative.

        Raises:
            InsufficientEnergy: MX1301 if the paying side has too few credits.
            LedgerError: MX1300 if the account or sponsor does not exist.
        """
        sides: tuple[Key, Key] = (("account", account), ("sponsor", sponsor))
        source, target = sides if credits >= 0 else reversed(sides)
        self._book.post(source, target, abs(credits), kind="endow")

    def expire(self, account: str, credits: int) -> None:
        """Removes an account's expired credits from circulation.

        Raises:
            InsufficientEnergy: MX1301 if the account has too few credits.
            LedgerError: MX1300 if the account does not exist.
        """
        self._book.post(("account", account), EXPIRED, credits, kind="expire")

    def close_sponsor(self, name: str) -> None:
        """Removes a sponsor whose escrow is empty.

        Raises:
            LedgerError: MX1300 if the escrow is not empty or the sponsor does not exist.
        """
        self._book.close(("sponsor", name))
        self._promised.pop(name, None)

    # Queries.

    def balance(self, name: str) -> int:
        """Returns an account's available credits, capped by any grant limits.

        Raises:
            LedgerError: MX1300 if the account does not exist.
        """
        held = self._book.balance(("account", self.grants.root_account(name)))
        remaining = self.grants.remaining_uj(name)
        return held if remaining is None else min(held, remaining)

    def sponsor_balance(self, name: str) -> int:
        """Returns a sponsor's escrow balance.

        Raises:
            LedgerError: MX1300 if the sponsor does not exist.
        """
        return self._book.balance(("sponsor", name))

    def has_sponsor(self, name: str) -> bool:
        return self._book.get(("sponsor", name)) is not None

    def free_balance(self, name: str) -> int:
        """Returns a sponsor's escrow balance, minus the credits reserved by `promise`.

        Raises:
            LedgerError: MX1300 if the sponsor does not exist.
        """
        return self.sponsor_balance(name) - self._promised.get(name, 0)

    def treasury(self) -> int:
        """Returns the credits minted but not yet distributed."""
        return self._book.balance(TREASURY)

    # Escrow reservations.

    def promise(self, sponsor: str, credits: int) -> None:
        """Reserves part of a sponsor's balance for a future reward, without moving credits.

        `reward(…, promised=True)` pays out the reservation.

        Raises:
            LedgerError: MX1300 if the sponsor does not exist or has too few unreserved credits.
        """
        if not 0 <= credits <= self.free_balance(sponsor):
            raise LedgerError(f"failed to reserve {credits} credits from sponsor {sponsor!r}")
        self._promised[sponsor] = self._promised.get(sponsor, 0) + credits

    def release(self, sponsor: str, credits: int) -> None:
        """Releases credits reserved by `promise`.

        Raises:
            LedgerError: MX1300 if `credits` exceeds the reserved amount.
        """
        if not 0 <= credits <= self._promised.get(sponsor, 0):
            raise LedgerError(f"sponsor {sponsor!r} has not reserved {credits} credits")
        self._promised[sponsor] -= credits
