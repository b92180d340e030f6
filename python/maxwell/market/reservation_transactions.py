"""Ledger entries that reserve and settle outbound requests, model calls and inferences."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.errors import LedgerError
from maxwell.market.double_entry import BURNED, COMMONS, REQUESTS, Key

if TYPE_CHECKING:
    from maxwell.market.process_counter_checks import ProcessId

from maxwell.market.lease_transactions import LeaseLedger


class ReservationLedger(LeaseLedger):
    """The `Ledger` operations that reserve credits for a request and charge its actual cost."""

    def hold_request(self, process: ProcessId, credits: int) -> None:
        """Reserves credits for an outbound request. `slot.sent` must already include them.

        Raises:
            InsufficientEnergy: MX1301 if the lease has too few credits.
            LedgerError: MX1300 if the lease is not open.
        """
        lease = self._require_open_lease(process)
        self._book.post(("lease", process), REQUESTS, credits, kind="request held")
        lease.sent += credits
        lease.requests_held += credits
        lease.requests_open += credits

    def settle_request(self, process: ProcessId, held: int, price: int) -> bool:
        """Pays an outbound request's cost into the fee pool and refunds the unused reservation.

        Args:
            process: the process that made the request.
            held: credits reserved by `hold_request`.
            price: the actual cost; at most `held`.

        Returns:
            True if the refund went to the process's lease; the caller must then add it to the
            process's spendable balance. False if the process has exited and the refund went to its
            account.

        Raises:
            LedgerError: MX1300 if the process has no lease or `price` exceeds `held`.
        """
        lease = self._leases.get(process)
        if lease is None or not 0 <= price <= held:
            raise LedgerError(
                f"invalid request charge for process {process!r}: {price} credits, {held} reserved"
            )
        self._book.post(REQUESTS, COMMONS, price, kind="request")
        self._sums.commons_inflow += price
        refund = held - price
        if lease.is_open:
            self._book.post(REQUESTS, ("lease", process), refund, kind="request returned")
            lease.granted += refund
        else:
            self._refund(REQUESTS, lease, refund, kind="request returned")
        lease.requests_open -= held
        lease.requests_paid += price
        return lease.is_open

    def hold_call(self, account: str, credits: int) -> None:
        """Reserves an account's credits for a model call.

        Raises:
            InsufficientEnergy: MX1301 if the account has too few credits.
            LedgerError: MX1300 if the account does not exist.
        """
        self._withdraw(account, REQUESTS, credits, kind="request held")

    def settle_call(
        self, account: str, held: int, price: int, *, process: ProcessId | None = None
    ) -> None:
        """Pays for a model call from a `hold_call` reservation and refunds the remainder.

        If `process` is given, the payment is recorded under that process, so that the process's
        receipts include the call.

        Raises:
            LedgerError: MX1300 if `price` exceeds `held`, or the lease is not open.
        """
        if not 0 <= price <= held:
            raise LedgerError(
                f"invalid model call charge for {account!r}: {price} credits, {held} reserved"
            )
        source: Key = REQUESTS
        if process is not None:
            lease = self._require_open_lease(process)
            source = ("lease", process)
            self._book.post(REQUESTS, source, price, kind="lease")
            lease.leased += price
            lease.requests_paid += price
        self._book.post(source, COMMONS, price, kind="request")
        self._sums.commons_inflow += price
        self._exclude_from_income(price)
        root_account = self.grants.root_account(account)
        self._book.post(REQUESTS, ("account", root_account), held - price, kind="request returned")
        self.grants.refund(account, held - price)

    def settle_purse_call(self, process: ProcessId, held: int, price: int) -> None:
        """Pays for a model call from credits reserved out of the process's own balance.

        `held` is the amount reserved by `hold_request`. The part above `price` is refunded.
        """
        self.settle_request(process, held, price)
        self._exclude_from_income(price)

    def _exclude_from_income(self, credits: int) -> None:
        """Keeps a model call charge out of the fees that are redistributed as basic income.

        `basic_income` pays out part of `commons_inflow - income_paid_up_to`. The caller has added
        `credits` to the first sum, so adding them to the second cancels that. Otherwise, accounts
        would get back part of what they paid for energy that a model provider used.
        """
        self._sums.income_paid_up_to += credits

    def charge_lost(self) -> int:
        """Charges all outstanding reservations in full after a crash; returns the total.

        The actual cost of the requests and model calls that were in flight is unknown.

        Raises:
            LedgerError: MX1300 if any lease is still open.
        """
        for lease in self._leases.values():
            if lease.is_open:
                raise LedgerError("cannot charge outstanding reservations while a lease is open")
            lease.requests_paid += lease.requests_open
            lease.requests_open = 0
        credits = self._book.balance(REQUESTS)
        self._book.post(REQUESTS, COMMONS, credits, kind="request")
        self._sums.commons_inflow += credits
        self._exclude_from_income(credits)
        return credits

    def settle_inference(self, process: ProcessId, held: int, *, burned: int, premium: int) -> bool:
        """Charges a process for an inference run by the host and refunds the remainder.

        Args:
            process: the process that requested the inference.
            held: credits reserved by `hold_request`.
            burned: credits charged for metered energy.
            premium: credits charged above cost price.

        Returns:
            Whether the refund went to the lease; see `settle_request`.

        Raises:
            LedgerError: MX1300 if the process has no lease or the charge exceeds `held`.
        """
        lease = self._leases.get(process)
        if lease is None or min(burned, premium) < 0 or burned + premium > held:
            raise LedgerError(
                f"invalid inference charge for process {process!r}: {burned} credits "
                f"plus a premium of {premium}, {held} reserved"
            )
        self._book.post(REQUESTS, BURNED, burned, kind="burn inference")
        self._book.post(REQUESTS, COMMONS, premium, kind="premium")
        self._sums.commons_inflow += premium
        refund = held - burned - premium
        if lease.is_open:
            self._book.post(REQUESTS, ("lease", process), refund, kind="inference returned")
            lease.granted += refund
        else:
            self._refund(REQUESTS, lease, refund, kind="inference returned")
        lease.requests_open -= held
        lease.host_burned += burned
        lease.host_premium += premium
        return lease.is_open
