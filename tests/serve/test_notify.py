"""Tests `sd_notify` messages against local path-based and abstract Unix sockets."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from maxwell.serve.notify import STATUS_NS, Manager

S = 10**9


@pytest.fixture(params=["path", "abstract"])
def door(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[socket.socket, str]]:
    name = str(tmp_path / "notify") if request.param == "path" else f"@maxwell-{tmp_path}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(name.replace("@", "\0", 1))
        listening.setblocking(False)
        yield listening, name


def heard(listening: socket.socket) -> list[list[str]]:
    messages: list[list[str]] = []
    while True:
        try:
            messages.append(listening.recv(4096).decode().split("\n"))
        except BlockingIOError:
            return messages


def test_a_life(door: tuple[socket.socket, str]) -> None:
    listening, name = door
    environ = {"NOTIFY_SOCKET": name, "WATCHDOG_USEC": "6000000", "HOME": "/"}
    now = [100 * S]
    manager = Manager(environ, lambda: now[0])
    assert environ == {"HOME": "/"}  # Commands must not inherit the notification socket.
    assert manager.is_there
    manager.extend(30, "recovers")
    manager.ready("takes work")
    assert heard(listening) == [
        ["EXTEND_TIMEOUT_USEC=30000000", "STATUS=recovers"],
        ["READY=1", "STATUS=takes work"],
    ]
    for _ in range(10):  # 5 s of a busy loop
        manager.beat(lambda: "2 processes\n5 W")
        now[0] += S // 2
    assert heard(listening) == [["WATCHDOG=1", "STATUS=2 processes 5 W"]] * 3
    manager.stopping()
    assert heard(listening) == [["STOPPING=1"]]


@pytest.mark.parametrize("watch", [{}, {"WATCHDOG_USEC": "2000000", "WATCHDOG_PID": "1"}])
def test_nobody_watches(tmp_path: Path, watch: dict[str, str]) -> None:
    assert os.getpid() != 1
    now = [0]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(str(tmp_path / "notify"))
        listening.setblocking(False)
        manager = Manager({"NOTIFY_SOCKET": str(tmp_path / "notify"), **watch}, lambda: now[0])
        for _ in range(3):
            manager.beat(lambda: "idle")
            now[0] += STATUS_NS // 2
        assert heard(listening) == [["STATUS=idle"]] * 2


def test_a_full_socket_is_tried_again(tmp_path: Path) -> None:
    now = [0]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(str(tmp_path / "notify"))
        listening.setblocking(False)
        environ = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "2000000"}
        manager = Manager(environ, lambda: now[0])
        for _ in range(5_000):  # Exceeds the socket's queue length.
            manager.beat()
            now[0] += S
        assert len(heard(listening)) < 5_000
        manager.beat()
        assert heard(listening) == [["WATCHDOG=1"]]


@pytest.mark.parametrize("name", ["", "vsock:2:1", "nowhere"])
def test_without_a_manager_nothing_is_said(name: str) -> None:
    manager = Manager({"NOTIFY_SOCKET": name} if name else {})
    assert not manager.is_there
    manager.ready()
    manager.beat(lambda: pytest.fail("nobody asks how it stands"))
    manager.stopping()


def test_a_manager_that_went_away_ends_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    manager = Manager({"NOTIFY_SOCKET": str(tmp_path / "gone")})
    manager.ready()
    manager.beat()
    manager.stopping()
    assert len(caplog.records) == 1
