"""Tests `sd_notify` messages against local path-based and abstract Unix sockets."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from maxwell.node.sd_notify import STATUS_NS, SystemdNotifier
from support.clock import FakeClock

S = 10**9


@pytest.fixture(params=["path", "abstract"])
def door(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[socket.socket, str]]:
    name = str(tmp_path / "notify") if request.param == "path" else f"@maxwell-{tmp_path}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(name.replace("@", "\0", 1))
        listening.setblocking(False)
        yield listening, name


def received_messages(listening: socket.socket) -> list[list[str]]:
    messages: list[list[str]] = []
    while True:
        try:
            messages.append(listening.recv(4096).decode().split("\n"))
        except BlockingIOError:
            return messages


def test_notification_lifecycle(door: tuple[socket.socket, str]) -> None:
    listening, name = door
    environ = {"NOTIFY_SOCKET": name, "WATCHDOG_USEC": "6000000", "HOME": "/"}
    now = [100 * S]
    notifier = SystemdNotifier(environ, FakeClock(lambda: now[0]))
    assert environ == {"HOME": "/"}  # Commands must not inherit the notification socket.
    assert notifier.is_enabled
    notifier.extend_timeout(30, "recovers")
    notifier.ready("takes work")
    assert received_messages(listening) == [
        ["EXTEND_TIMEOUT_USEC=30000000", "STATUS=recovers"],
        ["READY=1", "STATUS=takes work"],
    ]
    for _ in range(10):  # 5 s of a busy loop
        notifier.heartbeat(lambda: "2 processes\n5 W")
        now[0] += S // 2
    assert received_messages(listening) == [["WATCHDOG=1", "STATUS=2 processes 5 W"]] * 3
    notifier.stopping()
    assert received_messages(listening) == [["STOPPING=1"]]


@pytest.mark.parametrize("watch", [{}, {"WATCHDOG_USEC": "2000000", "WATCHDOG_PID": "1"}])
def test_only_status_is_sent_without_watchdog(tmp_path: Path, watch: dict[str, str]) -> None:
    assert os.getpid() != 1
    now = [0]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(str(tmp_path / "notify"))
        listening.setblocking(False)
        notifier = SystemdNotifier(
            {"NOTIFY_SOCKET": str(tmp_path / "notify"), **watch}, FakeClock(lambda: now[0])
        )
        for _ in range(3):
            notifier.heartbeat(lambda: "idle")
            now[0] += STATUS_NS // 2
        assert received_messages(listening) == [["STATUS=idle"]] * 2


def test_heartbeat_is_retried_when_socket_is_full(tmp_path: Path) -> None:
    now = [0]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(str(tmp_path / "notify"))
        listening.setblocking(False)
        environ = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "2000000"}
        notifier = SystemdNotifier(environ, FakeClock(lambda: now[0]))
        for _ in range(5_000):  # Exceeds the socket's queue length.
            notifier.heartbeat()
            now[0] += S
        assert len(received_messages(listening)) < 5_000
        notifier.heartbeat()
        assert received_messages(listening) == [["WATCHDOG=1"]]


@pytest.mark.parametrize("name", ["", "vsock:2:1", "nowhere"])
def test_notifier_is_disabled_without_socket(name: str) -> None:
    notifier = SystemdNotifier({"NOTIFY_SOCKET": name} if name else {})
    assert not notifier.is_enabled
    notifier.ready()
    notifier.heartbeat(lambda: pytest.fail("the status must not be requested"))
    notifier.stopping()


def test_missing_socket_only_logs_one_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    notifier = SystemdNotifier({"NOTIFY_SOCKET": str(tmp_path / "gone")})
    notifier.ready()
    notifier.heartbeat()
    notifier.stopping()
    assert len(caplog.records) == 1
