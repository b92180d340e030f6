"""Chooses the conversations to pay for when a limit may not cover them all.

Each running conversation claims what it will probably still cost. A call waits if its claim does
not fit beside the others, and the most advanced conversation goes first. Nothing waits while the
funds cover a worst-case call of every conversation. Amounts are in any one unit.

No client says that a conversation has ended, so that is inferred from its last reply or from
silence. Silence also ends every deadlock, and its cause is remembered so that it does not recur.

Terms:
    step        one reply. A conversation is idle between a reply and its next call.
    first wave  the conversations that began before any made a second call: a harness's samples
    child       a sub-agent, which began while its parent waited for a tool. The parent claims
                its cost.
    deputy      a child that claims funds itself, because its parent's claim was dropped
    stall       a conversation ended by silence while calls were held and none was under way. After
                two in a row, holding is taken to block the program, and held calls are released.
    lock step   a program that starts no next step until every conversation has its reply, so
                that holding one would stop all
    pool        workers that each begin a new sample when their last one has finished
    runaway     a conversation that loops, or is far longer than others. It goes last.
    least       the cost of a call's shortest useful reply; `worst` is its worst case
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from typing import TYPE_CHECKING, Final

from maxwell.gateway.engine.funds.conversation_forecast import Forecast
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

ENDED_MAX: Final = 2_048
"""This many ended conversations are remembered, because they may go on after all."""
_REACTION_NS: Final = NS_PER_S
"""The time in which a program reacts to a reply, by scoring a sample or starting a sub-agent."""
_PROMPT_NS: Final = NS_PER_S // 20
"""A call that ends a long silence this soon after any reply has waited for that reply."""
_CHILD_NS_MAX: Final = 600 * NS_PER_S
_LOCK_STEP_NS: Final = 3_600 * NS_PER_S


@dataclass(slots=True, eq=False)
class _Conversation:
    number: int
    began_ns: int
    is_first_wave: bool
    may_be_child: bool
    is_successor: bool = False  # It began after another had finished, as in a pool.
    steps: int = 0
    spent: int = 0
    last_cost: int = 0
    least: int = 0
    claim: int = 0
    calls: int = 0  # Those that are waiting or in flight.
    idle_since_ns: int = 0
    tools: tuple[str, ...] | None = None
    """The tools of its last reply, until the next call."""
    is_admitted: bool = False  # Its next reply has been allowed.
    is_looping: bool = False
    is_deputy: bool = False


class FinishingOrder:
    """The conversations of one budget.

    A call goes through `on_call`, `admits`, any `on_reply`, and always `on_call_ended`. Unless it
    `_is_exempt`, it must outrank the held ones and fit, or else `hold` until `release` yields it.
    If others claim 70 of 100, a conversation that needs 25 fits if its `least` is at most 5.

    A conversation is `_open` from its first call, and also `_idle` between calls or `_held` while
    it must wait. A last reply, a refusal or silence moves it to `_ended`, and a new call reopens
    it. The other fields are evidence of how the program works, which `_is_exempt` and `release`
    use to avoid holding a call that the admitted conversations are themselves waiting for.
    """

    def __init__(self, clock: Callable[[], int]) -> None:
        self._clock = clock
        self._forecast = Forecast()
        self._open: dict[int, _Conversation] = {}  # Includes the idle and the held ones.
        self._idle = OrderedDict[int, _Conversation]()  # The longest idle is first.
        self._ended = OrderedDict[int, _Conversation]()
        self._held: dict[int, tuple[int, int]] = {}
        """The `_rank` of each. `_heap` has the same ranks, and outdated ones."""
        self._busy_children: set[int] = set()
        self._has_pool = False
        """Whether a conversation of several calls has begun after another one finished."""
        self._has_parents = False
        """Whether a conversation has paused for just as long as another one lasted."""
        self._finished_began_ns = 0  # The last one to finish ran from then to `_finished_ns`.
        self._heap: list[tuple[int, int]] = []
        self._claimed = self._first_wave = self._stalled_ns = 0
        """The sum of all claims, the size of the first wave, and the time of the last stall."""
        self._busy_max = self._connections = 0
        """The most conversations that had calls at once, and the client's limit if it has one."""
        self._steps_max = self._drained_step = self._drained_ns = 0
        """The step that the last of the held conversations was released for, and when."""
        self._stalls = 0
        self._replied_ns = self._child_ns = self._finished_ns = self._lock_step_until_ns = 0
        """The first three are the times of the last reply, child's call and finish."""

    @property
    def open_count(self) -> int:
        """The number of conversations that seem to go on."""
        return len(self._open)

    @property
    def may_hold(self) -> bool:
        """Whether `admits` depends on the funds. A wait would stop a sequential program."""
        return self._busy_max > 1 and self._forecast.continued > 0

    def on_call(self, number: int, *, is_looping: bool = False) -> None:
        """Records that a conversation asks for funds."""
        now_ns = self._clock()
        one = self._open.get(number) or self._ended.pop(number, None)
        if one is None:  # It may be a child if another has only just been told to call a tool.
            parent = next((p for p in reversed(self._idle.values()) if p.tools is not None), None)
            after_ns = max(now_ns - _REACTION_NS, self._finished_ns)
            is_child = bool(parent and parent.tools and parent.idle_since_ns > after_ns)
            one = _Conversation(number, now_ns, not self._forecast.continued, is_child)
            one.is_successor = self._forecast.has_finished
        elif one.tools is not None:
            self._on_continued(one, one.tools, now_ns)
        self._open[number] = one
        self._idle.pop(number, None)
        one.calls, one.is_looping = one.calls + 1, is_looping
        self._busy_max = max(self._busy_max, len(self._open) - len(self._idle))
        self._end_silent(now_ns)

    def admits(self, number: int, funds: int | None, least: int, worst: int) -> bool:
        """Returns whether a call may go on. `funds` includes the reservations in flight."""
        one = self._open[number]
        if one.is_admitted or number in self._held:
            return one.is_admitted
        one.least, claim = least, one.claim
        self._set_claim(one, 0)
        if funds is not None and not self._is_exempt(one, funds, worst):
            first = self._first()
            if (first and self._rank(first) < self._rank(one)) or not self._fits(one, funds):
                self._set_claim(one, claim)  # Its call may ask again for less, so the claim stays.
                return False
        self._set_claim(one, self._need(one))
        if self._is_child(one):
            self._busy_children.add(number)
        one.is_admitted = one.steps > 0  # A first call is judged again while it waits for funds.
        return True

    def covers_all(self, funds: int, worst: int) -> bool:
        """Returns whether no conversation is held, and each could make a call of `worst`."""
        # Some of the open conversations may have ended unnoticed.
        concurrent = min(len(self._open), max(self._busy_max, self._first_wave))
        return not self._held and funds >= concurrent * worst

    def hold(self, number: int) -> None:
        if len(self._heap) > 2 * len(self._held):
            self._heap = list(self._held.values())
            heapify(self._heap)
        one = self._open[number]
        self._set_claim(one, 0)
        self._held[number] = self._rank(one)
        heappush(self._heap, self._held[number])

    def release(self, funds: int | None) -> Iterator[int]:
        """Admits and yields the held conversations that may go on now."""
        self._end_silent(self._clock())
        while one := self._first():
            # Holding calls seems to stop the program itself, as when they use up its connections.
            # They are then released even if they do not fit.
            is_blocking = self._stalls > 1 or (
                self._connections == self._busy_max and 2 * len(self._held) > self._connections
            )
            if not (funds is None or is_blocking or self._fits(one, funds)):
                return
            del self._held[one.number]
            if not self._held:
                self._drained_step, self._drained_ns = one.steps + 1, self._clock()
            one.is_admitted = True
            self._set_claim(one, self._need(one))
            yield one.number

    def on_reply(self, number: int, cost: int, tools: tuple[str, ...]) -> None:
        """Records a reply that the client gets, before `on_call_ended`."""
        one, self._replied_ns = self._open[number], self._clock()
        one.steps, one.spent, one.last_cost = one.steps + 1, one.spent + cost, cost
        one.tools, one.is_admitted = tools, False
        self._steps_max = max(self._steps_max, one.steps)
        self._forecast.on_reply(one.steps, cost)
        if one.steps == 1:  # The forecast now has a cost. The next line deducts that cost again.
            self._set_claim(one, self._need(one) + cost)
        self._set_claim(one, 0 if number in self._held else max(1, cost, one.claim - cost))

    def on_call_ended(self, number: int, *, is_refused: bool = False) -> None:
        """Records that a request for funds was denied or withdrawn, or that its call is over."""
        one = self._open[number]
        one.calls -= 1
        if one.calls:
            return
        self._held.pop(number, None)
        one.idle_since_ns = self._clock()
        if number in self._busy_children:
            self._busy_children.remove(number)
            self._child_ns = one.idle_since_ns
        if is_refused:
            self._end(one)
        elif one.tools is not None and self._forecast.is_last(one.tools):
            # Only a whole sample shows what the others will need. The rest is side work.
            if one.steps == 1 or one.is_deputy or self._is_child(one):
                self._forecast.on_side_work(
                    0 if one.is_first_wave and one.steps == 1 else one.spent
                )
            elif one.is_first_wave or not one.may_be_child:
                self._forecast.on_finished(number, one.steps, one.spent)
            self._finished_began_ns = one.began_ns
            self._finished_ns, self._stalls = one.idle_since_ns, 0
            self._end(one)
        else:
            self._idle[number] = one

    def _on_continued(self, one: _Conversation, tools: tuple[str, ...], now_ns: int) -> None:
        """Learns what a conversation has waited for since its last reply."""
        was_open = one.number in self._open
        self._first_wave = self._first_wave or len(self._open)
        self._has_pool |= one.is_successor
        # Lock step shows as a long silence that ends once all held ones have reached its step.
        is_level = self._drained_step == one.steps >= self._steps_max - 1
        if is_level and not was_open and self._finished_ns < one.idle_since_ns < self._drained_ns:
            self._lock_step_until_ns = now_ns + _LOCK_STEP_NS  # It waited for all others.
        # It is a parent if another began just after its reply, and finished just now.
        if 0 <= self._finished_began_ns - one.idle_since_ns < _REACTION_NS:
            self._has_parents |= now_ns - self._finished_ns < _REACTION_NS
        # A silence that was only a wait for another's reply says nothing about usual pauses.
        is_own_pause = was_open or now_ns - self._replied_ns > _PROMPT_NS
        pause_ns = now_ns - one.idle_since_ns if is_own_pause else 0
        self._forecast.on_continued(one.number, one.steps, tools, pause_ns)
        one.tools, self._stalls = None, 0

    def _is_exempt(self, one: _Conversation, funds: int, worst: int) -> bool:
        """Returns whether a call goes on regardless of the other conversations' claims."""
        if not self.may_hold or self._clock() < self._lock_step_until_ns:
            return True
        if self.covers_all(funds, worst):
            return True
        # A later first call may be a grader's, without which a finished sample is lost.
        is_sample = one.is_first_wave or (self._has_pool and not self._forecast.side_work)
        is_single = not (one.steps or (is_sample and self._forecast.do_most_continue))
        if one.steps == 1 and self._claimed > funds and self._is_child(one):
            self._replace_parent(one)
        return one.least <= funds and (is_single or self._is_child(one))

    def _replace_parent(self, child: _Conversation) -> None:
        """Drops the claim of a parent that delegated in its first call, which nothing held."""
        earlier = (p for p in reversed(self._idle.values()) if p.idle_since_ns <= child.began_ns)
        if (parent := next(earlier)).steps == 1:
            child.may_be_child, child.is_deputy = False, True
            self._end(self._idle.pop(parent.number))

    def _is_child(self, one: _Conversation) -> bool:
        """Returns whether another conversation has waited for a tool since this one began."""
        parent = next(iter(self._idle.values()), None) if one.may_be_child else None
        return bool(parent and parent.idle_since_ns <= one.began_ns and not self._is_runaway(one))

    def _is_runaway(self, one: _Conversation) -> bool:
        return one.is_looping or self._forecast.is_overlong(one.steps)

    def _fits(self, one: _Conversation, funds: int) -> bool:
        if self._claimed + self._need(one) + one.least <= funds:
            return True
        # With no other claims, it goes on anyway. It may then be refused, which makes some programs
        # drop their unscored samples, so a sample that has just finished gets time to be scored.
        return not self._claimed and self._clock() >= self._finished_ns + _REACTION_NS

    def _need(self, one: _Conversation) -> int:
        if self._is_child(one):
            return max(1, one.last_cost)  # Its parent claims the rest.
        return self._forecast.rest(one.steps, one.spent, one.last_cost)

    def _rank(self, one: _Conversation) -> tuple[int, int]:
        """Sorts by most steps and then by number. Runaways come last, the shortest first."""
        return one.steps if self._is_runaway(one) else -one.steps, one.number

    def _first(self) -> _Conversation | None:
        while self._heap and self._held.get(self._heap[0][1]) != self._heap[0]:
            heappop(self._heap)
        return self._open[self._heap[0][1]] if self._heap else None

    def _set_claim(self, one: _Conversation, claim: int) -> None:
        self._claimed += claim - one.claim
        one.claim = claim

    def _end_silent(self, now_ns: int) -> None:
        """Ends the conversations that have been idle too long, and counts the stalls."""
        while one := next(iter(self._idle.values()), None):
            since_ns = one.idle_since_ns
            # It may be waiting for a child, so its silence starts when no child is busy.
            if (self._has_parents or one.steps == 1) and now_ns - since_ns < _CHILD_NS_MAX:
                since_ns = now_ns if self._busy_children else max(since_ns, self._child_ns)
            is_due = now_ns - since_ns > self._forecast.patience_ns
            if not is_due and len(self._idle) <= ENDED_MAX:
                return
            del self._idle[one.number]
            if one.tools is not None and self._forecast.on_silence(one.tools) and one.steps > 1:
                self._forecast.on_finished(one.number, one.steps, one.spent)
            # It is a stall if all others are held or idle, so that no call is under way.
            is_stalled = 0 < len(self._held) == len(self._open) - len(self._idle) - 1
            if is_stalled and one.idle_since_ns >= self._stalled_ns:
                self._stalls, self._stalled_ns = self._stalls + 1, now_ns
            if len(self._held) == self._busy_max:
                self._connections = self._busy_max  # Held calls seem to occupy all of them.
            self._end(one)

    def _end(self, one: _Conversation) -> None:
        self._set_claim(one, 0)
        one.is_admitted = False
        self._ended[one.number] = self._open.pop(one.number)
        if len(self._ended) > ENDED_MAX:
            self._ended.popitem(last=False)
