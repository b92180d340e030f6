"""The console's status, against a real daemon and pseudo-terminals."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from maxwell.client.sync import connect_sync
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.errors import ConfigError
from maxwell.node_image.runtime.boot_setup import prepare
from maxwell.node_image.runtime.console import MessageTail
from maxwell.node_image.runtime.layout import Failure, Layout, write_record
from maxwell.node_image.runtime.status import StatusPoller
from maxwell.node_image.runtime.status_text import status_lines
from maxwell.node_image.runtime.terminals import Screen, SerialPort
from maxwell.util.fdio import wait_readable
from support.program import HANG_S, await_true

TOKEN = "0123456789abcdef0123"
LAUNCH = """
import pathlib, sys
from maxwell.cli.node_image_main import Layout, launch, up
launch(Layout(pathlib.Path(sys.argv[1])), up)
"""


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


@contextmanager
def daemon(layout: Layout, extra: str) -> Iterator[int]:
    """Runs the launcher with the freezer, and yields the daemon's port."""
    port = free_port()
    layout.config.write_text(
        '[node]\nname = "box-1"\npower = "500W"\ncells = 1\nscheduler = "freezer"\n'
        f'[access]\nport = {port}\ntoken = "{TOKEN}"\n{extra}'
    )
    prepare(layout)
    with subprocess.Popen([sys.executable, "-c", LAUNCH, str(layout.root)]) as process:
        try:
            yield port
        finally:
            process.terminate()


def text_of(poller: StatusPoller) -> str:
    return "\n".join(status_lines(poller.poll(), with_usage=False))


@pytest.mark.slow
@pytest.mark.tier("ci")
def test_console_fingerprint_and_configured_token_reach_the_node(layout: Layout) -> None:
    poller = StatusPoller(layout)
    assert "Status:      starting" in text_of(poller)
    with daemon(layout, "") as port:
        await_true("the node is ready", lambda: "Status:      ready" in text_of(poller))
        text = text_of(poller)
        assert TOKEN not in text
        assert "Power cap:   500 W\nScheduler:   freezer\nCluster:     none" in text
        fingerprint = text.partition("Fingerprint: ")[2][:64]
        with connect_sync(f"https://127.0.0.1:{port}/?token={TOKEN}#sha256={fingerprint}") as node:
            assert node.info().power_cap_mw == 500_000
    assert "Status:      not responding" in text_of(poller)


@pytest.mark.slow
def test_unreachable_cluster_is_reported_and_retried(layout: Layout, tmp_path: Path) -> None:
    poller = StatusPoller(layout)
    with LocalServer(tmp_path / "nats") as server:
        server.kill()
        with daemon(layout, f'show_token = true\n[cluster]\njoin = "{server.url}"'):
            await_true("the console reports the cluster", lambda: "MX2223" in text_of(poller))
            assert f"Token:       {TOKEN}" in text_of(poller)
            server.start()
            await_true("the node joins", lambda: f"joined {server.url}" in text_of(poller))
            assert "MX2223" not in text_of(poller)
            server.kill()
            await_true("the console reports the loss", lambda: "MX2223" in text_of(poller))


@pytest.mark.slow
def test_node_starts_after_jobs_used_every_inode(layout: Layout) -> None:
    mount = ["mount", "-t", "tmpfs", "-o", "size=64m,nr_inodes=400", "tmpfs"]
    if subprocess.run([*mount, layout.state_partition], check=False).returncode:
        pytest.skip("mounting is not permitted")
    try:
        layout.state.mkdir(mode=0o700, parents=True)
        poller = StatusPoller(layout)
        with daemon(layout, ""):
            await_true("the node is ready", lambda: poller.poll().state == "ready")
        for number in range(os.statvfs(layout.state).f_favail):
            (layout.state_partition / str(number)).touch()
        with daemon(layout, ""):
            await_true("the start ends", lambda: poller.poll().state in ("ready", "failed"))
            assert "Status:      ready" in text_of(poller)
            assert "MX2222: the state partition is full" in text_of(poller)
    finally:
        subprocess.run(["umount", "--lazy", layout.state_partition], check=True)


def test_configuration_error_is_shown(layout: Layout) -> None:
    layout.config.write_text("[node]\npower = “65W”\x1b[2J")
    with pytest.raises(ConfigError) as caught:
        prepare(layout)
    write_record(layout.setup_failure, Failure.from_exception(caught.value))
    text = text_of(StatusPoller(layout))
    assert "Status:      failed" in text
    assert f"MX2220: {layout.config}:2: invalid TOML: unexpected typographic quote" in text
    assert "\x1b" not in text


@pytest.fixture
def pty() -> Iterator[tuple[int, Path]]:
    """The controlling side and the device of a pseudo-terminal."""
    controller, device = os.openpty()
    yield controller, Path(os.ttyname(device))
    os.close(device)
    os.close(controller)


def read_until(descriptor: int, end: bytes) -> bytes:
    data = b""
    while not data.endswith(end):
        assert wait_readable(descriptor, timeout_s=HANG_S), data
        data += os.read(descriptor, 4_096)
    return data


def test_serial_port_prints_only_changes_and_on_enter(pty: tuple[int, Path]) -> None:
    controller, device = pty
    with closing(SerialPort(device)) as port:
        port.show(["one"], ["log: a"])
        port.show(["one"], ["log: a"])
        port.show(["two"], ["log: a", "log: b"])
        output = read_until(controller, b"two\r\n\r\n")
        assert output.split() == b"log: a one log: b two".split()
        os.write(controller, b"\r")
        assert wait_readable(port, timeout_s=HANG_S)
        port.show(["two"], [])
        assert read_until(controller, b"two\r\n\r\n").split() == [b"two"]


def test_stalled_serial_port_does_not_block(pty: tuple[int, Path]) -> None:
    with closing(SerialPort(pty[1])) as port:
        for number in range(200):
            port.show([f"{number:1000}"], [])


def test_messages_never_push_the_status_off_the_screen(pty: tuple[int, Path]) -> None:
    controller, device = pty
    with closing(Screen(device)) as screen:
        screen.show(["status"], [f"{number:0100}" for number in range(30)])
    rows = read_until(controller, b"\x1b[J").split(b"\r\n")
    assert len(rows) == 25
    assert b"status" in rows[0]
    assert b"029" in rows[-2]


def test_log_messages_cannot_imitate_status_lines() -> None:
    reader, writer = os.pipe()
    tail = MessageTail(reader)
    os.write(writer, b"job x\nFingerprint: 00\rStatus: \xff\npart")
    assert tail.latest() == ["log: job x", "log: Fingerprint: 00?Status: \ufffd"]
    os.write(writer, b"ial\n")
    assert tail.latest()[-1] == "log: partial"
    os.close(writer)
    os.close(reader)
