"""The snapshot of a call's limits that `gates` reads, and its verdicts. See there for the terms."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Literal

from msgspec import UNSET, Struct, UnsetType

from maxwell.gateway.engine.funds.concurrent_shares import Funds
from maxwell.gateway.engine.funds.shared_limits import LimitRoom, SharedLimit
from maxwell.gateway.engine.funds.trials import Pool, Trial
from maxwell.gateway.engine.scheduling.provider_limit import Shortage
from maxwell.records.energy_cost_pair import Amount

if TYPE_CHECKING:
    from maxwell.gateway.shared.billing_ipc import Denial

    type Verdict = Grant | Wait | Denial | Ask

PayerState = Literal[
    "unasked", "ask_again", "crowded", "asked", "deciding", "beyond_lease", "denied"
]
"""Before an `Ask`, a call is `unasked`, has `asked`, or must `ask_again` after using an answer. An
optional offer is `crowded` if the payer has just denied one. The `Ask` then yields a `Grant`,
`deciding`, `denied`, or `beyond_lease` for an optional offer that a capped lease does not cover.
"""


class Grant(Struct, frozen=True):
    """The amount to reserve. The call is a trial if it gets just the amount of `trial`."""

    amount: Amount
    trial: Trial | None = None


class Wait(Struct, frozen=True):
    """The reason why a call is neither granted nor denied yet.

    Attributes:
        limit: the limit at which to queue for `funds`; None if only the job's own calls hold them.
        need: the amount that the call needs of that limit.
        shortage: the `rate_limit` that has no room.
    """

    cause: Literal[
        "pause",
        "earlier_call",
        "cluster",
        "runaway",
        "conversations",
        "payer",
        "rate_limit",
        "funds",
    ]
    limit: SharedLimit | None = None
    need: int = 0
    shortage: Shortage | None = None


class Ask(Struct, frozen=True):
    """A part of the snapshot that a gate lacks. `needs` has an amount for each `Share`."""

    topic: Literal["runaway", "conversations", "funds", "payer", "turn", "queues"]
    gate: Callable[..., object]
    grant: Grant
    needs: tuple[int, ...] = ()


class Share(Struct, frozen=True):
    """The totals of a limit that the call shares with other jobs; see `SharedLimit`."""

    limit: SharedLimit
    room: LimitRoom
    held: int
    held_elsewhere: int
    in_flight: int
    has_queue: bool


class FundsSnapshot(Struct, frozen=True):
    """The funds on which a call draws.

    Attributes:
        free: what it can reserve now.
        own: what it could reserve if its job shared no limit.
        held: what its job's calls in flight hold.
        is_overrun: whether a call has cost more than a hard limit could pay.
        is_contended: whether the queue of a shared limit may delay it.
        pools: for an optional offer, the funds that other calls will need too.
        trial: the trial that would make room for other calls.
        covers_trial: whether the limits cover the waste if that trial is cut.
        expected_microusd: its expected cost, under a soft limit.
    """

    free: Funds = (0, 0)
    own: Funds = (0, 0)
    held: tuple[int, int] = (0, 0)
    shares: tuple[Share, ...] = ()
    is_overrun: bool = False
    is_contended: bool = False
    has_calls_in_flight: bool = False
    pools: tuple[Pool, ...] = ()
    trial: Trial | None = None
    covers_trial: bool = False
    expected_microusd: int = 0
    has_soft_reply: bool = False


UNREAD: Final = FundsSnapshot()


class Snapshot(Struct, frozen=True):
    """The state of a call's limits, in the order of the gates that read it.

    Attributes:
        is_behind: whether an earlier call of its budget waits for funds.
        is_chosen: whether the finishing order lets its conversation go on.
        payer: its request to a payer on another node, if its job has one.
        shortage: the rate limit that has no room for it.
        outranked_at: the index of the first `Share` in whose queue it must wait.
        has_expired: whether the offer expires on a reply of its model, and one has come.
    """

    needs_bound: bool = False  # It came under a soft limit, but a hard one now applies.
    is_paused: bool = False
    is_behind: bool = False
    is_closed: bool = False  # Its sub-budget has been closed.
    lacks_share: bool = False  # Its node is cut off, and may not spend this much alone.
    is_runaway: bool | UnsetType = UNSET  # A costly task, which must leave the daily limit.
    is_chosen: bool | UnsetType = UNSET
    funds: FundsSnapshot = UNREAD
    payer: Grant | PayerState | None = None
    shortage: Shortage | UnsetType | None = UNSET
    outranked_at: int | UnsetType | None = UNSET
    has_expired: bool = False
