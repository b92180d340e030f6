"""Tests the migration handshake's retries, timeout and idempotency."""

from __future__ import annotations

from maxwell.heat.events import Hosted, Move
from maxwell.heat.migration_handshake import RETRIES_MAX, HandoverProtocol
from maxwell.heat.wire import ReservationMessage, parse_header
from support.heat.helpers import stand_in_node


class Peer:
    """A test node that accepts processes with a valid reservation."""

    def __init__(self, number: int) -> None:
        self.node = stand_in_node(number)
        self.handovers = HandoverProtocol(self.node, take=self.take, done=self.done)
        self.taken: list[int] = []
        self.ended: list[bool] = []

    def take(self, sender: int, deal: ReservationMessage) -> bool:
        if not self.node.host.arrive(sender, deal.deal, deal.watts):
            return False
        self.taken.append(deal.process)
        self.node.host.add(0, Hosted(deal.process, deal.watts, 1.0, 0))
        return True

    def done(self, move: Move, taken: bool) -> None:
        self.ended.append(taken)
        if taken:
            self.node.host.remove(move.process)

    def send(self, other: Peer) -> None:
        packets = list(self.node.out.packets)
        self.node.out.clear()
        for to, data in packets:
            header = parse_header(data)
            assert header is not None
            assert to == other.node.node
            other.handovers.receive(header.kind, self.node.node, data)


def reserved_move(target: Peer, source: Peer) -> Move:
    deal = target.node.admission.reserve(source.node.node, 30.0, 10_000)
    assert deal is not None
    return Move(5, target.node.node, deal, forced=False)


def test_returning_process_is_accepted_again() -> None:
    a, b = Peer(1), Peer(2)
    a.node.host.add(0, Hosted(5, 30.0, 1.0, 0))
    for source, target in ((a, b), (b, a), (a, b)):
        source.handovers.start(reserved_move(target, source))
        source.send(target)
        target.send(source)
        assert 5 in target.node.hosted
        assert 5 not in source.node.hosted
    assert (a.taken, b.taken) == ([5], [5, 5])


def test_retries_are_idempotent_and_time_out() -> None:
    a, b = Peer(1), Peer(2)
    a.node.host.add(0, Hosted(5, 30.0, 1.0, 0))
    a.handovers.start(reserved_move(b, a))
    a.send(b)
    b.node.out.clear()  # Drop the response.
    for _ in range(2):
        a.handovers.retry()
    a.send(b)
    b.send(a)
    assert (a.ended, b.taken) == ([True], [5])
    a.node.host.add(0, Hosted(5, 30.0, 1.0, 0))
    a.handovers.start(reserved_move(b, a))
    for _ in range(RETRIES_MAX + 1):
        a.handovers.retry()
    assert a.ended == [True, False]
