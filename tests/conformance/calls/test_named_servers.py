"""A job calls a named OpenAI-compatible server beside OpenAI, without seeing its key."""

import pytest

from support.conformance.deployment import deploy
from support.conformance.job import Job
from support.conformance.key_calls import ask
from support.conformance.marks import also_in_vm, only
from support.conformance.steps import INSPECT, LOAD_DOTENV, chat
from support.model_server import MODEL, model_server
from support.provider import KEYS
from support.runtimes.command.sandbox import skip_without_sandbox

KEY = KEYS["openrouter"]
NAMED = {"MAXWELL_GATEWAY_SERVERS": "lab"}


@pytest.fixture
def lab(provider):
    return {"LAB_BASE_URL": f"{provider.url}/api/v1", "LAB_API_KEY": KEY}


@pytest.mark.parametrize("confine", [False, True])
@also_in_vm
def test_named_server_is_billed_beside_openai(mode, lab, confine):
    steps, files = [INSPECT, chat(), chat(service="lab")], {}
    if confine:
        skip_without_sandbox()
        steps.insert(0, LOAD_DOTENV)
        files[".env"] = "".join(f"{name}={value}\n" for name, value in lab.items())
    job = Job(steps, environ=NAMED | lab, files=files, confine=confine, spend_max="1USD")
    result = mode.run(job).verify("finished")
    assert result.statuses == [200, 200]
    assert {model["provider"] for model in result.record["models"]} == {"openai", "lab"}
    assert KEY not in str(result.run.events("inspect"))


@only("node", "cluster")
def test_job_uses_the_server_of_its_node(private_mode, lab):
    skip_without_sandbox()
    job = Job([INSPECT, chat(service="lab")], services=(), confine=True, spend_max="1USD")
    result = private_mode(environ=NAMED | lab).run(job).verify("finished")
    assert result.statuses == [200]
    assert KEY not in str(result.run.events("inspect"))


def test_named_server_is_metered(mode):
    with model_server() as server:
        job = Job(
            [chat("0.1", model=MODEL, service="lab")],
            environ=NAMED | {"LAB_API_BASE": server.environ["OPENAI_BASE_URL"]},
            model_servers=(f"localhost:{server.port}",),
            spend_max="1USD",
        )
        result = mode.run(job)
    assert result.statuses == [200], result.summary
    assert "any GPU energy of the model server" in mode.why(result.run)


@only("node")
def test_own_list_adds_to_that_of_the_node(private_mode, lab):
    skip_without_sandbox()
    own = {"MAXWELL_GATEWAY_SERVERS": "own", "OWN_BASE_URL": lab["LAB_BASE_URL"]}
    job = Job([INSPECT, chat(service="lab")], environ=own, confine=True, spend_max="1USD")
    result = private_mode(environ=NAMED | lab).run(job).verify("finished")
    assert KEY not in str(result.run.events("inspect"))


def test_grant_key_reaches_the_server_of_the_node(lab, provider, tmp_path):
    with deploy("node", tmp_path, environ=NAMED | lab) as nodes:
        token = nodes.home.request("grant", "new", "--spend-max", "1USD").strip()
        lines = nodes.home.request("grant", "env", token).replace("LAB_", "OPENAI_")
        assert ask(environ=dict(line.split("=", 1) for line in lines.splitlines())) == 200
    assert KEY not in lines
    assert len(provider.invoice.lines) == 1
