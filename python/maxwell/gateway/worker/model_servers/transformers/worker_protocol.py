"""The length-prefixed MessagePack protocol between the gateway and a transformer worker.

The gateway sends one job at a time. The worker replies with any number of `TextDelta` or
`Embedding` messages, followed by `Finished` or `Failed`.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from maxwell.util.framing import frame

FRAME_BYTES_MAX: Final = 64 << 20
"""Proofs are the largest messages: about 16 MB for 512 positions of GPT-2."""


class ProofOptions(msgspec.Struct, frozen=True):
    """The context that a proof is bound to, and whether its file includes the tokenizer."""

    context: bytes = b""
    tokenizer: bool = True


class ChatJob(msgspec.Struct, tag="chat", frozen=True, kw_only=True):
    """Generates a reply. Without `max_tokens`, the reply may fill the context window."""

    messages: list[dict[str, str]]
    max_tokens: int | None = None
    temperature: float = 0.0
    top_p: float = 1.0
    seed: int | None = None
    stop: tuple[str, ...] = ()
    proof: ProofOptions | None = None


class EmbeddingJob(msgspec.Struct, tag="embed", frozen=True, kw_only=True):
    """Embeds each text, with one proof per text if `proof` is set."""

    texts: list[str]
    proof: ProofOptions | None = None


class TextDelta(msgspec.Struct, tag="text", frozen=True):
    """One generated token, and the text that it completes, which may be empty."""

    text: str
    input_tokens: int
    output_tokens: int


class Embedding(msgspec.Struct, tag="embedding", frozen=True):
    """One text's embedding, as little-endian float32, and the input tokens of the job so far."""

    vector: bytes
    input_tokens: int
    proof: bytes = b""


class Finished(msgspec.Struct, tag="finished", frozen=True):
    """The job succeeded."""

    reason: Literal["stop", "length"] = "stop"
    proof: bytes = b""
    warning: str = ""


class Failed(msgspec.Struct, tag="failed", frozen=True):
    """The job failed. `kind` selects the `Refusal` that the client receives."""

    kind: str
    message: str


type Job = ChatJob | EmbeddingJob
type Reply = TextDelta | Embedding | Finished | Failed

_encoder: Final = msgspec.msgpack.Encoder()
job_decoder: Final[msgspec.msgpack.Decoder[Job]] = msgspec.msgpack.Decoder(Job)
reply_decoder: Final[msgspec.msgpack.Decoder[Reply]] = msgspec.msgpack.Decoder(Reply)


def encode(message: Job | Reply) -> bytes:
    """Returns a message as one frame."""
    return frame(_encoder.encode(message))
