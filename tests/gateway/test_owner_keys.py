"""On a sandbox's socket, its job's key stands for the sandbox's own."""

import httpx2
import pytest

from maxwell.gateway.worker.serving.http_helpers import KEY_HEADERS
from support.gateway.constant_calls import CHAT_MICROUSD
from support.gateway.engine import BODY, CHAT, costs, running
from support.gateway.harness import ThreadProcess
from support.program import HANG_S
from support.scripted.constant_usage import OPENAI_KEY


@pytest.fixture
def engine(provider):
    with running(ThreadProcess(), provider) as started:
        yield started


def owned_sandbox(engine, environ=None):
    job, sandbox = engine.job(environ, has_socket=False), engine.job(environ)
    sandbox.set_owner_keys((job.key,))
    return job, sandbox


def status(engine, sandbox, path, headers=None, method="POST"):
    transport = httpx2.HTTPTransport(uds=str(sandbox.socket_path), verify=False)
    with httpx2.Client(transport=transport, headers=headers, timeout=HANG_S) as client:
        url = f"http://127.0.0.1{path}"
        return engine.run(lambda: client.request(method, url, json=BODY)).status_code


def test_connection_selects_the_bill_wherever_the_key_is(engine, provider):
    job, sandbox = owned_sandbox(engine)
    for header in KEY_HEADERS:
        assert status(engine, sandbox, CHAT, {header: job.key}) == 200
    for path in (f"/{job.key}{CHAT}", f"{CHAT}?key={job.key}"):
        assert status(engine, sandbox, path) == 200
    assert engine.post(job.key).status_code == 200
    assert (costs(job), costs(sandbox)) == ([(1, CHAT_MICROUSD)], [(6, 6 * CHAT_MICROUSD)])
    assert {seen.headers["authorization"] for seen in provider.seen} == {f"Bearer {OPENAI_KEY}"}


def test_only_the_current_owners_key_is_accepted(engine):
    (job, sandbox), later = owned_sandbox(engine), engine.job()
    keys = job.key, later.key, engine.post(job.key, "/parts", {}).json()["OPENAI_API_KEY"], ""
    assert [engine.post(key, through=sandbox).status_code for key in keys] == [200, 401, 401, 401]
    sandbox.set_owner_keys((later.key,))
    assert [engine.post(key, through=sandbox).status_code for key in keys] == [401, 200, 401, 401]


def test_key_opens_only_the_sandboxs_routes(engine, provider):
    job, sandbox = owned_sandbox(engine)
    key, path = {"x-api-key": job.key}, "/openai/v1/files"
    assert status(engine, sandbox, "/parts", key, "DELETE") == 400
    assert status(engine, sandbox, path, key, "GET") >= 400
    assert not provider.seen
    connection = engine.connect()
    connection.request("GET", path, headers=key)
    assert engine.run(connection.getresponse).status == 200


def test_real_key_is_accepted_only_for_a_provider_whose_key_jobs_keep(engine, provider):
    environ = {"XAI_API_KEY": "real", "XAI_API_BASE": provider.environ["OPENAI_BASE_URL"]}
    _, sandbox = owned_sandbox(engine, environ)
    codes = [
        status(engine, sandbox, f"/{name}/v1/models", {"authorization": f"Bearer {key}"}, "GET")
        for name, key in [("xai", "real"), ("xai", "other"), ("openai", OPENAI_KEY)]
    ]
    assert codes == [200, 401, 401]
