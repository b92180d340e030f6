"""Decides whether a model call is sent, held or refused.

`admit` is pure. It takes an offer through `GATES` in order, and the first gate that does not grant
it decides. The grant starts at the call's worst case, and a gate may lower it.

A worker makes several offers for one call, each with a tighter bound. An `immediate` offer waits
only for a rate limit or a payer, and a `tentative` one also for funds. Only the `final` one waits
at every gate, or is `refused`. The others are told to `offer_again`.

Joining a queue changes it, so a call joins only those that it reaches. A gate that finds its part
of the `Snapshot` unset returns an `Ask`. `call_funding` fills in that part and calls `admit` again.

Terms:
    most, least   an offer's worst case, and the cost of the shortest reply that is worth sending
    free          what the call can reserve now, under all limits
    own           what it could reserve under its job's limits alone
    held          what calls in flight have reserved
    share         a limit that other jobs draw on too, such as a batch's total. The `private` part
                  of its `room` is set aside for this job.
    contended     other calls are queued at a share, and may rank before this one
    overrun       an earlier call has cost more than a hard limit could pay
    forecast      an expected cost, which an offer has only under a soft limit
    trial         a call with a low output maximum, which is sent again if its reply is cut
    payer         the node that holds the job's account, if that is another. A lease is an amount
                  that it has approved in advance.

Three kinds of refusal come from elsewhere: a loop and `--conversation-spend-max` from the
conversation's state in the worker, a request without a bounded cost from its protocol's parser, and
a wait beyond `--model-wait-max` from the worker's `call_wait`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec import UNSET
from msgspec.structs import astuple

from maxwell.gateway.engine.funds.concurrent_shares import COST, fits, lower, scaled_down
from maxwell.gateway.engine.funds.gate_records import UNREAD, Ask, Grant, Wait
from maxwell.gateway.engine.scheduling.provider_limit import Shortage
from maxwell.records.energy_cost_pair import Amount

if TYPE_CHECKING:
    from maxwell.gateway.engine.funds.concurrent_shares import Funds
    from maxwell.gateway.engine.funds.gate_records import Share, Snapshot, Verdict
    from maxwell.gateway.shared.billing_ipc import Denial, Reserve

_SOFT_ROUNDS: Final = 2
"""A soft total is running out if it cannot pay this many times for the calls in flight."""


def admit(request: Reserve, snapshot: Snapshot, answered: Ask | None = None) -> Verdict:
    """Returns what an offer may reserve, what it waits for, or why it gets nothing.

    With `answered`, it skips the gates that the offer has passed.
    """
    verdict = Grant(request.most) if answered is None else answered.grant
    for gate in GATES if answered is None else GATES[GATES.index(answered.gate) :]:
        verdict = gate(request, snapshot, verdict)
        if type(verdict) is not Grant:
            break
    if snapshot.has_expired and isinstance(verdict, Wait) and verdict.cause != "rate_limit":
        return "offer_again"  # A later reply may have made so large an offer needless.
    return verdict


def _job(request: Reserve, snapshot: Snapshot, grant: Grant) -> Verdict:
    """A soft call needs a bound once a hard limit applies, and a paused job sends nothing."""
    if snapshot.needs_bound:
        return "needs_bound"
    return _if_final(request, Wait("pause")) if snapshot.is_paused else grant


def _budget(request: Reserve, snapshot: Snapshot, grant: Grant) -> Verdict:
    """A budget's calls get funds in order of arrival, and a closed sub-budget has none."""
    if snapshot.is_behind:
        return _unless_immediate(request, Wait("earlier_call"))
    return _denial(request) if snapshot.is_closed else grant


def _cluster(request: Reserve, snapshot: Snapshot, grant: Grant) -> Verdict:
    """A node that is cut off keeps to its offline share, because a peer may spend the rest."""
    return _if_final(request, Wait("cluster")) if snapshot.lacks_share else grant


def _costly_task(request: Reserve, snapshot: Snapshot, grant: Grant) -> Verdict:
    """A task that has cost far more than usual leaves the daily limit to other batches."""
    if snapshot.is_runaway is UNSET:
        return Ask("runaway", _costly_task, grant)
    return _if_final(request, Wait("runaway")) if snapshot.is_runaway else grant


