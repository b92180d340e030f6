"""Sends a job's exchanges to the engine, which appends them to the job's transcript.

An exchange is a request and its reply. A request is stored as its difference from an earlier one,
its base.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.gateway.shared.billing_ipc import TranscriptPart
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.server_identity import public_identity, server_identity
from maxwell.gateway.worker.parsing.large_requests import requested_model
from maxwell.gateway.worker.transcripts.key_mask import SECRET_BYTES_MAX, KeyMask
from maxwell.gateway.worker.transcripts.streamed_reply import StreamedReply
from maxwell.records.model_bill import CallRecord
from maxwell.records.transcript_encoder import TranscriptEncoder
from maxwell.records.transcript_format import BODY_BYTES_MAX, Facts

if TYPE_CHECKING:
    from maxwell.gateway.shared.billing_ipc import Setup
    from maxwell.gateway.worker.serving.control_channel import ControlChannel
    from maxwell.gateway.worker.serving.routes import Route
    from maxwell.records.transcript import Exchange

_PART_BYTES: Final = 1 << 20
"""Keeps a message below `LINE_BYTES_MAX`."""
_WORKER_BYTES_MAX: Final = 512 << 20
"""Memory for the earlier requests of all of a worker's jobs: 1,000 of 100,000 tokens."""
_TEXT_LENGTH_MAX: Final = 2_048


class Recorder:
    """Records the calls of one job."""

    _worker_bytes = 0

    def __init__(self, channel: ControlChannel, job: int, setup: Setup) -> None:
        self._channel, self._job = channel, job
        self._mask = KeyMask(setup.providers.values())
        self._directories = setup.replay.directories
        self._setup = setup
        self._encoder: TranscriptEncoder | None = TranscriptEncoder()

    def restart(self, *, is_on: bool) -> None:
        """Forgets the earlier requests, so that no further record depends on them."""
        if self._encoder is not None:
            Recorder._worker_bytes -= self._encoder.bases.size_bytes
        self._encoder = TranscriptEncoder() if is_on else None

    def begin(self, route: Route) -> Recording | None:
        """Returns the recording for a request to a billed endpoint, unless recording is off."""
        return None if self._encoder is None or route.api is None else Recording(self, route)

    def server_of(self, route: Route) -> str:
        """Returns `Exchange.server`. A tenant reads it, and must not learn the node's addresses."""
        identity = server_identity(self._setup.providers[route.provider])
        return public_identity(identity) if self._setup.is_key_or_tenant else identity

    async def drain(self) -> None:
        """Waits until the engine has a large record, so that the job cannot exit before it."""
        if self._channel.is_blocked:
            await self._channel.sync()

    def record(self, request: bytes, history_key: str, reply: bytes, facts: Facts) -> None:
        """Sends an exchange without its keys."""
        if (encoder := self._encoder) is None:
            return
        if max(len(request), len(reply)) > BODY_BYTES_MAX:
            request, reply = request[:BODY_BYTES_MAX], reply[:BODY_BYTES_MAX]
            facts = replace(facts, error="only the beginning of a body that is too large is kept")
        difference = encoder.compare(request, history_key)
        # The bases have no keys, so a request differs from its base wherever it has one.
        parts = difference.new_parts(margin=SECRET_BYTES_MAX)
        if any(self._mask.request(part) != part for part in parts):
            difference = encoder.compare(self._mask.request(request)[:BODY_BYTES_MAX], history_key)
        texts = {key: self._text(getattr(facts, key)) for key in ("model", "path", "error")}
        masked = self._mask.body(reply)
        is_reusable = facts.is_reusable and masked == reply and not facts.error
        facts = replace(facts, is_reusable=is_reusable, directories=self._directories, **texts)
        others_bytes = Recorder._worker_bytes - encoder.bases.size_bytes
        record = encoder.encode(difference, masked, facts)
        encoder.bases.shrink(_WORKER_BYTES_MAX - others_bytes)
        Recorder._worker_bytes = others_bytes + encoder.bases.size_bytes
        is_reserved = bool(facts.number) and not facts.is_reused  # A settlement follows.
        for start in range(0, len(record), _PART_BYTES):
            end = start + _PART_BYTES
            part = TranscriptPart(record[start:end], is_last=end >= len(record))
            self._channel.send(self._job, part, can_wait=True, is_followed=is_reserved)

    def _text(self, text: str) -> str:
        if not text:
            return text
        masked = self._mask.body(text.encode(errors="replace"))
        return masked.decode(errors="replace")[:_TEXT_LENGTH_MAX]


