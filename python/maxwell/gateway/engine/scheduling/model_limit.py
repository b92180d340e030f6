"""The limits of one provider URL, key and model, together with the calls that wait for them.

`room` predicts what fits, `queue` auctions the turns to start, and `next_call` combines the two.
A slot is one of the calls that a local server runs at once. It caches the last prompt that it ran.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from maxwell.gateway.engine.scheduling.call_queue import CallQueue, RunningMean
from maxwell.gateway.engine.scheduling.provider_limit import ProviderLimit
from maxwell.gateway.shared.rate_limit_ipc import DIMENSIONS
from maxwell.records.rate_limits import limit_text
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from maxwell.gateway.engine.scheduling.bidder_tree import AuctionTerms
    from maxwell.gateway.engine.scheduling.provider_limit import Shortage
    from maxwell.gateway.engine.scheduling.queued_call import QueuedCall
    from maxwell.gateway.shared.rate_limit_ipc import Answer, Demand, Units
    from maxwell.records.model_bill import CallRecord

_FIRST_OUTPUT_TOKENS: Final = 1_024
"""The assumed length of replies until one has arrived."""
_LONG_OUTPUT_TOKENS: Final = 32_768
"""A long reply with reasoning, for a call that has no output maximum."""
_RESTORED_SLACK_TOKENS: Final = 16
SLOT_WAIT_NS: Final = 240 * NS_PER_S
"""No slot is kept for a conversation while another call has waited this long."""
_OUTBID_FACTOR: Final = 2


class ModelLimit:
    """Estimates the size of calls, and says which may start.

    Attributes:
        binding: the `Shortage` that last held a call here or at the power cap.
    """

    def __init__(self, record: CallRecord, terms: AuctionTerms) -> None:
        self.provider: Final = record.provider
        self.model: Final = record.model
        self.room: Final = ProviderLimit()
        self.queue: Final = CallQueue(terms)
        self.binding: Shortage | None = None
        self.held_ns: int | None = None  # When a call last had to wait here.
        self._output_tokens = RunningMean()
        self._output_uj = defaultdict[int, RunningMean](RunningMean)
        """By the bit length of `_longest_uj`, because short calls say little about long ones."""

    @property
    def text(self) -> str:
        return limit_text(
            "" if self.binding is None else self.binding.kind, self.provider, self.model
        )

    def units(self, call: QueuedCall, now_ns: int) -> Units:
        """Returns what a call is expected to use if it starts now."""
        demand, mean = call.demand, self._output_tokens
        output_tokens = mean.value if mean.count else _FIRST_OUTPUT_TOKENS
        return demand.units(
            demand.input_tokens,
            demand.cached_tokens if now_ns < call.cache_expires_ns else 0,
            min(output_tokens, demand.output_max or output_tokens),
        )

    def energy_uj(self, call: QueuedCall) -> int:
        """Returns a call's expected energy, which starts at that of its longest reply.

        Short replies arrive first, so each one only halves the margin above their mean.
        """
        longest_uj = _longest_uj(call.demand)
        mean = self._output_uj[longest_uj.bit_length()]
        margin_uj = max(0, longest_uj - mean.value) >> mean.count
        return max(0, call.demand.input_uj + mean.value + margin_uj)

    def shortage(self, call: QueuedCall, now_ns: int) -> Shortage | None:
        """Returns the limit that has no room for a call, if any."""
        if not call.demand.may_wait:  # The provider's own answer is what the job has asked for.
            return self.room.stated_shortage(now_ns)
        return self.room.shortage(self.units(call, now_ns), now_ns)

    def next_call(self, now_ns: int) -> QueuedCall | None:
        """Returns the call whose turn it is, if there is room for it."""
        queue = self.queue
        call, shortage = queue.first(now_ns), None
        # A turn is sold as late as possible, so that every bidder can compete for it.
        if call is None and (shortage := self.room.shortage(self._typical(now_ns), now_ns)) is None:
            call = queue.auction(lambda one: self._size(one, now_ns), now_ns)
        if call is not None:
            shortage = self.shortage(call, now_ns)
        if shortage:
            self.binding = queue.shortage = shortage
            return None
        return call

    def on_ended(
        self, call: QueuedCall, record: CallRecord, answer: Answer | None, now_ns: int
    ) -> None:
        sent, demand, used = call.sent, call.demand, None
        assert sent is not None
        if answer is not None:
            self.room.on_answer(sent, answer, now_ns)
        if record.counted and not record.failed:
            used = demand.units(record.input_tokens, record.cached_tokens, record.output_tokens)
            self._output_tokens.add(record.output_tokens)
            mean = self._output_uj[_longest_uj(demand).bit_length()]
            mean.add(record.used.energy_uj - demand.input_uj)
        self.room.on_ended(sent, used)
        for turn in call.charged if used else ():  # Its turns were priced without its true size.
            sizes = {"slots": now_ns - sent.sent_ns, "output_tokens": record.output_tokens}
            if (size := (sizes | {"power": record.used.energy_uj}).get(turn.kind)) is not None:
                turn.correct(size)
        if used and demand.server_slots and record.conversation:
            self._keep_slot(call, record, now_ns)

    def _typical(self, now_ns: int) -> Units:
        """Returns the size of the oldest waiting call, unless the last one sent was smaller."""
        oldest = self.units(next(iter(self.queue.calls)), now_ns)
        requests, tokens, input_tokens, output_tokens = map(
            min, oldest, self.room.latest_units, strict=True
        )
        return requests, tokens, input_tokens, output_tokens

    def _size(self, call: QueuedCall, now_ns: int) -> tuple[str, int | None]:
        """Returns the binding limit, and the call's size in it unless only its reply will tell."""
        kind = "requests" if self.queue.shortage is None else self.queue.shortage.kind
        if kind in {"tokens", "input_tokens"}:
            return kind, self.units(call, now_ns)[DIMENSIONS.index(kind)]
        return kind, None

    def _keep_slot(self, call: QueuedCall, record: CallRecord, now_ns: int) -> None:
        """Keeps a local server's slot, with its cached prompt, for the conversation's next call."""
        slots, expected = self.room.slots, call.demand.cached_tokens
        if expected and call.delayed_by == "slots":  # Another prompt has had its slot.
            slots.is_eviction_costly = record.cached_tokens < expected - _RESTORED_SLACK_TOKENS
        is_overdue = self.queue.longest_wait_ns(now_ns) >= SLOT_WAIT_NS
        is_outbid = self.queue.bidders.best_score >= _OUTBID_FACTOR * call.offer().score
        # A job that makes several calls at once usually continues none of them.
        may_continue = expected or not call.job.has_calls
        if may_continue and not (is_overdue or is_outbid):
            assert call.sent is not None
            since_ns = call.sent.sent_ns if call.tenure_from_ns is None else call.tenure_from_ns
            slots.keep(call.conversation, since_ns, now_ns)


def _longest_uj(demand: Demand) -> int:
    return (demand.output_max or _LONG_OUTPUT_TOKENS) * demand.output_uj
