"""The API process keeps its token private and can be restarted. Runs without an engine."""

from __future__ import annotations

import os
import signal
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from maxwell.client.sync import connect_sync
from maxwell.config import ProcessConfig
from maxwell.node.api_process_supervisor import STALL_TIMEOUT_S, ApiProcess
from maxwell.node.rpc import channel
from maxwell.node.rpc.messages import ListProcesses, ProcessList, RpcResponse, SubmitResult
from maxwell.records.api.state_dir import StateDirectory, read_connection_info
from support.clock import FakeClock
from support.program import await_true


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[StateDirectory]:
    folder = StateDirectory(tmp_path / "node")
    yield folder
    folder.close()


def test_token_is_not_in_any_command_line(folder: StateDirectory) -> None:
    child = ApiProcess(folder, 0)
    try:
        url = child.announce_ready()
        info = read_connection_info(folder.path)
        assert info is not None
        assert url is not None
        assert url.endswith(info.token)
        assert info.pid == os.getpid()  # The engine's PID, so that signalling it stops the daemon.
        assert not [line for line in command_lines() if info.token.encode() in line]
    finally:
        child.close()


def test_restarted_api_process_ignores_stale_responses(folder: StateDirectory) -> None:
    child = ApiProcess(folder, None)
    try:
        child.announce_ready()
        old = send_list_request(child, folder)
        os.kill(api_process_pid(folder), signal.SIGKILL)
        await_true(
            "the exit is detected", lambda: child.channel.read() == [] and child.needs_restart
        )
        child.restart()
        with connect_sync(folder.path) as node, ThreadPoolExecutor(1) as executor:
            listing = executor.submit(node.processes)
            new = next_request_id(child)
            child.channel.put(RpcResponse(old, SubmitResult(["not for this one"])))
            child.channel.put(RpcResponse(new, ProcessList([])))
            child.channel.release()
            child.flush()
            assert listing.result() == []
    finally:
        child.close()


def test_stalled_api_process_is_restarted_with_a_reason(
    folder: StateDirectory, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(channel, "CONGESTED_BYTES", 0)
    now_s = 0
    child = ApiProcess(folder, None, clock=FakeClock(lambda: now_s * 10**9))
    try:
        os.kill(api_process_pid(folder), signal.SIGSTOP)
        child.channel.put(bytes(16 << 20), force=True)
        child.flush()
        for step_s, is_due in ((STALL_TIMEOUT_S - 1, False), (1, True)):
            now_s += step_s
            child.flush()
            assert child.needs_restart == is_due
    finally:
        child.restart()
        child.close()
    assert "nothing was read" in caplog.text
    assert "restarting the API process" in caplog.text


def test_unused_uploads_are_swept(folder: StateDirectory) -> None:
    child = ApiProcess(folder, None)
    try:
        needed, other = (f"{number:064x}" for number in range(2))
        for digest in (needed, other):
            home = child.uploads.directory / digest
            home.mkdir(parents=True)
            (home / "data").write_bytes(b"x")
            os.utime(home, (0, 0))
        module = str(child.uploads.directory / needed / "data")
        child.sweep_uploads([ProcessConfig(name="a", account="a", module=module)])
        await_true(
            "the unused upload is deleted", lambda: os.listdir(child.uploads.directory) == [needed]
        )
        child.sweep_uploads(iter(lambda: pytest.fail("no sweep is due yet"), None))
    finally:
        child.close()


def send_list_request(child: ApiProcess, folder: StateDirectory) -> int:
    """Requests the process list, disconnects, and returns the RPC request ID."""
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(folder.socket))
        client.sendall(b"GET /v1/processes HTTP/1.1\r\nHost: node\r\n\r\n")
        return next_request_id(child)


def next_request_id(child: ApiProcess) -> int:
    """Waits for a process list request, skipping the API process's own polling."""
    found: list[int] = []

    def look() -> list[int]:
        child.flush()
        found.extend(
            q.number for q in child.channel.read() if isinstance(q.operation, ListProcesses)
        )
        return found

    await_true("a request arrives", look)
    return found[0]


def api_process_pid(folder: StateDirectory) -> int:
    """Returns the PID of a state directory's API process."""
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            line = path.read_bytes()
            if b"maxwell.cli.api_server_main" in line and str(folder.logs).encode() in line:
                return int(path.parent.name)
    raise AssertionError("no child")


def command_lines() -> Iterator[bytes]:
    """Yields the world-readable command line of every process."""
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):  # The process has exited.
            yield path.read_bytes()
