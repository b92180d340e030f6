"""Assigns a job's calls to conversations, and applies the limits of each.

A conversation's limit only lowers what its calls ask of their budget. Unlike a sub-budget, it sets
nothing aside between calls, because nothing says when a conversation is over.
A `Branch` is a chain of requests that each continue the last, and a header can name a conversation
of several. A `Step` is a request's latest action and its result.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Final, Self

from msgspec.structs import replace

from maxwell.gateway.shared.billing_ipc import SOFT_NEED_MICROUSD
from maxwell.gateway.shared.conversation_state import ConversationState, Recent
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.loops.branches import Branch, Branches, failed_key
from maxwell.units import format_cost

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.gateway.shared.billing_ipc import Setup
    from maxwell.gateway.worker.calls.call_wait import CallWait
    from maxwell.gateway.worker.loops.replies import Reply
    from maxwell.gateway.worker.loops.steps import Step
    from maxwell.records.model_bill import CallRecord


class Conversations:
    """The conversations of one job.

    Attributes:
        skipped_ns: the time that the job's reused replies once took.
        held_microusd: by conversation, the most that its calls in flight may cost.
        inherited_microusd: by named conversation, what an earlier process has spent in it, without
            the replies that this one has reused. Those count only once.
        waiters: by conversation, the calls that wait for others to release held funds.
        searches: by first message, the latest `ConversationState.searches`, which is the maximum
            of web searches as `(requested, sent)`. A request that continues from an earlier reply
            than the latest starts a conversation without its own, and so uses this one.
    """

    def __init__(self, clock: Callable[[], int] = time.monotonic_ns) -> None:
        self._clock: Final = clock
        self.skipped_ns = 0
        self.branches: Final = Branches()
        self.limit_microusd: int | None = None
        self.may_soften = self.refuses_loops = False
        self.held_microusd: Final[dict[int, int]] = {}
        self.inherited_microusd: Final[dict[int, int]] = {}
        self.waiters: Final[dict[int, list[asyncio.Event]]] = {}
        self.searches: Final = Recent[int, tuple[int, int]]()
        self._count = 0
        self._named = Recent[str, ConversationState]()

    def now_ns(self) -> int:
        """Returns the monotonic time, as if the reused replies had come from their provider."""
        return self._clock() + self.skipped_ns

    def restore(self, setup: Setup) -> None:
        """Takes in a job's limits, and the engine's copy of its conversations, before any call."""
        self.limit_microusd = setup.conversation_spend_max_microusd
        self.may_soften = setup.may_soften
        self.refuses_loops = setup.refuses_loops
        for state in setup.conversations:
            if state.name:
                self._named.put(state.name, state, is_continued=state.requests > 1)
                self.inherited_microusd[state.number] = state.spent_microusd
            else:
                branch = Branch(state)
                branch.requests = state.requests
                self.branches.put(branch, state.keys)
        self._count = setup.last_conversation

    def follow(
        self, step: Step | None, name: str = ""
    ) -> AbstractContextManager[ConversationCall | None]:
        """Returns a request's part in its conversation, to enter while its call lasts."""
        if step is None and not name:
            return nullcontext()
        retried = step and self.branches.find_retried(step, name)
        branch = retried or (step and self.branches.find_continued(step, name))
        state = self._named.get(name) if name else branch and branch.conversation
        if state is None:
            self._count += 1
            state = ConversationState(self._count, name)
        branch = branch or Branch(state)
        branch.conversation = state
        if not retried:
            state.requests += 1
            branch.requests += 1
        if name:
            self._named.put(name, state, is_continued=state.requests > 1)
        if step is not None:
            if not (retried or state.refusal):
                branch.advance(step, self.now_ns())
            self.branches.on_sent(branch, step)
        if self.refuses_loops and (loop := branch.loop) and loop.is_runaway:
            tools = f" ({', '.join(loop.tools)})" if loop.tools else ""
            state.refusal = (
                f"{_title(state)} repeated {loop.steps} steps{tools} without new information, "
                "which is the limit of --on-loop refuse"
            )
        return ConversationCall(self, branch, step)


