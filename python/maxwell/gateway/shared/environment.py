"""Reads provider settings from the environment and builds variables that use the gateway.

Every command imports this module at start-up, so it must not import the server.

A provider is routed if it has a key or a custom URL, and is not skipped. `providers` reads the real
settings for the gateway, `without_replaced` removes them from a job's environment, and `variables`
adds the gateway's instead. Only a provider that `_needs_real_key` leaves its key with the job.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError
from maxwell.gateway.shared.aws_settings import (
    ACCESS_KEY,
    PACKED_VARIABLE,
    REGION_VARIABLES,
    SIGNING_VARIABLES,
    address_variable,
    bedrock_settings,
    mantle_address,
    region_of,
    regional_address,
    token_substitute,
)
from maxwell.gateway.shared.blocked_endpoints import BLOCKED_PATH
from maxwell.gateway.shared.providers import (
    ANTHROPIC,
    AZURE,
    BEDROCK,
    GEMINI,
    MANTLE_ADDRESSES,
    OLLAMA_PORT,
    OPENAI,
    PROVIDERS,
    SERVERS_SEGMENT,
    SERVERS_VARIABLE,
    TABLE_VARIABLES,
    ProviderSpec,
    known_providers,
    listed_names,
    provider_spec,
    server_variables,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from maxwell.gateway.shared.billing_ipc import Provider

GATEWAY_VARIABLE: Final = "MAXWELL_GATEWAY"
"""Environment variable that holds the gateway's URL."""
SKIP_VARIABLE: Final = "MAXWELL_GATEWAY_SKIP"
"""Comma-separated providers whose variables are left unchanged, or `AGENTS`."""
AGENTS: Final = ("aider", "opencode", "qwen")
"""The programs that `SKIP_VARIABLE` can allow to use their own settings under a dollar limit."""
CANCEL_VARIABLE: Final = "MAXWELL_GATEWAY_CANCEL"
"""Comma-separated providers whose custom URL stops billing a stream that is cancelled."""
TOOL_SEARCH_VARIABLE: Final = "ENABLE_TOOL_SEARCH"
"""Unless this is set, older versions of Claude Code turn their tool search off at a gateway."""
_CLAUDE_CLOUD_SWITCHES: Final = tuple(
    f"CLAUDE_CODE_USE_{cloud}" for cloud in ("BEDROCK", "FOUNDRY", "MANTLE", "VERTEX")
)
KEY_PREFIX: Final = "sk-maxwell-"
_JOB_DIGITS: Final = 16
_SDK_SETTING: Final = re.compile(
    r"(OPENAI|ANTHROPIC)_(?:\w+_)?"
    r"(?:KEY|TOKEN|SECRET|URL|BASE|ENDPOINT|HEADERS|PROFILE|FILE|DIR)"
)
"""Matches SDK credentials and settings that could bypass the gateway, but not `OPENAI_LOG`."""
_PLATFORM_ADDRESS: Final = re.compile(
    r"ANTHROPIC_(?:AWS|BEDROCK(?:_MANTLE)?|FOUNDRY|GOOGLE_CLOUD|VERTEX)_BASE_URL"
)
_OTHER_PLATFORMS: Final = {
    ANTHROPIC: re.compile(
        r"(?:ANTHROPIC|CLAUDE_CODE_USE)_(?:AWS|BEDROCK|FOUNDRY|GOOGLE_CLOUD|MANTLE|VERTEX)"
    ),
    OPENAI: re.compile(r"AZURE_OPENAI_ENDPOINT"),
}
"""Matches the settings of other platforms whose clients also send a provider's custom headers."""
_ROUTING_VARIABLES: Final = TABLE_VARIABLES | {ACCESS_KEY, PACKED_VARIABLE, SERVERS_VARIABLE}
_VERTEX_SWITCHES: Final = ("GOOGLE_GENAI_USE_VERTEXAI", "GOOGLE_GENAI_USE_ENTERPRISE")
_PROXIES: Final = ("http_proxy", "https_proxy", "all_proxy")
_HEADER: Final = r"([A-Za-z0-9!#$%&'*+.^_`|~-]+)[ \t]*:[ \t]*([\t\x20-\x7e\x80-\xff]*)"


