"""A replay tells servers apart by their base URLs, and a copy shows only the public ones."""

import pytest

from maxwell.gateway.shared.environment import providers
from maxwell.gateway.shared.server_identity import public_identity, server_identity


def identity(url):
    return server_identity(providers({"OPENAI_API_KEY": "k", "OPENAI_BASE_URL": url})["openai"])


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ("", "https://api.openai.com/v1/", True),
        ("http://127.0.0.1:8000/v1", "http://localhost:8000/v1", True),
        ("http://127.0.0.1:40001/v1", "http://127.0.0.1:50002/v1", True),
        ("", "http://127.0.0.1:40001/v1", False),
        ("", "https://openrouter.ai/api/v1", False),
        ("http://localhost:8000/v1", "http://localhost:8001/v1", False),
        ("http://gpu.test:40001/v1", "http://gpu.test:50002/v1", False),
        ("https://proxy.test/base/v1", "https://proxy.test/tuned/v1", False),
    ],
)
def test_servers_differ_by_address_except_in_a_temporary_port(one, other, is_same):
    assert (identity(one) == identity(other)) == is_same


def test_only_public_identities_are_published():
    bedrock = providers({"AWS_BEARER_TOKEN_BEDROCK": "k", "AWS_REGION": "eu-west-1"})["bedrock"]
    unrecorded = ""
    for known in (identity(""), server_identity(bedrock), unrecorded):
        assert public_identity(known) == known
    for url in ("http://10.0.0.7:8000/v1", "http://localhost:8000/v1", "https://llm.test/v1"):
        assert public_identity(identity(url)) == "withheld"
