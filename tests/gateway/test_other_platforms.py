"""A routed key leaves alone the settings that the gateway does not replace, and names them."""

import re
from pathlib import Path

import anthropic
import openai
import pytest

from maxwell.client import process_routing
from maxwell.gateway.engine.bypass.bypass_detection import bypass_warnings
from maxwell.gateway.shared.environment import (
    new_key,
    providers,
    variables,
    with_providers,
    without_keys,
    without_replaced,
)
from maxwell.gateway.shared.providers import TABLE_VARIABLES
from support.gateway.harness import NO_AUTHORITIES

ROUTED = dict.fromkeys(("OPENAI_API_KEY", "ANTHROPIC_API_KEY", "GEMINI_API_KEY"), "routed")
HEADERS = {"ANTHROPIC_CUSTOM_HEADERS": "X-Team: red"}
VERTEX = {"ANTHROPIC_VERTEX_BASE_URL": "https://models.test/v1"}
SECRETS = dict.fromkeys(
    ("ANTHROPIC_FOUNDRY_API_KEY", "ANTHROPIC_AWS_API_KEY", "OPENAI_WEBHOOK_SECRET"), "s3cret"
)


@pytest.mark.slow
def test_no_variable_of_the_sdks_is_removed_without_a_replacement():
    from google import genai

    name = re.compile(r"""["']((?:ANTHROPIC|AZURE|GEMINI|GOOGLE|OPENAI)_[A-Z_]+)["']""")
    roots = (Path(sdk.__file__).parent for sdk in (anthropic, openai, genai))
    paths = (path for root in roots for path in root.rglob("*.py"))
    names = {found for path in paths for found in name.findall(path.read_text())} - TABLE_VARIABLES
    assert names >= {*SECRETS, *VERTEX, *HEADERS, "GOOGLE_VERTEX_BASE_URL"}
    for setting in names:
        is_replaced = setting.endswith("_CUSTOM_HEADERS")
        assert (setting in without_replaced(ROUTED | {setting: "set"})) != is_replaced, setting


@pytest.mark.parametrize("key", ROUTED)
def test_clients_of_skipped_platforms_keep_their_settings(monkeypatch, key):
    environ = {key: "routed", "ANTHROPIC_FOUNDRY_RESOURCE": "mine"} | VERTEX | HEADERS | SECRETS
    environ["MAXWELL_GATEWAY_SKIP"] = "anthropic"
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    substitutes = variables(1, new_key(), environ, ["openai"])
    http = anthropic.DefaultHttpxClient(verify=NO_AUTHORITIES)
    with process_routing.routed(substitutes), http:
        vertex = anthropic.AnthropicVertex(region="global", project_id="mine", http_client=http)
        foundry = anthropic.AnthropicFoundry(http_client=http)
        with openai.OpenAI(http_client=openai.DefaultHttpxClient(verify=NO_AUTHORITIES)) as client:
            assert client.webhook_secret == "s3cret"
    assert (vertex.base_url.host, vertex.default_headers["X-Team"]) == ("models.test", "red")
    assert foundry.api_key == "s3cret"


def test_gateway_takes_over_the_headers_that_no_other_platform_needs():
    assert without_replaced(ROUTED | HEADERS) == {}
    assert providers(ROUTED | HEADERS)["anthropic"].headers["X-Team"] == "red"
    assert without_replaced({"OPENAI_API_KEY": "routed"} | HEADERS) == HEADERS


def test_confined_program_gets_addresses_but_no_credentials():
    assert without_keys(ROUTED | HEADERS | VERTEX | SECRETS) == VERTEX


def test_job_gets_only_the_routed_settings_of_another_environment():
    source = ROUTED | HEADERS | SECRETS | {"ANTHROPIC_VERTEX_BASE_URL": "https://other.test"}
    job = with_providers(VERTEX | {"OPENAI_CUSTOM_HEADERS": "X-Own: 1"}, source)
    assert job == VERTEX | ROUTED | HEADERS


@pytest.mark.parametrize(
    ("environ", "platform"),
    [
        (VERTEX, "Vertex AI"),
        ({"GOOGLE_GENAI_USE_ENTERPRISE": "true"}, "Vertex AI"),
        ({"CLAUDE_CODE_USE_VERTEX": "1"}, "Vertex AI"),
        ({"ANTHROPIC_FOUNDRY_API_KEY": "s3cret"}, "Microsoft Foundry"),
        ({"ANTHROPIC_AWS_API_KEY": "s3cret"}, "Claude Platform on AWS"),
        ({"ANTHROPIC_GOOGLE_CLOUD_PROJECT": "mine"}, "Claude Platform on Google Cloud"),
        ({"CLAUDE_CODE_USE_VERTEX": "0"}, None),
        ({"OPENAI_WEBHOOK_SECRET": "s3cret"}, None),
    ],
)
def test_uncounted_platform_is_named_once(tmp_path, environ, platform):
    warnings = bypass_warnings(without_replaced(environ), tmp_path, [])
    start = f"calls to {platform} ({min(environ)}) bypass the gateway and are not counted"
    assert [text.startswith(start) for text in warnings] == [True] * bool(platform)
