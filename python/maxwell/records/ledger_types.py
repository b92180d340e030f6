"""Ledger data types: credit totals for a node and for each process."""

from __future__ import annotations

import msgspec


class Credits(msgspec.Struct, frozen=True, kw_only=True):
    """Credit totals: minted = held + leased + escrowed + burned + commons + expired."""

    minted: int
    held: int
    """Credits in accounts and the treasury."""
    leased: int
    """Credits in the spendable balances of processes, or in transit to or from them."""
    escrowed: int
    """Credits reserved for time slices, exit taxes, prediction collateral, requests and rewards."""
    burned: int
    """Credits spent on process energy."""
    commons: int
    """The shared fee pool, which holds the fees collected minus the basic income paid out."""
    expired: int
    """A daemon's income that expired unspent, plus its payments for jobs on other nodes."""

    @property
    def conserved(self) -> bool:
        """Whether all balances are non-negative and sum to `minted`."""
        parts = (self.held, self.leased, self.escrowed, self.burned, self.commons, self.expired)
        return min(parts) >= 0 and sum(parts) == self.minted


class ProcessStatement(msgspec.Struct, frozen=True, kw_only=True):
    """The cumulative ledger totals of one process, in credits.

    `leased + rewards + received` equals the sum of the other fields.
    """

    leased: int
    """Credits drawn from the process's account."""
    rewards: int
    received: int
    """Credits received from other processes."""
    admission: int
    burned: int
    premium: int
    rent: int
    tax: int
    sent: int
    """Credits sent to other processes."""
    returned: int
    """Credits returned to the account on exit."""
    requests: int
    """Credits paid for outbound requests."""
    stakes_lost: int
    """Prediction collateral forfeited to sponsors."""
    balance: int
    """Unspent credits, including reservations, deposits, collateral and credits in transit."""


class LedgerCounters(msgspec.Struct):
    """Cumulative ledger counters, stored alongside the balances."""

    minted: int = 0
    minted_by_line: dict[str, int] = {}
    commons_inflow: int = 0
    """Total credits paid into the shared fee pool."""
    income_paid_up_to: int = 0
    """Inflow that is already counted toward basic income, or exempt from it (model calls)."""
    income_paid: int = 0
    cap_uj: int = 0
    """Total energy that the power cap has allowed so far, including idle power."""
    gpu_minted: int = 0
    """The `power` credits that a default power cap has added for GPUs."""


class Lease(msgspec.Struct, array_like=True):
    """The ledger's running totals for the credits that an account has given to one process.

    Instances are serialized by field position, so new fields must be added at the end.
    """

    account: str
    granted: int = 0
    """Credits given to the process minus its admission fee; never below its `funded` counter."""
    burned: int = 0
    premium: int = 0
    rent: int = 0
    tax: int = 0
    sent: int = 0
    """Outgoing transfers posted to the ledger."""
    leased: int = 0
    rewards: int = 0
    received: int = 0
    admission: int = 0
    given_back: int = 0
    """Credits returned to the account when the lease closed."""
    requests_held: int = 0
    """The portion of `sent` that was reserved for outbound requests."""
    requests_open: int = 0
    """The portion of `requests_held` that is not yet settled."""
    requests_paid: int = 0
    host_burned: int = 0
    """Credits burned by the host on inferences, proofs and GPUs for this process."""
    host_premium: int = 0
    stakes_lost: int = 0
    staked: int = 0
    """Prediction collateral posted to the ledger. The unforfeited part returns to `granted`."""
    returned: int = 0
    funded_seen: int = 0
    sent_seen: int = 0
    staked_seen: int = 0
    is_open: bool = True
