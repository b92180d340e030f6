"""Fetches the variables that spend a grant, and adapts them to this machine."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Final

from maxwell.errors import NodeError
from maxwell.gateway.shared import environment
from maxwell.gateway.shared.aws_settings import REGION_VARIABLES, SIGNING_VARIABLES
from maxwell.gateway.shared.providers import provider_spec
from maxwell.records.api.models import GrantEnv

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from maxwell.client.sync import SyncNode

_NAME: Final = re.compile(
    r"MAXWELL_GATEWAY|[A-Z][A-Z0-9_]*_(API_KEY|API_BASE|BASE_URL)|AWS_((DEFAULT_)?REGION"
    r"|SECRET_ACCESS_KEY|SESSION_TOKEN|CONTAINER_CREDENTIALS_FULL_URI)"
)
_ORIGIN: Final = re.compile(r"^https://[^/]+(?=/gateway\b)")
_AWS_SOURCES: Final = ("AWS_ACCESS_KEY", "AWS_PROFILE", "AWS_CONTAINER_", "AWS_WEB_IDENTITY")
PLAIN_VALUE: Final = re.compile(r"[\w*@%+=:,./\[\]-]*", re.ASCII)
"""Matches text that needs no quotes in a shell assignment or an environment file."""


def fetch_env(
    holder: SyncNode,
    options: Mapping[str, str | None],
    warn: Callable[[str], object],
    bundle: Path | None = None,
) -> GrantEnv:
    """Returns the variables for the grant of `holder`, with the `options` of `grant_env`.

    The node may be someone else's, so it cannot set variables such as `PATH`.
    """
    address = holder.address
    reply = holder.grant_env(address.grant, **options)
    found = dict(reply.variables)
    for name, value in found.items():
        is_known = environment.is_provider_variable(name) or _NAME.fullmatch(name)
        if not (is_known and name.isascii() and PLAIN_VALUE.fullmatch(value)):
            raise NodeError(
                f"{address} sent an unexpected name or value for the variable {name[:80]!a}",
                hint="use the same version of Maxwell as the node",
            )
    if address.is_remote:  # A proxy may have changed the Host header.
        found = {name: _ORIGIN.sub(lambda _: address.url, value) for name, value in found.items()}
    if bundle is None:  # Otherwise the variables may be for another machine.
        found = _with_own_settings(found)
    if not address.is_remote:
        found |= environment.proxy_exemption(os.environ)
    elif address.fingerprint:
        from maxwell.client.ca_bundle import bundle_variables

        found |= bundle_variables(address, bundle, warn)
    return GrantEnv(variables=found, name=reply.name)


def key_in(variables: Mapping[str, str]) -> str:
    """Returns the grant's key, which is a value or part of a URL."""
    match = re.search(r"[ /](sk-[\w-]{64,})", " ".join(["", *variables.values()]))
    return match[1] if match else ""


def _with_own_settings(variables: Mapping[str, str]) -> dict[str, str]:
    """Keeps this process's provider keys from the node, and its other settings intact."""
    found, kept = dict(variables), list[str]()
    for provider in environment.configured_providers(variables):
        spec = provider_spec(provider)
        found |= dict.fromkeys(filter(os.environ.get, spec.credentials), key_in(variables))
        if environment.is_skipped(provider, os.environ):  # Names in `kept` are not overridden.
            kept += spec.variables
    # S3 and other services need the real AWS credentials. Bedrock's URL contains the grant's key.
    has_aws = any(name.startswith(_AWS_SOURCES) for name in os.environ)
    if has_aws or os.path.isdir(os.path.expanduser("~/.aws")):
        kept += [*SIGNING_VARIABLES, "AWS_CONTAINER_CREDENTIALS_FULL_URI"]
    kept += filter(os.environ.get, REGION_VARIABLES)
    return {name: value for name, value in found.items() if name not in kept}


def missing_providers(variables: Mapping[str, str]) -> str:
    """Names the providers that this process is set up for, but that `variables` do not route."""
    own = environment.configured_providers(os.environ)
    return ", ".join(n for n in own if variables.keys().isdisjoint(provider_spec(n).addresses))
