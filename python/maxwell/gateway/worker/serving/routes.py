"""Maps request paths to providers and protocol adapters.

`_listed_route` finds one of `_ENDPOINTS` under a known prefix, which is all that a confined job may
use. For other jobs, `_unlisted_route` bills such an endpoint under any prefix. A path that a lax
server might read as a billed one stays unknown, and is refused. The rest may pass uncounted.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import quote, unquote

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
    decisions,
    gemini,
    gemini_interactions,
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
INTERACTIONS: Final = gemini_interactions.Interactions()
SERVED: Final = (
    "check the method and the spelling of the path; `maxwell docs model-gateway` lists the "
    "endpoints"
)

_ID: Final = r"[\w.:@-]+"
_MODEL: Final = r"/(?:models|tunedModels)/(?P<model>[\w.@-]+)"
_BEDROCK_MODEL: Final = r"/model/(?P<model>[\w.:/-]{1,2048})"
_TOKENIZER: Final = "/tokenize|/detokenize|/tokenize-text"
"""vLLM and llama.cpp serve the first two beside `/v1`, and xAI the third below it."""
_VERSION: Final = r"v\d(?:alpha|beta)?\d?"
_API_ROOT: Final = (
    rf"(?:/api/projects/{_ID})?"
    rf"(?:/(?:{_VERSION}|anthropic|api|beta|coding|compatible-mode|inference|openai|paas)){{0,4}}"
)
"""The paths below which providers serve a compatible API. None of them selects a model."""
_PREFIXES: Final = {
    OPENAI: rf"{_API_ROOT}(?:/models(?=/(?:chat|embeddings))|/deployments/(?P<model>{_ID}))?",
    ANTHROPIC: _API_ROOT,
    BEDROCK: "",
    GEMINI: r"(?:/v1(?:alpha|beta)?)?",
    OLLAMA: "/api",
}
_ENDPOINTS: Final[dict[str, list[tuple[str, str, ApiAdapter | None]]]] = {
    # Methods, path after the prefix, and adapter; free endpoints have no adapter.
    OPENAI: [
        ("POST", "/chat/completions", CHAT),
        ("POST", "/completions|/fim/completions", openai.Completions()),
        ("POST", "/responses", RESPONSES),
        ("POST", "/responses/compact", openai.Compaction()),
        ("POST", "/alpha/search", openai.CodexSearch()),
        ("POST", "/decisions", decisions.OpenAIDecisions()),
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
        ("POST", f"(?=.*(?:{bedrock.EMBEDDING_MODELS})){_BEDROCK_MODEL}/invoke", bedrock.Embed()),
        ("POST", f"{_BEDROCK_MODEL}/invoke(?:-with-response-stream)?", bedrock.Invoke()),
        ("POST", "/(?P<model>async-invoke)", bedrock.Invoke()),
        ("POST", f"{_BEDROCK_MODEL}/count-tokens", None),
    ],
    GEMINI: [
        ("POST", f"{_MODEL}:(?:generateContent|streamGenerateContent)", gemini.Generate()),
        ("POST", f"{_MODEL}:(?:embedContent|batchEmbedContents)", gemini.Embed()),
        ("POST", "/interactions", INTERACTIONS),
        ("POST", "/decisions", decisions.GeminiDecisions()),
        ("GET|DELETE", rf"/interactions/{_ID}", None),
        ("POST", f"{_MODEL}:countTokens|/upload/{_VERSION}/files", None),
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
_ROOTS: Final = {OLLAMA: "/api", OPENAI: "", ANTHROPIC: "", GEMINI: ""}
"""The part of each protocol's prefix without which its endpoints cannot be recognised."""
_ANY_PREFIX: Final = rf"(?:/{_ID}){{0,12}}?"
_UNDER_ANY_PREFIX: Final = [
    (protocol, f"(?P<prefix>{_ANY_PREFIX}{root})(?:{path})", api)
    for protocol, root in _ROOTS.items()
    for _, path, api in _ENDPOINTS[protocol]
    if api is not None
]
"""The billed endpoints again. An unknown prefix could lead a confined job anywhere on the host."""
_DEPLOYMENT: Final = re.compile(rf"/(?:deployments|engines)/({_ID})")
_BILLED_ENDING: Final = "|".join(
    f"{root}(?:{path.removeprefix(_MODEL)})$"
    for protocol, root in _ROOTS.items()
    for _, path, api in _ENDPOINTS[protocol]
    if api is not None
)
_BEDROCK_ENDING: Final = r"/model/.+/(?:converse|invoke)[a-z-]*$"
_NAMESAKES: Final = re.compile(
    rf"\w+ \S*/(?:agents|conversations|sessions|threads)/{_ID}/messages"
    rf"|GET \S*/chat/completions(?:/{_ID}/messages)?"
    r"|GET \S*/(?:decisions|interactions|usage/\w+)"
    r"|POST (?:/v1)?/agents/completions"
)
"""Other endpoints, whose paths only end like those of billed ones."""
_IGNORED_BY_SERVERS: Final = re.compile(r"[?#].*|;[^/]*|[\x00-\x20]|\.json$")
_PATH_LENGTH_MAX: Final = 2_048
_UNCONFINED_ONLY: Final = {
    OPENAI: rf"(?:GET|DELETE) {_API_ROOT}/files(?:/{_ID}(?:/content)?)?",
    ANTHROPIC: rf"(?:GET|DELETE) {_API_ROOT}/files(?:/{_ID}(?:/content)?)?",
    BEDROCK: r"GET /async-invoke(?:/[\w.:/-]+)?|POST /guardrail(?:-checks)?/[\w.:/-]+",
    GEMINI: rf"(?:GET|DELETE) /{_VERSION}/files(?:/[\w-]+)?",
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
        is_other: whether the endpoint is neither billed nor free, however a server reads the path.
            Always False for a confined job.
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
    is_other: bool = False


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
    is_mounted = f"{path}/".startswith(f"{spec.mount}/")
    if is_mounted:
        path = path.removeprefix(spec.mount)
    for suffix in spec.addresses.values():
        # Clients disagree on whether a base URL includes the version, so it may appear twice.
        if path.startswith(f"{suffix * 2}/"):
            path = path.removeprefix(suffix)
    protocols = _protocols(name, path)
    unknown = Route(name, protocols[0], key, path)
    if route := _listed_route(method, unknown, protocols, is_confined=is_confined):
        return route
    if is_confined or len(path) > _PATH_LENGTH_MAX:
        return unknown
    return _unlisted_route(method, unknown._replace(is_unversioned=not is_mounted))


def _protocols(provider: str, path: str) -> tuple[str, ...]:
    """Returns the protocols that a provider may serve at a path, the likeliest first."""
    if path.startswith("/anthropic/v1/"):
        return (ANTHROPIC,)
    if provider == BEDROCK and path.startswith(("/openai/v1/", "/v1/")):
        return OPENAI, ANTHROPIC
    if provider == GEMINI and "/openai/" in path:
        return (OPENAI,)
    if provider == ANTHROPIC and path.endswith("/chat/completions"):
        return (OPENAI,)
    return provider_spec(provider).protocols


def _listed_route(
    method: str, route: Route, protocols: tuple[str, ...], *, is_confined: bool
) -> Route | None:
    """Completes the route of a billed or free endpoint under a known prefix."""
    line = f"{method} {route.path}"
    if route.provider == "mistral" and method == "POST" and "/conversations" in route.path:
        return None  # Unlike OpenAI's, Mistral's conversations run a model.
    for protocol in protocols:
        path = _bedrock_path(route.path) if protocol == BEDROCK else route.path
        found = route._replace(protocol=protocol, path=path)
        for pattern, api in _PATTERNS[protocol]:
            if match := pattern.fullmatch(line):
                model = match.groupdict().get("model")
                if protocol == BEDROCK:
                    model = model and bedrock.model_name(model)
                return found._replace(
                    prefix=match["prefix"], model=model, api=api, is_free=api is None
                )
        if not is_confined and re.fullmatch(_UNCONFINED_ONLY[protocol], line, re.ASCII):
            return found._replace(is_free=True)
    return None


def _unlisted_route(method: str, route: Route) -> Route:
    """Bills a known endpoint under any prefix, and marks the paths that name none."""
    normalized = _normalized(route.path)
    if ".." in normalized.split("/"):
        return route
    if _NAMESAKES.fullmatch(f"{method} {normalized}"):
        return route._replace(is_other=True)
    for protocol, pattern, api in _UNDER_ANY_PREFIX if method == "POST" else ():
        if match := re.fullmatch(pattern, route.path, re.ASCII):
            deployment = _DEPLOYMENT.search(match["prefix"])
            model = deployment[1] if deployment else match.groupdict().get("model")
            return route._replace(protocol=protocol, prefix=match["prefix"], model=model, api=api)
    billed = re.search(f"{_BILLED_ENDING}|{_BEDROCK_ENDING}", normalized.rstrip("."), re.IGNORECASE)
    return route._replace(is_other=billed is None)


def _normalized(path: str) -> str:
    """Returns a path as the most lenient server would read it."""
    text = _IGNORED_BY_SERVERS.sub("", unquote(path).replace("\\", "/"))
    return "".join(f"/{segment}" for segment in text.split("/") if segment not in {"", "."})


def _bedrock_path(path: str) -> str:
    """Encodes the identifier in a path again. It may be an ARN, which contains a slash."""
    match = _BEDROCK_PATH.fullmatch(path)
    return path if match is None else match[1] + quote(match[2], safe="") + match[3]
