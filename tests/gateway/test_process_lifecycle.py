"""Tests lazy start-up and shutdown of the real gateway process."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import httpx2
import pytest

from maxwell.errors import ConfigError
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.shared.environment import without_keys
from maxwell.util.fdio import wait_readable
from support.gateway.constant_calls import CHAT_MICROUSD, MINI, user_messages
from support.gateway.harness import GatewayHarness, SoleGateway
from support.program import HANG_S, await_true
from support.scripted.constant_usage import OPENAI_KEY, ConstantUsage

BODY = {"model": MINI, "messages": user_messages("?")}


def test_gateway_serves_tcp_and_unix_sockets(provider: ConstantUsage) -> None:
    purse = Purse(None, 500_000)
    gateway = SoleGateway(purse)
    run = GatewayHarness(gateway, provider.environ)
    try:
        headers = {"Authorization": f"Bearer {gateway.key}"}
        transport = httpx2.HTTPTransport(uds=str(gateway.socket_path))
        with httpx2.Client(transport=transport, headers=headers, timeout=HANG_S) as client:
            # Send the request as the forwarder in a sandbox's network namespace would.
            url = f"{run.variables['OPENAI_BASE_URL']}/chat/completions"
            assert client.post(url, json=BODY).status_code == 200
        assert run.http().post("/openai/v1/chat/completions", json=BODY).status_code == 200
        assert gateway.process.cpu_ns > 0
        pid = gateway.process.pid
    finally:
        (bill,) = run.close()
    assert (bill.calls, bill.cost_microusd) == (2, 2 * CHAT_MICROUSD)
    assert gateway.process.cpu_ns > 0
    assert not gateway.socket_path.parent.exists()
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


def test_gateway_starts_on_first_connection() -> None:
    gateway = SoleGateway(Purse(None, 500_000))
    run = GatewayHarness(gateway, {"MAXWELL_TARIFF": "/nonexistent"})
    try:
        assert gateway.process.pid is None
        with run.http() as client:
            response = client.post("/openai/v1/chat/completions", json=BODY)
        assert response.status_code == 401
        assert "OPENAI_API_KEY" in response.json()["error"]["message"]
    finally:
        (bill,) = run.close()
    assert (bill.calls, bill.refused) == (0, 1)


def test_killed_gateway_charges_reservation_and_restarts(
    provider: ConstantUsage,
) -> None:
    purse = Purse(None, 500_000)
    gateway = SoleGateway(purse)
    run = GatewayHarness(gateway, provider.environ)
    try:
        client = run.http()
        assert client.post("/openai/v1/chat/completions", json=BODY).status_code == 200
        held = {
            "model": MINI,
            "messages": user_messages("hold"),
            "max_tokens": 1_000,
            "stream": True,
        }
        provider.abandon_call(gateway, held)
        os.kill(gateway.process.pid, signal.SIGKILL)
        provider.released.set()
        again = run.http().post("/openai/v1/chat/completions", json=BODY)  # A new connection.
        assert again.status_code == 200
    finally:
        (bill,) = run.close()
    assert (bill.calls, bill.reserve_charged) == (3, 1)
    assert "worker process exited" in bill.error
    assert purse.spent.cost_microusd == bill.cost_microusd > 2 * CHAT_MICROUSD + 600


def test_gateway_exits_when_parent_is_killed() -> None:
    program = """if True:
        import sys, time
        from maxwell.gateway.engine.handle import Gateway
        from maxwell.gateway.engine.funds.budget import Purse
        from maxwell.gateway.engine.supervision.gateway_process import GatewayProcess
        gateway = Gateway(GatewayProcess(), Purse(None, 1))
        gateway.start({"OPENAI_API_KEY": "k"})
        gateway.process.launch()
        print(gateway.process.pid, gateway.socket_path, flush=True)
        time.sleep(60)
    """
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        pid, path = parent.stdout.readline().decode().split()
        parent.send_signal(signal.SIGKILL)
    await_true(
        "the gateway has exited and removed its socket",
        lambda: not os.path.exists(f"/proc/{pid}/exe") and not os.path.exists(path),
    )


@pytest.mark.no_fork_server
def test_close_does_not_wait_for_gateway_startup() -> None:
    gateway = SoleGateway(Purse(None, 1))
    gateway.start({"OPENAI_API_KEY": "k", "MAXWELL_TARIFF": "/nonexistent"})
    gateway.process.launch()
    assert not wait_readable(gateway.process, timeout_s=0)
    process = gateway.process.workers.serving[0]._process
    assert gateway.close() == []
    # The gateway was killed before it finished starting.
    assert process.returncode == -signal.SIGKILL


def test_spawn_failure_refuses_connections(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "executable", "/nonexistent/python")
    gateway = SoleGateway(Purse(None, 1))
    run = GatewayHarness(gateway, {"OPENAI_API_KEY": "k", "MAXWELL_TARIFF": "/nonexistent"})
    try:
        with pytest.raises(httpx2.TransportError):
            run.http().get("/openai/v1/models")
        with pytest.raises(httpx2.ConnectError):
            run.http().get("/openai/v1/models")
    finally:
        assert run.close() == []
    assert isinstance(gateway.failure, FileNotFoundError)


def test_provider_keys_are_not_inherited() -> None:
    environ = {
        "PATH": "/bin",
        "OPENAI_API_KEY": OPENAI_KEY,
        "OPENAI_LOG": "info",
        "OPENAI_ORG_ID": "org",
        "ANTHROPIC_AUTH_TOKEN": "t",
        "ANTHROPIC_MODEL": "m",
        "ANTHROPIC_CUSTOM_HEADERS": "x: y",
        "https_proxy": "http://proxy:1",
        "NO_PROXY": "example.com",
    }
    kept = without_keys(environ)
    assert set(environ) - set(kept) == {
        "OPENAI_API_KEY", "ANTHROPIC_AUTH_TOKEN", "ANTHROPIC_CUSTOM_HEADERS"
    }  # fmt: skip
    gateway = SoleGateway(Purse(None, 1))
    try:
        variables = gateway.start(environ | {"MAXWELL_TARIFF": "/nonexistent"})
    finally:
        gateway.close()
    assert OPENAI_KEY not in variables.values()
    assert variables["NO_PROXY"] == variables["no_proxy"] == "example.com,127.0.0.1"


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("OPENAI_BASE_URL", "localhost:11434"),
        ("ANTHROPIC_BASE_URL", "https://user@host/"),
        ("OPENAI_API_KEY", "sk-\u201cquoted\u201d"),
    ],
)
def test_invalid_environment_variable_is_rejected_before_start(name: str, value: str) -> None:
    gateway = SoleGateway(Purse(None, 1))
    with pytest.raises(ConfigError, match=name) as caught:
        gateway.start({name: value, "MAXWELL_TARIFF": "/nonexistent"})
    assert caught.value.code == "MX1050"
    assert gateway.close() == []
