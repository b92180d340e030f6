"""Tests the engine's connection to a cell: bounded reads, buffered writes and restarts."""

from __future__ import annotations

import selectors
import socket
from collections.abc import Iterator

import pytest

from maxwell.engine.cells.handle import RECEIVE_BYTES_MAX, RESTART_WINDOW_NS, RESTARTS_MAX, Cell
from maxwell.engine.core.worker_protocol import EpochReport, encode_frame


class SocketOnlyCell(Cell):
    """A cell with no child process; the test holds the other end of the socket."""

    other: socket.socket

    def _start(self) -> None:
        ours, self.other = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        self._connect(ours)

    def close(self) -> None:
        self._socket.close()
        self.other.close()


@pytest.fixture
def cell() -> Iterator[SocketOnlyCell]:
    instance = SocketOnlyCell(0, {}, {})
    yield instance
    instance.close()


def report(number: int) -> bytes:
    fields = dict.fromkeys(EpochReport.__struct_fields__, 0)
    return encode_frame({**fields, "epoch": number, "last": False, "more": False, "events": []})


def test_receive_reads_bounded_number_of_bytes(cell: SocketOnlyCell) -> None:
    frames = [report(number) for number in range(200_000 // len(report(0)) + 1)]
    stream = b"".join(frames) * (RECEIVE_BYTES_MAX // 100_000)
    assert len(stream) > RECEIVE_BYTES_MAX
    cell.other.setblocking(False)
    sent = 0
    read_sizes: list[int] = []
    seen = 0
    while seen < len(stream):
        while sent < len(stream):
            try:
                sent += cell.other.send(stream[sent : sent + (1 << 20)])
            except BlockingIOError:
                break
        cell.receive()
        read_sizes.append(sum(len(report(r.epoch)) for r in cell.take_reports()))
        seen += read_sizes[-1]
    assert max(read_sizes) <= RECEIVE_BYTES_MAX + (1 << 20)
    assert cell.is_open


def test_write_interest_only_while_output_is_buffered(cell: SocketOnlyCell) -> None:
    cell.queue({"op": "barrier"})
    cell.flush()
    assert not cell.wants_write
    cell.queue({"op": "x", "data": b"0" * (8 << 20)})
    cell.flush()
    assert cell.wants_write
    with selectors.DefaultSelector() as selector:
        selector.register(cell, selectors.EVENT_WRITE)
        received = 0
        while cell.wants_write:
            received += len(cell.other.recv(1 << 20))
            if selector.select(0):
                cell.flush()
    assert received > 0


def test_reports_before_eof_are_delivered(cell: SocketOnlyCell) -> None:
    cell.other.sendall(report(1) + report(2))
    cell.other.close()
    cell.receive()
    assert [r.epoch for r in cell.take_reports()] == [1, 2]
    assert not cell.is_open


def test_restart_limit_applies_per_time_window(cell: SocketOnlyCell) -> None:
    day_ns = 24 * RESTART_WINDOW_NS
    assert all(cell.try_restart(day * day_ns) for day in range(1_000))
    now_ns = 1_000 * day_ns
    assert [cell.try_restart(now_ns + n) for n in range(RESTARTS_MAX + 1)] == [
        True
    ] * RESTARTS_MAX + [False]
