"""Ledger entries that fund, charge and close process leases.

A **lease** holds the credits lent to a running process. The worker that runs the process reports
usage through shared-memory counters (a **slot**), and `settle` posts the change since the previous
call. Settling an unchanged slot posts nothing, and a decreasing counter raises `InternalError`.
"""

from __future__ import annotations

from maxwell.errors import InsufficientEnergy, InternalError, LedgerError
from maxwell.market.account_transactions import AccountLedger
from maxwell.market.double_entry import BURNED, COMMONS, Key
from maxwell.market.process_counter_checks import ProcessId, SlotLike, check_monotone, check_slot
from maxwell.records.ledger_types import Lease, ProcessStatement


class LeaseLedger(AccountLedger):
    """The `Ledger` operations on leases, which hold the credits lent to running processes."""

    def open_lease(self, process: ProcessId) -> Lease | None:
        """Returns the record of credits lent to a process, or None if it is closed or missing."""
        lease = self._leases.get(process)
        return lease if lease is not None and lease.is_open else None

    def _refund(self, source: Key, lease: Lease, credits: int, *, kind: str) -> None:
        """Refunds credits from a process's lease to the account that funded the process.

        Rewards and transfers can make the refund larger than the amount leased. If the account is a
        grant, the excess goes to the grant's balance but does not raise its spending limit.
        """
        self._book.post(
            source, ("account", self.grants.root_account(lease.account)), credits, kind=kind
        )
        before = min(lease.given_back, lease.leased)
        lease.given_back += credits
        self.grants.refund(lease.account, min(lease.given_back, lease.leased) - before)

    def lease_balance(self, process: ProcessId) -> int:
        """Returns a process's unspent credits according to the ledger.

        Before the first settlement, this is the starting balance to give the process.

        Raises:
            LedgerError: MX1300 if the process has no lease.
        """
        return self._book.balance(("lease", process))

    def is_leased(self, process: ProcessId) -> bool:
        """Returns whether the process has an open lease."""
        lease = self._leases.get(process)
        return lease is not None and lease.is_open

    def statement(self, process: ProcessId) -> ProcessStatement:
        """Returns a process's cumulative totals, for an open or closed lease. O(1).

        Raises:
            LedgerError: MX1300 if the process has no lease.
        """
        lease = self._leases.get(process)
        if lease is None:
            raise LedgerError(f"process {process!r} has no lease")
        return ProcessStatement(
            leased=lease.leased,
            rewards=lease.rewards,
            received=lease.received,
            admission=lease.admission,
            burned=lease.burned + lease.host_burned,
            premium=lease.premium + lease.host_premium,
            rent=lease.rent,
            tax=lease.tax,
            sent=lease.sent - lease.requests_held,
            returned=lease.given_back,
            requests=lease.requests_paid,
            stakes_lost=lease.stakes_lost,
            balance=self.lease_balance(process) + lease.requests_open,
        )

    def lease(self, process: ProcessId, account: str, credits: int) -> None:
        """Moves credits from an account to a process, opening its lease on first use.

        Raises:
            InsufficientEnergy: MX1301 if the account has too few credits.
            LedgerError: MX1300 if the account does not exist, or the lease is closed or belongs to
                another account.
        """
        known = self._leases.get(process)
        if known is not None and (not known.is_open or known.account != account):
            why = "closed" if not known.is_open else f"owned by account {known.account!r}"
            raise LedgerError(f"lease of process {process!r} is {why}")
        if self.balance(account) < credits:
            raise InsufficientEnergy(
                f"account {account!r} holds {self.balance(account)} credits, "
                f"process {process!r} asks for {credits}",
                hint="raise the account's funds or lower the process's",
            )
        if known is None:
            self._book.open(("lease", process))
            known = self._leases[process] = Lease(account)
        self._withdraw(account, ("lease", process), credits, kind="lease")
        known.granted += credits
        known.leased += credits

    def reward(
        self, process: ProcessId, sponsor: str, credits: int, *, promised: bool = False
    ) -> int:
        """Pays a process from a sponsor's escrow, up to the unreserved balance.

        With `promised`, the payment consumes a reservation made by `promise` and is paid in full.

        Returns:
            The credits paid, from 0 to `credits`.

        Raises:
            LedgerError: MX1300 if the sponsor does not exist, the lease is not open, or the
                reservation is too small.
        """
        lease = self._require_open_lease(process)
        if promised:
            self.release(sponsor, credits)
        paid = min(credits, self.free_balance(sponsor))
        self._book.post(("sponsor", sponsor), ("lease", process), paid, kind="reward")
        lease.granted += paid
        lease.rewards += paid
        return paid

    def admission(self, process: ProcessId, credits: int) -> None:
        """Charges the fee for validating and compiling a module (admission).

        Call before funding the process's spendable balance.

        Raises:
            InsufficientEnergy: MX1301 if the lease has too few credits.
            LedgerError: MX1300 if the lease is not open or the spendable balance is already funded.
        """
        lease = self._require_open_lease(process)
        if lease.funded_seen:
            raise LedgerError(f"process {process!r} was already admitted")
        if self.lease_balance(process) < credits:
            raise InsufficientEnergy(
                f"admission of process {process!r} costs {credits} credits, "
                f"its funds are {self.lease_balance(process)}",
                hint="raise the process's funds",
            )
        self._to_commons(process, credits, kind="admission")
        lease.granted -= credits
        lease.admission += credits

    def transfer(self, process_from: ProcessId, process_to: ProcessId, credits: int) -> None:
        """Posts a transfer between processes. The sender's `slot.sent` must already include it.

        Raises:
            InsufficientEnergy: MX1301 if the sender's lease has too few credits.
            LedgerError: MX1300 if either lease is not open.
        """
        sender, receiver = (
            self._require_open_lease(process_from),
            self._require_open_lease(process_to),
        )
        self._book.post(("lease", process_from), ("lease", process_to), credits, kind="transfer")
        sender.sent += credits
        receiver.granted += credits
        receiver.received += credits

    def take_stake(self, process: ProcessId, credits: int) -> None:
        """Records a process's collateral for a prediction. `slot.staked` must already include it.

        The credits stay in the lease. Whatever `forfeit` does not take, the caller must return to
        the process's spendable balance.

        Raises:
            InsufficientEnergy: MX1301 if the lease has too few credits.
            LedgerError: MX1300 if the lease is not open.
        """
        lease = self._require_open_lease(process)
        if self.lease_balance(process) < credits:
            raise InsufficientEnergy(
                f"process {process!r} cannot cover a stake of {credits} credits"
            )
        lease.staked += credits
        lease.granted += credits

    def forfeit(self, process: ProcessId, sponsor: str, credits: int) -> None:
        """Pays a process's lost prediction collateral to the sponsor. Call after `take_stake`.

        Raises:
            InsufficientEnergy: MX1301 if the lease has too few credits.
            LedgerError: MX1300 if the sponsor does not exist or the lease is not open.
        """
        lease = self._require_open_lease(process)
        self._book.post(("lease", process), ("sponsor", sponsor), credits, kind="stake")
        lease.granted -= credits
        lease.stakes_lost += credits
        if lease.granted < lease.funded_seen:
            raise InternalError(
                f"process {process!r} forfeited {credits} credits already added to its balance",
                code="MX1304",
            )

    def settle(self, process: ProcessId, slot: SlotLike) -> None:
        """Posts a process's new energy, premium, rent and tax charges from its `slot` counters.

        Idempotent: an unchanged slot posts nothing. Credits in `sent` are posted by `transfer`.

        Raises:
            InternalError: MX1303 if the slot violates its invariant; MX1304 if a counter decreased
                or the slot holds credits that were never granted. Nothing is posted.
            LedgerError: MX1300 if the lease is not open.
        """
        lease = self._require_open_lease(process)
        check_slot(process, slot)
        check_monotone(process, lease, slot)
        burned = slot.burned - lease.burned
        premium = slot.premium - lease.premium
        rent = slot.rent - lease.rent
        tax = slot.tax - lease.tax
        # Skip zero deltas: they are the common case, and an epoch may settle 1,000 processes.
        if burned:
            self._book.post(("lease", process), BURNED, burned, kind="burn")
        if premium:
            self._to_commons(process, premium, kind="premium")
        if rent:
            self._to_commons(process, rent, kind="rent")
        if tax:
            self._to_commons(process, tax, kind="tax")
        lease.burned, lease.premium = slot.burned, slot.premium
        lease.rent, lease.tax = slot.rent, slot.tax
        lease.returned = slot.returned
        lease.funded_seen, lease.sent_seen = slot.funded, slot.sent
        lease.staked_seen = slot.staked
        held = slot.purse + slot.escrow + slot.bond + slot.stake
        if self.lease_balance(process) < held:
            raise InternalError(
                f"process {process!r} reports {held} credits, "
                f"but its lease has {self.lease_balance(process)}",
                code="MX1304",
            )

    def close(self, process: ProcessId, slot: SlotLike | None) -> int:
        """Posts a process's final charges and refunds its unspent credits to its account.

        The refund includes any balance, reservation or deposit left when a worker was killed, and
        credits granted but never delivered to the process. It also includes `sent` and `staked`
        amounts that were never posted by `transfer` or `take_stake`.

        Args:
            process: the owner of the lease.
            slot: the process's shared-memory counters, or None if it never had any.

        Returns:
            The credits refunded.

        Raises:
            InternalError: see `settle`.
            LedgerError: MX1300 if the lease is not open.
        """
        lease = self._require_open_lease(process)
        if slot is not None:
            self.settle(process, slot)
        left = self.lease_balance(process)
        self._refund(("lease", process), lease, left, kind="return")
        if self.lease_balance(process) != 0:
            raise InternalError(
                f"closed lease of process {process!r} has {self.lease_balance(process)} credits",
                code="MX1302",
            )
        lease.is_open = False
        return left

    def forget(self, process: ProcessId) -> None:
        """Deletes a closed lease. Call after issuing the process's final receipt.

        Raises:
            LedgerError: MX1300 if the lease is open or has a request in flight.
        """
        lease = self._leases.get(process)
        if lease is None:
            return
        if lease.is_open or lease.requests_open:
            raise LedgerError(f"process {process!r} is not settled")
        self._book.close(("lease", process))
        del self._leases[process]

    def _require_open_lease(self, process: ProcessId) -> Lease:
        lease = self._leases.get(process)
        if lease is None or not lease.is_open:
            why = "no lease" if lease is None else "a closed lease"
            raise LedgerError(f"process {process!r} has {why}")
        return lease

    def _to_commons(self, process: ProcessId, credits: int, *, kind: str) -> None:
        self._book.post(("lease", process), COMMONS, credits, kind=kind)
        self._sums.commons_inflow += credits
