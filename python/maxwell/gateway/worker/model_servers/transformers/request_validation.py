"""Converts OpenAI requests to worker jobs, and rejects every field that a job would ignore."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final, Literal, NamedTuple, cast

import msgspec
from msgspec import Meta

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.model_servers.transformers.worker_protocol import (
    ChatJob,
    EmbeddingJob,
    Job,
    ProofOptions,
)
from maxwell.gateway.worker.parsing.json_values import Json, as_list, as_object
from maxwell.gateway.worker.parsing.model_request import PROOF_FIELD

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.gateway.shared.billing_ipc import ServedTransformer

REQUEST_BYTES_MAX: Final = 4 << 20
INPUTS_MAX: Final = 2_048
"""OpenAI's limit on the inputs of one embeddings request."""
PROVED_INPUTS_MAX: Final = 8
"""Each input has its own proof of several megabytes, and the response is built in memory."""
CONTEXT_BYTES_MAX: Final = 1_024
_CHARACTERS_PER_TOKEN_MAX: Final = 32
"""Bounds the text that is worth tokenizing. Natural text has about four characters per token."""

_BOOKKEEPING: Final = frozenset(
    {"model", "user", "metadata", "safety_identifier", "prompt_cache_key", "parallel_tool_calls"}
)
"""Fields that do not affect a response without tools."""
_DEFAULTS: Final[Mapping[str, tuple[object, ...]]] = {
    "n": (1,),
    "tools": ([],),
    "functions": ([],),
    "tool_choice": ("none", "auto"),
    "function_call": ("none", "auto"),
    "frequency_penalty": (0,),
    "presence_penalty": (0,),
    "logit_bias": ({},),
    "logprobs": (False,),
    "top_logprobs": (0,),
    "response_format": ({"type": "text"},),
    "modalities": (["text"],),
    "service_tier": ("auto", "default"),
    "store": (False,),
    "stream": (False,),
}
"""Unsupported fields, and the values with which they request nothing."""
_ROLES: Final = {"developer": "system", **{role: role for role in ("system", "user", "assistant")}}

_Count = Annotated[int, Meta(ge=1, le=2**53)]
_Stop = Annotated[str, Meta(min_length=1, max_length=256)]
_Text = Annotated[str, Meta(min_length=1)]


class _Proof(msgspec.Struct, forbid_unknown_fields=True):
    context: Annotated[str, Meta(max_length=2 * CONTEXT_BYTES_MAX)] = ""
    tokenizer: bool = True


class _StreamOptions(msgspec.Struct, forbid_unknown_fields=True):
    include_usage: bool = False
    include_obfuscation: bool = False


class _Chat(msgspec.Struct):
    messages: Annotated[list[Json], Meta(min_length=1)]
    max_tokens: _Count | None = None
    max_completion_tokens: _Count | None = None
    temperature: Annotated[float, Meta(ge=0, le=2)] | None = None
    top_p: Annotated[float, Meta(ge=0, le=1)] = 1.0
    seed: Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)] | None = None
    stop: _Stop | Annotated[tuple[_Stop, ...], Meta(max_length=16)] = ()
    stream: bool = False
    stream_options: _StreamOptions = msgspec.field(default_factory=_StreamOptions)
    maxwell_proof: bool | _Proof = False


class _Embeddings(msgspec.Struct):
    input: _Text | Annotated[list[_Text], Meta(min_length=1, max_length=INPUTS_MAX)]
    encoding_format: Literal["float", "base64"] = "float"
    dimensions: int | None = None
    maxwell_proof: bool | _Proof = False


class TransformerRequest(NamedTuple):
    """A validated job and the format of its response."""

    job: Job
    is_stream: bool = False
    streams_usage: bool = False
    is_base64: bool = False


def parse_chat(body: Json, model: ServedTransformer) -> TransformerRequest:
    """Raises `Refusal` if the request is invalid or too large, or uses an unsupported feature."""
    if model.is_encoder:
        raise Refusal("request", f"{model.name!r} is an embedding model; use /embeddings")
    fields = _convert(body, _Chat)
    if len(fields.messages) > model.context_length:
        raise Refusal("length", f"the request has too many messages: {len(fields.messages):,}")
    messages = [_parse_message(message, at) for at, message in enumerate(fields.messages)]
    _check_length(sum(len(message["content"]) for message in messages), model)
    proof = _parse_proof(fields.maxwell_proof)
    stop = (fields.stop,) if isinstance(fields.stop, str) else fields.stop
    temperature = fields.temperature
    if temperature is None:
        # OpenAI's default is 1, but a request for a proof implies greedy decoding.
        temperature = 0.0 if proof is not None and fields.top_p == 1 else 1.0
    if fields.top_p == 0:
        temperature = 0.0
    if proof is not None and temperature:
        setting = "top_p" if fields.temperature is None else "temperature"
        raise Refusal(
            "request",
            f"{PROOF_FIELD} cannot be combined with {setting}={body[setting]}: only greedy "
            "decoding can be proved; set temperature=0",
        )
    if proof is not None and stop:
        raise Refusal(
            "request",
            f"{PROOF_FIELD} cannot be combined with stop: a proved reply ends at the model's end "
            "token or at max_tokens",
        )
    job = ChatJob(
        messages=messages,
        max_tokens=min(
            filter(None, (fields.max_tokens, fields.max_completion_tokens)), default=None
        ),
        temperature=temperature,
        top_p=fields.top_p if temperature else 1.0,
        seed=None if fields.seed is None else fields.seed % 2**64,
        stop=stop,
        proof=proof,
    )
    return TransformerRequest(job, fields.stream, fields.stream_options.include_usage)


