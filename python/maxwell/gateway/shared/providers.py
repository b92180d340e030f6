"""The providers that the gateway routes, and the environment variables their clients read."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from collections.abc import Mapping

OPENAI: Final = "openai"
ANTHROPIC: Final = "anthropic"
AZURE: Final = "azure"
BEDROCK: Final = "bedrock"
GEMINI: Final = "gemini"
OLLAMA: Final = "ollama"
OPENROUTER: Final = "openrouter"
OLLAMA_PORT: Final = 11434

SERVERS_VARIABLE: Final = "MAXWELL_GATEWAY_SERVERS"
"""Comma-separated names of further OpenAI-compatible servers."""
SERVERS_SEGMENT: Final = "servers"
"""Precedes such a server's name in the gateway's URL."""
_SERVER_NAME: Final = re.compile(r"(?!maxwell$)[a-z][a-z0-9_]{0,39}")
MANTLE_ADDRESSES: Final = {
    "ANTHROPIC_BEDROCK_MANTLE_BASE_URL": "/anthropic",
    "AWS_BEDROCK_BASE_URL": "/openai/v1",
}
"""The variables and paths of Bedrock's second host, which serves Anthropic's and OpenAI's APIs."""

NAME_LENGTH_MAX: Final = 200
"""The longest model name that is looked up or billed."""


class ProviderSpec(msgspec.Struct, frozen=True):
    """How to reach a provider, and how to redirect its clients to the gateway.

    Attributes:
        address: the default base URL; empty if the user has to set one.
        keys: variables that hold an API key, in order of precedence.
        addresses: variables that hold a base URL, in order of precedence, each mapped to the path
            suffix that clients expect after `address`.
        protocols: the families of endpoints that the provider serves.
        key_header: the request header for an API key.
        other_key_header: a part of the paths at which the provider imitates another one, and the
            header for the key there.
        tokens: variables that hold a bearer token, used when no API key is set.
        headers: variables that hold further request headers, as (variable, header).
        mount: the path after the provider's name in the gateway's URL.
        price_id: the provider's name in `genai-prices`, if it differs.
        url_in_code: common clients hard-code the base URL, so replacing the key would break them.
        key_optional: clients may send no key, or a credential that they obtain themselves.
        max_tokens_only: chat completions ignore or reject `max_completion_tokens`.
    """

    address: str
    keys: tuple[str, ...]
    addresses: dict[str, str]
    protocols: tuple[str, ...] = (OPENAI, ANTHROPIC)
    key_header: str = "Authorization"
    other_key_header: tuple[str, str] | None = None
    tokens: tuple[str, ...] = ()
    headers: tuple[tuple[str, str], ...] = ()
    mount: str = ""
    price_id: str = ""
    url_in_code: bool = False
    key_optional: bool = False
    max_tokens_only: bool = False

    @property
    def credentials(self) -> tuple[str, ...]:
        return self.keys + self.tokens

    @property
    def variables(self) -> tuple[str, ...]:
        return (*self.credentials, *self.addresses)


def _compatible(
    address: str, *prefixes: str, keys: tuple[str, ...] = (), price_id: str = ""
) -> ProviderSpec:
    """Describes an OpenAI-compatible provider with conventionally named variables."""
    return ProviderSpec(
        address,
        keys=(*(f"{prefix}_API_KEY" for prefix in prefixes), *keys),
        addresses={f"{p}_{kind}": "" for p in prefixes for kind in ("API_BASE", "BASE_URL")},
        mount="/v1",
        price_id=price_id,
        url_in_code=True,
        max_tokens_only=True,
    )


