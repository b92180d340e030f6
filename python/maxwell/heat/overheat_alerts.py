"""Spreads overheating reports through the cluster by gossip, without doing I/O.

A rumour is either a distress message (one node must shed load) or a zone alarm (a cooling or power
zone is failing).

Rumours are pushed to three peers every 200 ms. A distress message is relayed once per node and
stops after four hops (about 120 nodes), so a mass failure cannot flood the cluster. Each duplicate
received cancels one retransmission. A zone alarm reaches the whole cluster, and each recipient
sends it eighteen times or more, but only three times if it has just had one for that zone.

The queue holds sixteen rumours, ordered by how soon each node will reach its temperature limit, and
a packet holds eight. Each node may originate one distress message per minute.
"""

from __future__ import annotations

from collections import OrderedDict
from math import ceil, log10
from struct import Struct
from typing import TYPE_CHECKING, Final

from maxwell.heat.gossip_entry import (
    AGE,
    AGE_MAX,
    AGE_UNIT_MS,
    BODY,
    BODY_BYTES,
    IDENTITY,
    SIGNED_BYTES,
    Entry,
    State,
    plausible,
)
from maxwell.heat.settings import ENTRY_TTL_MS, FAN_OUT, HOP_LIMIT
from maxwell.heat.signing import Verdict
from maxwell.heat.wire import HEADER_BYTES

if TYPE_CHECKING:
    from collections.abc import Sequence
    from random import Random

    from maxwell.heat.counters import HeatCounters
    from maxwell.heat.signing import Verifier

TAIL: Final = Struct("<HHBB")
"""age u16 · time to trip u16 (tenths of a second) · hops u8 · flags u8 (reserved)."""
RUMOUR_BYTES: Final = SIGNED_BYTES + TAIL.size
QUEUE_MAX: Final = 16
PER_PACKET_MAX: Final = 8
SEEN_MAX: Final = 1_024
OWN_FAN_OUT: Final = 3 * FAN_OUT
SMALL_CLUSTER: Final = 30
ALARM_COPIES_MIN: Final = 6 * FAN_OUT
HOPS_MAX: Final = 64
"""Hop count at which a zone alarm is assumed to be looping and is dropped."""


class Rumour:
    """An alert about an overheating node or failing zone, with its remaining transmissions."""

    __slots__ = ("birth_ms", "copies", "entry", "hops", "time_to_trip_ds", "wire")

    def __init__(
        self, wire: bytes, entry: Entry, *, birth_ms: int, hops: int, ttt_ds: int, copies: int
    ) -> None:
        self.wire = wire
        self.entry = entry
        self.birth_ms = birth_ms
        self.hops = hops
        self.time_to_trip_ds = ttt_ds  # In tenths of a second.
        self.copies = copies

    @property
    def alarm(self) -> bool:
        """Whether this is a zone alarm, which is broadcast to the whole cluster."""
        return self.entry.state == State.ALARM


def alarm_copies(nodes: int) -> int:
    """Returns how many times each node sends a zone alarm: max(18, 4·log10(nodes + 1)).

    The logarithmic term, from the memberlist library, is too low alone: in a ten-node cluster at
    30 % packet loss, one alarm in five misses a node. Twelve copies still occasionally miss one
    node in a hundred. Sending eighteen copies takes six gossip rounds.
    """
    return max(ALARM_COPIES_MIN, ceil(4 * log10(nodes + 1)))


