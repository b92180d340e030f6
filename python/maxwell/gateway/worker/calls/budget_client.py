"""The gateway's client for reserving and settling funds with its parent process."""

from __future__ import annotations

import asyncio
from itertools import count
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.billing_ipc import (
    Closed,
    Extend,
    Forecast,
    Granted,
    Refused,
    Reserve,
    ReserveMode,
    Reuse,
    Settle,
    Split,
    ToOwner,
    TrialTerms,
    Withdraw,
)
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.energy_kind import is_local_server

if TYPE_CHECKING:
    from maxwell.gateway.shared.conversation_state import ConversationState
    from maxwell.gateway.shared.rate_limit_ipc import Answer
    from maxwell.gateway.worker.calls.call_wait import CallWait
    from maxwell.gateway.worker.serving.control_channel import ControlChannel
    from maxwell.records.model_bill import CallRecord

_UNREAD_REFUSALS_MAX: Final = 64


class _OpenCall:
    """A call that awaits the engine's answer, or that only its provider's reply can settle."""

    __slots__ = ("is_granted", "reserved", "task")

    def __init__(self) -> None:
        self.task: Final[asyncio.Task[object] | None] = asyncio.current_task()
        self.is_granted = False
        self.reserved = NOTHING


class BudgetClient:
    """Sends one job's budget requests to the engine. `billing_ipc` explains each message.

    `_calls` has each reservation from its request to its settlement. When the job ends, `end` names
    the tasks that await a provider, and `close` reports the requests that never had an answer.
    """

    def __init__(self, channel: ControlChannel, job: int) -> None:
        self._channel = channel
        self._job = job
        self._request_ids = count(1)
        self._calls: dict[int, _OpenCall] = {}
        self._is_ended = False
        self._refusals = 0
        self._refusing = asyncio.Lock()

    async def reserve(
        self,
        purse: int,
        most: Amount,
        least: Amount,
        call: CallRecord,
        mode: ReserveMode,
        trial: TrialTerms | None,
        useful: Amount | None,
        wait: CallWait,
        *,
        is_optional: bool = False,
        expires_on_reply: bool = False,
        forecast: Forecast | None = None,
        conversation_keys: tuple[int, ...] = (),
    ) -> Granted:
        """Requests a reservation, possibly waiting for a rate limit or for funds.

        Raises:
            Refusal: the call cannot wait any longer.
        """
        if self._is_ended:
            raise asyncio.CancelledError
        request_id = next(self._request_ids)
        open_call = self._calls[request_id] = _OpenCall()
        request = Reserve(
            request_id, purse, most, least, call, mode, None, useful, wait.demand(), trial
        )
        request.is_optional = is_optional
        request.expires_on_reply = expires_on_reply
        request.forecast = forecast
        request.conversation_keys = conversation_keys
        request.follows_trial = wait.follows_trial
        wait.watch(lambda is_final: self.send(Withdraw(request_id, is_final)))
        try:
            granted = await self._channel.request(self._job, request)
        finally:
            wait.unwatch()
        if granted.outcome == "granted" and not is_local_server(call.energy_kind):
            open_call.is_granted = True
            open_call.reserved = granted.amount
        else:
            del self._calls[request_id]
        wait.on_reply(granted)
        if granted.outcome == "overdue":
            await self.refused(wait.abandoned(call))
            raise wait.refusal()
        return granted

    async def announce(self, purse: int, amount: Amount, call: CallRecord) -> Granted:
        """Requests a reservation for an uncounted request, whose reply no ended job waits for."""
        if self._is_ended:
            raise asyncio.CancelledError
        request = Reserve(next(self._request_ids), purse, amount, amount, call, forecast=Forecast())
        return await self._channel.request(self._job, request)

    async def reuse(self, purse: int, call: CallRecord, exchange: str, duration_ns: int) -> Granted:
        if self._is_ended:
            raise asyncio.CancelledError
        request = Reuse(next(self._request_ids), purse, call, exchange, duration_ns)
        return await self._channel.request(self._job, request)

    async def extend(self, number: int, most: Amount, least: Amount) -> Granted:
        request = Extend(next(self._request_ids), number, most, least)
        return await self._channel.request(self._job, request)

    async def split(
        self,
        purse: int,
        ceilings: tuple[int | None, int | None],
        key: str,
        requires: tuple[bool, bool],
    ) -> Granted:
        request = Split(next(self._request_ids), purse, *ceilings, key, requires)
        return await self._channel.request(self._job, request)

    def settle(
        self,
        number: int,
        call: CallRecord,
        answer: Answer | None,
        state: ConversationState | None,
        *,
        is_given_up: bool = False,
    ) -> None:
        """Reports a reserved call's actual cost, and the answer that has not been reported yet."""
        open_call = self._calls.pop(number, None)
        reserved = NOTHING if open_call is None else open_call.reserved
        message = Settle(number, call, answer, state, is_given_up)
        self._channel.send(self._job, message, can_wait=message.can_wait(reserved))

    def end(self) -> set[asyncio.Task[object] | None]:
        """Cancels any task that reserves funds from now on. Returns those that await a provider."""
        self._is_ended = True
        return {call.task for call in self._calls.values() if call.is_granted}

    async def refused(self, call: CallRecord, state: ConversationState | None = None) -> None:
        """Reports a call that was rejected before it was forwarded.

        Reports have no reply, so this sometimes waits for the engine to keep up with a flood.
        """
        async with self._refusing:
            self.send(Refused(call, state))
            self._refusals += 1
            if self._refusals % _UNREAD_REFUSALS_MAX == 0:
                await self._channel.sync()

    def close(self) -> None:
        """Reports that all of the job's calls have ended."""
        self.send(Closed([number for number, call in self._calls.items() if not call.is_granted]))

    def send(self, message: ToOwner) -> None:
        """Sends a message that has no reply."""
        self._channel.send(self._job, message)
