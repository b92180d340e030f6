"""Reads the settings for Amazon Bedrock from the environment.

Only credentials that the variables themselves hold are used. Profiles, credential processes and
metadata services are never consulted, so a job's environment cannot make a node run a program or
use its instance role.
"""

from __future__ import annotations

import re
from functools import cache
from importlib.util import find_spec
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.gateway.shared.providers import BEDROCK, MANTLE_ADDRESSES, PROVIDERS

if TYPE_CHECKING:
    from collections.abc import Mapping

PACKED_VARIABLE: Final = "MAXWELL_BEDROCK_CREDENTIALS"
"""Holds settings that are meant for the gateway alone, such as a node's for its tenants.

A program keeps the usual AWS variables, so they cannot carry credentials that it must not see.
"""
ACCESS_KEY: Final = "AWS_ACCESS_KEY_ID"
SIGNING_VARIABLES: Final = (ACCESS_KEY, "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
REGION_VARIABLES: Final = ("AWS_REGION", "AWS_DEFAULT_REGION", "AWS_REGION_NAME")
REGION: Final = re.compile(r"(?:[a-z]{2}|eusc)(?:-[a-z]{2,12}){1,2}-[0-9]{1,2}")
"""Matches a region's name, which becomes part of the host that receives the credentials."""
CREDENTIALS_PATH: Final = "/credentials"
_CONTAINER_VARIABLES: Final = (
    "AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
)  # fmt: skip
TOKEN_VARIABLE: Final = PROVIDERS[BEDROCK].keys[0]
_ADDRESSES: Final = (*PROVIDERS[BEDROCK].addresses, "AWS_ENDPOINT_URL")
_SETTINGS: Final = (TOKEN_VARIABLE, *SIGNING_VARIABLES, *REGION_VARIABLES, *_ADDRESSES)
_FIXED_ENDPOINT_SWITCHES: Final = (
    "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "AWS_USE_DUALSTACK_ENDPOINT", "AWS_USE_FIPS_ENDPOINT",
)  # fmt: skip
"""With one of these, AWS's clients ignore or reject the gateway's URL."""


def bedrock_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that the gateway calls Bedrock with; empty if it cannot route it."""
    if PACKED_VARIABLE in environ:
        try:
            return msgspec.json.decode(environ[PACKED_VARIABLE], type=dict[str, str])
        except msgspec.DecodeError, UnicodeError:
            return {}
    if any(environ.get(name, "").lower() == "true" for name in _FIXED_ENDPOINT_SWITCHES):
        return {}
    found = {name: value for name in _SETTINGS if (value := environ.get(name, "").strip())}
    if TOKEN_VARIABLE in found:
        return {name: value for name, value in found.items() if name not in SIGNING_VARIABLES}
    has_keys = all(name in found for name in SIGNING_VARIABLES[:2])
    return found if has_keys and has_botocore() else {}


@cache
def has_botocore() -> bool:
    """Returns whether `botocore`, from the `bedrock` extra, is installed."""
    return find_spec("botocore") is not None


def token_substitute(environ: Mapping[str, str], url: str) -> dict[str, str]:
    """Returns the variable that stands in for a bearer token, given the gateway's Bedrock URL.

    boto3 sends a token only over HTTPS, so the program gets none and signs its requests instead.
    If it has no keys or profile, AWS's clients ask the gateway for placeholder credentials.
    """
    has_own = any(
        value and not value.endswith(BEDROCK + CREDENTIALS_PATH)
        for value in map(environ.get, _CONTAINER_VARIABLES)
    )
    if has_own or TOKEN_VARIABLE not in bedrock_settings(environ):
        return {}
    return {_CONTAINER_VARIABLES[0]: url + CREDENTIALS_PATH}


def region_of(settings: Mapping[str, str]) -> str:
    """Returns the default region, or an empty string."""
    return next(filter(REGION.fullmatch, (settings.get(name, "") for name in REGION_VARIABLES)), "")


def address_variable(settings: Mapping[str, str]) -> str:
    """Returns the variable that holds a custom URL for `bedrock-runtime`, or an empty string."""
    custom = settings.keys() - MANTLE_ADDRESSES
    return next((name for name in _ADDRESSES if name in custom), "")


def regional_address(region: str) -> str:
    """Returns Bedrock's URL in a region."""
    domain = {"cn": "com.cn", "eusc": "eu"}.get(region.partition("-")[0], "com")
    return f"https://bedrock-runtime.{region}.amazonaws.{domain}"


def mantle_address(region: str) -> str:
    """Returns Bedrock Mantle's URL in a region."""
    return f"https://bedrock-mantle.{region}.api.aws"
