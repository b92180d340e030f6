"""What the ledger says of credits and processes: totals, statements, and its notes of a lease."""

from __future__ import annotations

import msgspec


class Credits(msgspec.Struct, frozen=True, kw_only=True):
    """Where the credits are: minted = held + leased + escrowed + burned + commons + expired."""

    minted: int
    held: int
    """Accounts and treasury."""
    leased: int
    """Purses, and what is on its way to or from one."""
    escrowed: int
    """Slice escrows, burial bonds, stakes and sponsors' escrows."""
    burned: int
    """Process joules collected."""
    commons: int
    """Premium, rent, erasure tax and admission, less the basic income paid."""
    expired: int
    """Income that nobody spent in time; only a node that stays up has any."""

    @property
    def conserved(self) -> bool:
        """Whether the parts sum to what was minted, none of them below zero."""
        parts = (self.held, self.leased, self.escrowed, self.burned, self.commons, self.expired)
        return min(parts) >= 0 and sum(parts) == self.minted


class Statement(msgspec.Struct, frozen=True, kw_only=True):
    """One process's account by the books, cumulative; leased + rewards + received is the rest."""

    leased: int
    """From its account."""
    rewards: int
    received: int
    """From other processes."""
    admission: int
    burned: int
    premium: int
    rent: int
    tax: int
    sent: int
    """To other processes."""
    returned: int
    """Back to its account, at the end."""
    requests: int
    """For outbound requests."""
    stakes_lost: int
    """To sponsors."""
    balance: int
    """What it holds: slice escrow, bond, stakes, requests in advance, and what is on its way."""


class Sums(msgspec.Struct):
    """What a ledger has counted since it was made, besides its balances."""

    minted: int = 0
    minted_by_line: dict[str, int] = {}
    commons_inflow: int = 0
    """What ever flowed into the commons."""
    income_paid_up_to: int = 0
    """Of it, what basic income was paid from, plus model calls, which yield none."""
    income_paid: int = 0
    cap_uj: int = 0
    """What the power cap allowed in all the time that was minted for, idle power included."""


class Lease(msgspec.Struct, array_like=True):
    """What the ledger has booked of one process; every field only grows, except `is_open`.

    Nodes keep it on disk by the order of its fields: new ones go to the end.
    """

    account: str
    granted: int = 0
    """Credits handed to the process, admission deducted; at least the slot's `funded`."""
    burned: int = 0
    premium: int = 0
    rent: int = 0
    tax: int = 0
    sent: int = 0
    """Booked transfers."""
    leased: int = 0
    rewards: int = 0
    received: int = 0
    admission: int = 0
    given_back: int = 0
    """Credits that went back to the account when it was closed."""
    requests_held: int = 0
    """Of `sent`, what was taken in advance for outbound requests."""
    requests_open: int = 0
    """Of it, what is not settled."""
    requests_paid: int = 0
    host_burned: int = 0
    """Burned by the host on the process's behalf: inferences and proofs."""
    host_premium: int = 0
    stakes_lost: int = 0
    staked: int = 0
    """Booked stakes; what was not lost of them was granted again."""
    returned: int = 0
    funded_seen: int = 0
    sent_seen: int = 0
    staked_seen: int = 0
    is_open: bool = True
