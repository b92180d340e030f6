"""OpenAI-compatible servers that the user names are routed, and their keys are withheld."""

from __future__ import annotations

from contextlib import closing

import httpx2
import pytest

from maxwell.cluster.jobs.vms.directory_filter import VmDirectoryFilter
from maxwell.errors import ConfigError
from maxwell.gateway.engine.bypass.agent_settings import SettingsFile
from maxwell.gateway.engine.bypass.bypass_detection import bypass_warnings, gateway_variables
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.shared.environment import gateway_key, providers, with_providers, without_keys
from maxwell.gateway.shared.tariff_file import read_tariff_file
from maxwell.gateway.worker.pricing.model_rate_lookup import Tariff
from maxwell.runtimes.command.confine.env_secret_masking import mask, mask_settings
from maxwell.runtimes.command.confine.network import NetworkPolicy
from support.gateway.harness import GatewayHarness, ThreadGateway
from support.gateway.program_environment import program_environment
from support.provider import KEYS, serving

SERVERS = "MAXWELL_GATEWAY_SERVERS"
SECRET = "real-key-of-the-lab-server"
LAB = {SERVERS: "My-Lab", "MY_LAB_BASE_URL": "http://real.invalid/v1", "MY_LAB_API_KEY": SECRET}
OTHER = {"FOO_BASE_URL": "http://foo.invalid", "FOO_API_KEY": "foo"}


def dotenv(environ):
    return "".join(f"{name}={value}\n" for name, value in environ.items())


def test_only_named_variables_are_replaced():
    seen = program_environment(LAB | OTHER)
    assert "real" not in str(seen)
    assert seen.items() >= OTHER.items()
    assert seen["MY_LAB_API_BASE"] == seen["MY_LAB_BASE_URL"]
    assert gateway_key(gateway_variables(seen)) == seen["MY_LAB_API_KEY"]
    assert without_keys(LAB | {"MAXWELL_GATEWAY_SKIP": "my-lab"}).items() >= LAB.items()


@pytest.mark.parametrize("name", ["a/b", "1a", "é", "x" * 99, "google", "maxwell"])
def test_unusable_name_is_rejected(name):
    with pytest.raises(ConfigError, match="cannot name a server"):
        providers({SERVERS: name, f"{name.upper()}_BASE_URL": "http://real.invalid"})


def test_server_needs_a_url():
    with pytest.raises(ConfigError, match="LAB_BASE_URL is not set"):
        providers({SERVERS: "lab", "LAB_API_KEY": SECRET})


def test_job_cannot_redirect_or_reveal_the_key_of_its_node():
    job = {SERVERS: "foo", "MY_LAB_BASE_URL": "http://job.invalid", "MY_LAB_API_BASE": "http://j"}
    merged = with_providers(job, LAB | OTHER)
    assert merged == LAB
    assert SECRET not in str(without_keys(merged))
    with pytest.raises(ConfigError, match="is a model provider"):
        NetworkPolicy(["real.invalid:80"], merged)


def test_files_are_masked_or_warned_about(tmp_path):
    seen = program_environment(LAB, confined=True)
    gateway = gateway_variables(seen)
    text = dotenv({"MY_LAB_API_KEY": SECRET, "COPY": f"Bearer:{SECRET}"} | OTHER)
    assert mask(text.encode(), gateway).decode() == text.replace(SECRET, seen["MY_LAB_API_KEY"])
    assert b"real" not in mask_settings(text.encode(), SettingsFile("a.toml"), gateway)
    (tmp_path / ".env").write_text(text)
    assert "sets MY_LAB_API_KEY:" in bypass_warnings(seen, tmp_path, [])[0]


def test_file_that_names_its_own_server_is_masked_between_nodes(tmp_path):
    (project := tmp_path / "project").mkdir()
    (project / ".env").write_text(dotenv(LAB))
    sent = VmDirectoryFilter(project, (), tmp_path / "state", ()).replaced[".env"]
    assert b"real" not in sent
    gateway = gateway_variables(program_environment(LAB, confined=True))
    assert gateway["MY_LAB_BASE_URL"].encode() in mask(sent, gateway)


def test_server_that_only_the_job_names_is_masked_between_nodes(tmp_path):
    (project := tmp_path / "project").mkdir()
    (project / ".env").write_text(dotenv({"MY_LAB_API_KEY": SECRET}))
    sent = VmDirectoryFilter(project, (), tmp_path / "state", (), "my-lab").replaced[".env"]
    assert SECRET.encode() not in sent


def test_each_server_has_its_own_key_price_and_limits(tmp_path):
    tariff = tmp_path / "tariff.toml"
    tariff.write_text(
        '"a/gpt-4o" = { input = "0 USD", output = "1 USD", concurrent_calls = 1 }\n'
        '"b/*" = { input = "0 USD", output = "2 USD" }\n'
    )
    steps = []
    with serving() as a, serving() as b:
        environ = {SERVERS: "a, b", "A_BASE_URL": f"{a.url}/v1", "A_API_KEY": KEYS["openai"]}
        environ |= {"B_API_BASE": f"{b.url}/ollama/v1", "MAXWELL_TARIFF": str(tariff)}
        gateway = ThreadGateway(Purse(None, 10**6), on_step=steps.append)
        with closing(GatewayHarness(gateway, environ)) as run:
            url = run.variables["A_BASE_URL"]
            statuses = [
                httpx2.post(
                    f"{base}/chat/completions",
                    json={"model": "gpt-4o", "messages": [{"role": "user", "content": "hi"}]},
                    headers={"Authorization": f"Bearer {run.variables['B_API_KEY']}"},
                    trust_env=False,
                    timeout=None,
                ).status_code
                for base in (url, run.variables["B_BASE_URL"], url.replace("/a/", "/c/"))
            ]
    assert statuses == [200, 200, 401]
    assert "authorization" not in b.requests[0].headers
    calls = [step.call for step in steps if step.step == "settled"]
    assert [(call.provider, call.used.cost_microusd) for call in calls] == [("a", 100), ("b", 200)]
    terms = Tariff(read_tariff_file(tariff, wanted=True), "").terms
    assert [bool(terms("gpt-4o", name, a.url).limits) for name in "ab"] == [True, False]
