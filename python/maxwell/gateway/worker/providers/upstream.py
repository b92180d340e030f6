"""HTTP client for one upstream provider, with a cache of observed model properties."""

from __future__ import annotations

import asyncio
import re
from contextlib import closing
from copy import copy
from functools import lru_cache
from hashlib import sha256
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, urlencode, urlsplit
from weakref import WeakValueDictionary

import msgspec
from yarl import URL

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.providers import (
    ANTHROPIC,
    AZURE,
    BEDROCK,
    OPENAI,
    PROVIDERS,
    SERVERS_SEGMENT,
    provider_spec,
)
from maxwell.gateway.worker.caching.marker_policy import MarkerPolicy
from maxwell.gateway.worker.calls.flex_policy import FlexHistory, FlexShortages
from maxwell.gateway.worker.http_client.errors import NotSent, ProviderError
from maxwell.gateway.worker.parsing.json_values import as_count, as_object, decode
from maxwell.gateway.worker.parsing.offload import is_large
from maxwell.gateway.worker.pricing.model_aliases import covering, is_substitute, known_target
from maxwell.gateway.worker.pricing.model_rate_lookup import ModelRates, Tariff
from maxwell.gateway.worker.pricing.token_count_cache import TokenHistory
from maxwell.gateway.worker.providers import aws_signing
from maxwell.gateway.worker.providers.key_redaction import KeyRedactor
from maxwell.gateway.worker.serving.http_helpers import read_response, upstream_headers
from maxwell.records.recordings import UNRECORDED

if TYPE_CHECKING:
    from collections.abc import Awaitable, Mapping

    from maxwell.gateway.shared.billing_ipc import Provider
    from maxwell.gateway.worker.http_client.pool import UpstreamPool
    from maxwell.gateway.worker.http_client.response import Response
    from maxwell.gateway.worker.parsing.json_values import Json
    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.serving.request_parser import Request

_MODELS_MAX: Final = 1_000
_SUBSTITUTES_MAX: Final = 100
"""More than the models of one provider that can answer for an alias."""
_USUAL_OUTPUT_TOKENS_MIN: Final = 1_024
_COUNT_TIMEOUT_S: Final = 30.0
_COUNT_KEYS: Final = ("input_tokens", "totalTokens", "inputTokens")
_SLOTS_TIMEOUT_S: Final = 2.0
_SLOTS_MAX: Final = 4_096
_ERROR_BYTES_MAX: Final = 1 << 20
_WAITING_FACTOR: Final = 6
"""While its client waits, a paid call's provider may be silent for this many read timeouts."""
_DEEPSEEK_ROOTS: Final = ("/anthropic/", "/beta/")
"""DeepSeek serves these beside the `/v1` of its base URL."""
_NEW_KEY: Final = ("max_completion_tokens",)
_OLD_KEY: Final = ("max_tokens",)
_REJECTS_OLD_KEY: Final = re.compile(r"(?:^|[/:])(?:o\d|gpt-(?:[5-9]|[12]\d))")
"""Matches OpenAI's reasoning models, which reject `max_tokens`."""
SENDS_USAGE: Final = frozenset(
    {"deepseek", "groq", "mistral", "openrouter", "perplexity", "together"}
)
"""The providers whose chat streams have usage without `include_usage`."""
STATES_USD: Final = frozenset({"openrouter", "perplexity", "xai"})
"""The providers whose stated cost is in USD, even if a response names no currency."""
_DOMAINS: Final = {
    "deepseek.com": "deepseek",
    "groq.com": "groq",
    "mistral.ai": "mistral",
    "openrouter.ai": "openrouter",
    "perplexity.ai": "perplexity",
    "together.ai": "together",
    "together.xyz": "together",
    "x.ai": "xai",
}