def providers(environ: Mapping[str, str]) -> dict[str, Provider]:
    """Returns the address and credentials of each provider.

    Raises:
        ConfigError: MX1050 for an invalid URL, key or provider name.
    """
    from maxwell.gateway.shared.billing_ipc import Provider

    known = known_providers(environ)
    if invalid := listed_names(environ, SERVERS_VARIABLE) - known.keys():
        raise ConfigError(
            f"{SERVERS_VARIABLE} cannot name a server {min(invalid)[:80]!r}",
            code="MX1050",
            hint="use a letter and up to 39 letters, digits or underscores, and not the prefix of "
            "Maxwell's or a built-in provider's variables",
        )
    if unknown := _skipped(environ) - {*known, *AGENTS}:
        raise ConfigError(
            f"{SKIP_VARIABLE} names an unknown provider: {min(unknown)[:80]!r}",
            code="MX1050",
            hint=f"use one of: {', '.join([*known, *AGENTS])}",
        )
    routed = _routed(environ)
    return {
        name: _provider(name, environ) if name in routed else Provider(spec.address, {}, False)
        for name, spec in known.items()
    }


def is_set_up(environ: Mapping[str, str]) -> bool:
    """Returns whether the caller has configured a provider that the gateway routes."""
    return bool(_routed(environ))


