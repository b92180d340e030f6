"""Runs one call on a transformer worker and bills the worker's CPU time."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.model_servers.metered_call import MeteredCall
from maxwell.gateway.worker.model_servers.transformers import responses
from maxwell.gateway.worker.model_servers.transformers.worker_protocol import (
    ChatJob,
    Embedding,
    Failed,
    Finished,
    TextDelta,
)
from maxwell.gateway.worker.parsing.model_request import ModelRequest
from maxwell.gateway.worker.parsing.stream_parser import event_data
from maxwell.gateway.worker.serving.client_response import ClientResponse, json_response
from maxwell.gateway.worker.serving.client_stream import ClientStream

if TYPE_CHECKING:
    from maxwell.gateway.shared.billing_ipc import ServedTransformer
    from maxwell.gateway.worker.calls.budget_client import BudgetClient
    from maxwell.gateway.worker.model_servers.transformers.request_validation import (
        TransformerRequest,
    )
    from maxwell.gateway.worker.model_servers.transformers.worker_pool import Worker, WorkerPool
    from maxwell.gateway.worker.parsing.json_values import Json
    from maxwell.gateway.worker.providers.upstream import Upstream
    from maxwell.gateway.worker.serving.request_parser import Request
    from maxwell.gateway.worker.serving.routes import Route

_STREAM_HEADERS: Final = {"Content-Type": "text/event-stream", "Cache-Control": "no-cache"}


class TransformerCall(MeteredCall):
    """A call to a registered transformer. The caller holds one of the pool's slots."""

    _worker: Worker

    def __init__(
        self,
        request: Request,
        route: Route,
        upstream: Upstream,
        budget_client: BudgetClient,
        *,
        model: ServedTransformer,
        validated: TransformerRequest,
        pool: WorkerPool,
        labels: dict[str, str],
    ) -> None:
        # The cost depends on CPU time alone, so the reservation needs no token bounds.
        parsed = ModelRequest(
            body={}, model=model.name, input_tokens=0, output_tokens=0, labels=labels
        )
        super().__init__(request, route, parsed, upstream, budget_client)
        self._model = model
        self._validated = validated
        self._pool = pool

    async def _forward(self) -> ClientResponse:
        try:
            self._meter = self._worker = await self._pool.take(self._model)
        except Refusal:
            self._settle_unbilled()
            raise
        except OSError as error:
            self._settle_unbilled()
            text = f"cannot start a worker process for {self._model.name!r}: {error.strerror}"
            raise Refusal("unreachable", text) from error
        try:
            return await self._run_metered(self._run_job)
        finally:
            if not self._is_settled:
                self._settle_unknown(failed=True)
            self._pool.release(self._worker)

    async def _run_job(self) -> ClientResponse:
        await self._worker.send(self._validated.job)
        if not isinstance(self._validated.job, ChatJob):
            return await self._embed()
        return await (self._stream_chat() if self._validated.is_stream else self._complete_chat())

    async def _embed(self) -> ClientResponse:
        embeddings: list[Embedding] = []
        while isinstance(reply := await self._receive(), Embedding):
            embeddings.append(reply)
        assert isinstance(reply, Finished), "BUG: unexpected reply to an embedding job"
        is_base64 = self._validated.is_base64
        body = responses.embedding_list(self._model, embeddings, reply, is_base64=is_base64)
        return json_response(body)

    async def _complete_chat(self) -> ClientResponse:
        texts: list[str] = []
        while isinstance(reply := await self._receive(), TextDelta):
            texts.append(reply.text)
        assert isinstance(reply, Finished), "BUG: unexpected reply to a chat job"
        chat = responses.ChatResponses(self._model)
        return json_response(chat.completion("".join(texts), reply, self._usage()))

    async def _stream_chat(self) -> ClientResponse:
        chat = responses.ChatResponses(self._model)
        # Wait for the first token, so that an invalid prompt gets an HTTP error status.
        reply = await self._receive()
        response = ClientResponse(headers=_STREAM_HEADERS)
        client = self._client = ClientStream(self._request, response)
        await client.open()
        recorded = self._recording and self._recording.on_stream()

        async def write(event: bytes) -> None:
            if recorded is not None:
                recorded.add(event_data(event), len(event))
            await client.write(event)

        await write(chat.delta_event({"role": "assistant", "content": ""}))
        try:
            while isinstance(reply, TextDelta):
                if reply.text:
                    await write(chat.delta_event({"content": reply.text}))
                reply = await self._receive()
        except Refusal as refusal:
            await write(refusal.stream_event(self._protocol))
            return await client.fail(b"")
        assert isinstance(reply, Finished), "BUG: unexpected reply to a chat job"
        await write(chat.delta_event({}, reply))
        if self._validated.streams_usage:
            await write(chat.usage_event(self._usage()))
        if self._recording is not None:  # The client may exit as soon as the stream ends.
            await self._recording.on_answer(response.status, b"")
        await client.write(responses.END_OF_STREAM)
        await client.close()
        return response

    async def _receive(self) -> TextDelta | Embedding | Finished:
        """Returns the worker's next message, and settles the call if the job has finished."""
        match reply := await self._worker.receive():
            case Failed():
                raise Refusal(reply.kind, reply.message, is_recorded=True)
            case Finished():
                is_cut = reply.reason == "length" and self._is_at_own_max()
                self._settle(replace(self._record, reached_own_max=is_cut))
            case TextDelta():
                self._record = replace(
                    self._record, input_tokens=reply.input_tokens, output_tokens=reply.output_tokens
                )
            case Embedding():
                self._record = replace(self._record, input_tokens=reply.input_tokens)
        return reply

    def _is_at_own_max(self) -> bool:
        job = self._validated.job
        return isinstance(job, ChatJob) and job.max_tokens == self._record.output_tokens

    def _usage(self) -> Json:
        return responses.chat_usage(self._record.input_tokens, self._record.output_tokens)
