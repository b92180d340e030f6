"""One job's calls in the `RateScheduler`.

Each call has a place (`QueuedCall`) at its provider's limit. If the limit has no room, the call is
held and bids for a turn, and its job pays the price above the reserve as a premium. A call that
cannot wait any longer is overdue. Its place is then kept for the retry, as it is after a refusal
by the provider, so that a retry does not start from the back of the queue.

The order is `shortage`, which assigns the place, then `hold` and `resume` if the call must wait,
and then `on_denied`, or else `on_reserved`, `on_answer` and `on_settled`. `withdraw` ends a wait.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.gateway.engine.call_state import Phase
from maxwell.gateway.engine.scheduling.bidder_tree import CALL_WINS
from maxwell.gateway.engine.scheduling.gauges import MINUTE_NS
from maxwell.gateway.engine.scheduling.queued_call import QueuedCall
from maxwell.gateway.shared.rate_limit_ipc import Clearance
from maxwell.records.rate_limits import CallWait
from maxwell.units import NS_PER_MS, NS_PER_S, PPM

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from maxwell.gateway.engine.call_state import Call
    from maxwell.gateway.engine.scheduling.model_limit import ModelLimit
    from maxwell.gateway.engine.scheduling.provider_limit import Shortage
    from maxwell.gateway.engine.scheduling.queued_call import CallBidder
    from maxwell.gateway.engine.scheduling.rate_scheduler import RateScheduler
    from maxwell.gateway.shared.rate_limit_ipc import Answer, Demand, StatedLimits, Verdict
    from maxwell.records.model_bill import CallRecord

TURN_UJ: Final = 1_000
"""The premium for a call of average size is that of this much CPU energy. Under a power cap, no
balance stands behind the call's own energy.
"""
RETRY_AFTER_NS_MAX: Final = MINUTE_NS
"""Claude Code gives up if it is asked to wait longer."""
_PLACE_KEPT_NS: Final = 2 * MINUTE_NS
_PLACES_MAX: Final = 1_024
_BACKOFF_NS: Final = NS_PER_S // 2
_DOUBLINGS_MAX: Final = 5
_UNCONTESTED: Final = Clearance()  # A clearance tells the worker about the limit and retries.
_WHILE_UP: Final = Clearance(retried=("unsent",))  # A failed connection may then be retried.


class JobCalls:
    """Passes a job's reservation requests through the limits.

    Args:
        number: the job's number in the gateway.
        resume: takes back a request whose turn has come, and asks for its `shortage` again.

    Attributes:
        overdue: the requests that have to be answered with a 429, each with its details.
    """

    def __init__(
        self,
        scheduler: RateScheduler,
        number: int,
        bidder: CallBidder,
        resume: Callable[[Call], None],
    ) -> None:
        self._scheduler = scheduler
        self.number: Final = number
        self.bidder: Final = bidder
        self.path: Final = (*bidder.payers, number)
        self._resume = resume
        self._call_count = 0
        """The number of calls that have a place."""
        self._held: dict[QueuedCall, None] = {}  # The places whose calls wait for a turn.
        self._places: dict[QueuedCall, None] = {}  # Those kept for its next calls, oldest first.
        self._limits: dict[ModelLimit, StatedLimits | None] = {}
        """Those that remember the job, with the limits that it has stated there."""
        self._limit_text = ""
        self.overdue: list[tuple[Call, Clearance]] = []

    @property
    def has_calls(self) -> bool:
        return self._call_count > 0

    def shortage(self, call: Call, now_ns: int) -> Shortage | None:
        """Returns the limit at which to `hold` a request, or None if it may reserve funds."""
        if (demand := call.request.demand) is None:
            return None
        place = call.place or self._add(call, demand, now_ns)
        shortage = self._scheduler.shortage(place, now_ns)
        if shortage is None and place.not_before_ns > now_ns:
            return place.limit.room.latest_refusal
        if shortage is None:
            place.limit.queue.remove_bid(place)
            place.has_won = True  # It may yet wait for funds.
        return shortage

    def hold(self, call: Call, shortage: Shortage, now_ns: int) -> None:
        """Keeps a request until it is resumed or `overdue`."""
        place = call.place
        assert place is not None
        self._scheduler.hold(place, shortage, now_ns)
        self._held[place] = self._scheduler.jobs[self] = None
        self._remember(place.limit)
        place.has_kept_slot = False
        if (window := self._scheduler.windows.get(self.bidder.batch)) is not None:
            place.window = window
            window.held_calls += 1
        if place.is_overdue:
            self.withdraw(call, now_ns)
        elif len(self._held) == 1:
            self._publish_wait()

    def resume(self, place: QueuedCall) -> None:
        """Lets a held call reserve funds."""
        self._release(place)
        self._resume(place.holder)

    def forfeit(self, call: Call) -> None:
        """Takes back the turn of a resumed request that cannot use it yet."""
        place = call.place
        assert place is not None
        place.has_won, place.price_ppm = False, 0

    def on_given_up(self, call: Call, now_ns: int) -> None:
        """Reports a client that gave up while weights delayed it, unless its job was killed."""
        if self.bidder.is_killed:
            call.has_yielded = False
        elif call.has_yielded:
            self.bidder.on_impatience(call.waited_ns(now_ns), now_ns)

    def withdraw(self, call: Call, now_ns: int) -> None:
        """Makes a request `overdue` if it is held, or as soon as it would be."""
        is_unseen = call.place is None and call.phase in {Phase.WAITING, Phase.POSTPONED}
        if is_unseen and call.request.demand is not None:
            self._add(call, call.request.demand, now_ns)
        if (place := call.place) is None or place.sent is not None:
            return
        place.is_overdue = True
        if place not in self._held:
            return
        limit = place.limit
        wait_ns = max(
            NS_PER_S, min(RETRY_AFTER_NS_MAX, self._scheduler.remaining_wait_ns(place, now_ns))
        )
        self._scheduler.release(place)
        self._release(place)
        self._vacate(call)
        clearance = Clearance(
            delayed_by=place.delayed_by,
            retry_after_ms=wait_ns // NS_PER_MS,
            limit_text=limit.text,
        )
        self.overdue.append((call, clearance))
        if place.demand.may_wait:
            self._keep_place(place, now_ns)
        else:
            limit.queue.remove_bid(place)

    def on_denied(self, call: Call, now_ns: int) -> None:
        """Ends a request that got no funds. Its call keeps its turn if it makes another offer."""
        if (place := self._vacate(call)) is None:
            return
        if call.request.mode == "final":
            place.limit.queue.remove_bid(place)
        else:
            self._keep_place(place, now_ns)

    def on_reserved(self, call: Call, now_ns: int) -> Clearance:
        """Counts a call that starts, and charges its premium."""
        if (place := call.place) is None:
            return _UNCONTESTED
        limit, scheduler = place.limit, self._scheduler
        room, is_retry = limit.room, place.demand.retries > 0
        place.sent = room.on_sent(
            self.number, limit.units(place, now_ns), now_ns, is_retry=is_retry
        )
        if scheduler.power is not None:
            scheduler.power.on_sent(place, now_ns)
        if scheduler.windows and (window := scheduler.windows.get(self.bidder.batch)):
            window.on_call(limit)
        was_up = room.breaker.was_up(now_ns)
        # With no recent wait here, and no refusal that this call tests, it pays no premium.
        if not place.sent.lasting and (limit.held_ns is None or now_ns - limit.held_ns > MINUTE_NS):
            return _WHILE_UP if was_up else _UNCONTESTED
        retried: tuple[Verdict, ...] = ("unsent", "failed") if room.breaker.is_open else ("unsent",)
        premium_ppm = max(0, place.price_ppm - scheduler.terms.reserve_ppm)
        credits = premium_ppm * place.wins * TURN_UJ // (CALL_WINS * PPM)
        credits = credits and self.bidder.pay_premium(credits)
        price_ppm, place.price_ppm = place.price_ppm if credits else 0, 0
        return Clearance(
            delayed_by=place.delayed_by,
            price_ppm=price_ppm,
            premium_credits=credits,
            is_contended=True,
            lacks_tokens=limit.binding is not None and limit.binding.kind == "tokens",
            retried=retried if was_up else (),
            lasting=place.sent.lasting,
        )

    def on_answer(self, call: Call, answer: Answer, now_ns: int) -> None:
        """Learns from a response that is still streaming."""
        if (place := call.place) is not None and place.sent is not None:
            place.limit.room.on_answer(place.sent, answer, now_ns)

    def on_settled(
        self, call: Call, record: CallRecord, answer: Answer | None, now_ns: int
    ) -> None:
        """Ends a call. If the provider has declined it, the retry keeps any turn that it won."""
        if (place := self._vacate(call)) is None:
            return
        place.limit.on_ended(place, record, answer, now_ns)
        if answer is not None and answer.doubt == "credit" and self.bidder.batch:
            self._scheduler.on_credit_doubt(self.bidder.batch, place.limit, now_ns)
        if place.demand.server_slots:
            self._remember(place.limit)
        if self._scheduler.power is not None:
            self._scheduler.power.on_ended(place, record)
        if record.is_deferred and not record.refused:
            # A call that met no queue has yet to bid, and one that is too large must not block it.
            place.has_won = bool(place.charged and place.sent and not place.sent.is_own_fault)
            self._keep_place(place, now_ns)

    def wait(self, now_ns: int) -> CallWait | None:
        if (oldest := next(iter(self._held), None)) is None:
            return None
        return CallWait(
            calls=len(self._held),
            waited_ms=(now_ns - oldest.since_ns) // NS_PER_MS,
            bid_ppm=oldest.offer().bid_ppm,
            limit=self._scheduler.status(oldest.limit, now_ns),
            standing=None if self._scheduler.contests is None else self.bidder.standing,
        )

    def refresh(self, now_ns: int) -> None:
        """Applies changes to the job's bid, and gives up the places that it has not used."""
        for place in [one for one in self._places if one.kept_until_ns <= now_ns]:
            self._drop_place(place)
        for place in self._held:
            if place in place.limit.queue.bidders:
                place.limit.queue.bidders.rebid(place, place.offer())
        self._publish_wait()
        if not (self._held or self._places):
            del self._scheduler.jobs[self]

    def drop_waiting(self, calls: Iterable[Call]) -> None:
        """Forgets calls that have ended without an answer."""
        for call in calls:
            if (place := self._vacate(call)) is None:
                continue
            if place in self._held:
                self._scheduler.release(place)
                self._release(place)
            place.limit.queue.remove_bid(place)
        self.overdue[:] = [pair for pair in self.overdue if pair[0].phase is not Phase.ENDED]

    def close(self) -> None:
        """Forgets a job whose calls have all ended."""
        for place in list(self._places):
            self._drop_place(place)
        for limit, stated in self._limits.items():
            if stated is not None:
                limit.room.state(stated, -1)
            limit.queue.bidders.forget(self.path)
            limit.room.slots.forget(self.number)
        if self._scheduler.power is not None:
            self._scheduler.power.queue.bidders.forget(self.path)
        self._limits.clear()
        self._scheduler.jobs.pop(self, None)

    def _add(self, call: Call, demand: Demand, now_ns: int) -> QueuedCall:
        """Gives a call a kept place or a new one, with any slot that was kept and any back-off."""
        limit = self._scheduler.limit(demand.limit, call.request.call)
        if demand.stated is not None and self._remember(limit) and self._limits[limit] is None:
            self._limits[limit] = demand.stated
            limit.room.state(demand.stated, 1)
        limit.room.configure(demand.server_slots)
        place = None
        if self._places:
            place = next((one for one in self._places if one.limit is limit), None)
        if place is None:
            place = QueuedCall(self, limit, now_ns)
        else:
            del self._places[place]
        place.assign(call, demand, now_ns)
        if demand.server_slots:
            since_ns = limit.room.slots.claim(
                place.conversation, now_ns, is_only=not self.has_calls
            )
            if since_ns is not None:
                place.tenure_from_ns, place.has_kept_slot = since_ns, True
        if demand.retry_after_ms >= 0 and demand.retries:
            backoff_ns = _BACKOFF_NS << min(_DOUBLINGS_MAX, demand.retries - 1)
            jitter_ns = self._scheduler.random.randrange(backoff_ns // 2)
            wait_ns = max(demand.retry_after_ms * NS_PER_MS, backoff_ns // 2) + jitter_ns
            due_in_ns = limit.room.refusals.credit_wait_ns(now_ns)
            place.not_before_ns = now_ns + min(wait_ns, due_in_ns or wait_ns)
        call.place = place
        self._call_count += 1
        return place

    def _vacate(self, call: Call) -> QueuedCall | None:
        """Separates a call from its place, if it has one, and returns that."""
        place, call.place = call.place, None
        if place is not None:
            self._call_count -= 1
        return place

    def _remember(self, limit: ModelLimit) -> bool:
        if len(self._limits) < _PLACES_MAX:
            self._limits.setdefault(limit)
        return limit in self._limits

    def _release(self, place: QueuedCall) -> None:
        del self._held[place]
        place.delayed_by = "" if place.limit.binding is None else place.limit.binding.kind
        if place.window is not None:
            place.window.held_calls -= 1
            place.window = None
        if not self._held:
            self._publish_wait()

    def _keep_place(self, place: QueuedCall, now_ns: int) -> None:
        place.kept_until_ns = now_ns + _PLACE_KEPT_NS
        self._places[place] = self._scheduler.jobs[self] = None
        if len(self._places) > _PLACES_MAX:
            self._drop_place(next(iter(self._places)))

    def _drop_place(self, place: QueuedCall) -> None:
        del self._places[place]
        place.limit.queue.remove_bid(place)

    def _publish_wait(self) -> None:
        text = next((place.limit.text for place in self._held), "")
        if text != self._limit_text:
            self._limit_text = text
            self.bidder.on_wait(text)
