"""Entry point of a transformer worker: `python -m MODULE PARENT SOCKET MEMORY_BYTES DIRECTORY`.

The worker runs jobs on the stored model in DIRECTORY until the inherited socket closes.
"""

from __future__ import annotations

import resource
import socket
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.errors import MaxwellError
from maxwell.gateway.worker.model_servers.transformers.worker_protocol import (
    FRAME_BYTES_MAX,
    ChatJob,
    Embedding,
    EmbeddingJob,
    Failed,
    Finished,
    Job,
    Reply,
    TextDelta,
    encode,
    job_decoder,
)
from maxwell.proofs import ModelStore, TransformerModel
from maxwell.util.framing import FrameSplitter
from maxwell.util.parent_death import die_with_parent

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

_READ_BYTES: Final = 1 << 16
_PROOF_BYTES_MAX: Final = FRAME_BYTES_MAX - (4 << 20)
"""Leaves room in a frame for the tokenizer."""
_REQUEST_ERRORS: Final = {
    "MX1746": "",
    "MX1747": "",
    "MX1748": "; shorten the input or lower max_tokens",
    "MX1749": "",
}
"""The codes of errors that a request causes, with hints that replace the command-line ones."""


class StopFilter:
    """Withholds text that may be the start of a stop sequence.

    >>> stops = StopFilter(["END"])
    >>> stops.feed("an E"), stops.feed("gg E"), stops.feed("ND."), stops.is_stopped
    ('an ', 'Egg ', '', True)
    """

    def __init__(self, sequences: Sequence[str]) -> None:
        self._sequences = sequences
        self._pending = ""
        self.is_stopped = False

    def feed(self, text: str, *, is_last: bool = False) -> str:
        """Consumes `text` and returns the part that is safe to send."""
        text = self._pending + text
        if found := [at for stop in self._sequences if (at := text.find(stop)) >= 0]:
            self.is_stopped = True
            return text[: min(found)]
        prefixes = (
            at for at in range(len(text)) if any(s.startswith(text[at:]) for s in self._sequences)
        )
        end = len(text) if is_last else next(prefixes, len(text))
        self._pending = text[end:]
        return text[:end]


class _InputTooLong(Exception):
    """An input exceeds the model's context length."""


class JobRunner:
    """Runs jobs on one stored model, which it loads on first use."""

    def __init__(self, directory: Path, memory_bytes: int) -> None:
        self._directory = directory
        self._memory_bytes = memory_bytes
        self._model: TransformerModel | None = None
        self._warning = ""

    def run(self, job: Job) -> Iterator[Reply]:
        """Yields a job's messages, ending with `Finished` or `Failed`."""
        self._warning = ""
        try:
            if self._model is None:
                store = ModelStore(self._directory.parent)
                self._model = TransformerModel.stored(self._directory.name, store)
            if isinstance(job, ChatJob):
                yield from self._chat(self._model, job)
            else:
                yield from self._embed(self._model, job)
        except _InputTooLong as error:
            yield Failed("length", str(error))
        except MaxwellError as error:
            kind = "request" if error.code in _REQUEST_ERRORS else "failed"
            hint = _REQUEST_ERRORS.get(error.code, f"; {error.hint}" if error.hint else "")
            yield Failed(kind, f"{error.code}: {error.message}{hint}")

    def _chat(self, model: TransformerModel, job: ChatJob) -> Iterator[Reply]:
        prompt = model.codec.encode_chat(job.messages)
        room = _check_length(model, len(prompt), "the prompt", reply_tokens=1)
        max_tokens = min(job.max_tokens or room, room)
        if job.proof is not None:
            self._prepare_proof(model, len(prompt), max_tokens if job.max_tokens else 1)
        decoder, stops = model.codec.incremental_decoder(), StopFilter(job.stop)
        reply: list[int] = []
        is_complete = False
        for token in model.generate(
            prompt,
            max_tokens=max_tokens,
            temperature=job.temperature,
            top_p=job.top_p,
            seed=job.seed,
        ):
            reply.append(token)
            is_complete = token in model.architecture.end_tokens
            is_last = is_complete or len(reply) == max_tokens
            text = decoder.push(token) + (decoder.finish() if is_last else "")
            yield TextDelta(stops.feed(text, is_last=is_last), len(prompt), len(reply))
            if stops.is_stopped:
                break
        proof = b""
        if job.proof is not None:
            self._prepare_proof(model, len(prompt), len(reply))
            proof = model.prove_reply(
                prompt, max_tokens=max_tokens, context=job.proof.context, reply=reply
            ).to_bytes(tokenizer=job.proof.tokenizer)
        yield Finished(
            "stop" if is_complete or stops.is_stopped else "length", proof, self._warning
        )

    def _embed(self, model: TransformerModel, job: EmbeddingJob) -> Iterator[Reply]:
        inputs: list[list[int]] = []
        for index, text in enumerate(job.texts):
            inputs.append(model.codec.encode(text))
            _check_length(model, len(inputs[-1]), f"input[{index}]")
        total = 0
        for tokens in inputs:
            total += len(tokens)
            if job.proof is None:
                vector, data = model.embed(tokens), b""
            else:
                self._prepare_proof(model, len(tokens), 0)
                proof = model.prove_embedding(tokens, context=job.proof.context)
                vector, data = proof.embedding, proof.to_bytes(tokenizer=job.proof.tokenizer)
            yield Embedding(vector.astype("<f4").tobytes(), total, data)
        yield Finished(warning=self._warning)

    def _prepare_proof(
        self, model: TransformerModel, prompt_length: int, reply_length: int
    ) -> None:
        """Replaces an exhausted hiding commitment, and checks that the proof fits the limits."""
        if model.refresh_if_exhausted():
            self._warning = model.refresh_notice()
        available = max(0, self._memory_bytes - model.weight_bytes)
        model.check_provable(
            prompt_length, reply_length, memory_bytes=available, proof_bytes_max=_PROOF_BYTES_MAX
        )


def _check_length(model: TransformerModel, tokens: int, what: str, *, reply_tokens: int = 0) -> int:
    """Returns the number of positions that remain after an input."""
    limit = model.manifest.max_input_tokens
    if tokens + reply_tokens > limit:
        raise _InputTooLong(
            f"{what} has {tokens:,} tokens, but the model's maximum context length is {limit:,} "
            f"tokens{', including the reply' if reply_tokens else ''}"
        )
    return limit - tokens


def main(arguments: list[str]) -> int:
    parent, descriptor, memory_bytes = map(int, arguments[:3])
    if not die_with_parent(parent):
        return 1
    inherited = resource.getrlimit(resource.RLIMIT_DATA)[0]
    if inherited != resource.RLIM_INFINITY:
        memory_bytes = min(memory_bytes, inherited)
    resource.setrlimit(resource.RLIMIT_DATA, (memory_bytes, memory_bytes))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    runner, frames = JobRunner(Path(arguments[3]), memory_bytes), FrameSplitter(FRAME_BYTES_MAX)
    with socket.socket(fileno=descriptor) as gateway:
        while data := gateway.recv(_READ_BYTES):
            for body in frames.feed(data):
                for reply in runner.run(job_decoder.decode(body)):
                    gateway.sendall(encode(reply))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