def _conversations(request: Reserve, snapshot: Snapshot, grant: Grant) -> Verdict:
    """A hard limit that cannot cover all conversations pays for some of them to their end."""
    if request.forecast is not None:
        return grant
    if snapshot.is_chosen is UNSET:
        return Ask("conversations", _conversations, grant)
    return grant if snapshot.is_chosen else _if_final(request, Wait("conversations"))


def _soft_total(request: Reserve, snapshot: Snapshot, grant: Grant) -> Verdict:
    """Fewer calls run at once as a batch's soft total runs out, so that its oldest jobs finish."""
    if (funds := snapshot.funds) is UNREAD:
        return Ask("funds", _soft_total, grant)
    if request.forecast is None or not funds.has_soft_reply:
        return grant  # A first call may be a task's only one, or a judge's.
    wait = soft_total_wait(funds.shares, funds.expected_microusd)
    return grant if wait is None else _unless_immediate(request, wait)


def _optional(request: Reserve, snapshot: Snapshot, grant: Grant) -> Verdict:
    """An optional offer is larger than its call needs, so it must delay no other call."""
    if not request.is_optional:
        return grant
    funds = snapshot.funds
    # A remote payer decides on its own limits, of which this node may have an outdated view.
    if not fits(request.most, funds.free if snapshot.payer is None else funds.own):
        return "offer_again"
    is_crowded = any(pool.is_crowded(request.most) for pool in funds.pools)
    return "offer_again" if is_crowded or any(one.has_queue for one in funds.shares) else grant


def _trial(request: Reserve, snapshot: Snapshot, grant: Grant) -> Verdict:
    """A call whose worst case would delay others is a trial, if the limits cover its waste."""
    if (trial := snapshot.funds.trial) is None:
        return grant
    if request.mode != "final":
        return "offer_again"  # The next offer has a tighter bound.
    return Grant(trial.amount, trial) if snapshot.funds.covers_trial else grant


def _payer(request: Reserve, snapshot: Snapshot, grant: Grant) -> Verdict:
    """A payer on another node sets the amount. It is asked only for what the job's limits allow."""
    match snapshot.payer:
        case None:
            return grant
        case Grant() as approved:
            return approved
        case "denied":
            return _denial(request)
        case "deciding":
            return Wait("payer")
        case "beyond_lease" | "crowded":
            # An optional offer is not worth a round trip if a lease covers the next offer, or if
            # the payer has just denied one.
            return "offer_again"
        case "asked":
            return Ask("payer", _payer, grant)
        case "unasked" | "ask_again":
            pass
    if not fits(grant.amount, snapshot.funds.own) and snapshot.funds.has_calls_in_flight:
        return _unless_immediate(request, Wait("funds"))
    # The final offer is sent anyway, so that its refusal can name the payer's limits.
    if not fits(request.least, snapshot.funds.own) and request.mode != "final":
        return "offer_again"
    # A call that has given an approval back takes its turn first, so that it keeps the next.
    if snapshot.payer == "ask_again" and snapshot.shortage is UNSET:
        return Ask("turn", _payer, grant)
    if isinstance(snapshot.shortage, Shortage):
        return Wait("rate_limit", shortage=snapshot.shortage)
    return Ask("payer", _payer, grant)


def _rate_limit(request: Reserve, snapshot: Snapshot, grant: Grant) -> Verdict:
    """A call waits, without funds, for its turn at the provider's limit and `--model-power`."""
    if snapshot.shortage is UNSET:
        return Ask("turn", _rate_limit, grant)
    if snapshot.shortage is None:
        return grant
    # If offers were denied after their turns, the limit would go to the order of arrival.
    if request.mode == "immediate" and not fits(request.least, snapshot.funds.free):
        return "offer_again"
    if request.is_optional and snapshot.payer is not None:
        return "offer_again"  # It would have to use its turn before the payer decides.
    return Wait("rate_limit", shortage=snapshot.shortage)


