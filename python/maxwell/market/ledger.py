"""A node's ledger: tracks credits across accounts, leases, sponsors and the commons.

A lease holds the credits lent to a running process, and the commons is the shared pool that
collects fees. One credit pays for one microjoule, and all amounts are integers. Every entry
transfers credits between two balances (`maxwell.market.double_entry`), so only `mint` changes the
total. Every entry asserts that credits are conserved and that no balance is negative.

`Ledger` extends `AccountLedger`, `LeaseLedger` and `ReservationLedger`, in that order, with
persistence, basic income and conservation checks.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.errors import InternalError, LedgerError
from maxwell.market.double_entry import BURNED, COMMONS, EXPIRED, Key
from maxwell.market.process_counter_checks import (
    ProcessId,
    Slots,
    by_process,
    check_monotone,
    check_slot,
)
from maxwell.market.reservation_transactions import ReservationLedger
from maxwell.records.ledger_types import Credits, Lease, LedgerCounters

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.market.grant_limits import Allowance


BASIC_INCOME_NUMERATOR: Final = 3
BASIC_INCOME_DENOMINATOR: Final = 10
"""Each epoch, 3/10 of the newly collected fees are paid out to accounts as basic income."""


class Ledger(ReservationLedger):
    """A node's double-entry credit ledger. Deterministic, O(1) per entry, not thread-safe.

    Args:
        journal: called with every entry after it is posted, for auditing or tests.

    Attributes:
        grants: the limits and usage of grants and sub-grants.
    """

    # Persistence.

    def restore(
        self,
        balances: Mapping[Key, int],
        leases: Mapping[ProcessId, Lease],
        sums: LedgerCounters,
        grants: Mapping[str, Allowance] | None = None,
    ) -> None:
        """Replaces the ledger's state with persisted state.

        Raises:
            InternalError: MX1302 if the balances do not sum to the minted total.
        """
        self._leases = dict(leases)
        self._sums = sums
        self.grants.restore(grants or {})
        self._book.restore(balances, minted=sums.minted)

    def track(self) -> None:
        """Starts tracking balance changes for `take_changes`."""
        self._book.changed = set()

    @property
    def is_binding(self) -> bool:
        """Whether the pending changes must be durable before they are acknowledged."""
        return self._book.needs_commit

    def take_changes(self) -> dict[Key, int | None]:
        """Returns the balances modified since the last call; None marks a closed balance."""
        changed = self._book.changed or set()
        self._book.changed, self._book.needs_commit = set(), False
        return {key: self._book.get(key) for key in changed}

    @property
    def sums(self) -> LedgerCounters:
        """The ledger's cumulative counters."""
        return self._sums

    # The commons.

    def commons(self) -> int:
        """Returns the balance of the commons, the shared pool that collects fees."""
        return self._book.balance(COMMONS)

    def commons_inflow(self) -> int:
        """Returns the total fees collected: premiums, rent, tax, admission and request charges."""
        return self._sums.commons_inflow

    def income_paid(self) -> int:
        """Returns the total paid to accounts as basic income from the shared fee pool."""
        return self._sums.income_paid

    def basic_income(self, accounts: Sequence[str]) -> int:
        """Distributes 3/10 of the fees collected since the last call equally among `accounts`.

        Call once per epoch. Both divisions round down, and the remainder stays in the commons. If
        `accounts` is empty, the epoch's inflow stays in the commons permanently.

        Args:
            accounts: unique names of the non-sponsor accounts with a live process.

        Returns:
            The credits paid to each account.

        Raises:
            LedgerError: MX1300 if an account is unknown or duplicated. Nothing is paid.
        """
        if len(set(accounts)) != len(accounts):
            raise LedgerError(f"basic income: duplicate account in {list(accounts)}")
        for name in accounts:
            self.balance(name)
        inflow = self._sums.commons_inflow - self._sums.income_paid_up_to
        self._sums.income_paid_up_to = self._sums.commons_inflow
        if not accounts:
            return 0
        pool = inflow * BASIC_INCOME_NUMERATOR // BASIC_INCOME_DENOMINATOR
        each = pool // len(accounts)
        if not each * len(accounts) <= pool <= inflow:
            raise InternalError(
                f"basic income: paying {each} credits to each of {len(accounts)} accounts "
                f"is inconsistent with a pool of {pool} and an inflow of {inflow}",
                code="MX1302",
            )
        for name in accounts:
            self._book.post(COMMONS, ("account", name), each, kind="basic income")
            self._sums.income_paid += each
        return each

    # Conservation.

    def totals(self, slots: Slots) -> Credits:
        """Returns the node's credit totals, using the live per-process counters in `slots`.

        Credits spent since the last `settle` still count as leased, that is, as lent to the
        process. If a process is missing from `slots`, all of its credits count as leased. Counters
        of processes whose lease is closed are ignored.

        Raises:
            InternalError: MX1303 if a slot violates its invariant; MX1304 if it holds credits that
                were never granted.
        """
        escrowed = self._book.total("sponsor") + self._book.total("request")
        leased = 0
        seen: set[ProcessId] = set()
        for process, slot in by_process(slots):
            lease = self._leases.get(process)
            if lease is None:
                if slot.funded:
                    raise InternalError(
                        f"process {process!r} holds {slot.funded} credits without a lease",
                        code="MX1304",
                    )
                continue
            if not lease.is_open:
                continue
            check_slot(process, slot)
            check_monotone(process, lease, slot)
            seen.add(process)
            escrowed += slot.escrow + slot.bond + slot.stake
            leased += (
                slot.purse
                + (lease.granted - slot.funded)
                + (slot.burned - lease.burned)
                + (slot.premium - lease.premium)
                + (slot.rent - lease.rent)
                + (slot.tax - lease.tax)
                + (slot.sent - lease.sent)
                + (slot.staked - lease.staked)
                + slot.returned
            )
        leased += sum(
            self.lease_balance(process)
            for process, lease in self._leases.items()
            if lease.is_open and process not in seen
        )
        return Credits(
            minted=self._book.minted,
            held=self._book.total("account") + self.treasury(),
            leased=leased,
            escrowed=escrowed,
            burned=self._book.balance(BURNED),
            commons=self.commons(),
            expired=self._book.balance(EXPIRED),
        )

    def check(self, slots: Slots) -> None:
        """Verifies credit conservation across the ledger and per-process counters. O(balances).

        `totals` takes process balances from the workers' counters in `slots`, not from the ledger,
        so this compares two independent counts.

        Raises:
            InternalError: MX1302 if the balances do not sum to the minted total or a sponsor cannot
                cover its reservations; MX1303 or MX1304 as in `totals`.
        """
        self._book.check()
        self._check_promises()
        totals = self.totals(slots)
        if not totals.conserved:
            raise InternalError(f"credits are not conserved: {totals}", code="MX1302")

    def _check_promises(self) -> None:
        for sponsor in self._promised:
            if self.free_balance(sponsor) < 0:
                raise InternalError(
                    f"sponsor {sponsor!r} reserved {self._promised[sponsor]} credits but has only "
                    f"{self.sponsor_balance(sponsor)}",
                    code="MX1302",
                )
