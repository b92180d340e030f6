"""A real node that serves model calls for the keys of grants."""

from __future__ import annotations

import os
import signal
import socket
import ssl

import httpx
import pytest

import maxwell
from maxwell.audit.run import audit_folder
from maxwell.gateway.shared.environment import is_provider_variable
from maxwell.records.api.models import NewGrant
from support.market.receipts.reference_auditor import verify_records
from support.node_process import NodeProcess
from support.program import HANG_S, environment
from support.scripted.constant_usage import OPENAI_KEY, ConstantUsage

LIMITED = "gpt-4.1-nano"


def chat(text="hi", **more):
    messages = [{"role": "user", "content": text + " word" * 1_000}]
    return {"model": "gpt-4o-mini", "messages": messages, "max_tokens": 500, **more}


def target(env):
    bearer = {"authorization": f"Bearer {env.variables['OPENAI_API_KEY']}"}
    return {"url": env.variables["OPENAI_BASE_URL"] + "/chat/completions", "headers": bearer}


class Node(NodeProcess):
    def up(self):
        self.start()
        self.await_ready()
        self.owner = maxwell.connect_sync(self.state, grant="")

    def down(self, number=signal.SIGTERM):
        self.owner.close()
        return self.stop(number)

    def grant(self, spend_max="5 USD", **terms):
        return self.owner.make_grant(NewGrant(spend_max=spend_max, **terms)).token

    def status(self, env):
        return [p for p in self.owner.processes(ended=True) if p.name.startswith(env.name)][-1]


@pytest.fixture(scope="module")
def provider():
    with ConstantUsage() as server:
        yield server


@pytest.fixture(scope="module")
def node(tmp_path_factory, provider):
    folder = tmp_path_factory.mktemp("keys")
    (folder / "tariff.toml").write_text(f'["{LIMITED}"]\nconcurrent_calls = 1\n')
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    environ = {name: text for name, text in environment().items() if not is_provider_variable(name)}
    environ |= provider.environ | {"MAXWELL_TARIFF": str(folder / "tariff.toml")}
    node = Node(
        folder / "node",
        "--cells",
        1,
        "--port",
        0,
        "--budget",
        "10 MJ",
        "--http",
        address,
        environ=environ,
    )
    node.url = f"https://{address}"
    node.up()
    yield node
    assert node.down() == 0
    assert audit_folder(node.state).violation is None
    verify_records(node.state / "records")
    assert "Traceback" not in (folder / "node.log").read_text()
    for path in filter(os.path.isfile, folder.rglob("*")):
        assert b"sk-grant-" not in path.read_bytes(), path
        assert OPENAI_KEY.encode() not in path.read_bytes(), path


@pytest.fixture
def http(node):
    context = ssl.create_default_context(cafile=node.state / "tls.crt")
    with httpx.Client(verify=context, timeout=HANG_S, trust_env=False) as client:
        yield client
