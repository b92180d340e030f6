"""Decides which model providers a job needs its node to have."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.gateway.shared.environment import configured_providers
from maxwell.gateway.shared.providers import BEDROCK, provider_spec

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.cluster.core.state_schema import NodeRow
    from maxwell.config import ProcessConfig


def required_providers(
    config: ProcessConfig, submitter: NodeRow, members: Iterable[NodeRow], *, has_daily_limit: bool
) -> tuple[str, ...]:
    """Returns the providers whose keys a command takes from its node.

    Only a dollar limit or a price shows that a command calls models, and nothing shows which
    provider it uses. It therefore needs all that the node of its submitter has.
    """
    is_limited = config.limits_cost or config.total_spend_max_microusd is not None
    calls_models = is_limited or has_daily_limit or config.fallback_price_microusd is not None
    if not calls_models or config.env_only or config.model_servers:
        return ()
    env = dict(config.env)
    own = configured_providers(env)
    if any(_has_key(name, env) for name in own):
        return ()
    if own:  # It only has their addresses.
        return tuple(name for name in own if name in submitter.providers)
    if submitter.providers or not is_limited:
        return submitter.providers
    # It cannot start on a node without a provider.
    return min((node.providers for node in members if node.providers), key=len, default=())


def _has_key(provider: str, env: dict[str, str]) -> bool:
    spec = provider_spec(provider)
    return provider == BEDROCK or spec.key_optional or any(map(env.get, spec.credentials))
