"""The host's ends of a VM's streams never block the runner or grow without limit."""

import os
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest

from maxwell.runtimes.command.confine.network import NetworkPolicy
from maxwell.runtimes.command.supervisor_protocol import NETWORK_VARIABLE
from maxwell.runtimes.vm import services
from maxwell.runtimes.vm.endpoints import Connection
from maxwell.runtimes.vm.spec import GuestCommand, Services
from support.program import HANG_S, environment

PROXY_PORT = 3128


def run_python(program, **streams):
    program = f"from maxwell.runtimes.vm.endpoints import *\n{program}"
    argv = [sys.executable, "-c", program]
    return subprocess.run(argv, env=environment(), timeout=HANG_S, check=False, **streams)


@pytest.mark.parametrize("create", [os.pipe, lambda: os.openpty()[::-1]], ids=["pipe", "terminal"])
def test_input_that_another_process_took_does_not_block(create):
    reader, writer = create()
    result = run_python("StandardInput().read(1)", stdin=reader, stderr=subprocess.PIPE)
    assert b"BlockingIOError" in result.stderr
    assert os.get_blocking(reader)
    os.close(reader)
    os.close(writer)


def test_output_reaches_the_master_side_of_a_terminal():
    master, slave = os.openpty()
    run_python("StandardOutput(1).write(bytearray(b'text\\n'))", stdout=master)
    os.write(master, b"end\n")
    assert os.read(slave, 100) == b"text\n"
    os.close(master)
    os.close(slave)


def test_proxy_threads_are_limited_and_receive_no_signals(monkeypatch):
    monkeypatch.setattr(services, "CONNECTIONS_MAX", 2)
    command = GuestCommand(
        argv=(), environ={}, cwd="/", memory_max_bytes=0, proxy_ports=(PROXY_PORT,)
    )
    settings = NetworkPolicy(["a.test"], {}).proxy_settings(0)[1][NETWORK_VARIABLE]
    connector = services.ServiceConnector(command, Services(proxy=settings))
    before = set(threading.enumerate())
    with ExitStack() as stack:
        stack.callback(threading.stack_size, threading.stack_size())
        endpoints = [connector.connect(PROXY_PORT) for _ in range(3)]
        for endpoint in endpoints:
            stack.callback(endpoint.close)
        assert [isinstance(endpoint, Connection) for endpoint in endpoints] == [True, True, False]
        for thread in set(threading.enumerate()) - before:
            status = Path(f"/proc/self/task/{thread.native_id}/status").read_text()
            blocked = int(status.partition("SigBlk:")[2].split()[0], 16)
            assert blocked >> (signal.SIGPWR - 1) & 1
