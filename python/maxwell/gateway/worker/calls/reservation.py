"""Reserves funds for a call, by making offers with ever tighter bounds on its worst-case cost.

Each offer states its tier and whether it pays for cache markers. The markers, searches and output
maximum of the request are chosen once an offer has been granted.

An `immediate` offer does not wait for funds. A `tentative` one does, but may be told to offer
again. Only the `final` one can be refused. A trial is an attempt with a low output maximum, which
leaves funds to other calls. If its reply is cut at `cut_tokens`, the next attempt asks for more.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.gateway.shared.billing_ipc import ReserveMode, TrialTerms
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.pricing.cost_bounds import CostBound
from maxwell.gateway.worker.pricing.web_search import USES_USUAL
from maxwell.records.energy_cost_pair import NOTHING, Amount

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from maxwell.gateway.shared.billing_ipc import Granted
    from maxwell.gateway.worker.calls.budget_client import BudgetClient
    from maxwell.gateway.worker.calls.call_bounds import CallBounds
    from maxwell.gateway.worker.calls.call_wait import CallWait
    from maxwell.gateway.worker.loops.conversations import ConversationCall
    from maxwell.records.model_bill import CallRecord

_INPUT_SHARE_DIVISOR: Final = 5
"""If the input estimate exceeds a fifth of the funds, count its tokens before limiting output."""
_UNLIMITED: Final = 1 << 62


class Reserved(msgspec.Struct, frozen=True):
    """A granted reservation for one call.

    Attributes:
        number: the reservation ID.
        bound: the cost bound that the funds cover.
        limit: the output tokens that the funds cover, or None if no budget depends on them.
        is_trial: whether the call can get a higher limit by waiting.
        needs_maximum: whether the request must state `limit`, because the reply could be longer.
        tier: the service tier that the request must state.
        estimated_tokens: under a soft limit, the input to bill if usage is unknown; otherwise 0.
    """

    number: int
    bound: CostBound
    limit: int | None
    is_trial: bool = False
    needs_maximum: bool = False
    tier: str = ""
    estimated_tokens: int = 0


class _Offer(msgspec.Struct, frozen=True):
    """A request for at least `least` and at most `most`.

    Attributes:
        shortest: the lowest output maximum that the offer accepts.
        longest: the output maximum that `most` covers.
        base: the cost without output, and with one search.
        tier: the service tier that the request must specify for the cost bound to hold.
        is_optional: whether it is larger than necessary, so that the request can go out unchanged.
        awaits_markers: whether it waits for other calls to release the funds for its cache markers.
    """

    bound: CostBound
    shortest: int
    mode: ReserveMode
    tier: str = ""
    is_optional: bool = False
    expires_on_reply: bool = False
    awaits_markers: bool = False
    longest: int = 0
    base: Amount = NOTHING
    most: Amount = NOTHING
    least: Amount = NOTHING


async def conversation_room(
    conversation: ConversationCall,
    budget_client: BudgetClient,
    record: CallRecord,
    wait: CallWait,
    most: Amount,
    least: Amount,
) -> int | None:
    """Returns the dollars of `most` that a conversation's limit allows; None if it has no limit.

    Raises:
        Refusal: the conversation has been refused, or cannot pay `least`.
    """
    room, reason = None, conversation.state.refusal
    if conversation.is_limited and not reason:
        room = await conversation.hold(most.cost_microusd, wait)
        reason = conversation.state.refusal
        if room < least.cost_microusd and not reason:
            reason = conversation.exhaust(least.cost_microusd)
    if not reason:
        return room
    conversation.close()
    record = replace(record, refused=True, reason=reason)
    await budget_client.refused(record, conversation.state)
    raise Refusal("conversation", reason, is_recorded=True)


def _fits_only_unmarked(bound: CostBound, microusd: int | None) -> bool:
    """Returns whether funds cover the longest reply, but not with added cache markers."""
    if microusd is None or not bound.covers_markers:
        return False
    unmarked = bound.without_markers().amount(bound.longest)
    return unmarked.cost_microusd <= microusd < bound.amount(bound.longest).cost_microusd


def _all_funds(granted: Granted, conversation: ConversationCall | None) -> Amount:
    """Returns the funds that were available when a call got its part of them."""
    energy_left, cost_left = (_UNLIMITED if left is None else left for left in granted.left)
    funds = granted.amount + Amount(energy_left, cost_left)
    if conversation is None or not conversation.is_limited:
        return funds
    return Amount(funds.energy_uj, min(funds.cost_microusd, conversation.left_microusd))


class Reserver:
    """Reserves funds for one model call, retrying with tighter cost estimates if denied.

    Each of `_first_offers` and then `_later_offers` is `_priced`, kept `_within` its conversation's
    limit, and sent to the engine. The first grant is `_fitted`: if the input costs 0.01 USD and
    100,000 output tokens 1 USD, a grant of 0.21 USD gives a `limit` of 20,000.

    Args:
        is_limited: whether the call's budget has a limit. If not, no maximum is added anyway.
    """

    def __init__(self, bounds: CallBounds, *, is_limited: bool) -> None:
        self._parsed = bounds.parsed
        self._upstream = bounds.upstream
        self._bounds = bounds
        self._is_limited = is_limited
        self._cost_left: int | None = None
        """The free micro-dollars after the latest offer."""

    async def reserve(
        self,
        budget_client: BudgetClient,
        purse: int,
        record: CallRecord,
        wait: CallWait,
        *,
        may_try: bool,
        cut_tokens: int,
        conversation: ConversationCall | None,
    ) -> Reserved:
        """Reserves funds for the call, waiting for a rate limit and for funds if necessary.

        Args:
            may_try: whether the call may go out as a trial.
            cut_tokens: the output maximum at which its last trial was cut, or 0.

        Raises:
            Refusal: the budget cannot cover even the minimum output length, or the wait is over.
        """
        await self._bounds.find_digest()
        if self._parsed.allowance_tokens:
            record = replace(record, uncapped=self._parsed.uncapped)
        # A generator that has begun and is dropped would need a task and a wake-up to close it.
        first = self._first_offers(conversation)
        later = self._later_offers(first[-1])
        self._cost_left = None
        while offer := first.pop(0) if first else await anext(later, None):
            if (offer := self._priced(offer, cut_tokens)) is None:
                continue
            room: int | None = None
            if conversation and (conversation.is_limited or conversation.state.refusal):
                needed = offer.least if offer.mode == "final" else NOTHING
                room = await conversation_room(
                    conversation, budget_client, record, wait, offer.most, needed
                )
            if room is not None and (offer := self._within(offer, room, cut_tokens)) is None:
                continue
            granted = await budget_client.reserve(
                purse,
                offer.most,
                offer.least,
                record,
                offer.mode,
                self._trial_terms(offer, cut_tokens) if may_try else None,
                self._useful(offer.bound, max(offer.shortest, 2 * cut_tokens), offer.longest),
                wait,
                is_optional=offer.is_optional,
                expires_on_reply=offer.expires_on_reply,
                conversation_keys=conversation.limited_keys if conversation else (),
            )
            if granted.outcome == "refused":
                raise Refusal("purse", granted.reason)
            if granted.outcome != "offer_again":
                return self._fitted(offer, granted, room, cut_tokens, conversation)
            _, self._cost_left = granted.left
        raise AssertionError("BUG: a final offer was neither granted nor refused")

    def _priced(self, offer: _Offer, cut_tokens: int) -> _Offer | None:
        """Returns an offer with its amounts, or None if it is not worth making.

        Later modes accept less: `least` has one search unless the offer is `immediate`, and no
        markers if it is `final`. After a cut trial, it must cover more than `cut_tokens`.
        """
        bound, mode = offer.bound, offer.mode
        if _fits_only_unmarked(bound, self._cost_left) and not offer.awaits_markers:
            if mode == "immediate":
                return None  # Counting the input may make room for the markers.
            bound = bound.without_markers()
        allowance_tokens = 0 if offer.is_optional else self._parsed.allowance_tokens
        one_search = bound.with_searches(1)
        most, base = bound.amount(bound.longest), one_search.amount(0)
        smallest = bound if mode == "immediate" else one_search
        if mode == "final":
            smallest = smallest.without_markers()
        least = smallest.amount(max(offer.shortest, cut_tokens and cut_tokens + bound.shortest))
        if mode == "tentative" and self._offer("final").tier:
            # The standard tier is better than a reply that is cut to afford a dearer one.
            least = most if allowance_tokens else Amount(least.energy_uj, most.cost_microusd)
        if allowance_tokens:
            most += bound.allowance(allowance_tokens)
        return replace(offer, bound=bound, longest=bound.longest, base=base, most=most, least=least)

    def _within(self, offer: _Offer, room_microusd: int, cut_tokens: int) -> _Offer | None:
        """Lowers an offer to what its conversation's limit allows; None if that is too little."""
        if room_microusd >= offer.most.cost_microusd:
            return offer
        if room_microusd < offer.least.cost_microusd:
            return None
        funds = Amount(offer.most.energy_uj, room_microusd)
        bound = offer.bound.with_affordable_markers(funds, self._ample_tokens(cut_tokens))
        bound = bound.with_affordable_searches(funds)
        longest = bound.affordable(funds)
        most, base = bound.amount(longest), bound.with_searches(1).amount(0)
        least = offer.least.at_most(most)
        return replace(offer, bound=bound, longest=longest, base=base, most=most, least=least)

    def _trial_terms(self, offer: _Offer, cut_tokens: int) -> TrialTerms | None:
        if offer.is_optional or offer.awaits_markers:
            return None
        thinking = self._parsed.thinking_tokens
        return TrialTerms(offer.base, offer.bound.shortest, offer.longest, thinking, cut_tokens)

    def _fitted(
        self,
        offer: _Offer,
        granted: Granted,
        room_microusd: int | None,
        cut_tokens: int,
        conversation: ConversationCall | None,
    ) -> Reserved:
        """Chooses the cache markers, searches and output maximum that the granted funds cover."""
        bound, most, base = offer.bound, offer.most, offer.base
        energy_left, cost_left = granted.left
        needs_limit = (energy_left is not None and most.energy_uj > base.energy_uj) or (
            (cost_left, room_microusd) != (None, None) and most.cost_microusd > base.cost_microusd
        )
        if bound.covers_markers and cost_left is not None:
            ample_tokens = 0 if granted.is_trial else self._ample_tokens(cut_tokens)
            bound = bound.with_affordable_markers(granted.amount, ample_tokens)
        limit = None
        if needs_limit:
            if self._parsed.search is not None and self._parsed.search.must_last:
                bound = bound.with_lasting_searches(_all_funds(granted, conversation))
            bound = bound.with_affordable_searches(granted.amount)
            limit = bound.affordable(granted.amount)
            if conversation is not None and bound.searches_max is not None:
                conversation.on_searches_chosen(bound.searches_max)
        needs_maximum = limit is not None and self._bounds.can_exceed(limit)
        return Reserved(granted.id, bound, limit, granted.is_trial, needs_maximum, offer.tier)

    def _ample_tokens(self, cut_tokens: int) -> int:
        """Returns an output maximum that is unlikely to cut the reply."""
        facts = self._upstream.facts(self._parsed.model)
        return max(2 * cut_tokens, facts.usual_output(self._parsed.thinking_tokens))

    def _useful(self, bound: CostBound, shortest: int, longest: int) -> Amount:
        """Returns the cost bound with room for a response of the usual length."""
        if self._parsed.search is not None and self._parsed.search.is_kept:
            return bound.amount(longest)  # With less, the maximum of searches would change.
        facts = self._upstream.facts(self._parsed.model)
        tokens = max(shortest, facts.usual_output(self._parsed.thinking_tokens))
        return bound.with_searches(USES_USUAL).amount(min(tokens, longest))

    def _first_offers(self, conversation: ConversationCall | None) -> list[_Offer]:
        """Returns the usual worst case, after an optional offer that needs no added maximum."""
        bound = self._bounds.bound(None)
        offer = _Offer(bound, bound.longest, "immediate")
        whole = self._bounds.unchanged_bound(bound) if self._is_limited else None
        if whole is None or (conversation is not None and conversation.shares_limit):
            return [offer]
        return [_Offer(whole, whole.longest, "immediate", is_optional=True), offer]

    async def _later_offers(self, denied: _Offer) -> AsyncIterator[_Offer]:
        """Yields successively tighter cost bounds to try to reserve.

        They accept in turn a shorter reply, a counted input, a wait for the account's default tier
        to become known, and a wait for the markers' funds. Only the last denial is recorded.
        """
        if self._bounds.is_worth_counting:
            offer = self._offer("immediate")
            base, most = offer.bound.amount(0), offer.bound.amount(offer.bound.longest)
            ample = Amount(most.energy_uj, base.cost_microusd * _INPUT_SHARE_DIVISOR)
            if (offer := replace(offer, shortest=offer.bound.affordable(ample))) != denied:
                yield offer
            await self._bounds.tighten_input()
        if self._parsed.open_setting and self._bounds.account_default() is None:
            # A call that finishes in the meantime may reveal the default.
            yield replace(self._offer("tentative"), expires_on_reply=True)
            if self._bounds.account_default() is None:
                yield self._offer("tentative")
        final = self._offer("final")
        if _fits_only_unmarked(final.bound, self._cost_left):
            # Without markers, cached input costs ten times as much.
            longest = final.bound.longest
            yield replace(final, shortest=longest, mode="tentative", awaits_markers=True)
        yield final

    def _offer(self, mode: ReserveMode) -> _Offer:
        value = self._bounds.account_default()
        is_tier = self._parsed.open_setting == "service_tier"
        if value is None and is_tier and mode == "final":
            value = "default"  # the standard tier is better than a refusal
        bound = self._bounds.bound(value)
        is_discounted = is_tier and bound.amount(1) != self._bounds.bound(None).amount(1)
        return _Offer(bound, bound.shortest, mode, value if value and is_discounted else "")