class ModelFacts(msgspec.Struct):
    """Properties of a model or deployment, learned from earlier responses.

    Attributes:
        listed: the result of `Upstream.listed`, with bounds that cover its known substitutes.
        listed_by: the tariff that `listed` comes from.
        substitutes: the names of other models that have answered in its place.
        deployed: the model behind an Azure deployment.
        is_probed: whether the deployment has been probed for its model.
        output_max: the highest output token limit that the provider accepts.
        added_max: the highest limit to add to a request, given the account's tokens per minute.
        accepted_max: the highest limit that the gateway has set and the provider has accepted.
        chat_keys: the output limit parameter names that the provider accepted.
        defaults: the account's default pricing settings; empty if responses do not report one.
        longest_output: the most output tokens of any response.
        sent_max: the output maximum that the gateway set in the latest request; 0 for none.
        bytes_per_kilotoken: the density of the latest long prompt.
        markers: the prompts and outcomes that decide on cache markers.
        is_caching: whether a response has reported cached input.
        reply_s: about the longest that the headers of a recent response took.
        flex: the experience of its flex tier, under `--discount flex`.
    """

    listed: ModelRates | None = None
    listed_by: Tariff | None = None
    substitutes: tuple[str, ...] = ()
    deployed: str = ""
    is_probed: bool = False
    output_max: int | None = None
    added_max: int | None = None
    accepted_max: int = 0
    chat_keys: tuple[str, ...] = ()
    defaults: dict[str, str] = {}
    longest_output: int = 0
    sent_max: int = 0
    bytes_per_kilotoken: int = 4_000
    markers: MarkerPolicy | None = None
    is_caching: bool = False
    reply_s: float = 0
    flex: FlexHistory | None = None

    def usual_output(self, thinking_tokens: int) -> int:
        """Returns an output token limit that is unlikely to cut the next response short."""
        return max(self.longest_output * 3 // 2, thinking_tokens + _USUAL_OUTPUT_TOKENS_MIN)


class Prompt(msgspec.Struct, frozen=True, gc=False):
    """The input of a conversation's latest call."""

    model: str
    size_bytes: int
    tokens: int
    sent_s: float
    is_flex: bool = False


@lru_cache(64)
def _url(text: str, params: tuple[tuple[str, str], ...], *, is_encoded: bool) -> URL:
    return URL(text, encoded=True) if is_encoded else URL(text).extend_query(params)


class Upstream:
    """One job's view of a provider: it sends requests, and keeps what replies reveal in `facts`.

    `listed` gives a model's rates by its name alone. `terms` corrects them with those facts.

    Attributes:
        name: a key of `PROVIDERS`, or a named server.
        operator: the provider at that address if it is a known one, and otherwise `name`.
        adds_markers: whether the job has `--discount cache`.
        is_generic: whether any OpenAI-compatible server may be behind that name.
        address: the base URL.
        history: sizes of earlier requests and of stored input.
        prompts: by the number of the conversation.
        slots: how many calls llama.cpp runs at once; 0 for other servers; None until known.
        is_llama_cpp: whether a response has said so.
        wait_max_s: how long a call may wait for a rate limit.
        may_soften: whether the job could have used `--soft-limit`.
        is_offline: whether the job may only reuse replies, so that nothing is sent.
        buys_flex: whether the job has `--discount flex`.
        flex_patience_s: how long a call then tries again after a refusal.
        flex_shortages: the refusals that the worker's jobs have met.
        has_deployments: whether requests name deployments instead of models.
        stops_billing: whether closing a stream stops its generation and its billing.
        sends_usage: whether chat streams have usage even if the request does not ask for it.
        may_send_usage: whether the server is such a provider, or a proxy under its name.
        reports_cost: whether the cost in a response's usage is the charge in USD.
        core_power_mw: the power of a busy core if the provider is a metered model server.
    """

    def __init__(
        self,
        name: str,
        provider: Provider,
        pool: UpstreamPool,
        tariff: Tariff,
        read_timeout_s: float,
        proxy: str | None = None,
    ) -> None:
        self._provider = provider
        self._proxy = proxy
        self._pool = pool
        self._tariff = tariff
        self._facts: dict[str, ModelFacts] = {}
        self._missing_paths: set[str] = set()
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._host = urlsplit(provider.address).netloc
        self._spec = provider_spec(name)
        self.name = name
        self.is_generic = name == OPENAI or name not in PROVIDERS
        self.address = provider.address
        self.core_power_mw = provider.core_power_mw
        self.stops_billing = self.is_llama_cpp = False
        self.adds_markers = False
        self.slots: int | None = None
        self.wait_max_s = 0.0
        self.may_soften = False
        self.is_offline = False
        self.buys_flex = False
        self.flex_patience_s = 0.0
        self.flex_shortages = FlexShortages()
        self.prompts: dict[int, Prompt] = {}
        credentials = sorted(provider.headers.values()), provider.signing_keys[:1]
        identity = provider.address.rstrip("/").removesuffix("/v1"), credentials
        self._identity = sha256(repr(identity).encode()).hexdigest()[:32]
        self.read_timeout_s = read_timeout_s
        self.redactor = KeyRedactor(provider)
        self.history = TokenHistory()
        self.has_deployments = name == AZURE or self._host.endswith(".azure.com")
        self.operator = operator = provider_at(provider.address) or name
        self.sends_usage = provider_at(provider.address) in SENDS_USAGE
        self.may_send_usage = operator in SENDS_USAGE
        self.reports_cost = operator in STATES_USD

    def with_tariff(self, tariff: Tariff) -> Upstream:
        """Returns a copy with other prices, for new calls. Both share what they learn about models.

        A call keeps its `Upstream`, and is therefore billed at the prices that it reserved.
        """
        repriced = copy(self)
        repriced._tariff = tariff
        return repriced

    def facts(self, model: str) -> ModelFacts:
        if (facts := self._facts.get(model)) is None:
            if len(self._facts) >= _MODELS_MAX:
                del self._facts[next(iter(self._facts))]
            facts = self._facts[model] = ModelFacts()
        return facts

    def add_substitute(self, model: str, answering: str) -> None:
        """Makes later reservations for a model cover another one, which has answered for it."""
        facts = self.facts(model)
        if answering not in facts.substitutes:
            facts.substitutes = (*facts.substitutes, answering)[-_SUBSTITUTES_MAX:]
            facts.listed = None

    def limit_key(self, model: str) -> str:
        """Returns the name that all jobs use for a model's limits, without revealing the key."""
        return self._identity if self.slots else self._identity + model  # llama.cpp ignores models.

    def lock(self, name: str) -> asyncio.Lock:
        """Returns the lock for one stored conversation, or for probing one Azure deployment."""
        return self._locks.setdefault(name, asyncio.Lock())

    def listed(self, model: str) -> ModelRates:
        """Looks up rates by name, without resolving an Azure deployment to its detected model."""
        return self._tariff.terms(model, self.name, self.address, self.core_power_mw)

    def listed_at(self, provider: str, model: str) -> ModelRates:
        """Looks up the rates of another built-in provider, whose model this one resells."""
        return self._tariff.terms(model, provider, PROVIDERS[provider].address, None)

    def terms(self, model: str | None) -> ModelRates:
        """Returns the rates of a model or deployment. None selects the most expensive model."""
        if model is None:
            return self.listed(self._tariff.most_expensive_model("anthropic"))
        facts = self._facts.get(model) or self.facts(model)
        terms = self._covered(model, facts)
        if facts.deployed:
            deployed = self.listed(facts.deployed)
            terms = deployed if terms.joules.is_default else deployed._replace(joules=terms.joules)
        return terms._replace(output_max=facts.output_max) if facts.output_max else terms

    def _covered(self, model: str, facts: ModelFacts) -> ModelRates:
        """Returns the result of `listed`, with bounds that cover the model's known substitutes."""
        if facts.listed is None or facts.listed_by is not self._tariff:
            terms = self.listed(model)
            for name in filter(None, (known_target(terms), *facts.substitutes)):
                if is_substitute(terms, answering := self.listed(name)):
                    terms = covering(terms, answering)
            facts.listed, facts.listed_by = terms, self._tariff
        return facts.listed

    def honors_maximum(self, request: ModelRequest) -> bool:
        """Returns whether a request has an output maximum, under a name that the provider knows."""
        may_be_ignored = self._spec.max_tokens_only and request.chat_keys == _NEW_KEY
        return request.output_tokens is not None and not may_be_ignored

    def chat_keys(self, model: str) -> list[tuple[str, ...]]:
        """Returns candidate parameter names for a chat output token limit, in retry order."""
        if known := self.facts(model).chat_keys:
            return [known]
        if self._spec.max_tokens_only:
            return [_OLD_KEY, _NEW_KEY]
        is_known = not self.is_generic or self._host.endswith((".openai.com", ".azure.com"))
        if is_known or _REJECTS_OLD_KEY.search(model):
            return [_NEW_KEY, _OLD_KEY]
        # An unknown server may silently ignore either key.
        return [_NEW_KEY + _OLD_KEY, _OLD_KEY, _NEW_KEY]

    def check_client(self, request: Request) -> str:
        """Returns the region that the client has chosen, if the provider has regions.

        Raises:
            Refusal: the gateway cannot send a request under the client's identity.
        """
        if self.name != BEDROCK:
            return ""
        return aws_signing.destination(self._provider, request.headers)[1]

    async def send(
        self,
        request: Request,
        path: str,
        data: bytes,
        *,
        is_extra: bool = False,
        is_paid: bool = False,
        is_unversioned: bool = False,
        is_exact: bool = False,
        method: str = "",
        own_headers: Mapping[str, str] | None = None,
    ) -> Response:
        """Sends `data` with the client's method, headers and query, and the real credentials.

        Args:
            is_extra: whether the gateway makes the request in addition to the client's.
            is_paid: whether the caller enforces `read_timeout_s`, so that a longer one applies.
            is_unversioned: whether the path is outside the base URL's `/v1`.
            is_exact: whether `path` is already encoded, and includes the query.
            method: replaces the client's.
            own_headers: replace the client's headers of the same names.
        """
        if self.is_offline:
            raise NotSent(UNRECORDED)
        headers = upstream_headers(
            request.headers,
            self._credentials(request, path),
            forwards_credentials=self._spec.key_optional,
        )
        if own_headers:
            headers.update(own_headers)
        dropped = {"key"}
        if is_paid:  # Google's field masks could remove the usage from the reply.
            headers.popall("X-Goog-FieldMask", None)
            dropped |= {"fields", "$fields"}
        if is_extra:
            headers.popall("Idempotency-Key", None)
            dropped.add("alt")
        url = self.url(path, is_unversioned=is_unversioned)
        params = () if is_exact else tuple(pair for pair in request.query if pair[0] not in dropped)
        if self.name == BEDROCK:
            url, region, service = aws_signing.endpoint(self._provider, request.headers, path)
            # The signature covers the URL exactly as it is sent.
            url += f"?{urlencode(params, quote_via=quote)}" if params else ""
            await aws_signing.authorize(
                self._provider, region, service, request.method, url, headers, data
            )
        try:
            target = _url(url, params, is_encoded=is_exact or self.name == BEDROCK)
            proxy = URL(self._proxy) if self._proxy else None
        except ValueError as error:
            raise NotSent("the address or its proxy is not a valid URL") from error
        timeout_s = self.read_timeout_s * (_WAITING_FACTOR if is_paid else 1)
        response = await self._pool.send(
            method or request.method, target, headers, data, proxy=proxy, timeout_s=timeout_s
        )
        if not self.is_llama_cpp and response.headers.get("Server") == "llama.cpp":
            self.is_llama_cpp, self.slots = True, self.slots or None  # A 0 must be probed again.
        return response

    def url(self, path: str, *, is_unversioned: bool = False) -> str:
        """Returns the provider's URL for a `Route.path`."""
        is_unversioned |= self.name == "deepseek" and path.startswith(_DEEPSEEK_ROOTS)
        base = self.address.removesuffix("/v1") if is_unversioned else self.address
        return base + path.removeprefix(self._provider.replaced_prefix)

    def gateway_path(self, url: str) -> str | None:
        """Returns the path at which the gateway serves a provider's URL, if it does."""
        name = f"/{self.name}" if self.name in PROVIDERS else f"/{SERVERS_SEGMENT}/{self.name}"
        mount = self._spec.mount
        if url.startswith(f"{self.address}/"):
            return name + mount + self._provider.replaced_prefix + url.removeprefix(self.address)
        root = self.address.removesuffix(mount)
        return name + url.removeprefix(root) if url.startswith(f"{root}/") else None

    def _credentials(self, request: Request, path: str) -> dict[str, str]:
        """Returns the provider's headers, with the key where the API at `path` expects it."""
        spec, headers = self._spec, self._provider.headers
        if self.name == AZURE and self.address.endswith("/anthropic"):
            path = f"/anthropic{path}"
        if spec.other_key_header is not None and spec.other_key_header[0] in path:
            name = spec.other_key_header[1]
        elif spec.mount and "/messages" in path and "X-Api-Key" in request.headers:
            name = "X-Api-Key"  # Compatible servers differ, so the client's choice applies.
        else:
            return headers
        if spec.key_header not in headers or name.lower() in map(str.lower, headers):
            return headers
        moved = dict(headers)
        key = moved.pop(spec.key_header).removeprefix("Bearer ")
        moved[name] = f"Bearer {key}" if name == "Authorization" else key
        return moved

    def may_have_slots(self, model: str) -> bool:
        """Returns whether a provider that has not been asked yet is, or may be, llama.cpp."""
        if self.slots is not None or not (self.is_generic or self.name == ANTHROPIC):
            return False
        is_local = self.address.startswith("http:") and not self.terms(model).is_published
        return is_local or self.is_llama_cpp

    async def probe_slots(self, request: Request) -> None:
        """Asks the server for `slots`. They stay unknown while llama.cpp is loading its model."""
        async with self.lock("slots"):
            if self.slots is not None:
                return
            sending = self.send(
                request, "/props", b"", is_extra=True, is_unversioned=True, method="GET"
            )
            status, data = await _read_extra(sending, _SLOTS_TIMEOUT_S)
            if status != 503 or not self.is_llama_cpp:
                self.slots = min(_SLOTS_MAX, as_count(_small_object(data).get("total_slots")))

    async def count_tokens(self, request: Request, path: str, body: bytes) -> int | None:
        """Calls a token-count endpoint; returns None if it is missing or fails."""
        if path in self._missing_paths:
            return None
        sending = self.send(request, path, body, is_extra=True)
        status, data = await _read_extra(sending, _COUNT_TIMEOUT_S)
        # A 404 may only mean that this request names an unknown model or file.
        is_absent = status in {404, 405, 501} and not re.search(
            rb"model|_id|\bid\b|file", data[:_ERROR_BYTES_MAX]
        )
        if is_absent and len(self._missing_paths) < _MODELS_MAX:
            self._missing_paths.add(path)
        found = _small_object(data) if status == 200 else {}
        return as_count(next((found[key] for key in _COUNT_KEYS if key in found), 0)) or None


async def _read_extra(sending: Awaitable[Response], timeout_s: float) -> tuple[int, bytes]:
    """Returns the status and the body for a request of the gateway's own; 0 if it fails."""
    try:
        async with asyncio.timeout(timeout_s):
            with closing(await sending) as response:
                return response.status, await read_response(response)
    except ProviderError, TimeoutError, Refusal:
        return 0, b""


def _small_object(data: bytes) -> Json:
    return {} if is_large(data) else as_object(decode(data))


def provider_at(address: str) -> str:
    """Returns the listed provider that has a base URL; empty for any other.

    >>> provider_at("https://eu.openrouter.ai:443/api"), provider_at("https://api.minimax.ai")
    ('openrouter', '')
    """
    labels = (urlsplit(address).hostname or "").split(".")
    return _DOMAINS.get(".".join(labels[-2:]), "")