class DistressGossip:
    """Queues, deduplicates and relays alerts about overheating nodes and failing zones.

    `start` and `receive` queue a rumour with a number of `copies`, and `tick` spends one for each
    recipient. `_seen` has the (node, boot, seq) of each rumour, so that none is queued twice.

    Args:
        interval_ms: minimum time between distress messages from the same node.
    """

    def __init__(
        self,
        node: int,
        verifier: Verifier,
        rng: Random,
        counters: HeatCounters,
        *,
        interval_ms: int = 60_000,
    ) -> None:
        self._node = node
        self._verifier = verifier
        self._rng = rng
        self._counters = counters
        self._interval_ms = interval_ms
        self._queue: list[Rumour] = []
        self._seen: OrderedDict[tuple[int, int, int], None] = OrderedDict()
        self._last: OrderedDict[tuple[int, bool], int] = OrderedDict()  # Times by (node, is alarm).
        self._deck: list[int] = []  # The shuffled peers that have yet to get their turn.
        self._zones: dict[int, int] = {}  # The time of each zone's latest alarm.
        self.nodes = 1
        """Cluster size, which determines the retransmission count."""

    @property
    def busy(self) -> bool:
        return bool(self._queue)

    def has_seen(self, node: int, boot: int, seq: int) -> bool:
        return (node, boot, seq) in self._seen

    def start(self, now_ms: int, wire: bytes, time_to_trip_s: float) -> bool:
        """Queues this node's own overheating alert or zone alarm; returns False if rate-limited."""
        entry = Entry._make(BODY.unpack_from(wire))
        if not self._admit(now_ms, entry):
            return False
        alarm = entry.state == State.ALARM
        copies = alarm_copies(self.nodes) if alarm else OWN_FAN_OUT
        ttt = int(min(max(time_to_trip_s, 0.0), 6_553.0) * 10)
        self._push(Rumour(wire, entry, birth_ms=now_ms, hops=0, ttt_ds=ttt, copies=copies))
        return True

    def _admit(self, now_ms: int, entry: Entry) -> bool:
        """Applies the per-node rate limit; returns False if the message must be dropped."""
        key = (entry.node, entry.state == State.ALARM)
        last = self._last.get(key)
        if last is not None and now_ms - last < self._interval_ms:
            self._counters.rumours_dropped += 1
            return False
        self._last[key] = now_ms
        self._last.move_to_end(key)
        if len(self._last) > SEEN_MAX:
            self._last.popitem(last=False)
        return True

    def _push(self, rumour: Rumour) -> None:
        if rumour.alarm:
            # An order that was shuffled during a network partition lacks the other side's peers.
            self._deck.clear()
        self._queue.append(rumour)
        self._queue.sort(key=_urgency)
        if len(self._queue) > QUEUE_MAX:
            self._queue.pop()
            self._counters.rumours_dropped += 1

    def receive(self, now_ms: int, data: bytes, count: int) -> list[Rumour]:
        """Processes a packet of overheating alerts and returns the alerts not seen before."""
        counters = self._counters
        if not 0 < count <= PER_PACKET_MAX or len(data) != HEADER_BYTES + count * RUMOUR_BYTES:
            counters.malformed += 1
            return []
        new_rumours: list[Rumour] = []
        for at in range(HEADER_BYTES, len(data), RUMOUR_BYTES):
            key = IDENTITY.unpack_from(data, at)[3:]
            if key in self._seen or key[0] == self._node:
                counters.stale += 1
                self._on_duplicate(key)
                continue
            rumour = self._read(now_ms, data, at)
            if rumour is None:
                continue
            self._seen[key] = None
            if len(self._seen) > SEEN_MAX:
                self._seen.popitem(last=False)
            if not self._admit(now_ms, rumour.entry):
                continue
            counters.rumours += 1
            new_rumours.append(rumour)
            if rumour.copies > 0:
                self._push(rumour)
        return new_rumours

    def _on_duplicate(self, key: tuple[int, int, int]) -> None:
        """Cancels one retransmission of a queued distress message. Zone alarms keep all theirs."""
        for rumour in self._queue:
            entry = rumour.entry
            if (entry.node, entry.boot, entry.seq) == key and not rumour.alarm:
                rumour.copies -= 1

    def _read(self, now_ms: int, data: bytes, at: int) -> Rumour | None:
        """Parses and verifies the distress message or zone alarm at offset `at`."""
        counters = self._counters
        wire = data[at : at + SIGNED_BYTES]
        entry = Entry._make(BODY.unpack_from(wire))
        age, ttt, hops, _ = TAIL.unpack_from(data, at + SIGNED_BYTES)
        age_ms = (age + 1) * AGE_UNIT_MS
        alarm = entry.state == State.ALARM
        if (
            not plausible(entry)
            or entry.state not in (State.DISTRESS, State.DRAINING, State.ALARM)
            or hops >= (HOPS_MAX if alarm else HOP_LIMIT)
        ):
            counters.malformed += 1
            return None
        if age_ms > ENTRY_TTL_MS:
            counters.expired += 1
            return None
        verdict = self._verifier.verify(entry.node, wire[:BODY_BYTES], wire[BODY_BYTES:])
        if verdict != Verdict.GOOD:
            if verdict == Verdict.UNKNOWN:
                counters.unknown_key += 1
            else:
                counters.forged += 1
            return None
        if alarm:
            # A repeated alarm for the same zone adds little, so relay it for one round only.
            known = now_ms - self._zones.get(entry.zone, -self._interval_ms) < self._interval_ms
            copies = FAN_OUT if known else alarm_copies(self.nodes)
            self._zones[entry.zone] = now_ms
            if len(self._zones) > SEEN_MAX:
                del self._zones[next(iter(self._zones))]
        else:
            copies = self._relay_copies() if hops + 1 < HOP_LIMIT else 0
        return Rumour(
            wire, entry, birth_ms=now_ms - age_ms, hops=hops + 1, ttt_ds=ttt, copies=copies
        )

    def _relay_copies(self) -> int:
        """Returns how many copies of a peer's overheating alert to forward.

        The count is three, or nine in a cluster so small that four hops reach every node anyway.
        """
        return OWN_FAN_OUT if self.nodes <= SMALL_CLUSTER else FAN_OUT

    def tick(self, now_ms: int, peers: Sequence[int]) -> list[tuple[int, bytes, int]]:
        """Returns the packets to send now as (recipient, payload, message count)."""
        if not self._queue or not peers:
            return []
        chosen = self._queue[:PER_PACKET_MAX]
        # The originator sends to nine peers so that sixteen are reached within three rounds.
        own = any(rumour.hops == 0 for rumour in chosen)
        targets = self._select_peers(peers, OWN_FAN_OUT if own else FAN_OUT)
        messages: list[tuple[int, bytes, int]] = []
        for target in targets:
            parts: list[bytes] = []
            for rumour in chosen:
                if rumour.copies <= 0 or rumour.entry.node == target:
                    continue
                rumour.copies -= 1
                age = min(max((now_ms - rumour.birth_ms) // AGE_UNIT_MS, 0), AGE_MAX)
                parts.append(rumour.wire)
                parts.append(TAIL.pack(age, rumour.time_to_trip_ds, rumour.hops, 0))
            if parts:
                messages.append((target, b"".join(parts), len(parts) // 2))
        # A rumour is never sent to its originator, so it is finished if there is no other peer.
        self._queue = [
            rumour
            for rumour in self._queue
            if rumour.copies > 0 and any(peer != rumour.entry.node for peer in peers)
        ]
        return messages

    def _select_peers(self, peers: Sequence[int], wanted: int) -> list[int]:
        """Selects peers in shuffled round-robin order, skipping any that have left.

        The order is reshuffled after every peer has been selected once.
        """
        current_peers = set(peers)
        targets: list[int] = []
        for _ in range(2):
            while self._deck and len(targets) < wanted:
                peer = self._deck.pop()
                if peer in current_peers and peer not in targets:
                    targets.append(peer)
            if len(targets) == min(wanted, len(current_peers)):
                break
            self._deck = list(peers)
            self._rng.shuffle(self._deck)
        return targets


def _urgency(rumour: Rumour) -> tuple[bool, int, int]:
    """Sort key: zone alarms first, then least time until overheating, then node ID."""
    return (not rumour.alarm, rumour.time_to_trip_ds, rumour.entry.node)


assert AGE.size == 2, "the age field must have the same size in AGE and TAIL"
