"""The model endpoints whose calls the gateway refuses, because it could not count them.

Under a dollar limit, their clients' variables hold `GATEWAY/KEY/PROVIDER/blocked/NAME`.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from maxwell.gateway.shared.providers import ANTHROPIC, BEDROCK, GEMINI, PROVIDERS
from maxwell.records.uncounted_calls import BLOCKED_CALL

BLOCKED_PATH: Final = "/blocked/"


class Endpoint(NamedTuple):
    """A way to a model that the gateway does not route."""

    provider: str
    """The provider whose clients call it, and whose name in `MAXWELL_GATEWAY_SKIP` opens it."""
    addresses: tuple[str, ...]
    """The variables that hold its base URL."""
    problem: str


def _without_key(provider: str) -> Endpoint:
    spec = PROVIDERS[provider]
    needed = spec.keys[0] if spec.address else f"{spec.keys[0]} and {next(iter(spec.addresses))}"
    unusable = "a saved login, or a key in a .env file or another variable"
    if provider == ANTHROPIC:
        unusable = f"ANTHROPIC_PROFILE, workload identity federation, {unusable}"
    problem = f"pass {needed} with --env or --env-file; the gateway cannot use {unusable}"
    if provider == BEDROCK:
        problem = (
            f"Amazon Bedrock needs {needed.partition(' ')[0]}, or AWS_ACCESS_KEY_ID and the "
            "`bedrock` extra; the gateway cannot use an AWS profile or role"
        )
    return Endpoint(provider, tuple(spec.addresses), problem)


def _platform(title: str, provider: str, *addresses: str) -> Endpoint:
    return Endpoint(provider, addresses, f"the gateway does not route {title}")


ENDPOINTS: Final = {name: _without_key(name) for name in PROVIDERS} | {
    "vertex": _platform("Vertex AI", GEMINI, "GOOGLE_VERTEX_BASE_URL", "VERTEXAI_API_BASE"),
    "code-assist": _platform("Gemini CLI's saved login", GEMINI, "CODE_ASSIST_ENDPOINT"),
    "claude-vertex": _platform("Vertex AI", ANTHROPIC, "ANTHROPIC_VERTEX_BASE_URL"),
    "claude-foundry": _platform("Microsoft Foundry", ANTHROPIC, "ANTHROPIC_FOUNDRY_BASE_URL"),
    "claude-aws": _platform("Claude Platform on AWS", ANTHROPIC, "ANTHROPIC_AWS_BASE_URL"),
    "claude-google": _platform(
        "Claude Platform on Google Cloud", ANTHROPIC, "ANTHROPIC_GOOGLE_CLOUD_BASE_URL"
    ),
}


def blocked_variables(name: str, address: str, key: str) -> dict[str, str]:
    """Returns the variables that send an endpoint's calls to the gateway at `address`."""
    endpoint = ENDPOINTS[name]
    url = f"{address}/{key}/{endpoint.provider}{BLOCKED_PATH}{name}"
    return dict.fromkeys(endpoint.addresses, url)


def blocked_message(path: str) -> str:
    """Returns why a request is refused, given its path below the provider; empty if it is not."""
    if not path.startswith(BLOCKED_PATH):
        return ""
    endpoint = ENDPOINTS.get(path.removeprefix(BLOCKED_PATH).partition("/")[0])
    if endpoint is None:
        return ""
    return (
        f"{BLOCKED_CALL}: {endpoint.problem}. "
        f"MAXWELL_GATEWAY_SKIP={endpoint.provider} allows such calls, uncounted"
    )
