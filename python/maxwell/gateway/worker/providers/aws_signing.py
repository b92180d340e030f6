"""Signs requests to Amazon Bedrock. A client's signature covers the gateway's URL, not AWS's."""

from __future__ import annotations

import asyncio
import re
from importlib import import_module
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.aws_settings import (
    REGION,
    has_botocore,
    mantle_address,
    regional_address,
)
from maxwell.gateway.shared.environment import KEY_PREFIX, SKIP_VARIABLE
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.providers import MANTLE_ADDRESSES
from maxwell.util.install_hints import extra_command

if TYPE_CHECKING:
    from collections.abc import Mapping

    from multidict import CIMultiDict

    from maxwell.gateway.shared.billing_ipc import Provider

_SCOPE: Final = re.compile(rf"Credential=(?P<key>[^/\s]+)/\d+/(?P<region>{REGION.pattern})/")
_SIGNATURE_HEADERS: Final = ("X-Amz-Content-SHA256", "X-Amz-Date", "X-Amz-Security-Token")


def destination(provider: Provider, headers: Mapping[str, str]) -> tuple[str, str]:
    """Returns the base URL and region for a client's request.

    Raises:
        Refusal: botocore is missing, or the client signed as another identity.
    """
    if provider.signing_keys and not has_botocore():
        raise Refusal("key", f"signing Bedrock requests needs: {extra_command('bedrock')}")
    region = provider.region
    if scope := _SCOPE.search(headers.get("Authorization", "")):
        region, key = scope["region"], scope["key"]
        if provider.signing_keys and not (
            key == provider.signing_keys[0] or key.startswith(KEY_PREFIX)
        ):
            raise Refusal(
                "key",
                "the request is signed with other AWS credentials than AWS_ACCESS_KEY_ID, so "
                f"Maxwell's gateway cannot sign it; use those, or set {SKIP_VARIABLE}=bedrock to "
                "leave Bedrock calls uncounted",
            )
    is_default = provider.address == regional_address(provider.region)
    return regional_address(region) if is_default else provider.address, region


def endpoint(provider: Provider, headers: Mapping[str, str], path: str) -> tuple[str, str, str]:
    """Returns the URL for a client's request, and the region and service to sign it for."""
    address, region = destination(provider, headers)
    if path.startswith("/v1/"):
        return _mantle_root(provider, address, region) + path, region, "bedrock-mantle"
    prefix = next(filter(path.startswith, MANTLE_ADDRESSES.values()), "")
    custom = provider.mantle.get(prefix, "")
    # OpenAI's client reads one variable for both hosts.
    is_runtime = (
        not prefix or "bedrock-runtime" in custom or "/bedrock/" in headers.get("Authorization", "")
    )
    base = custom or (address if is_runtime else mantle_address(region)) + prefix
    return base + path.removeprefix(prefix), region, "bedrock" if is_runtime else "bedrock-mantle"


def _mantle_root(provider: Provider, address: str, region: str) -> str:
    """Returns the URL above Mantle's `/v1`, which serves other models than its `/openai/v1`."""
    for prefix, custom in provider.mantle.items():
        if "bedrock-runtime" not in custom:
            return custom.removesuffix(prefix).removesuffix("/v1")
    return mantle_address(region) if "bedrock-runtime" in address else address


def placeholder_credentials(key: str) -> dict[str, str]:
    """Returns a gateway key in the format of a container's credentials; see `token_substitute`."""
    fields = dict.fromkeys(("AccessKeyId", "SecretAccessKey", "Token"), key)
    return fields | {"Expiration": "2100-01-01T00:00:00Z"}


async def authorize(
    provider: Provider,
    region: str,
    service: str,
    method: str,
    url: str,
    headers: CIMultiDict[str],
    data: bytes,
) -> None:
    """Replaces the client's signature in `headers`, unless they already have a bearer token."""
    for name in _SIGNATURE_HEADERS:
        headers.popall(name, None)
    is_token = headers.get("Authorization", "").startswith("Bearer ")
    if is_token or not provider.signing_keys:
        return
    signed = {k.lower(): v for k, v in headers.items() if k.lower().startswith("x-amz")}

    def sign() -> dict[str, str]:
        auth, awsrequest, credentials = (
            import_module(f"botocore.{name}") for name in ("auth", "awsrequest", "credentials")
        )
        request = awsrequest.AWSRequest(method, url, signed, data)
        identity = credentials.Credentials(*provider.signing_keys)
        auth.SigV4Auth(identity, service, region).add_auth(request)
        return dict(request.headers.items())

    # Importing botocore and hashing a large body would block the event loop.
    headers.update(await asyncio.to_thread(sign))