def parse_embeddings(body: Json, model: ServedTransformer) -> TransformerRequest:
    """Validates an embeddings request. Raises the same errors as `parse_chat`."""
    if not model.is_encoder:
        raise Refusal("request", f"{model.name!r} is not an embedding model; use /chat/completions")
    if any(type(item) in {int, list} for item in as_list(body.get("input"))[:1]):
        raise Refusal(
            "request",
            "input: token IDs are not supported, because clients compute them with OpenAI's "
            "tokenizer; send text. In LangChain, use "
            "OpenAIEmbeddings(check_embedding_ctx_length=False)",
        )
    fields = _convert(body, _Embeddings)
    if fields.dimensions not in {None, model.width}:
        raise Refusal("request", f"dimensions: {model.name!r} has {model.width} dimensions")
    texts = [fields.input] if isinstance(fields.input, str) else fields.input
    _check_length(max(map(len, texts)), model)
    proof = _parse_proof(fields.maxwell_proof)
    if proof is not None and len(texts) > PROVED_INPUTS_MAX:
        raise Refusal(
            "request",
            f"{PROOF_FIELD}: too many inputs: {len(texts):,} (maximum {PROVED_INPUTS_MAX})",
        )
    job = EmbeddingJob(texts=texts, proof=proof)
    return TransformerRequest(job, is_base64=fields.encoding_format == "base64")


def _convert[Fields: (_Chat, _Embeddings)](body: Json, schema: type[Fields]) -> Fields:
    given = {key: value for key, value in body.items() if value is not None}
    unsupported = [
        f"{key}={value!r:.20}" if key in _DEFAULTS and type(value) in {int, float} else key[:40]
        for key, value in given.items()
        if key not in schema.__struct_fields__
        and key not in _BOOKKEEPING
        and value not in _DEFAULTS.get(key, ())
    ]
    if unsupported:
        raise _unsupported(", ".join(unsupported[:20]))
    try:
        return msgspec.convert(given, schema)
    except msgspec.ValidationError as error:
        raise Refusal("request", f"invalid request: {str(error)[:300]}") from None


def _parse_message(message: Json, index: int) -> dict[str, str]:
    where, role = f"messages[{index}]", message.get("role")
    if not isinstance(role, str) or role not in _ROLES:
        raise _unsupported(f"{where}.role={role!r:.40}")
    for key, value in message.items():
        # Clients send a response's empty fields back with the assistant's message.
        if value and key not in {"role", "content"}:
            raise _unsupported(f"{where}.{key[:40]}")
    content: object = message.get("content")
    if isinstance(content, list):
        content = "".join(_parse_part(part, where) for part in cast("list[object]", content))
    if not isinstance(content, str):
        raise Refusal("request", f"{where}.content must be a string or a list of text parts")
    return {"role": _ROLES[role], "content": content}


def _parse_part(part: object, where: str) -> str:
    kind, text = as_object(part).get("type"), as_object(part).get("text")
    if kind != "text":
        raise _unsupported(f"{where}.content of type {kind!r:.40}")
    if not isinstance(text, str):
        raise Refusal("request", f"{where}.content has a text part without text")
    return text


def _parse_proof(value: bool | _Proof) -> ProofOptions | None:
    if isinstance(value, bool):
        return ProofOptions() if value else None
    try:
        return ProofOptions(bytes.fromhex(value.context), value.tokenizer)
    except ValueError:
        raise Refusal("request", f"{PROOF_FIELD}.context must be hexadecimal") from None


def _check_length(characters: int, model: ServedTransformer) -> None:
    if characters > model.context_length * _CHARACTERS_PER_TOKEN_MAX:
        raise Refusal(
            "length",
            f"the input has {characters:,} characters, but the context length of {model.name!r} is "
            f"{model.context_length:,} tokens",
        )


def _unsupported(features: str) -> Refusal:
    return Refusal("request", f"not supported by registered models: {features}")
