"""Bounds how long one call waits for the scheduler, over all of its attempts.

A wait ends at `--model-wait-max`, or early enough for the reply to come within the client's
timeout. A patient client has no such deadline, because `keep_alive` restarts its timeout. An open
one already has the headers of a stream, so it can get an error only as an event.

A trial is an attempt with a low output maximum, which is repeated if its reply is cut. A flex tier
is a provider's cheaper and slower service.
"""

from __future__ import annotations

import asyncio
import math
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.rate_limit_ipc import PATIENCE_DIVISOR, UNKNOWN_PATIENCE_MS, Clearance
from maxwell.gateway.worker.serving.job_limits import is_disconnected
from maxwell.units import NS_PER_S, format_duration

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.gateway.shared.billing_ipc import Granted
    from maxwell.gateway.shared.rate_limit_ipc import Answer, Demand
    from maxwell.gateway.worker.calls.call_bounds import CallBounds
    from maxwell.gateway.worker.calls.call_demand import DemandEstimate
    from maxwell.gateway.worker.calls.waiting_client import WaitingClient
    from maxwell.gateway.worker.serving.request_parser import Request
    from maxwell.records.model_bill import CallRecord

_WATCH_AFTER_S: Final = 0.05
"""Most reservations are granted sooner, and then need no task to watch them."""
_STREAM_RESERVE: Final = 0.1
_REPLY_RESERVE: Final = 0.25
"""The part of a client's timeout to leave for the provider, which answers a stream sooner."""
_RESERVE_MAX: Final = 0.6
_FLEX_SHARE: Final = 0.5
"""The part of a timeout that cannot be restarted in which a call may try a flex tier."""
_PATIENCE_S_MAX: Final = 120.0
"""An agent may have deadlines that its requests do not show."""
_SDK_RETRIES: Final = 2
"""How often the SDKs of OpenAI and Anthropic send a call again after a server error."""
_SLEEP_S_MAX: Final = 3_600.0
_NO_CLEARANCE: Final = Clearance()


class Declined(Exception):
    """An attempt was declined without charge or was a trial that got cut. The call goes on."""


