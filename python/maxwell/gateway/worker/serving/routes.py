"""Maps request paths to providers and protocol adapters."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import quote

from maxwell.gateway.shared.environment import KEY_PREFIX
from maxwell.gateway.shared.providers import (
    ANTHROPIC,
    BEDROCK,
    GEMINI,
    OLLAMA,
    OPENAI,
    PROVIDERS,
    SERVERS_SEGMENT,
    is_server_name,
    provider_spec,
)
from maxwell.gateway.worker.protocols import (
    anthropic,
    bedrock,
    gemini,
    ollama,
    openai,
    openai_media,
)

if TYPE_CHECKING:
    from maxwell.gateway.worker.protocols.base import ApiAdapter

CHAT: Final = openai.Chat()
RESPONSES: Final = openai.Responses()
EMBEDDINGS: Final = openai.Embeddings()
MESSAGES: Final = anthropic.Messages()
SERVED: Final = (
    "it serves chat endpoints such as /chat/completions, embeddings, images, speech and free "
    "endpoints; `maxwell docs model-gateway` lists them, and the unsupported ones"
)

_ID: Final = r"[\w.:@-]+"
_MODEL: Final = r"/(?:models|tunedModels)/(?P<model>[\w.@-]+)"
_BEDROCK_MODEL: Final = r"/model/(?P<model>[\w.:/-]{1,2048})"
_TOKENIZER: Final = "/tokenize|/detokenize|/tokenize-text"
"""vLLM and llama.cpp serve the first two beside `/v1`, and xAI the third below it."""
_PREFIXES: Final = {
    OPENAI: rf"(?:/openai)?(?:/v1)?(?:/deployments/(?P<model>{_ID}))?",
    ANTHROPIC: "(?:/anthropic)?/v1",
    BEDROCK: "",
    GEMINI: r"(?:/v1(?:alpha|beta)?)?",
    OLLAMA: "/api",
}
_ENDPOINTS: Final[dict[str, list[tuple[str, str, ApiAdapter | None]]]] = {
    # Methods, path after the prefix, and adapter; free endpoints have no adapter.
    OPENAI: [
        ("POST", "/chat/completions", CHAT),
        ("POST", "/completions", openai.Completions()),
        ("POST", "/responses", RESPONSES),
        ("POST", "/responses/compact", openai.Compaction()),
        ("POST", "/embeddings", EMBEDDINGS),
        ("POST", "/images/generations|/images/edits", openai_media.Images()),
        ("POST", "/audio/transcriptions|/audio/translations", openai_media.Transcription()),
        ("POST", "/audio/speech", openai_media.Speech()),
        ("POST", "/responses/input_tokens|/moderations|/conversations|/files", None),
        ("POST", _TOKENIZER, None),
        ("GET", rf"/models(?:/{_ID}){{0,2}}|/responses/{_ID}/input_items", None),
        ("GET|DELETE", rf"/responses/{_ID}", None),
        ("GET|POST|DELETE", rf"/conversations/{_ID}(?:/items(?:/{_ID})?)?", None),
    ],
    ANTHROPIC: [
        ("POST", "/messages", MESSAGES),
        ("POST", "/messages/count_tokens|/files", None),
        ("GET", rf"/models(?:/{_ID})?", None),
    ],
    BEDROCK: [
        ("POST", f"{_BEDROCK_MODEL}/converse(?:-stream)?", bedrock.Converse()),
        ("POST", rf"(?=.*amazon\.titan-embed-text){_BEDROCK_MODEL}/invoke", bedrock.Embed()),
        ("POST", f"{_BEDROCK_MODEL}/invoke(?:-with-response-stream)?", bedrock.Invoke()),
        ("POST", "/(?P<model>async-invoke)", bedrock.Invoke()),
        ("POST", f"{_BEDROCK_MODEL}/count-tokens", None),
    ],
    GEMINI: [
        ("POST", f"{_MODEL}:(?:generateContent|streamGenerateContent)", gemini.Generate()),
        ("POST", f"{_MODEL}:(?:embedContent|batchEmbedContents)", gemini.Embed()),
        ("POST", f"{_MODEL}:countTokens|/upload/v1beta/files", None),
        ("GET", r"/models|/(?:models|files)/[\w.-]+", None),
    ],
    OLLAMA: [
        ("POST", "/chat|/generate", ollama.Generate()),
        ("POST", "/embed|/embeddings", ollama.Embed()),
        ("POST", "/show", None),
        ("GET", "/tags|/ps|/version", None),
    ],
}
_PATTERNS: Final = {
    protocol: [
        (re.compile(f"(?:{methods}) (?P<prefix>{_PREFIXES[protocol]})(?:{path})", re.ASCII), api)
        for methods, path, api in endpoints
    ]
    for protocol, endpoints in _ENDPOINTS.items()
}
_UNCONFINED_ONLY: Final = {
    OPENAI: rf"(?:GET|DELETE) (?:/openai)?(?:/v1)?/files(?:/{_ID}(?:/content)?)?",
    ANTHROPIC: rf"(?:GET|DELETE) /v1/files(?:/{_ID}(?:/content)?)?",
    BEDROCK: r"GET /async-invoke(?:/[\w.:/-]+)?|POST /guardrail(?:-checks)?/[\w.:/-]+",
    GEMINI: r"(?:GET|DELETE) /v1beta/files(?:/[\w-]+)?",
    OLLAMA: r"(?:GET|HEAD) /|POST /api/(?:pull|create|copy)|DELETE /api/delete",
}
"""Unbilled endpoints denied to sandboxed commands: they expose account data or other hosts."""
_BEDROCK_PATH: Final = re.compile(
    r"(/(?:model|guardrail|async-invoke)/)(.+?)"
    r"(/(?:converse|invoke|count-tokens)[a-z-]*|/version/\w+/apply|)"
)


class Route(NamedTuple):
    """The provider and endpoint that a request path resolves to.

    Attributes:
        provider: a key of `PROVIDERS` or a named server; empty if the path matches none.
        protocol: the wire protocol, which determines the error format.
        key: the gateway key, if the path includes it.
        path: the path relative to the provider's base URL.
        prefix: the part of `path` before the endpoint's name.
        model: the model or deployment, if the path includes it.
        api: the adapter, if the endpoint is billed.
        is_free: whether the request is forwarded without a reservation.
        is_unversioned: whether the client removed `/v1` from the base URL, for such an endpoint.
    """

    provider: str
    protocol: str
    key: str
    path: str
    prefix: str = ""
    model: str | None = None
    api: ApiAdapter | None = None
    is_free: bool = False
    is_unversioned: bool = False


@lru_cache(256)
def find_route(method: str, path: str, *, is_confined: bool = True) -> Route:
    """Resolves a request path of the form `[/KEY][/servers]/PROVIDER/ENDPOINT` to a `Route`.

    For an unknown endpoint, the route's `api` is None and `is_free` is False.
    """
    segments = [segment for segment in path.split("/") if segment]
    key = segments.pop(0) if segments and segments[0].startswith(KEY_PREFIX) else ""
    name = segments.pop(0) if segments and segments[0] in PROVIDERS else ""
    if not name and segments[1:] and segments[0] == SERVERS_SEGMENT and is_server_name(segments[1]):
        _, name, *segments = segments
    path = "/" + "/".join(segments)
    if not name or ".." in segments or "." in segments:
        return Route("", OPENAI, key, path)
    spec = provider_spec(name)
    if spec.mount and method == "POST" and re.fullmatch(_TOKENIZER, path):
        return Route(name, OPENAI, key, path, is_free=True, is_unversioned=True)
    path = path.removeprefix(spec.mount)
    for suffix in spec.addresses.values():
        # Clients disagree on whether a base URL includes the version, so it may appear twice.
        if path.startswith(f"{suffix * 2}/"):
            path = path.removeprefix(suffix)
    line = f"{method} {path}"
    is_mantle = name == BEDROCK and path.startswith(("/anthropic/v1/", "/openai/v1/"))
    protocols = segments[:1] if is_mantle else spec.protocols
    for protocol in protocols:
        for pattern, api in _PATTERNS[protocol]:
            if match := pattern.fullmatch(line):
                model = match.groupdict().get("model")
                if protocol == BEDROCK:
                    path, model = _bedrock_path(path), model and bedrock.model_name(model)
                return Route(name, protocol, key, path, match["prefix"], model, api, api is None)
        if not is_confined and re.fullmatch(_UNCONFINED_ONLY[protocol], line, re.ASCII):
            path = _bedrock_path(path) if protocol == BEDROCK else path
            return Route(name, protocol, key, path, is_free=True)
    return Route(name, protocols[0], key, path)


def _bedrock_path(path: str) -> str:
    """Encodes the identifier in a path again. It may be an ARN, which contains a slash."""
    match = _BEDROCK_PATH.fullmatch(path)
    return path if match is None else match[1] + quote(match[2], safe="") + match[3]
