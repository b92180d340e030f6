"""One job's calls in the `RateScheduler`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.gateway.engine.scheduling.bidder_tree import CALL_WINS
from maxwell.gateway.engine.scheduling.gauges import MINUTE_NS
from maxwell.gateway.engine.scheduling.queued_call import QueuedCall
from maxwell.gateway.shared.rate_limit_ipc import Clearance
from maxwell.records.rate_limits import CallWait
from maxwell.units import NS_PER_MS, NS_PER_S, PPM

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.gateway.engine.scheduling.model_limit import ModelLimit
    from maxwell.gateway.engine.scheduling.provider_limit import Shortage
    from maxwell.gateway.engine.scheduling.queued_call import CallBidder
    from maxwell.gateway.engine.scheduling.scheduler import RateScheduler
    from maxwell.gateway.shared.billing_ipc import Reserve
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
_UNCONTESTED: Final = Clearance()
_WHILE_UP: Final = Clearance(retried=("unsent",))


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
        resume: Callable[[Reserve], None],
    ) -> None:
        self._scheduler = scheduler
        self.number: Final = number
        self.bidder: Final = bidder
        self.path: Final = (*bidder.payers, number)
        self._resume = resume
        self._calls: dict[int, QueuedCall] = {}
        self._held: dict[QueuedCall, None] = {}
        self._places: dict[QueuedCall, None] = {}
        """The places that are kept for the job's next calls, oldest first."""
        self._limits: dict[ModelLimit, StatedLimits | None] = {}
        """Those that remember the job, with the limits that it has stated there."""
        self._limit_text = ""
        self.overdue: list[tuple[Reserve, Clearance]] = []

    @property
    def has_calls(self) -> bool:
        """Whether any call is waiting or in flight."""
        return bool(self._calls)

    def shortage(self, request: Reserve, now_ns: int) -> Shortage | None:
        """Returns the limit at which to `hold` a request, or None if it may reserve funds."""
        if (demand := request.demand) is None:
            return None
        call = self._calls.get(request.id) or self._add(request, demand, now_ns)
        shortage = self._scheduler.shortage(call, now_ns)
        if shortage is None and call.not_before_ns > now_ns:
            return call.limit.room.latest_refusal
        if shortage is None:
            call.limit.queue.remove_bid(call)
            call.has_won = True  # It may yet wait for funds.
        return shortage

    def hold(self, request: Reserve, shortage: Shortage, now_ns: int) -> None:
        """Keeps a request until it is resumed or `overdue`."""
        call = self._calls[request.id]
        self._scheduler.hold(call, shortage, now_ns)
        self._held[call] = self._scheduler.jobs[self] = None
        self._remember(call.limit)
        call.has_kept_slot = False
        if (window := self._scheduler.windows.get(self.bidder.batch)) is not None:
            call.window = window
            window.held_calls += 1
        if call.is_overdue:
            self.withdraw(request.id, now_ns)
        elif len(self._held) == 1:
            self._publish_wait()

    def resume(self, call: QueuedCall) -> None:
        """Lets a held call reserve funds."""
        self._release(call)
        self._resume(call.request)

    def forfeit(self, request: Reserve) -> None:
        """Takes back the turn of a resumed request that cannot use it yet."""
        call = self._calls[request.id]
        call.has_won, call.price_ppm = False, 0

    def withdraw(self, number: int, now_ns: int, unseen: Reserve | None = None) -> None:
        """Makes a request `overdue` if it is held, or as soon as it would be.

        `unseen` is the request if it waits for something else.
        """
        if number not in self._calls and unseen is not None and unseen.demand is not None:
            self._add(unseen, unseen.demand, now_ns)
        if (call := self._calls.get(number)) is None or call.sent is not None:
            return
        call.is_overdue = True
        if call not in self._held:
            return
        limit = call.limit
        wait_ns = max(
            NS_PER_S, min(RETRY_AFTER_NS_MAX, self._scheduler.remaining_wait_ns(call, now_ns))
        )
        self._scheduler.release(call)
        self._release(call)
        del self._calls[number]
        clearance = Clearance(
            delayed_by=call.delayed_by,
            retry_after_ms=wait_ns // NS_PER_MS,
            limit_text=limit.text,
        )
        self.overdue.append((call.request, clearance))
        if call.demand.may_wait:
            self._keep_place(call, now_ns)
        else:
            limit.queue.remove_bid(call)

    def on_denied(self, request: Reserve, now_ns: int) -> None:
        """Ends a request that got no funds. Its call keeps its turn if it makes another offer."""
        if (call := self._calls.pop(request.id, None)) is None:
            return
        if request.mode == "final":
            call.limit.queue.remove_bid(call)
        else:
            self._keep_place(call, now_ns)

    def on_reserved(self, request: Reserve, now_ns: int) -> Clearance:
        """Counts a call that starts, and charges its premium."""
        if (call := self._calls.get(request.id)) is None:
            return _UNCONTESTED
        limit, scheduler = call.limit, self._scheduler
        room, is_retry = limit.room, call.demand.retries > 0
        call.sent = room.on_sent(self.number, limit.units(call, now_ns), now_ns, is_retry=is_retry)
        if scheduler.power is not None:
            scheduler.power.on_sent(call, now_ns)
        if scheduler.windows and (window := scheduler.windows.get(self.bidder.batch)):
            window.on_call(limit)
        was_up = room.breaker.was_up(now_ns)
        if not call.sent.lasting and (limit.held_ns is None or now_ns - limit.held_ns > MINUTE_NS):
            return _WHILE_UP if was_up else _UNCONTESTED
        retried: tuple[Verdict, ...] = ("unsent", "failed") if room.breaker.is_open else ("unsent",)
        premium_ppm = max(0, call.price_ppm - scheduler.terms.reserve_ppm)
        credits = premium_ppm * call.wins * TURN_UJ // (CALL_WINS * PPM)
        credits = credits and self.bidder.pay_premium(credits)
        price_ppm, call.price_ppm = call.price_ppm if credits else 0, 0
        return Clearance(
            delayed_by=call.delayed_by,
            price_ppm=price_ppm,
            premium_credits=credits,
            is_contended=True,
            lacks_tokens=limit.binding is not None and limit.binding.kind == "tokens",
            retried=retried if was_up else (),
            lasting=call.sent.lasting,
        )

    def on_answer(self, number: int, answer: Answer, now_ns: int) -> None:
        """Learns from a response that is still streaming."""
        if (call := self._calls.get(number)) is not None and call.sent is not None:
            call.limit.room.on_answer(call.sent, answer, now_ns)

    def on_settled(
        self, number: int, record: CallRecord, answer: Answer | None, now_ns: int
    ) -> None:
        """Ends a call. If the provider has declined it, the retry keeps any turn that it won."""
        if (call := self._calls.pop(number, None)) is None:
            return
        call.limit.on_ended(call, record, answer, now_ns)
        if answer is not None and answer.doubt == "credit" and self.bidder.batch:
            self._scheduler.on_credit_doubt(self.bidder.batch, call.limit, now_ns)
        if call.demand.server_slots:
            self._remember(call.limit)
        if self._scheduler.power is not None:
            self._scheduler.power.on_ended(call, record)
        if record.is_deferred and not record.refused:
            # A call that met no queue has yet to bid, and one that is too large must not block it.
            call.has_won = bool(call.charged and call.sent and not call.sent.is_own_fault)
            self._keep_place(call, now_ns)

    def wait(self, now_ns: int) -> CallWait | None:
        """Describes the calls that are held, if any are."""
        if (oldest := next(iter(self._held), None)) is None:
            return None
        return CallWait(
            calls=len(self._held),
            waited_ms=(now_ns - oldest.since_ns) // NS_PER_MS,
            bid_ppm=oldest.offer().bid_ppm,
            limit=self._scheduler.status(oldest.limit, now_ns),
        )

    def refresh(self, now_ns: int) -> None:
        """Applies changes to the job's bid, and gives up the places that it has not used."""
        for call in [one for one in self._places if one.kept_until_ns <= now_ns]:
            self._drop_place(call)
        for call in self._held:
            if call in call.limit.queue.bidders:
                call.limit.queue.bidders.rebid(call, call.offer())
        self._publish_wait()
        if not (self._held or self._places):
            del self._scheduler.jobs[self]

    def drop_waiting(self) -> None:
        """Forgets the requests that have no answer, because their worker or their job has ended."""
        for number, call in list(self._calls.items()):
            if call in self._held:
                self._scheduler.release(call)
                self._release(call)
            if call.sent is None:
                call.limit.queue.remove_bid(self._calls.pop(number))
        self.overdue.clear()

    def close(self) -> None:
        """Forgets a job whose calls have all ended."""
        for call in list(self._places):
            self._drop_place(call)
        for limit, stated in self._limits.items():
            if stated is not None:
                limit.room.state(stated, -1)
            limit.queue.bidders.forget(self.path)
            limit.room.slots.forget(self.number)
        if self._scheduler.power is not None:
            self._scheduler.power.queue.bidders.forget(self.path)
        self._limits.clear()
        self._scheduler.jobs.pop(self, None)

    def _add(self, request: Reserve, demand: Demand, now_ns: int) -> QueuedCall:
        limit = self._scheduler.limit(demand.limit, request.call)
        if demand.stated is not None and self._remember(limit) and self._limits[limit] is None:
            self._limits[limit] = demand.stated
            limit.room.state(demand.stated, 1)
        limit.room.configure(demand.server_slots)
        call = (
            next((one for one in self._places if one.limit is limit), None)
            if self._places
            else None
        )
        if call is None:
            call = QueuedCall(self, limit, now_ns)
        else:
            del self._places[call]
        call.assign(request, demand, now_ns)
        if demand.server_slots:
            since_ns = limit.room.slots.claim(call.conversation, now_ns, is_only=not self._calls)
            if since_ns is not None:
                call.tenure_from_ns, call.has_kept_slot = since_ns, True
        if demand.retry_after_ms >= 0 and demand.retries:
            backoff_ns = _BACKOFF_NS << min(_DOUBLINGS_MAX, demand.retries - 1)
            jitter_ns = self._scheduler.random.randrange(backoff_ns // 2)
            wait_ns = max(demand.retry_after_ms * NS_PER_MS, backoff_ns // 2) + jitter_ns
            due_in_ns = limit.room.refusals.credit_wait_ns(now_ns)
            call.not_before_ns = now_ns + min(wait_ns, due_in_ns or wait_ns)
        self._calls[request.id] = call
        return call

    def _remember(self, limit: ModelLimit) -> bool:
        if len(self._limits) < _PLACES_MAX:
            self._limits.setdefault(limit)
        return limit in self._limits

    def _release(self, call: QueuedCall) -> None:
        del self._held[call]
        call.delayed_by = "" if call.limit.binding is None else call.limit.binding.kind
        if call.window is not None:
            call.window.held_calls -= 1
            call.window = None
        if not self._held:
            self._publish_wait()

    def _keep_place(self, call: QueuedCall, now_ns: int) -> None:
        call.kept_until_ns = now_ns + _PLACE_KEPT_NS
        self._places[call] = self._scheduler.jobs[self] = None
        if len(self._places) > _PLACES_MAX:
            self._drop_place(next(iter(self._places)))

    def _drop_place(self, call: QueuedCall) -> None:
        del self._places[call]
        call.limit.queue.remove_bid(call)

    def _publish_wait(self) -> None:
        text = next((call.limit.text for call in self._held), "")
        if text != self._limit_text:
            self._limit_text = text
            self.bidder.on_wait(text)
