"""Sans-I/O SWIM failure detector with the Lifeguard extensions.

SWIM: Das, Gupta, Motivala, DSN 2002. Lifeguard: Dadgar, Phillips, Currey, 2018 (local health
multiplier, suspicion timeout shortened by independent confirmations). Unlike in SWIM, a node probes
only the peers that it knows from gossip (at most 64), so memory is independent of cluster size. The
2.5 s period keeps total gossip traffic below 3.4 kB/s.

A witness is a node whose own probe of a suspect failed. By default, the sender of a packet is the
witness for each update in the packet. To name another witness, the sender follows the update with
the marker `(witness, 0, ALIVE)`. Nodes that do not support the marker ignore it.

Messages are unsigned: any holder of the cluster key can declare a node dead, forcing it to refute
the claim. Pricing and evacuation do not use this detector; they rely on thermal reports expiring.
"""

from __future__ import annotations

from itertools import zip_longest
from math import log10
from struct import Struct
from typing import TYPE_CHECKING, Final

from maxwell.heat.wire import HEADER_BYTES, PROBE, Kind

if TYPE_CHECKING:
    from collections.abc import Iterable
    from random import Random

PERIOD_MS: Final = 2_500
PROBE_TIMEOUT_MS: Final = 500
INDIRECT: Final = 2
SUSPICION_MULTIPLIER: Final = 4
HEALTH_MAX: Final = 8
MEMBERS_MAX: Final = 64
UPDATES_MAX: Final = 4
RETRANSMISSIONS: Final = 8
"""Transmissions per membership update: SWIM's 4·log10(n + 1) for a full view of 64."""
UPDATE: Final = Struct("<QIB")
"""node u64 · incarnation u32 · status u8."""
ALIVE, SUSPECT, DEAD = 0, 1, 2
_WITNESS: Final = (0, ALIVE)
"""Incarnation and status that mark an update as naming the previous update's witness."""

Message = tuple[int, int, bytes]
"""An outgoing packet: (recipient, kind, payload)."""


class _Member:
    __slots__ = ("deadline_ms", "incarnation", "since_ms", "status", "witnesses")

    def __init__(self) -> None:
        self.status = ALIVE
        self.incarnation = 0
        self.since_ms = 0
        self.deadline_ms = 0
        self.witnesses: list[int] = []
        """Nodes whose probes failed: the first reporter and up to `INDIRECT` confirmers."""


