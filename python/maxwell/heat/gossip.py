"""Spreads signed thermal reports (entries) by gossip, without doing I/O.

Each node stores the reports of only some of its peers. That set is the node's view.

Each second a node sends three full messages and three heartbeats. A heartbeat carries only the
sender's entry. A full message has six entries: the sender's entry, then the entries that are newest
and have been relayed least often. One message also includes the two hottest nodes of the zone. A
view keeps the freshest entries of 48 nodes, up to 16 of them thermal neighbours.

The number of views that contain a given node varies at random (a branching process with
immigration). Relaying causes the variation, so sending more copies directly and relaying fewer
reduces it. With 1,000 nodes at 30 % loss, the minimum was six views with eight-entry messages and
no heartbeats, and eighteen with heartbeats.

A message is 24 + 6 · 120 = 744 bytes and a heartbeat 144: 3.1 kB/s with encryption and UDP at
any cluster size. Memory is bounded to 48 entries, 1,024 sequence numbers and 256 bans.

These alternatives were rejected:

- A failure detector such as SWIM. The report of a silent node expires, which is enough.
- Cyclon-style peer sampling. Loses a peer reference with every lost packet.
- Adaptive heartbeats. The relay rate is too delayed and noisy a signal.
"""

from __future__ import annotations

from collections import OrderedDict
from operator import attrgetter
from struct import Struct
from typing import TYPE_CHECKING, Final

from maxwell.heat.gossip_entry import (
    AGE,
    AGE_MAX,
    AGE_UNIT_MS,
    BODY,
    BODY_BYTES,
    ENTRY_BYTES,
    IDENTITY,
    SIGNED_BYTES,
    Entry,
    State,
    plausible,
)
from maxwell.heat.settings import (
    ENTRIES_MAX,
    ENTRIES_PER_MESSAGE,
    ENTRY_TTL_MS,
    FAN_OUT,
    FRESH_MIN,
    FRESH_MS,
    HEARTBEATS_PER_ROUND,
    VIEW_MAX,
    VIEW_SLACK,
)
from maxwell.heat.signing import Verdict
from maxwell.heat.wire import HEADER_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from random import Random

    from maxwell.heat.counters import HeatCounters
    from maxwell.heat.signing import Verifier

SEEN_MAX: Final = 1_024
BANS_MAX: Final = 256
VERIFIED_CACHE_MAX: Final = 65_536
HOTTEST: Final = 2
NEAR_RETRY: Final = 1 / 8
"""Probability of contacting a scheduled thermal neighbour that is missing from the view."""
SENT_PER_MS: Final = 1 / 1_000
"""Relay priority weight: one second of age counts as one previous transmission."""


class PeerEntry:
    """A peer's latest thermal report, with its wire bytes and creation time on the local clock."""

    __slots__ = ("birth_ms", "boot", "entry", "node", "sent", "seq", "wire")

    def __init__(self, wire: bytes, entry: Entry, birth_ms: int) -> None:
        self.wire = wire
        self.entry = entry
        self.node = entry.node
        self.boot = entry.boot
        self.seq = entry.seq
        self.birth_ms = birth_ms
        self.sent = 0  # How often this report has been relayed.


SUBJECT: Final = Struct("<4xQII")
"""The node ID, boot count and sequence number of a thermal report, used to detect duplicates."""
_subject = SUBJECT.unpack_from
_age = AGE.unpack_from
_birth = attrgetter("birth_ms")