def _other_calls(request: Reserve, snapshot: Snapshot, grant: Grant) -> Verdict:
    """A call waits for the funds that calls in flight may release, whichever job made them."""
    funds = snapshot.funds
    does_fit = fits(grant.amount, funds.free)
    if does_fit and not (funds.is_contended or funds.is_overrun):
        return grant
    at_best = _without_other_calls(snapshot)
    if not fits(request.least, at_best):
        return grant  # No wait would help, so the last gate refuses it.
    # It waits only for as much as it could get, and shared funds need not cover the private part.
    wanted = astuple(scaled_down(grant.amount, request.least, at_best))
    needs = tuple(max(0, wanted[one.limit.dimension] - one.room.private) for one in funds.shares)
    if snapshot.outranked_at is UNSET:
        return Ask("queues", _other_calls, grant, needs)
    if (index := snapshot.outranked_at) is not None:
        return _unless_immediate(request, Wait("funds", funds.shares[index].limit, needs[index]))
    # It is first in every queue. It still waits if other jobs' calls, or its job's, hold the funds.
    for share, need in zip(funds.shares, needs, strict=True):
        if share.held_elsewhere and wanted[share.limit.dimension] > sum(share.room):
            return _unless_immediate(request, Wait("funds", share.limit, need))
    return _unless_immediate(request, Wait("funds")) if any(funds.held) and not does_fit else grant


def _what_is_left(request: Reserve, snapshot: Snapshot, grant: Grant) -> Verdict:
    """A call that does not fit gets the rest, which shortens its reply, or else is refused."""
    free = snapshot.funds.free
    if snapshot.funds.is_overrun:
        return _denial(request)
    does_fit = fits(grant.amount, free)
    if does_fit and not snapshot.funds.is_contended:
        return grant
    if not fits(request.least, astuple(grant.amount)):
        return _denial(request)  # A remote payer has made a trial of an offer with a successor.
    if does_fit:
        return grant
    if not fits(request.least, free):
        return _denial(request)
    energy_uj, cost_microusd = free
    # Leave 1 % of the energy so that the program can process the response.
    usable = energy_uj and energy_uj * 99 // 100, cost_microusd
    # The slack makes up for rounding in both bounds.
    most = scaled_down(grant.amount, request.least, usable, slack=2)
    rest = (a if b is None else min(a, b) for a, b in zip(astuple(most), free, strict=True))
    return Grant(Amount(*rest), grant.trial)


GATES: Final = (
    _job,
    _budget,
    _cluster,
    _costly_task,
    _conversations,
    _soft_total,
    _optional,
    _trial,
    _payer,
    _rate_limit,
    _other_calls,
    _what_is_left,
)


def soft_total_wait(shares: tuple[Share, ...], expected_microusd: int) -> Wait | None:
    """Returns a wait for other jobs' calls if a soft total is running out."""
    for share in shares:
        # Leases, and reservations from before the first reply, may be far too high.
        wanted = _SOFT_ROUNDS * min(share.held, share.in_flight * expected_microusd)
        is_shared = share.limit.dimension == COST and share.held_elsewhere
        if is_shared and 0 < share.room.free + share.held < wanted:
            return Wait("funds", share.limit, max(1, wanted - share.held))
    return None


def _without_other_calls(snapshot: Snapshot) -> Funds:
    """Returns what a call could reserve if no job had a call in flight."""
    funds = snapshot.funds
    alone = list(funds.free)  # Where a limit is shared, start from `own` and apply each share.
    for share in funds.shares:
        alone[share.limit.dimension] = funds.own[share.limit.dimension]
    for share in funds.shares:
        lower(alone, share.limit.dimension, sum(share.room) + share.held_elsewhere)
    return [None if a is None else max(0, a + b) for a, b in zip(alone, funds.held, strict=True)]


def _if_final(request: Reserve, wait: Wait) -> Wait | Denial:
    return wait if request.mode == "final" else "offer_again"


def _unless_immediate(request: Reserve, wait: Wait) -> Wait | Denial:
    return "offer_again" if request.mode == "immediate" else wait


def _denial(request: Reserve) -> Denial:
    """Returns the answer to an offer that the funds do not cover."""
    return "refused" if request.mode == "final" else "offer_again"