class Swim:
    """One node's SWIM failure detector."""

    def __init__(self, node: int, rng: Random) -> None:
        self._node = node
        self._rng = rng
        self._members: dict[int, _Member] = {}
        self._order: list[int] = []
        self._ill: dict[int, None] = {}
        self._target: int | None = None
        self._acked = True
        self._indirect_sent = False
        self._probe_ms = 0
        self._period_end_ms = 0
        self._relays: dict[int, int] = {}
        self._updates: dict[int, int] = {}
        self.health = 0
        """Lifeguard's local health score. Zero is healthy; higher values extend timeouts."""
        self.incarnation = 0

    def watch(self, nodes: Iterable[int]) -> None:
        """Sets the nodes to probe. Unlisted members are dropped unless suspected or dead."""
        wanted = list(nodes)[:MEMBERS_MAX]
        here = set(wanted)
        for node in [n for n, m in self._members.items() if n not in here and m.status == ALIVE]:
            del self._members[node]
        for node in wanted:
            if node not in self._members and len(self._members) < MEMBERS_MAX:
                self._members[node] = _Member()

    def dead(self, node: int) -> bool:
        member = self._members.get(node)
        return member is not None and member.status == DEAD

    def suspected(self) -> list[int]:
        """Returns the nodes that are suspected of having failed."""
        return [node for node, member in self._members.items() if member.status == SUSPECT]

    def next_ms(self, now_ms: int) -> int:
        """Returns the time at which `tick` is next due."""
        if self._target is not None and not self._acked and not self._indirect_sent:
            return self._probe_ms + PROBE_TIMEOUT_MS * (1 + self.health)
        return max(self._period_end_ms, now_ms + 1)

    def tick(self, now_ms: int) -> list[Message]:
        """Handles timeouts and probes the next node."""
        self._expire(now_ms)
        if self._target is not None and not self._acked:
            if now_ms < self._period_end_ms:
                if self._indirect_sent:
                    return []
                self._indirect_sent = True
                return self._probe_indirectly(self._target)
            self._fail(now_ms, self._target)
        if now_ms < self._period_end_ms:
            return []
        return self._probe(now_ms)

    def _probe(self, now_ms: int) -> list[Message]:
        self._period_end_ms = now_ms + PERIOD_MS * (1 + self.health)
        self._relays.clear()
        while self._order and self._order[-1] not in self._members:
            self._order.pop()
        if not self._order:
            self._order = [n for n, m in self._members.items() if m.status != DEAD]
            self._rng.shuffle(self._order)
        if not self._order:
            self._target = None
            return []
        self._target = self._order.pop()
        self._acked = False
        self._indirect_sent = False
        self._probe_ms = now_ms
        return [self._message(self._target, Kind.PING, self._target)]

    def _message(self, to: int, kind: Kind, subject: int) -> Message:
        """Builds a probe packet about `subject`, with piggybacked membership updates."""
        return to, kind, PROBE.pack(subject, self.incarnation) + self._gossip(to)

    def _probe_indirectly(self, target: int) -> list[Message]:
        others = [n for n, m in self._members.items() if n != target and m.status == ALIVE]
        chosen = self._rng.sample(others, min(INDIRECT, len(others)))
        return [self._message(other, Kind.PING_REQUEST, target) for other in chosen]

    def _fail(self, now_ms: int, target: int) -> None:
        """Marks an unresponsive node as suspect and lengthens this node's probe timeouts."""
        self.health = min(self.health + 1, HEALTH_MAX)
        self._target = None
        member = self._members.get(target)
        if member is not None and member.status != DEAD:
            self._suspect(now_ms, target, member, self._node)

    def _suspect(self, now_ms: int, node: int, member: _Member, by: int) -> None:
        """Records that node `by` suspects that `node` has failed. Ignores duplicate reports."""
        if member.status == ALIVE:
            member.status = SUSPECT
            self._ill[node] = None
            member.since_ms = now_ms
            member.witnesses = []
        if by in member.witnesses or len(member.witnesses) > INDIRECT:
            return
        member.witnesses.append(by)
        # Lifeguard: each confirmation shortens the timeout. The first report does not count as a
        # confirmation.
        shortest = SUSPICION_MULTIPLIER * max(1.0, log10(max(2, len(self._members)))) * PERIOD_MS
        share = log10(len(member.witnesses)) / log10(INDIRECT + 1)
        member.deadline_ms = member.since_ms + int(shortest * (1 + self.health) * (2 - share))
        self._queue_update(node)

    def _expire(self, now_ms: int) -> None:
        for node in list(self._ill):
            member = self._members.get(node)
            if member is None or member.status == ALIVE:
                del self._ill[node]
            elif member.status == SUSPECT and now_ms >= member.deadline_ms:
                member.status = DEAD
                member.since_ms = now_ms
                self._queue_update(node)
            elif member.status == DEAD and now_ms - member.since_ms > 60_000:
                del self._members[node]
                del self._ill[node]

    def _queue_update(self, node: int) -> None:
        """Queues a node's status to be attached to the next few outgoing packets."""
        self._updates[node] = RETRANSMISSIONS
        while len(self._updates) > MEMBERS_MAX:
            del self._updates[next(iter(self._updates))]

    def _gossip(self, to: int) -> bytes:
        """Encodes pending membership updates for a packet to node `to`.

        If `to` is suspected of having failed, that update goes first so that `to` can refute it.
        """
        suspect = self._members.get(to)
        if suspect is not None and suspect.status == SUSPECT:
            self._updates = {to: self._updates.get(to, 1), **self._updates}
        parts: list[bytes] = []
        for node, copies in list(self._updates.items()):
            updates = self._encode_status(node, copies)
            if len(parts) + len(updates) > UPDATES_MAX:
                break
            parts += updates
            self._updates[node] = copies - 1
            if copies <= 1:
                del self._updates[node]
        return b"".join(parts)

    def _encode_status(self, node: int, copies: int) -> list[bytes]:
        """Encodes a node's status, plus the ID of a peer that reported it as failed, if any."""
        if node == self._node:
            return [UPDATE.pack(node, self.incarnation, ALIVE)]
        member = self._members.get(node)
        if member is None or (member.incarnation, member.status) == _WITNESS:
            return []
        updates = [UPDATE.pack(node, member.incarnation, member.status)]
        if member.status != ALIVE:
            # Rotate through the witnesses so that all of them propagate.
            witness = member.witnesses[copies % len(member.witnesses)]
            if witness != self._node:
                updates.append(UPDATE.pack(witness, *_WITNESS))
        return updates

    def receive(self, now_ms: int, kind: int, sender: int, data: bytes) -> list[Message] | None:
        """Returns the responses to a packet, or None if it is malformed."""
        body = data[HEADER_BYTES:]
        rest = len(body) - PROBE.size
        if rest < 0 or rest % UPDATE.size or rest > UPDATES_MAX * UPDATE.size:
            return None
        subject, incarnation = PROBE.unpack_from(body)
        updates = list(UPDATE.iter_unpack(body[PROBE.size :]))
        for (node, update_incarnation, status), (witness, *marker) in zip_longest(
            updates, updates[1:], fillvalue=(sender, *_WITNESS)
        ):
            by = witness if tuple(marker) == _WITNESS else sender
            self._update(now_ms, by, node, update_incarnation, status)
        self._alive(sender, incarnation)
        if kind == Kind.PING:
            return [self._message(sender, Kind.ACK, self._node)]
        if kind == Kind.PING_REQUEST:
            if len(self._relays) < MEMBERS_MAX:
                self._relays[subject] = sender
            return [self._message(subject, Kind.PING, subject)]
        if subject == self._target and not self._acked:
            self._acked = True
            self.health = max(0, self.health - 1)
        requester = self._relays.pop(subject, None)
        if requester is not None and requester != self._node:
            return [self._message(requester, Kind.ACK, subject)]
        return []

    def _alive(self, node: int, incarnation: int) -> None:
        """Marks a packet's sender as alive, unless it is suspected or dead at this incarnation."""
        member = self._members.get(node)
        if member is None:
            return
        if incarnation > member.incarnation or member.status == ALIVE:
            member.incarnation = max(member.incarnation, incarnation)
            member.status = ALIVE
        elif member.status == SUSPECT:
            # The suspect can only refute a suspicion that it knows about.
            self._queue_update(node)

    def _update(self, now_ms: int, by: int, node: int, incarnation: int, status: int) -> None:
        if node == self._node:
            if status != ALIVE and incarnation >= self.incarnation:
                # Refute the suspicion. Lifeguard also treats it as a sign of local slowness.
                self.incarnation = min(incarnation + 1, 0xFFFFFFFF)
                self.health = min(self.health + 1, HEALTH_MAX)
                self._queue_update(node)
            return
        member = self._members.get(node)
        if member is None or incarnation < member.incarnation:
            return
        if status == ALIVE and incarnation > member.incarnation:
            member.status = ALIVE
            member.incarnation = incarnation
            # Propagate the refutation to the nodes that received the suspicion.
            self._queue_update(node)
        elif status == SUSPECT and member.status != DEAD:
            member.incarnation = incarnation
            self._suspect(now_ms, node, member, by)
        elif status == DEAD and member.status != DEAD:
            # Treat a reported death as a suspicion. Only the local timeout marks a node dead.
            self._suspect(now_ms, node, member, by)