class GossipView:
    """Stores the latest thermal reports of a subset of peers and builds gossip messages.

    A report replaces one with a lower (boot, seq). An overfull `table` evicts its oldest reports,
    and `_seen` and `_floor_ms` keep older ones from coming back. Two different reports with equal
    numbers are an *equivocation*: their author is banned, and the pair is spread as a *proof*.

    Args:
        near: up to 16 physically adjacent nodes, whose reports are never evicted for space.
    """

    def __init__(
        self,
        node: int,
        zone: int,
        near: tuple[int, ...],
        verifier: Verifier,
        rng: Random,
        counters: HeatCounters,
    ) -> None:
        self._node = node
        self._zone = zone
        self.near = near
        self._near_set = frozenset(near)
        self.table: dict[int, PeerEntry] = {}
        self._verifier = verifier
        self._rng = rng
        self._counters = counters
        self._seen: OrderedDict[int, tuple[int, int]] = OrderedDict()  # Evicted (boot, seq).
        self._bans: OrderedDict[int, None] = OrderedDict()
        self._near_turn = 0
        self._deck: list[int] = []  # The shuffled peers that have yet to get their turn.
        self._floor_ms = -ENTRY_TTL_MS  # An unknown node's report must be newer than this.
        self._oldest_ms = 0
        """Lower bound on the creation time of the stored thermal reports."""
        self.good: dict[bytes, tuple[bytes, Entry]] | None = None
        """Optional cache of verified reports, shared by simulated nodes in one process."""
        self.proofs: list[bytes] = []
        """Unsent proofs that a node signed conflicting reports, 236 bytes each."""
        self.unknown: list[int] = []
        """Nodes whose public keys need to be requested."""

    def ban(self, node: int) -> None:
        """Discards a node's thermal report and rejects its future reports."""
        self._bans[node] = None
        self.table.pop(node, None)
        if len(self._bans) > BANS_MAX:
            self._bans.popitem(last=False)

    def banned(self, node: int) -> bool:
        return node in self._bans

    def receive(self, now_ms: int, data: bytes, count: int, offset: int = HEADER_BYTES) -> int:
        """Stores the thermal reports in a gossip message and returns how many were new."""
        counters = self._counters
        if len(data) != offset + count * ENTRY_BYTES or not 0 < count <= ENTRIES_MAX:
            counters.malformed += 1
            return 0
        # Locals are faster than attributes. Each node runs this function six times per second, and
        # the loop body 21 times.
        table, seen, good, local_id = self.table, self._seen, self.good, self._node
        accepted = stale = 0
        for at in range(offset, len(data), ENTRY_BYTES):
            node, boot, seq = _subject(data, at)
            if node == local_id:
                continue
            known = table.get(node)
            if known is not None:
                # A tuple comparison would allocate.
                if seq <= known.seq and boot == known.boot:
                    stale += 1
                    if seq == known.seq and not data.startswith(known.wire, at):
                        self._check_conflict(known.wire, data[at : at + SIGNED_BYTES])
                    continue
                if boot < known.boot:
                    stale += 1
                    continue
                (age,) = _age(data, at + SIGNED_BYTES)
            else:
                last = seen.get(node)
                if last is not None and (boot, seq) < last:
                    stale += 1
                    continue
                if node in self._bans:
                    counters.banned += 1
                    continue
                # An entry older than everything in a full view would be evicted immediately.
                (age,) = _age(data, at + SIGNED_BYTES)
                if now_ms - age * AGE_UNIT_MS <= self._floor_ms and node not in self._near_set:
                    stale += 1
                    continue
            age_ms = (age + 1) * AGE_UNIT_MS
            if age_ms > ENTRY_TTL_MS:
                counters.expired += 1
                continue
            wire = data[at : at + SIGNED_BYTES]
            found = good.get(wire) if good is not None else None
            if found is None:
                entry = self._verified(node, wire)
                if entry is None:
                    continue
                found = wire, entry
                if good is not None:
                    if len(good) >= VERIFIED_CACHE_MAX:
                        good.clear()
                    good[wire] = found
            accepted += 1
            self.upsert(now_ms - age_ms, found[0], found[1], known)
        counters.stale += stale
        counters.accepted += accepted
        if len(table) > VIEW_MAX:
            self._shrink()
        return accepted

    def _verified(self, node: int, wire: bytes) -> Entry | None:
        """Parses and verifies a thermal report. On failure, counts the cause and returns None."""
        counters = self._counters
        entry = Entry._make(BODY.unpack_from(wire))
        if not plausible(entry) or entry.state == State.ALARM:
            counters.malformed += 1
            return None
        verdict = self._verifier.verify(node, wire[:BODY_BYTES], wire[BODY_BYTES:])
        if verdict == Verdict.GOOD:
            return entry
        if verdict == Verdict.UNKNOWN:
            counters.unknown_key += 1
            if len(self.unknown) < ENTRIES_MAX and node not in self.unknown:
                self.unknown.append(node)
        else:
            counters.forged += 1
        return None

    def upsert(self, birth_ms: int, wire: bytes, entry: Entry, known: PeerEntry | None) -> None:
        if birth_ms < self._oldest_ms:
            self._oldest_ms = birth_ms
        if known is None:
            self.table[entry.node] = PeerEntry(wire, entry, birth_ms)
            return
        known.wire = wire
        known.entry = entry
        known.boot = entry.boot
        known.seq = entry.seq
        known.birth_ms = birth_ms
        known.sent = 0

    def _shrink(self) -> None:
        """Evicts the oldest thermal reports from a full table. Adjacent nodes are exempt."""
        table = self.table
        near = self._near_set
        others = sorted([k for k in table.values() if k.node not in near], key=_birth)
        excess = len(table) - (VIEW_MAX - VIEW_SLACK)
        for known in others[:excess]:
            self._evict(known)
        if excess < len(others):
            self._floor_ms = others[excess].birth_ms

    def _evict(self, known: PeerEntry) -> None:
        node, seen = known.node, self._seen
        del self.table[node]
        seen[node] = (known.boot, known.seq)
        seen.move_to_end(node)
        if len(seen) > SEEN_MAX:
            seen.popitem(last=False)

    def _check_conflict(self, first: bytes, second: bytes) -> None:
        if first[:BODY_BYTES] != second[:BODY_BYTES]:
            self._equivocation(first, second)

    def _equivocation(self, first: bytes, second: bytes) -> None:
        """Bans the author of two conflicting thermal reports if both signatures are valid."""
        node = IDENTITY.unpack_from(first)[3]
        for signed in (first, second):
            verdict = self._verifier.verify(node, signed[:BODY_BYTES], signed[BODY_BYTES:])
            if verdict != Verdict.GOOD:
                self._counters.forged += 1
                return
        self._counters.equivocations += 1
        self.ban(node)
        if len(self.proofs) < ENTRIES_MAX:
            self.proofs.append(first + second)

    def receive_proof(self, data: bytes) -> None:
        """Bans a node if a valid proof shows that it signed two reports with the same numbers."""
        if len(data) != 2 * SIGNED_BYTES:
            self._counters.malformed += 1
            return
        first, second = data[:SIGNED_BYTES], data[SIGNED_BYTES:]
        same = IDENTITY.unpack_from(first)[3:] == IDENTITY.unpack_from(second)[3:]
        node = IDENTITY.unpack_from(first)[3]
        if not same or first[:BODY_BYTES] == second[:BODY_BYTES]:
            self._counters.malformed += 1
        elif node not in self._bans and node != self._node:
            self._equivocation(first, second)

    def expire(self, now_ms: int) -> None:
        """Evicts reports after `FRESH_MS`, or only after `ENTRY_TTL_MS` if too few would remain."""
        limit = now_ms - FRESH_MS
        if self._oldest_ms >= limit:
            return
        old = [k for k in self.table.values() if k.birth_ms < limit]
        if not old:
            self._oldest_ms = min([k.birth_ms for k in self.table.values()], default=now_ms)
            return
        if len(self.table) - len(old) < FRESH_MIN:
            limit = now_ms - ENTRY_TTL_MS
        for known in old:
            if known.birth_ms < limit:
                self._evict(known)
        self._floor_ms = limit

    def messages(self, now_ms: int, own: bytes) -> list[tuple[int, bytes, int]]:
        """Returns one gossip round's messages as (recipient, payload, entry count)."""
        self.expire(now_ms)
        table = self.table
        if not table:
            return []
        random = self._rng.random
        zone = self._zone
        ranked = sorted(
            # The reports that are newest and least relayed come first; chance breaks near ties.
            [(k.sent + random() - k.birth_ms * SENT_PER_MS, k.node, k) for k in table.values()]
        )
        hot = [k for k in table.values() if k.entry.zone == zone]
        if len(hot) > HOTTEST:
            hot.sort(key=_hottest, reverse=True)
            del hot[HOTTEST:]
        targets = self._targets(FAN_OUT + HEARTBEATS_PER_ROUND)
        own_part = own + AGE.pack(0)
        messages: list[tuple[int, bytes, int]] = []
        turn = 0
        total = len(ranked)
        for target in targets[:FAN_OUT]:
            chosen = [k for k in hot if k.node != target]
            hot.clear()  # Only the first message carries the hottest nodes.
            looked = 0
            while len(chosen) < ENTRIES_PER_MESSAGE - 1 and looked < total:
                known = ranked[turn % total][2]
                turn += 1
                looked += 1
                if known.node != target and known not in chosen:
                    chosen.append(known)
                    known.sent += 1
            parts = [own_part]
            for known in chosen:
                age = (now_ms - known.birth_ms) // AGE_UNIT_MS
                parts += (known.wire, AGE.pack(min(max(age, 0), AGE_MAX)))
            messages.append((target, b"".join(parts), len(chosen) + 1))
        messages += [(target, own_part, 1) for target in targets[FAN_OUT:]]
        return messages

    def _targets(self, wanted: int) -> list[int]:
        """Selects distinct recipients: the next physically adjacent node, then random peers."""
        table = self.table
        targets: list[int] = []
        if self.near:
            self._near_turn = (self._near_turn + 1) % len(self.near)
            near = self.near[self._near_turn]
            # A silent neighbour may be dead, so usually give its slot to another peer.
            if near in table or self._rng.random() < NEAR_RETRY:
                targets.append(near)
        # Shuffled round-robin sends an entry to different peers over its lifetime.
        for _ in range(2):
            while self._deck and len(targets) < wanted:
                node = self._deck.pop()
                if node in table and node not in targets:
                    targets.append(node)
            if len(targets) == wanted:
                break
            self._deck = list(table)
            self._rng.shuffle(self._deck)
        return targets

    def values(self) -> Iterable[PeerEntry]:
        """Returns the latest thermal report of each known peer, in no particular order."""
        return self.table.values()


def _hottest(known: PeerEntry) -> tuple[int, int]:
    return known.entry.t_hat_cc, known.birth_ms


def trimmed_mean(values: Sequence[float], trim: float) -> float | None:
    """Returns the mean without the top and bottom `trim` fractions, or None if empty.

    One false value shifts the result by at most (max − min) / count of the honest values.

    >>> trimmed_mean([1.0, 2.0, 3.0, 1000.0], 0.25)
    2.5
    """
    if not values:
        return None
    ordered = sorted(values)
    cut = int(len(ordered) * trim)
    kept = ordered[cut : len(ordered) - cut]
    return sum(kept) / len(kept)
