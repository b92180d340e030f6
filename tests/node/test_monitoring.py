"""Tests a real daemon's systemd notifications, Prometheus metrics and usage history."""

from __future__ import annotations

import signal
import socket
from contextlib import suppress
from pathlib import Path

import pytest

from maxwell.client.sync import connect_sync
from maxwell.records.api.daily_usage import read_daily_usage
from maxwell.records.api.state_dir import DATABASE_FILE, read_connection_info
from support.node.metrics import read_metrics
from support.program import HANG_S, await_true, started, state_of

pytestmark = pytest.mark.native


def test_daemon_reports_to_systemd_and_prometheus(tmp_path: Path) -> None:
    folder = tmp_path / "node"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        manager.settimeout(HANG_S)
        environ = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "9000000"}
        options = ("--state", str(folder), "--no-web-ui", "--cells", "1", "--power", "30W")
        with started("up", *options, cwd=tmp_path, env=environ) as node:
            assert manager.recv(4096).startswith(b"EXTEND_TIMEOUT_USEC=600000000\n")
            while b"READY=1" not in manager.recv(4096):
                pass
            with connect_sync(folder) as client:
                done = client.submit("samples:hello.wasm", funds="1 J").wait()
                command = client.submit(["sh", "-c", "echo $NOTIFY_SOCKET"], funds="1 J")
                assert list(command.logs()) == [""]
                command.wait()
            metrics = read_metrics(folder)
            assert metrics["maxwell_ended_processes_total", "finished"] == 2
            assert metrics["maxwell_account_energy_joules_total", "default"] > 0
            assert metrics["maxwell_store_commit_seconds_count", ""] > 0
            message = manager.recv(4096)
            while not message.startswith(b"WATCHDOG=1\nSTATUS="):
                message = manager.recv(4096)
            node.send_signal(signal.SIGTERM)
            while b"STOPPING=1" not in manager.recv(4096):
                pass
            assert node.wait(HANG_S) == 0
    (day,) = read_daily_usage(folder / DATABASE_FILE)
    assert (day.account, day.ended) == ("default", 2)
    assert day.energy_uj > done.energy_uj


def _leave_room_for_one_message(manager: socket.socket) -> None:
    with suppress(BlockingIOError):
        while True:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.sendto(b"filler", socket.MSG_DONTWAIT, manager.getsockname())
    manager.recv(4096)


def test_watchdog_abort_prints_traceback(tmp_path: Path) -> None:
    """The watchdog's SIGABRT makes a hung daemon print where it hangs.

    The daemon blocks on its second notification, `READY=1`. One that still ran could be starting a
    thread, at which Python's fault handler gives up.
    """
    options = ("up", "--state", str(tmp_path / "node"), "--no-web-ui", "--cells", "1")
    environ = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "9000000"}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(environ["NOTIFY_SOCKET"])
        _leave_room_for_one_message(manager)
        with started(*options, cwd=tmp_path, env=environ) as node:
            await_true(
                "the daemon hangs",
                lambda: read_connection_info(tmp_path / "node") and state_of(node.pid) == "S",
                while_runs=node,
            )
            node.send_signal(signal.SIGABRT)
            assert node.wait(HANG_S) == -signal.SIGABRT
    assert "maxwell/node/main_loop.py" in (tmp_path / "stderr").read_text()


@pytest.mark.slow
def test_usage_matches_ledger_after_crash(tmp_path: Path) -> None:
    """Daily usage matches the ledger's burned credits, although they are stored separately."""
    folder = tmp_path / "node"
    options = ("up", "--state", str(folder), "--no-web-ui", "--cells", "1", "--power", "30W")
    used: list[int] = []
    for _ in range(3):
        with started(*options, cwd=tmp_path) as node, connect_sync(folder) as client:
            await_true("the daemon is ready", lambda: read_connection_info(folder), while_runs=node)
            assert client.info().burned_credits == energy_of(folder)
            spinner = client.submit("samples:spin.wasm", funds="20 J")
            await_true("the process has used energy", lambda: spinner.info().energy_uj > 300_000)  # noqa: B023
            client.submit("samples:hello.wasm", funds="1 J").wait()
            used.append(energy_of(folder))
        (folder / "node.json").unlink()  # A killed daemon leaves this file behind.
    assert used == sorted(used)


def energy_of(folder: Path) -> int:
    return sum(day.energy_uj for day in read_daily_usage(folder / DATABASE_FILE))
