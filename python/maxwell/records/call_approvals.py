"""The messages with which a node leases funds for model calls from an account's node.

The node that runs an attempt sends a `CallReport`, with an ask for each call that lacks funds. The
*payer*, which holds the account, returns a `CallAnswer` that approves or denies those. It may add a
*lease*, from which further calls are paid without asking, and which a `Renewal` keeps.

A report states totals, so a lost or repeated one is harmless. An answer takes effect only once the
cluster has stored it.
"""

from __future__ import annotations

from operator import add
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.records.energy_cost_pair import NOTHING, Amount

if TYPE_CHECKING:
    from maxwell.records.model_bill import ModelBill

REPORT_INTERVAL_S: Final = 4
"""A node reports this often on all the jobs that hold funds."""
SILENCE_S: Final = 15
"""Funds count as unconfirmed after three missed reports, which is before their job can restart."""
LEASE_AHEAD_S: Final = 30
"""A lease covers calls' reservations, and this much time at the recent rate of spending."""


class CallUsage(msgspec.Struct, frozen=True, array_like=True):
    """The settled model calls of one attempt."""

    calls: int = 0
    cost_microusd: int = 0
    unconfirmed_microusd: int = 0
    credits: int = 0
    """Their energy, without what the job's own balance has paid."""
    input_tokens: int = 0
    cached_tokens: int = 0
    output_tokens: int = 0
    model_uj: int = 0
    """The confirmed energy of the calls, regardless of the payer."""

    @property
    def amount(self) -> Amount:
        return Amount(self.credits, self.cost_microusd)


def call_counts(bill: ModelBill) -> tuple[int, ...]:
    """Returns the fields of `CallUsage` that follow `credits`."""
    model_uj = bill.energy_uj - bill.unconfirmed_uj
    return bill.input_tokens, bill.cached_tokens, bill.output_tokens, model_uj


def call_usage(bill: ModelBill, credits: int = 0) -> CallUsage:
    """Returns the totals of a bill."""
    return CallUsage(
        bill.calls, bill.cost_microusd, bill.unconfirmed_microusd, credits, *call_counts(bill)
    )


def corrected_usage(used: CallUsage, difference: ModelBill) -> CallUsage:
    """Returns totals with a change of their bill added."""
    astuple = msgspec.structs.astuple
    return CallUsage(*map(add, astuple(used), astuple(call_usage(difference)), strict=True))


class CallAsk(msgspec.Struct, frozen=True, array_like=True):
    """A call that waits for funds; see `maxwell.gateway.shared.billing_ipc.Reserve`."""

    id: int
    most: Amount
    least: Amount
    enough: Amount | None
    """Unused. It keeps the positions of the later fields, which nodes of schema 9 rely on."""
    may_wait: bool
    trial: Amount | None = None
    """The amount that the payer may approve instead, to make the call a trial."""
    is_optional: bool = False
    """See `Reserve.is_optional`."""
    expected_microusd: int | None = None
    """Under a soft limit, the dollars to hold once `most` has been approved."""
    patience_ms: int = 0
    """How long the payer may delay it if its task is a runaway."""


class CallReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """The state of one attempt's model calls."""

    share: str
    """The ID of the attempt's share of a reservation."""
    version: int
    batch: str = ""
    used: CallUsage = CallUsage()
    held: Amount = NOTHING
    """The reservations of the calls in flight, and the unused rest of the lease."""
    in_flight: int = 0
    own_credits: int = 0
    """The credits that the job's own balance can add to a call."""
    asks: tuple[CallAsk, ...] = ()
    discarded_microusd: int = 0
    """The cost of the trials that were cut."""
    job: str = ""
    lease: Amount | None = None
    """The requested size of the lease, including the funds already held."""


class Renewal(NamedTuple):
    """Asks to keep the lease that answered a report, because the attempt has nothing to add."""

    share: str
    version: int


class PayerLimit(msgspec.Struct, frozen=True):
    """A dollar limit that a job shares with others."""

    ceiling_microusd: int
    """The attempt's spending and reservations, plus the rest of the limit."""
    text: str = ""
    """Describes the limit, if a call was denied."""
    held_elsewhere_microusd: int = 0
    """The part of a batch's total that other attempts have reserved, but not spent."""


class CallAnswer(msgspec.Struct, frozen=True, omit_defaults=True):
    """The reply to a `CallReport`."""

    amounts: dict[int, Amount | None] = {}
    """The reservation of each call that need not wait any longer, or None if it is denied."""
    ceiling_credits: int | None = None
    """Like `ceiling_microusd` for the account's balance; None if calls' energy is not charged."""
    limits: dict[str, PayerLimit] = {}
    """By `Blocker`."""
    warning: str = ""
    lease: Amount | None = None
    """The funds leased beyond the report's `used`. If None, each call must ask."""
    total_microusd: int | None = None
    """The `total_spend_max` of the attempt's batch."""
    daily_microusd: int | None = None
    """The account's daily limit."""
    delayed: tuple[int, ...] = ()
    """The calls that wait because their task is a runaway."""


type Report = CallReport | Renewal
type Answer = CallAnswer | bool
"""A `Renewal` is answered with whether it is granted. If not, a full report follows."""
