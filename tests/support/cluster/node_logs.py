"""Starts a node that may fail to join, and checks what it logs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from support.cluster.nodes import Member
from support.program import await_true


@contextmanager
def running(member: Member) -> Iterator[Member]:
    member.state.parent.mkdir(exist_ok=True)
    member.start()
    try:
        yield member
    finally:
        member.stop()


def assert_logged_once(member: Member, message: str) -> None:
    log = member.state.with_suffix(".log")
    await_true(f"it says {message!r}", lambda: message in log.read_text())
    assert log.read_text().count(message) == 1
    assert "secret" not in log.read_text()
