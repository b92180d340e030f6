"""Restarts a job if `records.exit_policy` asks for that. `Job` says what it keeps.

The delay doubles after each exit, which keeps crash loops cheap, and resets after a stable run. The
same account funds every attempt.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.engine.core.exit_facts import decision_for, exit_facts
from maxwell.engine.job_status import process_status
from maxwell.records.attempts import BACKOFF_NS_MAX, BACKOFF_NS_MIN, BACKOFF_RESET_NS

if TYPE_CHECKING:
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.job import Job
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.services.batches.local_exits import LocalExits
    from maxwell.node.services.job_events import JobEvents
    from maxwell.node.storage.state import PersistentState


class JobRestarts:
    """Starts the next attempt of a job, or leaves it to the next boot."""

    def __init__(
        self,
        engine: AuctionEngine,
        persistent: PersistentState,
        batches: LocalExits,
        events: JobEvents,
    ) -> None:
        self._engine = engine
        self._persistent = persistent
        self._batches = batches
        self._events = events
        self._backoffs_ns: dict[int, int] = {}
        """The delay before each process's latest restart, by process number."""

    def schedule(self, entry: ProcessEntry) -> bool:
        """Schedules a restart if the restart policy requires one; returns whether it did."""
        last_ns = self._backoffs_ns.pop(entry.number, 0)
        if decision_for(entry) != "restart":
            return False
        delay_ns = _backoff_ns(entry, last_ns)
        due_ns = self._engine.clock.elapsed_ns + delay_ns
        config = replace(entry.config, start_after_ns=due_ns)
        job = replace(_next_attempt(entry), registered_s=self._engine.clock.source.wall_s())
        restarted = self._engine.add(config, entry.admitted, job)
        self._backoffs_ns[restarted.number] = delay_ns
        self._engine.economy.rewards.hand_over(entry.pid, restarted.pid, entry.config.rewards)
        self._persistent.delete_process(entry)
        self._persistent.save_process(restarted, now_ns=self._engine.clock.elapsed_ns)
        self._events.publish("restarted", restarted)
        return True

    def persist_for_next_boot(self, entry: ProcessEntry) -> None:
        """Persists a process that exited during shutdown, if the next boot should run it."""
        if decision_for(entry, is_node_stopping=True) != "restart":
            self._persistent.delete_process(entry)
            self._batches.on_job_exit(entry.config, process_status(entry))
            return
        now_ns = self._engine.clock.elapsed_ns
        if exit_facts(entry).has_run:
            self._persistent.save_successor(entry, _next_attempt(entry), now_ns=now_ns)
        else:
            self._persistent.save_process(entry, now_ns=now_ns)


def _backoff_ns(entry: ProcessEntry, last_ns: int) -> int:
    """Returns the delay before restarting an exited process, given the previous delay."""
    began_ns = max(entry.registered_ns, entry.config.start_after_ns)
    if entry.ended_ns - began_ns >= BACKOFF_RESET_NS:
        last_ns = 0
    return min(max(BACKOFF_NS_MIN, 2 * last_ns), BACKOFF_NS_MAX)


def _next_attempt(entry: ProcessEntry) -> Job:
    exited = exit_facts(entry)
    return entry.job.for_restart(
        entry.bill.usage,
        entry.number,
        has_failed=exited.is_failure,
        is_interrupted=exited.is_continued,
    )