PROVIDERS: Final = {
    OPENAI: ProviderSpec(
        "https://api.openai.com/v1",
        keys=("OPENAI_API_KEY",),
        addresses={"OPENAI_BASE_URL": "", "OPENAI_API_BASE": ""},
        headers=(("OPENAI_ORG_ID", "OpenAI-Organization"), ("OPENAI_PROJECT_ID", "OpenAI-Project")),
        mount="/v1",
    ),
    ANTHROPIC: ProviderSpec(
        "https://api.anthropic.com",
        keys=("ANTHROPIC_API_KEY",),
        tokens=("ANTHROPIC_AUTH_TOKEN",),
        addresses={"ANTHROPIC_BASE_URL": "", "ANTHROPIC_API_BASE": "", "ANTHROPIC_API_URL": ""},
        protocols=(ANTHROPIC,),
        key_header="X-Api-Key",
        other_key_header=("/chat/completions", "Authorization"),
    ),
    AZURE: ProviderSpec(
        "",
        keys=("AZURE_OPENAI_API_KEY", "AZURE_API_KEY"),
        tokens=("AZURE_OPENAI_AD_TOKEN", "AZURE_AD_TOKEN"),
        addresses={"AZURE_OPENAI_ENDPOINT": "", "AZURE_API_BASE": ""},
        key_header="api-key",
        other_key_header=("/anthropic/", "X-Api-Key"),
        key_optional=True,
    ),
    GEMINI: ProviderSpec(
        "https://generativelanguage.googleapis.com",
        keys=("GOOGLE_API_KEY", "GEMINI_API_KEY"),
        addresses={"GOOGLE_GEMINI_BASE_URL": "", "GEMINI_API_BASE": "/v1beta"},
        protocols=(GEMINI,),
        key_header="x-goog-api-key",
        other_key_header=("/openai/", "Authorization"),
        price_id="google",
    ),
    BEDROCK: ProviderSpec(
        "",  # It depends on the region; see `aws_settings`.
        keys=("AWS_BEARER_TOKEN_BEDROCK",),
        addresses={
            "AWS_ENDPOINT_URL_BEDROCK_RUNTIME": "",
            "ANTHROPIC_BEDROCK_BASE_URL": "",
            "AWS_BEDROCK_RUNTIME_ENDPOINT": "",
            **MANTLE_ADDRESSES,
        },
        protocols=(BEDROCK,),
        price_id="aws",
        key_optional=True,
    ),
    OLLAMA: ProviderSpec(
        "",
        keys=("OLLAMA_API_KEY",),
        addresses={"OLLAMA_HOST": "", "OLLAMA_API_BASE": "", "OLLAMA_BASE_URL": "/v1"},
        protocols=(OLLAMA, OPENAI, ANTHROPIC),
        key_optional=True,
        max_tokens_only=True,
    ),
    "groq": ProviderSpec(
        "https://api.groq.com",
        keys=("GROQ_API_KEY",),
        addresses={"GROQ_BASE_URL": "", "GROQ_API_BASE": "/openai/v1"},
        url_in_code=True,
    ),
    "cerebras": ProviderSpec(
        "https://api.cerebras.ai",
        keys=("CEREBRAS_API_KEY",),
        addresses={"CEREBRAS_BASE_URL": "", "CEREBRAS_API_BASE": "/v1"},
        url_in_code=True,
    ),
    OPENROUTER: _compatible("https://openrouter.ai/api/v1", "OPENROUTER", keys=("OR_API_KEY",)),
    "deepseek": _compatible("https://api.deepseek.com/v1", "DEEPSEEK"),
    # LiteLLM takes the base URL for Mistral chat only from MISTRAL_AZURE_API_BASE.
    "mistral": _compatible("https://api.mistral.ai/v1", "MISTRAL_AZURE", "MISTRAL"),
    "together": _compatible(
        "https://api.together.xyz/v1", "TOGETHER", "TOGETHER_AI", keys=("TOGETHERAI_API_KEY",)
    ),
    "xai": _compatible("https://api.x.ai/v1", "XAI", price_id="x-ai"),
}
TABLE_VARIABLES: Final = frozenset(name for spec in PROVIDERS.values() for name in spec.variables)


def provider_spec(name: str) -> ProviderSpec:
    """Describes a built-in provider, or a named server with Inspect's and LiteLLM's variables."""
    if name in PROVIDERS:
        return PROVIDERS[name]
    prefix = name.upper()
    addresses = {f"{prefix}_BASE_URL": "", f"{prefix}_API_BASE": ""}
    return ProviderSpec("", (f"{prefix}_API_KEY",), addresses, mount="/v1")


def listed_names(environ: Mapping[str, str], variable: str) -> set[str]:
    """Returns the provider names in a comma-separated variable, in their standard spelling."""
    return set(environ.get(variable, "").lower().replace("-", "_").replace(",", " ").split())


def is_server_name(name: str) -> bool:
    """Returns whether a name is well formed, and shares no variable with a built-in provider."""
    is_valid = _SERVER_NAME.fullmatch(name) is not None
    return is_valid and TABLE_VARIABLES.isdisjoint(provider_spec(name).variables)


def named_servers(environ: Mapping[str, str]) -> dict[str, ProviderSpec]:
    """Returns the servers that `SERVERS_VARIABLE` adds, without those that have an invalid name."""
    names = sorted(listed_names(environ, SERVERS_VARIABLE))
    return {name: provider_spec(name) for name in names if is_server_name(name)}


def known_providers(environ: Mapping[str, str]) -> dict[str, ProviderSpec]:
    return PROVIDERS | named_servers(environ)


def server_variables(environ: Mapping[str, str]) -> frozenset[str]:
    return frozenset(name for spec in named_servers(environ).values() for name in spec.variables)