class CallWait:
    """One call's dealings with the scheduler.

    Each offer takes a `demand`, waits between `watch` and `unwatch`, and ends with `on_reply`. If
    the provider then declines the call, `retries_after` decides whether it tries again. Deadlines
    count from `_started_s`. Its patience is how long it may be delayed for better batches.

    Attributes:
        clearance: the scheduler's reply to the latest attempt.
        error: why the provider declined the latest attempt.
        follows_trial: whether an earlier attempt was a trial that got cut.
    """

    def __init__(
        self, request: Request, client: WaitingClient, estimate: DemandEstimate, bounds: CallBounds
    ) -> None:
        self._request, self._client, self._estimate = request, client, estimate
        parsed, upstream = bounds.parsed, bounds.upstream
        self._wait_max_s, self._may_soften = upstream.wait_max_s, upstream.may_soften
        self._is_stream = parsed.is_stream
        self._reply_s = upstream.facts(parsed.model).reply_s
        self._client_retries = 0
        self._started_s = time.monotonic()
        self._retries = self._flex_refusals = self._retry_after_ms = 0
        self._delay_ns = self._premium_credits = self._price_ppm = 0
        self._delayed_by = self.error = ""
        self._watcher: asyncio.TimerHandle | asyncio.Task[None] | None = None
        self.clearance = _NO_CLEARANCE
        self.follows_trial = False
        self._denial = ""

    @property
    def may_wait(self) -> bool:
        return self._wait_max_s > 0

    def demand(self) -> Demand:
        demand = self._estimate.demand(
            may_wait=self.may_wait, retries=self._retries, retry_after_ms=self._retry_after_ms
        )
        demand.patience_ms = self._patience_ms()
        return demand

    def _patience_ms(self) -> int:
        client = self._client
        if client.is_patient:
            client_s = _PATIENCE_S_MAX
        elif math.isfinite(client.timeout_s):
            client_s = min(_PATIENCE_S_MAX, client.timeout_s / PATIENCE_DIVISOR)
        else:
            client_s = UNKNOWN_PATIENCE_MS / 1_000
        return int(min(client_s, self._wait_max_s / PATIENCE_DIVISOR) * 1_000)

    def watch(self, withdraw: Callable[[bool], None]) -> None:
        """Calls `withdraw` when the client goes or the time is up, unless `unwatch` comes first.

        Its argument says whether the call cannot wait for funds either.
        """
        loop = asyncio.get_running_loop()
        self._watcher = loop.call_later(_WATCH_AFTER_S, self._start_watching, withdraw)

    def unwatch(self) -> None:
        if self._watcher is not None:
            self._watcher.cancel()
            self._watcher = None

    def on_reply(self, granted: Granted) -> None:
        self._delay_ns += granted.delay_ns
        self._denial = granted.reason
        if granted.delay_ns:
            self._retry_after_ms = -1  # A further offer does not back off again.
            self._client.keep_alive()  # The provider gets all of the client's timeout.
        if (clearance := granted.clearance) is not None:
            self.clearance = clearance
            self._delayed_by = clearance.delayed_by or self._delayed_by
            self._premium_credits += clearance.premium_credits
            self._price_ppm = clearance.price_ppm or self._price_ppm

    def retries_after(self, answer: Answer, error: str) -> bool:
        """Returns whether to send a call again that the provider has not billed."""
        verdict = answer.verdict
        if answer.is_final(self.clearance.lasting):
            return False
        if verdict not in {"limited", "overloaded"} and verdict not in self.clearance.retried:
            # A client retries a server error's status, but not an error within its stream.
            is_owed = self._client.is_open and verdict in {"failed", "unsent"}
            if not is_owed or self._client_retries == _SDK_RETRIES:
                return False
            self._client_retries += 1
        left_s = self._started_s + self._wait_max_s - time.monotonic()
        if answer.retry_after_ms >= left_s * 1_000 or is_disconnected(self._request):
            return False
        self._retries, self._retry_after_ms = self._retries + 1, answer.retry_after_ms
        self.error = error
        return True

    def annotate(self, record: CallRecord) -> CallRecord:
        if not (self._delay_ns or self._retries or self._flex_refusals or self._premium_credits):
            return record
        return replace(
            record,
            delay_ns=self._delay_ns,
            delayed_by=self._delayed_by,
            retries=self._retries + self._flex_refusals,
            price_ppm=self._price_ppm,
            premium_credits=self._premium_credits,
        )

    def abandoned(self, record: CallRecord) -> CallRecord:
        """Returns the record of a call that does not wait any longer."""
        record = replace(record, refused=True, is_deferred=True)
        record = self.annotate(record) if self.may_wait else record
        if is_disconnected(self._request):
            return record
        return replace(record, error=self.refusal().message)

    def refusal(self) -> Refusal:
        """Returns the error for a call that cannot wait any longer. Clients retry it."""
        if self._denial:
            return Refusal("unreachable", self._denial, is_recorded=True)
        waited_s, limit = time.monotonic() - self._started_s, self.clearance.limit_text
        text = f"waited {format_duration(int(waited_s * NS_PER_S))} for {limit}"
        if not self.clearance.delayed_by:
            remedy = "a higher limit or --soft-limit" if self._may_soften else "a higher limit"
            text += f", nearly the client's timeout; {remedy} lets more calls run at once"
        elif self.clearance.delayed_by == "account":
            text += ", nearly the client's timeout; `maxwell node ls` shows which node is cut off"
        elif not self.may_wait:
            text = f"--model-wait-max 0 does not allow waiting for {limit}"
        elif waited_s >= self._wait_max_s:
            text += ", which is all that --model-wait-max allows"
        else:
            text += ", nearly the client's timeout; a retry keeps its place"
        if self.error:
            text += f"; the provider's last error was {self.error}"
        refusal = Refusal("busy", text, is_recorded=True)
        refusal.retry_after_ms = self.clearance.retry_after_ms
        return refusal

    def on_discarded(self) -> None:
        """Starts another wait after a trial was cut. The client's timeout may restart too."""
        self.follows_trial = True
        self._retry_after_ms = -1
        self._client.keep_alive()
        if self._client.is_patient:
            self._started_s = time.monotonic()

    def flex_due_s(self) -> float:
        """Returns when a call has to leave a flex tier to be answered within its client's time."""
        client = self._client
        share_s = client.timeout_s * _FLEX_SHARE
        can_be_kept = client.is_patient or math.isfinite(client.opens_after_s(share_s))
        return math.inf if can_be_kept else self._started_s + share_s

    def flex_reply_due_s(self) -> float:
        """Returns when a flex tier has to give up a call, so that another reply comes in time."""
        if self._is_stream or self._client.takes_continue:  # A deadline would cut a stream short.
            return math.inf
        return self.flex_due_s()

    def on_flex_refusal(self) -> None:
        """Counts a refusal after which the scheduler adds no back-off."""
        self._flex_refusals += 1
        self._retry_after_ms = -1
        self._client.keep_alive()
        self._client.send_continue()

    async def pause_for_flex(self, pause_s: float) -> None:
        """Waits between two attempts, unless the client goes."""
        started_ns = time.monotonic_ns()
        await self._sleep_until(time.monotonic() + pause_s)
        self._delay_ns += time.monotonic_ns() - started_ns
        self._delayed_by = "flex"

    def extend(self, flex_s: float) -> None:
        """Keeps the time spent on a flex tier from shortening the wait for a rate limit."""
        if self.may_wait:
            self._wait_max_s += flex_s

    async def keep_client(self, duration_s: float) -> bool:
        """Keeps the client waiting for a slow reply. Returns true if that reply never began."""
        client, due_s = self._client, time.monotonic() + duration_s
        opens_s = self._started_s + client.opens_after_s(client.timeout_s * _FLEX_SHARE)
        while (now_s := time.monotonic()) < due_s and not is_disconnected(self._request):
            if now_s >= opens_s and not (client.is_open or client.is_released):
                client.open_early()
            wakes_s = now_s + client.sign_interval_s
            await self._sleep_until(opens_s if now_s < opens_s < wakes_s else wakes_s)
            client.send_continue()
        return not client.is_released

    def _start_watching(self, withdraw: Callable[[bool], None]) -> None:
        self._watcher = asyncio.create_task(self._withdraw_when_due(withdraw))

    async def _withdraw_when_due(self, withdraw: Callable[[bool], None]) -> None:
        """Ends the wait for a rate limit, and at the client's deadline also that for funds."""
        client = self._client
        reserve = _STREAM_RESERVE if self._is_stream else _REPLY_RESERVE
        reserve = min(_RESERVE_MAX, max(reserve, 2 * self._reply_s / client.timeout_s))
        left_s = math.inf if client.is_patient else client.timeout_s * (1 - reserve)
        opens_s = self._started_s + client.opens_after_s(left_s)
        if math.isfinite(opens_s):  # Opening its stream will make the client patient.
            left_s = math.inf
        for is_final, wait_s in ((False, min(self._wait_max_s, left_s)), (True, left_s)):
            due_s = self._started_s + wait_s
            if opens_s < due_s and not client.is_open:
                await self._sleep_until(opens_s)
                if not is_disconnected(self._request):
                    client.open_early()
            await self._sleep_until(due_s)
            withdraw(is_final)

    async def _sleep_until(self, due_s: float) -> None:
        """Keeps the client waiting, and returns early if it goes."""
        client = self._client
        while (left_s := due_s - time.monotonic()) > 0 and not is_disconnected(self._request):
            needs_continue = self._needs_continue
            step_s = client.sign_interval_s if client.is_patient or needs_continue else math.inf
            with suppress(TimeoutError):
                async with asyncio.timeout(min(left_s, step_s, _SLEEP_S_MAX)):
                    await self._request.writer.lost.wait()
                    return
            client.keep_alive()
            if needs_continue:
                client.send_continue()

    @property
    def _needs_continue(self) -> bool:
        """Whether a wait that may be for better batches would count towards an unknown timeout."""
        client = self._client
        if not client.takes_continue or math.isfinite(client.timeout_s):
            return False
        return (time.monotonic() - self._started_s) * 1_000 < self._patience_ms()
