"""The unit's `ExecStopPost` lasts for as long as a worker of its own service."""

import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from maxwell.gateway.engine.supervision.gateway_process import GatewayProcess
from maxwell.node import last_replies
from maxwell.util.clock import SYSTEM_CLOCK
from support.program import await_true

pytestmark = [pytest.mark.slow, pytest.mark.no_fork_server]


class CountingClock:
    """Advances a second in each sleep, and then calls `on_sleep`."""

    def __init__(self, on_sleep):
        self.now_s, self._on_sleep = 0, on_sleep

    def monotonic_s(self):
        return self.now_s

    def sleep(self, _):
        self.now_s += 1
        self._on_sleep(self.now_s)


@pytest.fixture
def gateway(monkeypatch):
    """A real worker and another process, both of the service that this test stands for."""
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    monkeypatch.setenv("INVOCATION_ID", uuid.uuid4().hex)
    process = GatewayProcess(SYSTEM_CLOCK)
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as job:
        try:
            process.listen()
            process.launch()
            await_true("it has started", Path(f"/proc/{process.pid}/environ").read_bytes)
            yield process
        finally:
            process.close()
            job.kill()


def waited_s(monkeypatch, on_sleep=lambda _: None):
    clock = CountingClock(on_sleep)
    monkeypatch.setattr(last_replies, "SYSTEM_CLOCK", clock)
    last_replies.main()
    return clock.now_s


def test_wait_ends_with_the_worker(gateway, monkeypatch):
    assert waited_s(monkeypatch, lambda now_s: now_s == 3 and gateway.close()) == 3


@pytest.mark.usefixtures("gateway")
def test_wait_is_bounded(monkeypatch):
    assert waited_s(monkeypatch) == last_replies.WAIT_S_MAX


@pytest.mark.usefixtures("gateway")
def test_worker_of_another_service_is_ignored(monkeypatch):
    monkeypatch.setenv("INVOCATION_ID", uuid.uuid4().hex)
    assert waited_s(monkeypatch) == 0