class Recording:
    """Records each attempt to get the reply to one request of a client.

    An attempt goes through `on_sent`, `on_stream` or `on_body`, and `finish`. If none has recorded
    the call's outcome, `on_reuse`, `on_answer` or `on_refusal` does.

    Attributes:
        request: the client's body, once it has been read.
        call: the record of the call, once the request has been parsed.
        stream: takes the events of the current attempt's reply, if that is streamed.
        difference: see `Exchange.difference`.
    """

    def __init__(self, recorder: Recorder, route: Route) -> None:
        assert route.api is not None
        self._recorder: Final = recorder
        self._route, self._history_key = route, route.api.history_key
        self._started_unix_ns = time.time_ns()
        self._sent: bytes | None = None
        """The body of the current attempt, until that has been recorded."""
        self._body = b""
        self._is_answered = False
        """Whether the last record is the call's outcome."""
        self.request = b""
        self.call: CallRecord | None = None
        self.stream: StreamedReply | None = None
        self.difference = ""
        self._sent_unix_ns = 0
        self._sent_ns = 0

    def on_sent(self, body: bytes) -> None:
        self._sent_unix_ns, self._sent_ns = time.time_ns(), time.monotonic_ns()
        self._sent, self._body, self.stream = body, b"", None

    def on_stream(self) -> StreamedReply:
        self.stream = StreamedReply()
        return self.stream

    def on_body(self, body: bytes, *, may_be_stream: bool) -> None:
        self._body = body
        self.stream = StreamedReply.of_body(body) if may_be_stream else None

    def finish(
        self,
        call: CallRecord,
        number: int,
        *,
        is_cut_off: bool = False,
        is_withheld: bool = False,
        is_given_up: bool = False,
    ) -> None:
        """Records the current attempt, if a provider may have got it."""
        if self._sent is None:
            return
        reply = self._body if self.stream is None else self.stream.encode()
        facts = replace(
            self._facts(call),
            number=number,
            status=call.status,
            is_streamed=self.stream is not None,
            is_cut_off=is_cut_off,
            is_withheld=is_withheld,
            error=call.error or ("" if self.stream is None else self.stream.problem),
            cost_microusd=call.used.cost_microusd,
            energy_uj=call.used.energy_uj,
            sent_unix_ns=self._sent_unix_ns,
            duration_ns=time.monotonic_ns() - self._sent_ns,
            is_reusable=call.status == 200 and not (call.failed or is_cut_off or is_withheld),
            is_given_up=is_given_up,
            truncated=call.truncated,
            changes=call.changes,
            server=self._recorder.server_of(self._route),
        )
        sent, self._sent, self._body, self.stream = self._sent, None, b"", None
        self._is_answered = not is_withheld
        self._recorder.record(sent, self._history_key, reply, facts)

    async def on_reuse(
        self, call: CallRecord, number: int, earlier: Exchange, reply: bytes
    ) -> None:
        """Records a reply that came from an earlier transcript."""
        facts = replace(
            self._facts(call),
            number=number,
            status=earlier.status,
            is_streamed=earlier.is_streamed,
            cost_microusd=earlier.cost_microusd,
            energy_uj=earlier.energy_uj,
            sent_unix_ns=earlier.sent_unix_ns,
            duration_ns=earlier.duration_ns,
            is_reusable=True,
            is_reused=True,
            truncated=earlier.truncated,
            server=earlier.server,
        )
        await self._conclude(reply, facts)

    async def on_answer(self, status: int, body: bytes) -> None:
        """Records a reply that no attempt has recorded, such as that of a registered model."""
        if self._is_answered:
            return
        facts = await self._own_facts()
        if self.stream is not None:
            body, facts = self.stream.encode(), replace(facts, is_streamed=True)
        await self._conclude(
            body, replace(facts, status=status if body else 0, is_cut_off=not body)
        )

    async def on_refusal(self, refusal: Refusal) -> None:
        """Records the gateway's own error, unless it only reports the last attempt's."""
        if self._is_answered:
            return
        facts = await self._own_facts()
        facts = replace(facts, status=refusal.status, refused=True, error=refusal.message)
        await self._conclude(refusal.body(self._route.protocol), facts)

    async def _conclude(self, reply: bytes, facts: Facts) -> None:
        self._is_answered = True
        self._recorder.record(self.request, self._history_key, reply, facts)
        await self._recorder.drain()

    async def _own_facts(self) -> Facts:
        if self.call is not None:
            return self._facts(self.call)
        model = self._route.model or ""
        with suppress(Refusal):
            model = model or await requested_model(self.request)
        return self._facts(CallRecord(provider=self._route.provider, model=model))

    def _facts(self, call: CallRecord) -> Facts:
        return Facts(
            provider=call.provider,
            model=call.model,
            path=self._route.path,
            conversation=call.conversation,
            started_unix_ns=call.started_unix_ns or self._started_unix_ns,
            difference=self.difference,
        )