def configured_providers(environ: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(_routed(environ))


def is_provider_variable(name: str) -> bool:
    """Returns whether a variable holds a provider's key, or says where to send it."""
    return name in _ROUTING_VARIABLES or _SDK_SETTING.fullmatch(name) is not None


def is_skipped(provider: str, environ: Mapping[str, str]) -> bool:
    return provider in _skipped(environ)


def vertex_switches(environ: Mapping[str, str]) -> list[str]:
    """Returns the variables that are set to send the calls of Google's SDK to Vertex AI."""
    return [name for name in _VERTEX_SWITCHES if environ.get(name, "").lower() in {"1", "true"}]


def without_replaced(environ: Mapping[str, str]) -> dict[str, str]:
    """Removes only the keys, addresses and headers that the gateway replaces."""
    routed = _routed(environ)
    removed = {
        variable
        for spec in routed.values()
        if not _needs_real_key(spec, environ)
        for variable in spec.variables
    }
    for provider in _OTHER_PLATFORMS.keys() & routed.keys():
        headers = _headers_variable(provider)
        if headers in environ and not any(map(_OTHER_PLATFORMS[provider].match, environ)):
            removed.add(headers)
    removed.add(PACKED_VARIABLE)
    return {name: value for name, value in environ.items() if name not in removed}


def without_keys(environ: Mapping[str, str]) -> dict[str, str]:
    """Like `without_replaced`, but also removes the SDKs' other credentials.

    This is for a program that must not call a model itself.
    """
    skipped = _skipped(environ)
    settings = filter(None, map(_SDK_SETTING.fullmatch, environ))
    removed = {
        match[0]
        for match in settings
        if match[1].lower() not in skipped and not _PLATFORM_ADDRESS.fullmatch(match[0])
    }
    return {name: value for name, value in without_replaced(environ).items() if name not in removed}


def with_providers(environ: Mapping[str, str], source: Mapping[str, str]) -> dict[str, str]:
    """Replaces the provider settings in `environ` with those in `source`.

    Every API key that this function adds is later removed by `without_replaced`, so the workload
    never sees those keys. The settings of platforms that the gateway does not route stay unchanged.
    """
    result = without_replaced(environ)
    visible = without_replaced(source)  # In the end, the rest of `source` is what gets copied.
    for provider, spec in _routed(source).items():
        if provider in _OTHER_PLATFORMS:
            result.pop(_headers_variable(provider), None)
            visible.pop(_headers_variable(provider), None)
        for variable in spec.variables:
            result.pop(variable, None)
        keys = {name: source[name] for name in _nonempty(spec.credentials, source)}
        result |= keys
        if _needs_real_key(spec, source) and any(environ.get(name) != keys[name] for name in keys):
            # With an explicit base URL, the gateway replaces the key and the job never gets it.
            variable, suffix = next(iter(spec.addresses.items()))
            result[variable] = spec.address + suffix
    for switch in (SKIP_VARIABLE, CANCEL_VARIABLE, SERVERS_VARIABLE, *_VERTEX_SWITCHES):
        result.pop(switch, None)
        visible.pop(switch, None)
    result |= {name: value for name, value in source.items() if name not in visible}
    if BEDROCK in _routed(source):
        settings = bedrock_settings(source)
        result[PACKED_VARIABLE] = json.dumps(settings)
        if not _nonempty(REGION_VARIABLES, result):
            result |= {name: settings[name] for name in _nonempty(REGION_VARIABLES, settings)}
    return result


def with_explicit_addresses(environ: Mapping[str, str]) -> dict[str, str]:
    """Sets the default base URL of each provider whose real key a program would otherwise keep."""
    result = dict(environ)
    for spec in _routed(environ).values():
        if _needs_real_key(spec, environ):
            variable, suffix = next(iter(spec.addresses.items()))
            result[variable] = spec.address + suffix
    return result


def new_key(prefix: str = "") -> str:
    """Returns a gateway key in a format that official clients accept.

    The key is a new job's, or belongs to the job that has the given `job_prefix`.
    """
    import secrets

    return (prefix or KEY_PREFIX + secrets.token_hex(_JOB_DIGITS // 2)) + secrets.token_hex(16)


def job_prefix(key: str) -> str:
    """Returns the part that a job's key shares with the keys of its sub-budgets."""
    return key[: len(KEY_PREFIX) + _JOB_DIGITS]


def gateway_key(environ: Mapping[str, str]) -> str:
    """Returns the gateway key in an environment built by `variables`, or an empty string."""
    address = environ.get(GATEWAY_VARIABLE)
    prefix = f"{address}/"
    names = TABLE_VARIABLES | server_variables(environ)
    for name in sorted(names.intersection(environ) if address else ()):
        key = environ[name].removeprefix(prefix).partition("/")[0]
        if key.startswith(KEY_PREFIX) and not _is_blocked(environ[name]):
            return key
    return ""


def key_variables(key: str, environ: Mapping[str, str], names: Iterable[str]) -> dict[str, str]:
    """Returns variables that set all credentials of the named providers to `key`, for a sandbox."""
    found: dict[str, str] = {}
    for name in names:
        if name == BEDROCK:
            signing = (*SIGNING_VARIABLES[:2], *_nonempty(SIGNING_VARIABLES, environ))
            found |= dict.fromkeys(signing, key)
        else:
            found |= _substitute_keys(key, environ, provider_spec(name))
    return found


def _substitute_keys(key: str, environ: Mapping[str, str], spec: ProviderSpec) -> dict[str, str]:
    found = dict.fromkeys(_nonempty(spec.credentials, environ), key)
    if not spec.key_optional and not _nonempty(spec.keys, environ):
        found[spec.keys[0]] = key
    return found


def variables(
    port: int,
    key: str,
    environ: Mapping[str, str],
    names: Collection[str] = tuple(PROVIDERS),
) -> dict[str, str]:
    """Returns the variables that point clients at the gateway.

    Args:
        environ: the caller's variables.
        names: the configured providers. Programs often choose a provider by which key is set.
    """
    address = f"http://127.0.0.1:{port}"
    found = {GATEWAY_VARIABLE: address}
    for name in names:
        spec = provider_spec(name)
        needs_real_key = _needs_real_key(spec, environ)
        if name == BEDROCK:
            found |= token_substitute(environ, f"{address}/{key}/{name}")
        elif not needs_real_key:
            found |= _substitute_keys(key, environ, spec)
        # Clients that will not send the gateway key in a header get it as part of the URL.
        base = f"{address}/{key}" if needs_real_key or spec.key_optional else address
        if name not in PROVIDERS:
            base += f"/{SERVERS_SEGMENT}"
        for variable, suffix in spec.addresses.items():
            path = _azure_path(environ.get(variable, "")) if name == AZURE else suffix
            found[variable] = f"{base}/{name}{spec.mount}{path}"
    if servers := {*names, *listed_names(environ, SERVERS_VARIABLE)} - PROVIDERS.keys():
        found[SERVERS_VARIABLE] = ",".join(sorted(servers))
    if ANTHROPIC in names and _has_default_tool_search(environ):
        found[TOOL_SEARCH_VARIABLE] = "true"
    return found | proxy_exemption(environ)


def _has_default_tool_search(environ: Mapping[str, str]) -> bool:
    """Returns whether only the gateway's URL would make Claude Code turn its tool search off."""
    if _nonempty([TOOL_SEARCH_VARIABLE], environ):
        return False
    switches = (environ.get(name, "").strip().lower() for name in _CLAUDE_CLOUD_SWITCHES)
    if not {"1", "true", "yes", "on"}.isdisjoint(switches):
        return False
    spec = PROVIDERS[ANTHROPIC]
    urls = [environ[name].strip() for name in _nonempty(spec.addresses, environ)]
    return not urls or f"{urls[0]}/".startswith(f"{spec.address}/")


def proxy_exemption(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that keep clients from sending loopback requests to a proxy."""
    if not any(environ.get(name) or environ.get(name.upper()) for name in _PROXIES):
        return {}
    known = environ.get("no_proxy") or environ.get("NO_PROXY") or ""
    hosts = [host.strip() for host in known.split(",") if host.strip()]
    # For many clients, an asterisk means all hosts only if it is the whole value.
    exempt = "*" if known.strip() == "*" else ",".join([*hosts, "127.0.0.1"])
    return {"NO_PROXY": exempt, "no_proxy": exempt}


def _nonempty(names: Iterable[str], environ: Mapping[str, str]) -> list[str]:
    return [name for name in names if environ.get(name, "").strip()]


def _skipped(environ: Mapping[str, str]) -> set[str]:
    skipped = listed_names(environ, SKIP_VARIABLE)
    if vertex_switches(environ):
        skipped.add(GEMINI)  # google-genai sends the key to Vertex AI, which is not routed
    return skipped


def _routed(environ: Mapping[str, str]) -> dict[str, ProviderSpec]:
    """Returns the providers that are named, or have a custom address or a key."""
    if _ROUTING_VARIABLES.isdisjoint(environ):
        return {}
    skipped = _skipped(environ)
    return {
        name: spec
        for name, spec in known_providers(environ).items()
        if name not in skipped
        if name not in PROVIDERS
        or (bedrock_settings(environ) if name == BEDROCK else _is_configured(spec, environ))
    }


def _is_configured(spec: ProviderSpec, environ: Mapping[str, str]) -> bool:
    if environ.keys().isdisjoint(spec.variables):  # Each job asks this about every provider.
        return False
    if any(_is_blocked(environ.get(variable, "")) for variable in spec.addresses):
        return False
    return bool(spec.address and _nonempty(spec.credentials, environ)) or any(
        environ[variable].strip().rstrip("/") != spec.address + spec.addresses[variable]
        for variable in _nonempty(spec.addresses, environ)
    )


def _is_blocked(url: str) -> bool:
    """Returns whether a base URL is one at which an enclosing job's gateway refuses all calls."""
    return BLOCKED_PATH in url


def _needs_real_key(spec: ProviderSpec, environ: Mapping[str, str]) -> bool:
    """Returns whether the program must keep the provider's API key instead of a gateway key.

    A program with a hard-coded base URL calls the provider directly, which rejects a gateway key.
    """
    return spec.url_in_code and not _nonempty(spec.addresses, environ)


def _provider(name: str, environ: Mapping[str, str]) -> Provider:
    from maxwell.gateway.shared.billing_ipc import Provider

    if name == BEDROCK:
        return _bedrock_provider(bedrock_settings(environ))
    spec = provider_spec(name)
    headers = _headers(name, environ)
    configured = _nonempty(spec.addresses, environ)
    if not (configured or spec.address):
        raise ConfigError(
            f"{SERVERS_VARIABLE} names {name}, but {next(iter(spec.addresses))} is not set",
            code="MX1050",
            hint="set it to the server's URL, such as http://localhost:8000/v1",
        )
    if not configured:
        return Provider(spec.address, headers, ready=True)
    variable = configured[0]
    url, suffix = environ[variable].strip().rstrip("/"), spec.addresses[variable]
    if name == AZURE:
        url = url.removesuffix(_azure_path(url))
    if variable == "OLLAMA_HOST" and "://" not in url:
        url = _ollama_url(url)
    path = _url_path(variable, url, f"{spec.address or 'https://example.com'}{suffix}")
    replaced = suffix if path and not url.endswith(suffix) else ""
    return Provider(url.removesuffix(suffix), headers, ready=True, replaced_prefix=replaced)


def _bedrock_provider(settings: Mapping[str, str]) -> Provider:
    from maxwell.gateway.shared.billing_ipc import Provider

    region = region_of(settings) or "us-east-1"
    url = regional_address(region)
    if variable := address_variable(settings):
        example, url = url, settings[variable].rstrip("/")
        _url_path(variable, url, example)
    names = SIGNING_VARIABLES if ACCESS_KEY in settings else ()
    keys = tuple(_key(name, settings) for name in names)
    mantle: dict[str, str] = {}
    for variable in _nonempty(MANTLE_ADDRESSES, settings):
        path = MANTLE_ADDRESSES[variable]
        mantle[path] = settings[variable].rstrip("/")
        _url_path(variable, mantle[path], mantle_address(region) + path)
    headers = _headers(BEDROCK, settings)
    return Provider(url, headers, ready=True, signing_keys=keys, region=region, mantle=mantle)


def _url_path(variable: str, url: str, example: str) -> str:
    match = re.fullmatch(r"https?://[^\s/?#@]+(/[^\s?#]*)?", url)
    if match is None:
        raise ConfigError(
            f"{variable} is not an address: {url[:80]!r}",
            code="MX1050",
            hint=f"use a URL such as {example}",
        )
    return match[1] or ""


def _azure_path(url: str) -> str:
    """Returns the `/openai...` or `/v1` suffix of an Azure URL, or an empty string.

    Clients use this suffix to choose which API variant to call.
    """
    match = re.search(r"(?<!/)/(?:openai(?:[/?].*)?|v1)$", url.strip().rstrip("/"))
    return match[0] if match else ""


def _ollama_url(value: str) -> str:
    """Expands `[HOST][:PORT][/PATH]` as Ollama's clients do."""
    host, slash, path = value.partition("/")
    if host.count(":") > 1 and not host.startswith("["):
        host = f"[{host}]"
    port = "" if re.search(r":\d+$", host) else f":{OLLAMA_PORT}"
    return f"http://{'127.0.0.1' * host.startswith(':')}{host}{port}{slash}{path}"


def _headers_variable(provider: str) -> str:
    return f"{provider.upper()}_CUSTOM_HEADERS"


def _headers(name: str, environ: Mapping[str, str]) -> dict[str, str]:
    spec = provider_spec(name)
    lines = environ.get(_headers_variable(name), "").splitlines()
    headers = {m[1]: m[2] for line in lines if (m := re.fullmatch(_HEADER, line.strip()))}
    sources = dict(spec.headers)
    for variable in _nonempty(spec.credentials, environ)[:1]:
        sources[variable] = spec.key_header if variable in spec.keys else "Authorization"
    for variable in _nonempty(sources, environ):
        header, value = sources[variable], _key(variable, environ)
        headers[header] = f"Bearer {value}" if header == "Authorization" else value
    return headers


def _key(variable: str, environ: Mapping[str, str]) -> str:
    value = environ.get(variable, "").strip()
    if not (value.isascii() and value.isprintable()):
        raise ConfigError(
            f"{variable} is not a key: it has characters that HTTP cannot carry",
            code="MX1050",
            hint="set the key again, without quotes or line breaks",
        )
    return value
