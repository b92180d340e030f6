"""Decides which AWS credentials a command keeps when the gateway could route Amazon Bedrock.

Programs use the same credentials for other services, and routing restricts what they can do.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.engine.core.spending_limits import has_daily_limit
from maxwell.gateway.shared.aws_settings import (
    ACCESS_KEY,
    PACKED_VARIABLE,
    SIGNING_VARIABLES,
    TOKEN_VARIABLE,
)
from maxwell.gateway.shared.environment import configured_providers
from maxwell.gateway.shared.providers import BEDROCK

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from maxwell.config import ProcessConfig
    from maxwell.market.ledger import Ledger

UNROUTED_TOKEN_WARNING: Final = (
    f"model calls made with {TOKEN_VARIABLE} are not counted; the gateway routes Amazon Bedrock "
    "only under a limit such as --spend-max"
)


def unrouted_credentials(
    config: ProcessConfig, ledger: Ledger, environ: Mapping[str, str]
) -> dict[str, str]:
    """Returns the credentials to hide from the gateway because no limit covers model calls."""
    if (
        config.has_lifetime_limit
        or config.limits_cost
        or config.discounts
        or config.account in ledger.grants
        or has_daily_limit(ledger, config)
        or PACKED_VARIABLE in environ
        or BEDROCK not in configured_providers(environ)
    ):
        return {}
    return {name: environ[name] for name in (TOKEN_VARIABLE, *SIGNING_VARIABLES) if name in environ}


def with_passed_keys(
    changed: Mapping[str, str], original: Mapping[str, str], passed: Collection[str]
) -> Mapping[str, str]:
    """Replaces a sandbox's placeholders with the AWS keys among its `passed` variables."""
    keys = {
        name: original[name] for name in SIGNING_VARIABLES if name in passed if name in original
    }
    if ACCESS_KEY not in keys:
        return changed
    return {name: changed[name] for name in changed if name not in SIGNING_VARIABLES} | keys
