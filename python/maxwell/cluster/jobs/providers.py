"""Decides which model providers a job needs its node to have, and finds their addresses."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, cast
from urllib.parse import urlsplit

from maxwell.cluster.core.state_schema import Endpoint
from maxwell.errors import ConfigError
from maxwell.gateway.shared.environment import configured_providers, providers
from maxwell.gateway.shared.providers import BEDROCK, provider_spec

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from maxwell.cluster.core.state_schema import NodeRow
    from maxwell.config import ProcessConfig
    from maxwell.records.api.models import Submission


def required_providers(
    config: ProcessConfig, submitter: NodeRow, members: Iterable[NodeRow], *, has_daily_limit: bool
) -> tuple[str, ...]:
    """Returns the providers whose keys a command takes from its node.

    Only a dollar limit, a discount or a price shows that a command calls models, and nothing shows
    which provider it uses. It therefore needs all that the node of its submitter has.
    """
    is_limited = config.limits_cost or config.total_spend_max_microusd is not None
    needs_key = is_limited or bool(config.discounts)
    calls_models = needs_key or has_daily_limit or config.fallback_price_microusd is not None
    if not calls_models or config.env_only or config.model_servers:
        return ()
    env = dict(config.env)
    own = configured_providers(env)
    if any(_has_key(name, env) for name in own):
        return ()
    if own:  # The job sets their addresses, but has no key for them.
        return tuple(name for name in own if name in submitter.providers)
    if submitter.providers or not needs_key:
        return submitter.providers
    # It needs some key, and its submitter has none, so ask for the smallest set that a node has.
    return min((node.providers for node in members if node.providers), key=len, default=())


def origin_of(provider: str, environ: Mapping[str, str]) -> str:
    """Returns a provider's URL without its credentials, path and query; empty if it has none."""
    try:
        found = providers(environ).get(provider)
    except ConfigError:
        return ""
    if found is None or not found.ready:
        return ""
    parts = urlsplit(found.address)
    host = parts.netloc.rpartition("@")[2]
    return f"{parts.scheme}://{host}" if host and host.isprintable() else ""


def endpoint_of(provider: str, work: Submission) -> Endpoint | None:
    """Returns where a job on this node sends its calls to a provider, if that is known."""
    process = work.process or {}
    env = cast("dict[str, object]", process.get("env", {}))
    environ = {} if process.get("env_only") else dict(os.environ)
    environ.update((name, str(value)) for name, value in env.items())
    origin = origin_of(provider, environ)
    if not origin:
        return None
    return Endpoint(provider, "" if origin == origin_of(provider, os.environ) else origin)


def _has_key(provider: str, env: dict[str, str]) -> bool:
    spec = provider_spec(provider)
    return provider == BEDROCK or spec.key_optional or any(map(env.get, spec.credentials))
