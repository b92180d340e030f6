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

from maxwell.config import ProcessConfig
from maxwell.serve.child import HttpChild
from maxwell.serve.client import connect_sync
from maxwell.serve.state import StateFolder, read_card
from maxwell.serve.verbs import Answer, Look, Names, Processes
from support.program import await_true


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[StateFolder]:
    folder = StateFolder(tmp_path / "node")
    yield folder
    folder.close()


def test_nobody_reads_the_token_in_the_list_of_processes(folder: StateFolder) -> None:
    child = HttpChild(folder, 0)
    try:
        url = child.begin()
        card = read_card(folder.path)
        assert card is not None
        assert url is not None
        assert url.endswith(card.token)
        assert card.pid == os.getpid()  # The engine's PID, so that signalling it stops the daemon.
        assert not [line for line in command_lines() if card.token.encode() in line]
    finally:
        child.close()


def test_what_a_dead_child_asked_is_not_answered_to_the_next(folder: StateFolder) -> None:
    child = HttpChild(folder, None)
    try:
        child.begin()
        old = asked(child, folder)
        os.kill(child_of(folder), signal.SIGKILL)
        await_true("it is missed", lambda: child.link.read() == [] and child.is_lost)
        child.revive()
        with connect_sync(folder.path) as node, ThreadPoolExecutor(1) as beside:
            listing = beside.submit(node.processes)
            new = next_question(child)
            child.link.put(Answer(old, Names(["not for this one"])))
            child.link.put(Answer(new, Processes([])))
            child.link.release()
            child.flush()
            assert listing.result() == []
    finally:
        child.close()


def test_uploads_go_when_no_process_needs_them(folder: StateFolder) -> None:
    child = HttpChild(folder, None)
    try:
        needed, other = (f"{number:064x}" for number in range(2))
        for digest in (needed, other):
            home = child.uploads.folder / digest
            home.mkdir(parents=True)
            (home / "data").write_bytes(b"x")
            os.utime(home, (0, 0))
        module = str(child.uploads.folder / needed / "data")
        child.keep([ProcessConfig(name="a", account="a", module=module)])
        await_true("one goes", lambda: os.listdir(child.uploads.folder) == [needed])
        child.keep(iter(lambda: pytest.fail("it is looked at later"), None))
    finally:
        child.close()


def asked(child: HttpChild, folder: StateFolder) -> int:
    """Requests the process list, disconnects, and returns the RPC request ID."""
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(folder.socket))
        client.sendall(b"GET /v1/processes HTTP/1.1\r\nHost: node\r\n\r\n")
        return next_question(child)


def next_question(child: HttpChild) -> int:
    """Waits for a process list request, skipping the API process's own polling."""
    found: list[int] = []

    def look() -> list[int]:
        child.flush()
        found.extend(q.number for q in child.link.read() if isinstance(q.verb, Look))
        return found

    await_true("a question", look)
    return found[0]


def child_of(folder: StateFolder) -> int:
    """Returns the PID of a state directory's API process."""
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            line = path.read_bytes()
            if b"maxwell.serve.web" in line and str(folder.logs).encode() in line:
                return int(path.parent.name)
    raise AssertionError("no child")


def command_lines() -> Iterator[bytes]:
    """Yields the world-readable command line of every process."""
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):  # The process has exited.
            yield path.read_bytes()
