"""Schedules result verification under per-process and per-node CPU budgets.

The parent process verifies output lines in between handling messages from the workers (cells). Each
process has a time budget per epoch, as does the node, so expensive lines (regex backtracking,
25-digit numbers, a flood of output) delay only the process that wrote them. Lines over budget are
queued in order for later epochs, or rejected if the queue is full. A budget can be overrun by at
most one line, and the overrun is deducted from later epochs.

In the worst case, verification uses 50 ms of CPU time per 100 ms and queues 512 KiB per process.

Deterministic mode has no budget. Lines are verified immediately, while the workers wait at the end
of each epoch, because payouts must not depend on machine speed.
"""

from __future__ import annotations

import time
from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from maxwell.config.result_verifier_options import Stream
    from maxwell.market.process_counter_checks import ProcessId

PROCESS_BUDGET_NS: Final = 20_000_000
"""Verification budget per process and epoch; enough for about 1,000 18-digit primes."""
NODE_BUDGET_NS: Final = 50_000_000
"""Verification budget per epoch for the node: half an epoch, so that epochs stay on schedule."""
EXIT_BUDGET_NS: Final = 50_000_000
"""Verification budget for the lines still queued when a process exits."""
BACKLOG_BYTES_MAX: Final = 512 << 10
"""Queue limit per process: one epoch of output with both streams at their limit."""
CHUNK_OVERHEAD_BYTES: Final = 64
"""Overhead counted per queued chunk, so that empty lines cannot exhaust memory."""


class _Queue:
    """One process's backlog of (stream, cost in bytes, lazy line iterator) chunks."""

    def __init__(self) -> None:
        self.waiting: deque[tuple[Stream, int, Iterator[str]]] = deque()
        self.bytes = 0
        self.debt_ns = 0
        """CPU time used that epoch budgets have not yet covered."""
        self.served = 0
        """Sequence number of the process's last turn, for round-robin ordering."""


class VerificationQueue:
    """Queues lines for verification and tracks the CPU time spent on each process.

    Args:
        judge: verifies one line; called with the process, the stream and the line.
        bounded: whether budgets are enforced; False in deterministic mode.
        clock_ns: returns this thread's CPU time, so that unrelated load is not charged to
            processes. Blocking is counted only if it is reported with `add_wait`.
    """

    def __init__(
        self,
        judge: Callable[[ProcessId, Stream, str], None],
        *,
        bounded: bool = True,
        clock_ns: Callable[[], int] = time.thread_time_ns,
    ) -> None:
        self._judge = judge
        self._bounded = bounded
        self._clock_ns = clock_ns
        self._queues: dict[ProcessId, _Queue] = {}
        self._node_debt_ns = 0
        self._turns = 0
        self._waited_ns = 0

    def add_wait(self, wait_ns: int) -> None:
        """Charges time spent waiting for a verifier process to the line that is being verified."""
        self._waited_ns += wait_ns

    def add(self, process: ProcessId, stream: Stream, size: int, lines: Iterator[str]) -> bool:
        """Enqueues a chunk of `size` bytes, then verifies lines in order while budget remains.

        `lines` is consumed lazily.

        Returns:
            False if the queue is full, in which case nothing is enqueued.
        """
        queue = self._queues.get(process)
        if queue is None:
            queue = self._queues[process] = _Queue()
        cost = size + CHUNK_OVERHEAD_BYTES
        if queue.bytes + cost > BACKLOG_BYTES_MAX and queue.waiting:
            return False
        queue.waiting.append((stream, cost, lines))
        queue.bytes += cost
        self._serve(process, queue, PROCESS_BUDGET_NS)
        return True

    def epoch(self) -> None:
        """Replenishes the budgets and verifies queued lines, least recently served first."""
        self._node_debt_ns = max(0, self._node_debt_ns - NODE_BUDGET_NS)
        for queue in self._queues.values():
            queue.debt_ns = max(0, queue.debt_ns - PROCESS_BUDGET_NS)
        waiting = [item for item in self._queues.items() if item[1].waiting]
        for process, queue in sorted(waiting, key=lambda item: item[1].served):
            self._serve(process, queue, PROCESS_BUDGET_NS)

    def finish(self, process: ProcessId) -> int:
        """Verifies an exited process's queued lines for up to `EXIT_BUDGET_NS`.

        Returns the number of chunks that still had unverified lines.
        """
        queue = self._queues.pop(process, None)
        if queue is None:
            return 0
        queue.debt_ns = 0
        self._serve(process, queue, EXIT_BUDGET_NS, whole_node=False)
        return sum(next(lines, None) is not None for _, _, lines in queue.waiting)

    def _serve(
        self, process: ProcessId, queue: _Queue, budget_ns: int, *, whole_node: bool = True
    ) -> None:
        start_ns, self._waited_ns = self._clock_ns(), 0
        while queue.waiting:
            if self._bounded and (
                queue.debt_ns >= budget_ns or (whole_node and self._node_debt_ns >= NODE_BUDGET_NS)
            ):
                return
            stream, cost, lines = queue.waiting[0]
            line = next(lines, None)
            if line is None:
                queue.waiting.popleft()
                queue.bytes -= cost
                continue
            self._turns += 1
            queue.served = self._turns
            self._judge(process, stream, line)
            now_ns = self._clock_ns()
            used_ns = now_ns - start_ns + self._waited_ns
            start_ns, self._waited_ns = now_ns, 0
            queue.debt_ns += used_ns
            self._node_debt_ns += used_ns
