"""A `ScriptedProvider` behind a gateway."""

from contextlib import contextmanager

from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.shared.providers import PROVIDERS
from support.gateway.harness import GatewayHarness, ThreadGateway
from support.scripted import ScriptedProvider

KEY = "sk-the-operators-own-key"


@contextmanager
def scripted(microusd=None, *, is_confined=False, object_owner=None, azure_path="", **options):
    """Yields a server that stands for every provider, and a gateway in front of it."""
    with ScriptedProvider() as provider:
        environ = {"MAXWELL_TARIFF": "/nonexistent"}
        for spec in PROVIDERS.values():
            environ[spec.keys[0]] = KEY
            environ[next(iter(spec.addresses))] = provider.url + spec.mount
        environ["AWS_BEDROCK_BASE_URL"] = f"{provider.url}/mantle/openai/v1"
        environ["ANTHROPIC_BEDROCK_MANTLE_BASE_URL"] = f"{provider.url}/mantle/anthropic"
        environ["AZURE_OPENAI_ENDPOINT"] += azure_path
        gateway = ThreadGateway(Purse(None, microusd), has_socket=is_confined, **options)
        gateway.object_owner = object_owner
        run = GatewayHarness(gateway, environ)
        try:
            yield provider, run
        finally:
            run.close()
