"""Queues the orders of one reward, and remembers which of them have been paid."""

from __future__ import annotations

import hashlib
from collections import Counter, deque
from typing import TYPE_CHECKING, Final

from maxwell.market.resolver_interface import ResolverState

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

ATTEMPTS_MAX: Final = 3
"""Maximum number of times that one process is assigned the same inference request."""
SCAN_MAX: Final = 32
"""Maximum requeued inference requests scanned per call; the next call continues the scan."""
UNDELIVERED_MAX: Final = SCAN_MAX * ATTEMPTS_MAX
"""Consecutive unfinished inference requests after which a process is excluded from a reward."""


class OrderQueue(ResolverState):
    """Queues one reward's unassigned inference requests (orders) and counts failed attempts.

    Args:
        digest: Digest of the reward's model.
        batches: The encoded input of each order in one round.
        rounds: Number of times that each input is ordered.
    """

    def __init__(self, digest: str, batches: Sequence[bytes], rounds: int) -> None:
        super().__init__()
        self._digest = digest
        self._rounds = rounds
        self.batches = batches
        self.commitments: dict[int, tuple[bytes, bytes]] = {}
        """Buyer nonce and input commitment, keyed by order index."""
        self.requeued: deque[int] = deque()
        self.attempts: dict[int, dict[int, int]] = {}
        """Attempts at each undelivered order, keyed by order index and then PID."""
        self.exhausted: Counter[int] = Counter()
        """Number of undelivered orders for which each process has no attempts left."""
        self.undelivered: Counter[int] = Counter()
        """Number of orders each process has returned since it was last paid."""
        self.next = 0  # The first index not yet assigned. Indices run through each round in turn.
        self.paid = 0
        self._attempted: dict[int, set[int]] = {}
        """Indices of the undelivered orders each process has attempted."""
        self._keys: list[str] = []
        """Content-based batch keys, stable across restarts even if the input file changes."""
        self._previously_paid: set[int] = set()
        """Indices of orders paid before the node restarted."""

    def recall(self, known: Mapping[str, str]) -> None:
        """Restores from persisted state which inference requests have already been paid."""
        counts: Counter[bytes] = Counter()
        for data in self.batches:
            digest = hashlib.sha256(bytes.fromhex(self._digest) + data).digest()
            counts[digest] += 1
            self._keys.append(f"{digest.hex()}:{counts[digest]}")
        if known:
            self._previously_paid = {
                index for index in range(self.count) if self._key(index) in known
            }
            self.paid = len(self._previously_paid)

    def _key(self, index: int) -> str:
        round_index, batch = divmod(index, len(self.batches))
        return f"{self._keys[batch]}:{round_index}"

    def forget(self, process: int | str) -> None:
        pid = int(process)
        for index in self._attempted.pop(pid, ()):
            self.attempts.get(index, {}).pop(pid, None)
        self.exhausted.pop(pid, None)
        self.undelivered.pop(pid, None)

    @property
    def count(self) -> int:
        return len(self.batches) * self._rounds

    def take(self, pid: int) -> int | None:
        """Assigns an inference request; returns its index, or None if a bounded scan finds none."""
        if self.undelivered[pid] >= UNDELIVERED_MAX:
            return None
        index = self._take_requeued(pid)
        if index is None:
            while self.next in self._previously_paid:
                self._previously_paid.remove(self.next)
                self.next += 1
            if self.next >= self.count:
                return None
            index, self.next = self.next, self.next + 1
        tries = self.attempts.setdefault(index, {})
        tries[pid] = tries.get(pid, 0) + 1
        self._attempted.setdefault(pid, set()).add(index)
        self.exhausted[pid] += tries[pid] == ATTEMPTS_MAX
        return index

    def _take_requeued(self, pid: int) -> int | None:
        for _ in range(min(SCAN_MAX, len(self.requeued))):
            index = self.requeued.popleft()
            if self.attempts[index].get(pid, 0) < ATTEMPTS_MAX:
                return index
            self.requeued.append(index)
        return None

    def is_exhausted(self, pid: int) -> bool:
        """Returns whether this reward has no more inference requests to give to an idle process."""
        left = self.count - self.paid - self.exhausted[pid]
        return left == 0 or self.undelivered[pid] >= UNDELIVERED_MAX

    def requeue(self, pid: int, place: int) -> None:
        """Requeues an inference request that the process did not complete."""
        self.requeued.append(place)
        self.undelivered[pid] += 1

    def mark_paid(self, pid: int, place: int) -> None:
        """Records that process `pid` was paid for the inference request at index `place`."""
        self.paid += 1
        self.undelivered.pop(pid, None)
        self.commitments.pop(place, None)
        for other, tries in self.attempts.pop(place).items():
            self.exhausted[other] -= tries == ATTEMPTS_MAX
            self._attempted[other].discard(place)
        if self._keys:
            self._record_change(self._key(place), "")