class ConversationCall:
    """One call of a conversation.

    Under a limit, each attempt first sets funds aside with `hold`. If the limit is soft, `expect`
    then replaces that amount with the expected cost. `settle` releases it and adds the actual cost.
    `close` comes last, and marks the request as failed unless it was answered.
    """

    def __init__(self, job: Conversations, branch: Branch, step: Step | None) -> None:
        self.state: Final = branch.conversation
        self.is_limited: Final = job.limit_microusd is not None
        self._job, self._branch, self._step = job, branch, step
        self._position = branch.requests
        self._held_microusd = 0
        self._requested_searches = 0
        self._is_over = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def annotate(self, record: CallRecord) -> CallRecord:
        """Returns the call's record, with what is known before it is sent."""
        return replace(
            record,
            conversation=self.state.number,
            conversation_name=self.state.name,
            novelty_bits=self._branch.novelty_bits,
            loop=self._branch.loop,
        )

    @property
    def limited_keys(self) -> tuple[int, ...]:
        """The conversation's `keys`, if it has a limit that must follow it to another node."""
        return self.state.keys if self.is_limited else ()

    @property
    def shares_limit(self) -> bool:
        """Whether parallel calls hold a part of the conversation's limit."""
        return self._job.held_microusd.get(self.state.number, 0) > self._held_microusd

    def kept_searches(self, requested: int) -> int | None:
        """Returns the maximum of web searches that earlier calls have sent for this request's."""
        self._requested_searches = requested
        step, searches = self._step, self.state.searches
        if step is None or not (step.action or step.reference):
            return None  # Nothing in the request depends on an earlier call.
        if searches is None:
            searches = self._job.searches.get(step.place.opening)
        return searches[1] if searches is not None and searches[0] == requested else None

    def on_searches_chosen(self, sent: int) -> None:
        """Records the maximum of web searches that the call sends, if later calls must keep it."""
        if self._requested_searches and self._step is not None:
            self.state.searches = self._requested_searches, sent
            self._job.searches.put(self._step.place.opening, self.state.searches, is_continued=True)

    async def hold(self, most_microusd: int, wait: CallWait) -> int:
        """Sets aside as much of an amount as the limit allows, once parallel calls leave room.

        Raises:
            Refusal: the client cannot wait any longer.
        """
        self._set_held(0)
        number, held = self.state.number, self._job.held_microusd
        while number in held and most_microusd > self.left_microusd - held[number]:
            await self._await_release(wait)
        self._set_held(min(most_microusd, self.left_microusd))
        return self._held_microusd

    def expect(self, cost_microusd: int) -> None:
        """Sets aside the call's expected cost, even if that overdraws a soft limit."""
        if self.is_limited:
            self._set_held(cost_microusd)

    def exhaust(self, needed_microusd: int) -> str:
        """Ends a conversation that cannot pay for this call, and returns the reason."""
        reason = (
            f"{_title(self.state)} may need {format_cost(needed_microusd)} for its next call, but "
            f"only {format_cost(self.left_microusd)} of --conversation-spend-max "
            f"{format_cost(self._job.limit_microusd or 0)} is left"
        )
        if needed_microusd == SOFT_NEED_MICROUSD:
            reason = (
                f"{_title(self.state)} has spent {format_cost(self.state.spent_microusd)} of "
                f"--conversation-spend-max {format_cost(self._job.limit_microusd or 0)}"
            )
        elif self._job.may_soften and self.left_microusd > self.state.spent_microusd:
            reason += "; --soft-limit sends such a call, but can exceed the limit"
        # Before any spending, a lasting refusal could hit a cheaper sample with the same prompt.
        if self.state.spent_microusd:
            self.state.refusal = reason
        return reason

    def settle(self, record: CallRecord, reply: Reply) -> None:
        self.state.spent_microusd += record.used.cost_microusd
        self._set_held(0)
        if (step := self._latest_step) is not None:
            self._branch.settle(step, record, reply, self._job.now_ns())
            if record.is_deferred or record.is_discarded:
                # If the worker is lost before the next attempt, the client sends the request again.
                self.state.keys = (failed_key(step, self.state.name),)
            elif record.failed:
                self.close()
            else:
                self._job.branches.on_answered(self._branch, step, reply)
                self._is_over = True

    def settle_reused(self, record: CallRecord, reply: Reply, duration_ns: int) -> None:
        """Takes in a recorded reply. `record` has its original cost."""
        self._job.skipped_ns += duration_ns
        if counted_microusd := min(record.used.cost_microusd, self.inherited_microusd):
            self._job.inherited_microusd[self.state.number] -= counted_microusd
            self.state.spent_microusd -= counted_microusd
        self.settle(record, reply)

    def close(self) -> None:
        """Ends the call. Unless it was answered, the same request is then a retry."""
        self._set_held(0)
        if (step := self._latest_step) is not None:
            self._job.branches.on_failed(self._branch, step)
        self._is_over = True

    @property
    def _latest_step(self) -> Step | None:
        """The call's step, unless the call is over or its client has already continued."""
        return None if self._is_over or self._branch.requests != self._position else self._step

    @property
    def inherited_microusd(self) -> int:
        return self._job.inherited_microusd.get(self.state.number, 0)

    @property
    def left_microusd(self) -> int:
        return max(0, (self._job.limit_microusd or 0) - self.state.spent_microusd)

    def _set_held(self, microusd: int) -> None:
        if microusd == self._held_microusd:
            return
        change, self._held_microusd = microusd - self._held_microusd, microusd
        job, number = self._job, self.state.number
        if total := job.held_microusd.pop(number, 0) + change:
            job.held_microusd[number] = total
        for waiter in job.waiters.pop(number, ()) if change < 0 else ():
            waiter.set()

    async def _await_release(self, wait: CallWait) -> None:
        released, waiters = asyncio.Event(), self._job.waiters
        waiters.setdefault(self.state.number, []).append(released)
        wait.watch(lambda is_final: released.set() if is_final else None)
        try:
            await released.wait()
        finally:
            wait.unwatch()
        if released in (waiting := waiters.get(self.state.number, [])):  # The deadline woke it.
            waiting.remove(released)
            text = f"other calls of {_title(self.state)} hold the rest of --conversation-spend-max"
            raise Refusal("busy", text)


def _title(state: ConversationState) -> str:
    return f"conversation {state.name or state.number!r}"
