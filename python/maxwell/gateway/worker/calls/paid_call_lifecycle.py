"""Reserves funds for a model API call, forwards the request and bills the actual cost.

A call has one or more attempts, each with its own reservation. `Declined` starts the next one:

- The provider has declined the request without charge, as at a rate limit.
- The attempt was a trial, with a low output maximum to share funds, and its reply was cut.
- A flex tier, the provider's cheaper and slower service, has failed it.

A reply is therefore withheld from the client while it may yet be replaced. Each attempt is settled
by the first of these that applies: its reported usage, no charge if the provider has done no work,
an estimate if the provider has stopped, and otherwise its worst case.

The path is `run`, `_run_attempts`, `_attempt`, `_forward`, and then `_stream` or `_respond`.
`_settle_ended`, `_settle_broken` and `_settle_cancelled` choose a charge by how the response
stopped. The other `_settle_…` methods each make one kind of charge. Several may be tried in turn,
until one has set `_is_settled`. A `finally` in `_stream` or `_attempt` is the last resort.

`_is_sent` says whether the provider may bill the attempt. `_client` stays None while `_waiting`
withholds the reply, and only then can the attempt be replaced: `_defer` raises `Declined` at once,
while `_note_cut` and `_note_flex_failure` mark the attempt for `_resend_if_due`, after its charge.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import closing, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NoReturn

from msgspec.structs import replace

from maxwell.gateway.shared.billing_ipc import Answered
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.rate_limit_ipc import INPUT_TOKENS, TOKENS, Answer
from maxwell.gateway.worker.caching.cache_discount import CacheDiscount, marker_key
from maxwell.gateway.worker.calls.abandoned_calls import (
    AbandonedTimeout,
    StreamCanceller,
    can_cancel,
)
from maxwell.gateway.worker.calls.call_bounds import CallBounds
from maxwell.gateway.worker.calls.call_demand import DemandEstimate
from maxwell.gateway.worker.calls.call_wait import CallWait, Declined
from maxwell.gateway.worker.calls.discounts import CallDiscount, CallDiscounts
from maxwell.gateway.worker.calls.flex_discount import FlexDiscount
from maxwell.gateway.worker.calls.flex_offers import find_offer
from maxwell.gateway.worker.calls.flex_policy import QUEUE_S_MAX
from maxwell.gateway.worker.calls.long_answers import remember_output
from maxwell.gateway.worker.calls.outgoing_body import OutgoingBody
from maxwell.gateway.worker.calls.request_changes import IDEMPOTENCY_KEY, key_for_other_body
from maxwell.gateway.worker.calls.reservation import Reserved, Reserver
from maxwell.gateway.worker.calls.soft_reservation import SoftReserver
from maxwell.gateway.worker.calls.text_shortcut import TextShortcut
from maxwell.gateway.worker.calls.trial_support import can_try
from maxwell.gateway.worker.calls.waiting_client import WaitingClient
from maxwell.gateway.worker.http_client.errors import MalformedHead, NotSent, ProviderError
from maxwell.gateway.worker.loops.replies import Reply
from maxwell.gateway.worker.parsing.labels import call_labels
from maxwell.gateway.worker.parsing.response_reader import StreamReader, read_body
from maxwell.gateway.worker.parsing.stream_parser import (
    STREAM_TYPES,
    TooLong,
)
from maxwell.gateway.worker.pricing.call_estimate import CallEstimate, is_provoked
from maxwell.gateway.worker.pricing.usage_pricing import (
    STATED_SOURCE,
    cache_response_metadata,
    price_usage,
    stated_microusd,
)
from maxwell.gateway.worker.protocols.base import StreamState
from maxwell.gateway.worker.providers.rate_limit_signals import (
    ERROR_BYTES_MAX,
    error_summary,
    read_blocker,
    read_counts,
    read_error,
)
from maxwell.gateway.worker.serving.client_response import ClientResponse
from maxwell.gateway.worker.serving.client_stream import ClientStream
from maxwell.gateway.worker.serving.http_helpers import (
    client_headers,
    read_response,
    relayed_response,
    traceparent,
)
from maxwell.gateway.worker.serving.job_limits import is_disconnected
from maxwell.records.energy_kind import is_local_server
from maxwell.records.model_bill import CallRecord
from maxwell.records.recordings import UNRECORDED

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.gateway.worker.calls.budget_client import BudgetClient
    from maxwell.gateway.worker.http_client.response import Response
    from maxwell.gateway.worker.loops.conversations import ConversationCall
    from maxwell.gateway.worker.objects.access import ObjectAccess
    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.pricing.model_rate_lookup import ModelRates
    from maxwell.gateway.worker.pricing.output_estimate import OutputEstimate
    from maxwell.gateway.worker.protocols.base import Usage
    from maxwell.gateway.worker.providers.upstream import Upstream
    from maxwell.gateway.worker.serving.request_parser import Request
    from maxwell.gateway.worker.serving.routes import Route
    from maxwell.records.energy_cost_pair import Amount
    from maxwell.records.model_bill import RequestChange

_STALLED_S: Final = 120
"""A stream that is cancelled after this much silence has failed, and was not merely unwanted."""


class PaidCall:
    """One billed model API call. `run` settles each reservation exactly once, even on failure.

    Args:
        probe_terms: the rates to reserve at for a probe, a call that the gateway itself initiates.
        is_limited: whether the call's budget has a limit.
        require_bound: set under a soft limit. If a hard one applies after all, it prepares the
            request for that, or raises a `Refusal`.
        objects: records the stored objects that a holder's call creates.
    """

    _reserved: Reserved
    _body: OutgoingBody
    _cache: CacheDiscount | None = None
    _estimate: CallEstimate
    _demand: DemandEstimate
    _wait: CallWait
    _discounts: CallDiscounts

    def __init__(
        self,
        request: Request,
        route: Route,
        parsed: ModelRequest,
        upstream: Upstream,
        budget_client: BudgetClient,
        *,
        probe_terms: ModelRates | None = None,
        is_limited: bool = True,
        require_bound: Callable[[], None] | None = None,
        objects: ObjectAccess | None = None,
    ) -> None:
        assert route.api is not None
        self._request = request
        self._api = route.api
        self._path = route.path
        self._protocol = route.protocol
        self._waiting = WaitingClient(request, route, parsed)
        self._client: ClientStream | None = None
        self._conversation: ConversationCall | None = None
        self._flex: FlexDiscount | None = None
        self._reply = Reply()
        self._parsed = parsed
        self._upstream = upstream
        self._objects = objects
        self._budget_client = budget_client
        self._is_probe = probe_terms is not None
        self._recording = None if self._is_probe else request.recording
        self._reader: StreamReader | None = None
        self._is_read = False
        """Whether the current attempt's reply, which is not a stream, has arrived whole."""
        self._idempotency_key = request.headers.get(IDEMPOTENCY_KEY, "")
        self._first_changes: tuple[RequestChange, ...] | None = None
        self._is_settled = False
        self._answer: Answer | None = None
        """What the provider's response says about its limits, until the scheduler is told."""
        self._awaits_cancellable_stream = False
        """Whether closing the connection stops a request whose response has not begun."""
        self._output: OutputEstimate | None = None
        """Follows the response while the provider has the request."""
        self._is_sent = True
        terms_of: Callable[[str | None], ModelRates] = (
            upstream.terms if probe_terms is None else lambda _: probe_terms
        )
        self._bounds = CallBounds(request, route, parsed, upstream, terms_of)
        self._reserver = Reserver(self._bounds, is_limited=is_limited)
        self._require_bound = require_bound
        terms = terms_of(parsed.model)
        self._record = CallRecord(
            provider=upstream.name,
            model=parsed.model,
            energy_source=terms.energy_source,
            energy_kind=terms.joules.kind,
            cost_source=terms.cost_source,
            operation=route.api.operation,
            started_unix_ns=time.time_ns(),
            traceparent=traceparent(request),
        )
        """What is known before the call is settled. The settled record adds the usage."""
        self._started_ns = time.monotonic_ns()

    @property
    def silent_s(self) -> float:
        """How long the call has waited for the provider's next event."""
        if self._flex is not None and self._flex.is_queued:
            return 0
        return 0 if self._output is None else self._output.silent_s()

    def record(self, purse: int) -> CallRecord:
        """Returns what is known of the call before it is sent."""
        labels = call_labels(self._request.headers, self._parsed.labels, purse)
        return replace(self._record, labels=labels) if labels else self._record

    async def run(self, purse: int, conversation: ConversationCall | None = None) -> ClientResponse:
        """Reserves funds, forwards the request, settles the cost and returns the response.

        A request that the provider declines for now gives up its funds while it waits. So does a
        trial whose reply was cut.

        Raises:
            Refusal: funds are insufficient, the provider is unreachable or times out, or the call
                cannot wait any longer.
        """
        self._record = self.record(purse)
        if conversation is not None:
            self._conversation, self._record = conversation, conversation.annotate(self._record)
        parsed, upstream, record = self._parsed, self._upstream, self._record
        if self._recording is not None:
            self._recording.call = record
        region = upstream.check_client(self._request)
        discounts: list[CallDiscount] = []
        if conversation is not None and (key := marker_key(self._api, parsed, upstream)):
            self._cache = CacheDiscount(parsed, upstream)
            await self._cache.plan(key, is_continued=conversation.state.requests > 1)
            discounts.append(self._cache)
        self._demand = DemandEstimate(parsed, upstream, record.conversation, region)
        self._wait = CallWait(self._request, self._waiting, self._demand, self._bounds)
        buys_flex = upstream.buys_flex and not self._is_probe
        if buys_flex and (offer := await find_offer(self._api, parsed, upstream, self._bounds.at)):
            self._flex = FlexDiscount(offer, upstream, record, self._wait, self._budget_client)
            discounts.append(self._flex)
        self._discounts = CallDiscounts(discounts)
        try:
            return await self._run_attempts(purse)
        except Refusal as refusal:
            if not self._waiting.is_open:
                raise
            if self._recording is not None:
                await self._recording.on_refusal(refusal)
            error = upstream.redactor.body(refusal.body(self._protocol), is_error=True)
            return await self._waiting.fail(refusal.status, error)

    async def _run_attempts(self, purse: int) -> ClientResponse:
        parsed, upstream, record, wait = self._parsed, self._upstream, self._record, self._wait
        may_try = can_try(self._api, parsed, upstream) and self._waiting.can_wait_for_trial
        may_try &= not (self._is_probe or is_local_server(record.energy_kind))
        may_try &= not self._idempotency_key  # The program wants the request to run only once.
        cut_tokens = 0
        while True:
            flex = self._flex if self._flex and self._flex.is_active else None
            self._bounds.is_flex = flex is not None
            may_ration = may_try and not (cut_tokens or self._require_bound)
            self._demand.may_ration = may_ration
            expected = await self._reserve_expected(purse, record) if self._require_bound else None
            self._reserved = expected or await self._reserver.reserve(
                self._budget_client,
                purse,
                wait.annotate(record),
                wait,
                may_try=may_try,
                cut_tokens=cut_tokens,
                conversation=self._conversation,
            )
            self._record, self._is_settled = wait.annotate(record), False
            if self._cache is not None:
                self._cache.on_reserved(self._reserved)
            rationed_max = self._demand.rationed_max() if wait.clearance.lacks_tokens else None
            self._body = OutgoingBody(
                self._bounds, self._reserved, rationed_max, self._discounts, may_ration=may_ration
            )
            with flex.attempt(self._reserved.number) if flex else nullcontext():
                try:
                    return await self._attempt()
                except Declined:
                    self._body.on_declined()
                finally:
                    self._waiting.discard()
                if flex is not None:
                    await flex.pause()
            if self._record.is_discarded:
                cut_tokens = self._body.limit or 0
                wait.on_discarded()

    async def _reserve_expected(self, purse: int, record: CallRecord) -> Reserved | None:
        """Reserves under a soft limit. Returns None once the request is prepared for a hard one."""
        assert self._require_bound is not None
        reserved = await SoftReserver(self._bounds).reserve(
            self._budget_client, purse, self._wait.annotate(record), self._wait, self._conversation
        )
        if reserved is None:
            self._require_bound()
            self._require_bound = None
            self._bounds.clear()
        return reserved

    async def _attempt(self) -> ClientResponse:
        address = self._upstream.address
        try:
            if is_disconnected(self._request):
                self._settle_unbilled()
                return ClientResponse()
            if self._upstream.is_offline:
                self._refuse_as_unrecorded()
            return await self._forward()
        except NotSent as error:
            self._on_error(Answer("unsent"), f"{address}: {error}", is_billed=False)
            self._settle_unbilled()
            raise Refusal("unreachable", f"{address}: {error}") from error
        except (ProviderError, TimeoutError) as error:
            text = self._describe(error)
            self._note_flex_failure()
            if not is_disconnected(self._request):
                self._on_error(Answer("failed"), text, is_billed=True)
            elif not self._awaits_cancellable_stream:
                self._note_error(error)
            if self._awaits_cancellable_stream and is_disconnected(self._request):
                await self._settle_cancelled(StreamState(), may_count=True)
            elif self._is_sent and self._has_stopped(error):
                await self._settle_broken(StreamState())
            self._resend_if_due()
            kind = "silent" if isinstance(error, TimeoutError) else "unreachable"
            raise Refusal(kind, text) from error
        except asyncio.CancelledError:  # The job has ended.
            if self._awaits_cancellable_stream:
                await self._settle_cancelled(StreamState(), may_count=False)
            raise
        finally:
            if not (self._is_settled or self._is_sent):
                self._settle_unbilled()
            if not self._is_settled:
                self._settle_unknown(failed=True)

    def _refuse_as_unrecorded(self) -> NoReturn:
        """Ends an offline call. It reserves first, so that limits act as in the recorded run."""
        record = replace(self._record, failed=True, refused=True, is_unrecorded=True)
        self._settle(replace(record, reason=UNRECORDED))
        raise Refusal("request", UNRECORDED, is_recorded=True)

    def _note_error(self, error: ProviderError | TimeoutError) -> None:
        """Records a failure of the connection, which may be why the client has left."""
        if not self._record.error:
            text = self._upstream.redactor.text(self._describe(error))
            self._record = replace(self._record, error=text)

    def _describe(self, error: ProviderError | TimeoutError) -> str:
        address = self._upstream.address
        if isinstance(error, TimeoutError):
            return f"timed out waiting for a response from {address}"
        return f"connection to {address} was interrupted: {str(error) or type(error).__name__}"

    async def _forward(self) -> ClientResponse:
        """Sends the request, and again under the same reservation if `adjust` revises it."""
        while True:
            self._is_sent = False
            data = await self._body.encode()
            if is_disconnected(self._request):
                return ClientResponse()
            if self._body.changes != self._record.changes and not self._is_probe:
                self._record = replace(self._record, changes=self._body.changes)
            self._estimate = CallEstimate(self._bounds, self._reserved, self._body.limit)
            self._is_sent, self._output = True, self._estimate.output
            self._awaits_cancellable_stream = self._parsed.is_stream and can_cancel(
                self._upstream, self._parsed
            )
            self._demand.on_sent()
            if self._recording is not None:
                self._recording.on_sent(data)
                self._reader, self._is_read = None, False
            with self._timeout():
                reply = await self._upstream.send(
                    self._request,
                    self._path,
                    data,
                    is_extra=self._is_probe,
                    is_paid=True,
                    own_headers=self._own_headers(),
                )
            del data  # A stream stays open for long.
            self._awaits_cancellable_stream = False
            with closing(reply):
                self._record = replace(self._record, status=reply.status)
                if reply.status < 300:
                    self._answer = Answer("accepted", read_counts(reply.headers, time.time()))
                    self._demand.on_accepted()
                if reply.status == 200:
                    self._body.accept()
                    if self._flex is not None:
                        self._flex.on_headers(reply.headers)
                    if reply.content_type in STREAM_TYPES:
                        return await self._stream(reply)
                    if self._api.returns_audio:
                        return await self._relay_audio(reply)
                self._is_sent = reply.status < 300 or self._estimate.is_billed_status(reply.status)
                body = await self._read(reply)
                if self._recording is not None:
                    self._is_read = True
                    self._recording.on_body(body, may_be_stream=self._may_be_stream(reply))
                if not await self._body.adjust(reply.status, reply.headers, body):
                    return await self._respond(reply, body)
                self._record_attempt(self._record, is_withheld=True)

    def _may_be_stream(self, reply: Response) -> bool:
        return reply.status == 200 and (self._parsed.is_stream or "stream" in self._path.lower())

    def _record_attempt(self, record: CallRecord, *, is_withheld: bool) -> None:
        if self._recording is None:
            return
        is_whole = self._is_read
        if self._reader is not None:
            is_whole = self._reader.state.finished or self._reader.state.complete
        if self._api.returns_audio and record.status == 200 and self._reader is None:
            is_whole, record = True, replace(record, error="audio is not kept")
        self._recording.finish(
            record,
            self._reserved.number,
            is_cut_off=not is_whole,
            is_withheld=is_withheld,
            is_given_up=self._client is None and is_disconnected(self._request),
        )

    def _own_headers(self) -> dict[str, str]:
        """Returns the headers that replace the program's in this attempt."""
        headers = {} if self._flex is None else self._flex.deadline_headers(self._request.headers)
        if self._idempotency_key:
            headers[IDEMPOTENCY_KEY] = self._key_of_body()
        return headers

    def _key_of_body(self) -> str:
        """Returns the program's idempotency key, unless it has gone out with another body."""
        changes = self._body.changes
        if self._first_changes not in (None, changes):
            return key_for_other_body(self._idempotency_key, changes)
        self._first_changes = changes
        return self._idempotency_key

    def _on_error(self, answer: Answer, text: str, *, is_billed: bool) -> None:
        """Records the provider's error.

        Raises:
            Declined: the call will be sent again.
        """
        text = self._upstream.redactor.text(text)
        self._answer = answer
        if not is_billed and self._wait.retries_after(answer, text):
            self._defer()
        self._record = replace(self._record, error=text)

    def _defer(self) -> NoReturn:
        """Ends an attempt free of charge, so that the call is sent again."""
        self._record = replace(self._record, delay_ns=0, premium_credits=0, is_deferred=True)
        self._settle_unbilled()
        raise Declined

    def _on_error_reply(self, reply: Response, text: str, *, is_billed: bool) -> None:
        answer = read_error(
            reply.status, reply.headers, text, self._demand.counted_input(), time.time()
        )
        if self._flex and self._flex.retries_after(reply.status, answer, text, is_billed=is_billed):
            self._answer = Answer("no_flex")
            self._wait.on_flex_refusal()
            self._defer()
        self._demand.token_refusals += answer.dimension in {TOKENS, INPUT_TOKENS}
        self._on_error(answer, error_summary(reply.status, text), is_billed=is_billed)
        is_certain = answer.verdict == "rejected" or answer.doubt in self._wait.clearance.lasting
        if is_certain and answer.doubt != "size":
            self._record = replace(self._record, blocker=read_blocker(reply.status, text))

    def _on_error_event(self, reply: Response, state: StreamState, *, is_relayed: bool) -> None:
        """Handles an error in a response whose status is 200."""
        is_billed = is_relayed or not self._estimate.is_refusal(state)
        self._on_error_reply(reply, state.error_text, is_billed=is_billed)
        if not is_provoked(state):
            self._note_flex_failure()

    def _has_stopped(self, error: Exception) -> bool:
        """Returns whether an error shows that the provider no longer works on the call."""
        if isinstance(error, TimeoutError) and is_disconnected(self._request):
            return self._estimate.output.is_visible  # The job has chosen not to wait.
        return not isinstance(error, MalformedHead)

    def _timeout(self) -> AbandonedTimeout:
        timeout_s = self._upstream.read_timeout_s
        if self._awaits_cancellable_stream:
            timeout_s = 0
        elif self._bounds.is_flex:
            timeout_s += QUEUE_S_MAX
        return AbandonedTimeout(self._request, timeout_s, self._estimate.output.silent_s)

    async def _read(self, reply: Response) -> bytes:
        try:
            with nullcontext() if reply.is_complete else self._timeout():
                return await read_response(reply)
        except MalformedHead as error:  # Unlike a stream's, this head follows the model's work.
            raise ProviderError(str(error)) from error
        finally:
            if reply.status < 300:
                size_bytes = reply.content_length or reply.received_bytes
                self._estimate.output.on_body(size_bytes, self._parsed.echoed_bytes)

    async def _on_response_complete(self) -> None:
        """Lets a meter take its last reading before the call is settled."""

    async def _respond(self, reply: Response, body: bytes) -> ClientResponse:
        await self._on_response_complete()
        state = StreamState()
        if reply.status < 300 or b'"usage' in body:
            state = await read_body(
                self._api, self._parsed, body, finds_objects=bool(self._objects)
            )
            await self._record_objects(state)
        if state.usage is None and reply.status == 200:
            state.usage = self._api.read_header_usage(reply.headers)
        if reply.status < 300 and (state.usage is None or state.usage.is_placeholder):
            self._estimate.output.add_body(body)
        # Without a length or chunks, a dropped connection shows only in the JSON's missing end.
        is_cut = not (reply.is_framed or state.usage or self._parsed.is_media) and (
            not body.rstrip().endswith((b"}", b"]"))
        )
        if reply.status >= 400:
            text = state.error_text = body[: 2 * ERROR_BYTES_MAX].decode(errors="replace")
            self._on_error_reply(reply, text, is_billed=self._is_sent or bool(state.usage))
        elif state.failed:
            self._on_error_event(reply, state, is_relayed=False)
        state.failed |= reply.status >= 300 or is_cut
        await self._settle_ended(state)
        redactor = self._upstream.redactor
        if 300 <= reply.status < 400:
            location = redactor.text(reply.headers.get("location", "an unspecified location"))
            raise Refusal("unreachable", f"{self._upstream.address} redirects to {location[:200]}")
        if self._waiting.is_open:
            return await self._waiting.fail(reply.status, redactor.body(body, is_error=True))
        return relayed_response(reply, body, redactor)

    async def _stream(self, reply: Response) -> ClientResponse:
        """Forwards stream events as they arrive, and bills the call before the stream ends."""
        output, redactor = self._estimate.output, self._upstream.redactor
        client = self._waiting.begin(client_headers(reply, redactor), is_trial=self._body.is_trial)
        reader = StreamReader(
            self._api,
            self._parsed,
            reply.content_type,
            output,
            redactor,
            may_send_usage=self._upstream.may_send_usage,
            finds_objects=bool(self._objects),
            recorded=self._recording and self._recording.on_stream(),
        )
        if self._recording is not None:
            self._reader = reader
        canceller = None
        if can_cancel(self._upstream, self._parsed):
            canceller = StreamCanceller(self._request, reply, reader)
        try:
            with self._timeout():
                await self._relay_events(reply, client, reader)
        except (ProviderError, TimeoutError) as error:
            is_unwanted = canceller is not None or reader.state.finished
            if not (is_unwanted and is_disconnected(self._request)):
                self._note_error(error)
            self._note_cut(reader.state)
            if canceller is not None and is_disconnected(self._request):
                await self._settle_cancelled(reader.state, may_count=True)
            if self._has_stopped(error):
                await self._settle_broken(reader.state)
            await self._break_stream(client)
        except TooLong, Refusal:
            self._note_cut(reader.state)
            await self._break_stream(client)
        except asyncio.CancelledError:  # The job has ended.
            if reader.state.failed:
                await self._settle_broken(reader.state, may_count=False)
            elif canceller is not None:
                await self._settle_cancelled(reader.state, may_count=False)
            raise
        finally:
            if canceller is not None:
                canceller.cancel()
            if not self._settle_reported(reader.state):
                self._settle_unknown(failed=reader.state.failed, state=reader.state)
        await client.close()
        return client.response

    async def _relay_events(
        self, reply: Response, client: ClientStream, reader: StreamReader
    ) -> None:
        # A refusal may follow a stream's first events, so they are withheld until there is content.
        # A trial is withheld to its end, because only that shows whether it was cut.
        is_trial, output = self._body.is_trial, self._estimate.output
        may_be_replaced = is_trial or self._wait.may_wait or self._bounds.is_flex
        if not (may_be_replaced or self._waiting.has_announced_role):
            await self._begin_stream(client)
        shortcut = TextShortcut(reader, output, client, lambda: self._client is not None)
        async for chunk in reply.chunks(shortcut):
            forwarded, state = await reader.feed(chunk), reader.state
            if state.created:
                await self._record_objects(state)
            if state.error_text and not self._record.error:
                self._on_error_event(reply, state, is_relayed=self._client is not None)
                self._note_cut(state)
            # The cause of a failure may be in the next event.
            is_over = state.complete and (bool(state.error_text) or not state.failed)
            if output.has_text:
                reply.pace()
            if state.has_content and not (is_over or self._client):
                self._report_answer()
            if is_over or self._record.is_discarded:
                await self._on_response_complete()
                await self._settle_ended(state)
            if self._client is None:
                is_due = is_over or state.error_text or (state.has_content and not is_trial)
                if self._waiting.withhold(forwarded) and (self._falls_back or not is_due):
                    continue
                forwarded = await self._begin_stream(client)
            started_at = time.monotonic()
            try:
                await client.write(forwarded)
            finally:
                output.blocked_s += time.monotonic() - started_at
        rest, state = await reader.finish(), reader.state
        await self._record_objects(state)
        if state.failed and not (self._record.error or self._is_settled):
            self._on_error_event(reply, state, is_relayed=self._client is not None)
        await self._on_response_complete()
        if reply.is_framed and not (state.finished or state.failed):
            state.error_kind = "incomplete"  # The request may have filtered its end out.
        await self._settle_ended(state)
        await client.write(await self._begin_stream(client) + rest)

    async def _record_objects(self, state: StreamState) -> None:
        if self._objects is not None and state.created:
            created, state.created = state.created, {}
            await self._objects.record_call(created, self._parsed, state.reply.id)

    async def _begin_stream(self, client: ClientStream) -> bytes:
        """Commits the call to this attempt, and returns the events that were withheld."""
        if self._client is not None:
            return b""
        self._client = client
        self._report_answer()
        return await self._waiting.release()

    async def _break_stream(self, client: ClientStream) -> None:
        self._resend_if_due()
        await client.fail(await self._begin_stream(client))

    def _report_answer(self) -> None:
        """Tells the scheduler of the response now, if it needs that before the settlement."""
        answer, clearance = self._answer, self._wait.clearance
        # `retried` is empty until the scheduler knows that the provider is up.
        if answer and (clearance.is_contended or not clearance.retried or answer.is_scarce):
            self._answer = None
            self._budget_client.send(Answered(self._reserved.number, answer))

    async def _relay_audio(self, reply: Response) -> ClientResponse:
        """Forwards audio as it arrives. It reports no usage, so the request determines the cost."""
        await self._settle_ended(StreamState(finished=True))
        headers = client_headers(reply, self._upstream.redactor)
        client = ClientStream(self._request, ClientResponse(headers=headers))
        try:
            await client.open()
            with self._timeout():
                async for chunk in reply.chunks():
                    await client.write(self._upstream.redactor.body(chunk))
                    if is_disconnected(self._request):
                        break
        except ProviderError, TimeoutError:
            client.abort()
        await client.close()
        return client.response

    async def _settle_ended(self, state: StreamState) -> None:
        """Settles a call whose response the provider has ended without a transport error.

        Raises:
            Declined: the call was a trial and its reply was cut, or a flex tier has failed it.
        """
        self._note_cut(state)
        if not self._is_sent:
            if not (state.usage and self._settle_reported(state)):
                self._settle_unbilled()
        elif state.failed or not (state.finished or state.complete):
            await self._settle_broken(state)
        elif not self._settle_reported(state):
            if self._parsed.is_stream:  # Later streams will have to ask for their usage.
                self._upstream.sends_usage = False
            if self._is_probe:  # Its model may have no price.
                self._settle_unknown(failed=False)
            else:
                await self._estimate.charge_ended(state, self._record, self._settle)
        self._resend_if_due()

    def _note_cut(self, state: StreamState) -> None:
        """Records whether a maximum has ended the reply. Its usage may yet show the program's."""
        if state.hit_limit and self._body.has_own_max:
            self._record = replace(self._record, reached_own_max=True)
        if self._is_settled or not (self._body.is_lowered and self._body.has_cut(state)):
            return
        if self._body.is_trial and self._client is None:
            self._record = replace(
                self._record, is_discarded=True, error="", delay_ns=0, premium_credits=0
            )
        else:
            self._record = replace(self._record, truncated=True)

    def _note_flex_failure(self) -> None:
        """Takes in a failure of the provider, if the attempt went to a flex tier."""
        if self._flex is not None and not self._is_settled:
            self._flex.on_failed()
            if self._falls_back:  # The next attempt's record has the call's waits.
                self._record = replace(self._record, delay_ns=0, premium_credits=0)

    @property
    def _falls_back(self) -> bool:
        """Whether the standard tier can replace a flex tier's failure without the client's help."""
        if self._flex is None or not self._flex.has_failed:
            return False
        if self._idempotency_key:  # The program wants the request to run only once.
            return False
        return self._client is None and not is_disconnected(self._request)

    def _resend_if_due(self) -> None:
        if self._falls_back or (self._record.is_discarded and not is_disconnected(self._request)):
            raise Declined

    async def _settle_broken(self, state: StreamState, *, may_count: bool = True) -> None:
        """Settles a call that the provider has failed, and so no longer works on."""
        if not is_provoked(state):
            self._note_flex_failure()
        if not self._is_settled and self._estimate.is_refusal(state):
            self._settle_unbilled()
        elif not self._settle_reported(state):
            await self._estimate.charge(
                state, self._record, self._settle, is_cancelled=False, may_count=may_count
            )

    async def _settle_cancelled(self, state: StreamState, *, may_count: bool) -> None:
        """Charges an estimate for a stream that the gateway has closed before its end."""
        if not (self._is_settled or state.finished or state.failed):
            if self.silent_s >= _STALLED_S and not is_local_server(self._record.energy_kind):
                self._note_error(TimeoutError())
            await self._estimate.charge(
                state, self._record, self._settle, is_cancelled=True, may_count=may_count
            )

    def _settle_reported(self, state: StreamState) -> bool:
        """Charges the reported usage if it is final. Returns whether the call is now settled."""
        if self._is_settled:
            return True
        self._reply = state.reply
        usage = state.usage or self._api.read_usage(self._parsed, state.response)
        if state.continuations:
            remember_output(self._upstream.history, self._parsed, state, usage)
        stated = stated_microusd(self._upstream, state)
        if usage is not None and usage.is_placeholder and stated is None and not state.failed:
            return False
        if usage is not None and (state.finished or (state.failed and not state.unreported_bytes)):
            tier = self._body.tier
            if self._flex is not None and self._flex.is_active:
                tier = self._flex.stated_tier(usage)
            with suppress(ValueError):
                record = self._price(usage, stated, tier)
                truncated = record.truncated or (
                    usage.hit_limit and self._body.is_lowered and not self._body.is_trial
                )
                if self._body.has_reached_own_max(usage):
                    record = replace(record, reached_own_max=True)
                # A probe of a model without a price must not appear to be free.
                if record.cost_source or not self._is_probe:
                    self._settle(replace(record, failed=state.failed, truncated=truncated))
        elif stated is not None and state.finished:
            self._settle_stated(stated, state)
        return self._is_settled

    def _price(self, usage: Usage, stated: int | None, tier: str) -> CallRecord:
        """Returns the record with its usage and cost, and remembers the sizes for later calls.

        Args:
            stated: the cost that the reply states, in microdollars.
            tier: the tier that follows from the gateway's choice, rather than the account's.

        Raises:
            ValueError: a fallback model has no price.
        """
        parsed, upstream = self._parsed, self._upstream
        cache_response_metadata(upstream, parsed, usage, self._bounds.digest, tier)
        list_price = partial(price_usage, upstream, parsed, at=self._bounds.at, call=self._record)
        price = list_price if stated is None else partial(list_price, stated=stated)
        record = self._discounts.on_usage(usage, price(usage), list_price)
        facts = upstream.facts(parsed.model)
        facts.longest_output = max(facts.longest_output, record.output_tokens // parsed.choices)
        tokens, microusd = self._demand.on_usage(usage, record, price)
        if tokens:
            record = replace(record, recomputed_tokens=tokens, recomputed_microusd=microusd)
        return record

    def _settle_stated(self, microusd: int, state: StreamState) -> None:
        """Charges a cost that came without token counts. The energy is then an estimate."""
        self._upstream.history.forget(self._parsed.conversation)
        used = replace(self._most_used(state), cost_microusd=microusd)
        record = replace(self._record, used=used, cost_source=STATED_SOURCE, failed=state.failed)
        self._settle(record)

    def _settle_unknown(self, *, failed: bool, state: StreamState | None = None) -> None:
        """Charges the maximum cost of a request that the provider may have run to its end.

        Under a soft limit, it charges an estimate from the call's duration and output.
        """
        self._upstream.history.forget(self._parsed.conversation)
        bound = self._reserved.bound
        used = self._most_used(state)
        if self._output is not None and (estimated := self._estimate.soft_bound()):
            tokens = self._output.tokens(may_be_withheld=failed)
            tokens = min(tokens, self._body.limit or bound.longest)
            used = estimated.amount(tokens, self._output.searches())
        self._settle(replace(self._record, used=used, counted=False, failed=failed))

    def _most_used(self, state: StreamState | None) -> Amount:
        """Returns the worst case, but only with the output of a reply that has ended."""
        if state is not None and (state.finished or state.complete):
            return self._reserved.bound.amount(*self._estimate.ended_output(state))
        return self._reserved.bound.amount(self._body.limit or self._parsed.output_tokens or 0)

    def _settle_unbilled(self) -> None:
        self._settle(replace(self._record, failed=True))

    def _settle(self, record: CallRecord) -> None:
        self._is_settled, self._output = True, None
        record = replace(record, tools=self._reply.tools)
        if self._conversation is not None:
            self._conversation.settle(record, self._reply)
        answer, self._answer = self._answer, None
        state = None if self._conversation is None else self._conversation.state
        duration_ns = time.monotonic_ns() - self._started_ns
        # The engine waits for the settlement before it ends the job, so the record comes first.
        is_withheld = record.is_deferred or record.is_discarded or self._falls_back
        self._record_attempt(record, is_withheld=is_withheld)
        self._budget_client.settle(
            self._reserved.number,
            replace(record, duration_ns=duration_ns),
            answer,
            state,
            is_given_up=self._client is None and is_disconnected(self._request),
        )
