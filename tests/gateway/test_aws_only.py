"""AWS keys alone do not show that a program calls Amazon Bedrock."""

import pytest

from maxwell.gateway.engine.funds.budget import Purse
from support.gateway.harness import SoleGateway

KEYS = {"AWS_ACCESS_KEY_ID": "AKIAFAKE", "AWS_SECRET_ACCESS_KEY": "fake"}


@pytest.mark.parametrize(
    ("environ", "is_warned"),
    [
        (KEYS, True),
        (KEYS | {"OPENAI_API_KEY": "fake"}, False),
        ({"AWS_BEARER_TOKEN_BEDROCK": "fake"}, False),
    ],
)
def test_dollar_limit_warns_if_aws_keys_are_the_only_credentials(environ, is_warned):
    gateway = SoleGateway(Purse(None, 1))
    try:
        gateway.start(environ | {"MAXWELL_TARIFF": "/nonexistent"})
    finally:
        gateway.close()
    assert ("only Amazon Bedrock calls" in str(gateway.warnings)) == is_warned
