"""The iterations of a running daemon.

One loop owns all state. It waits for cells, the API process, compile results and the end of the
epoch; an idle node runs no epochs. Each iteration commits state before sending messages to cells or
clients.

A *full* step polls everything, and ends the epoch if that is due. If only the gateway or the
supervisors woke the loop, a *shortcut* serves just that source. Messages to the API process are
held until one is urgent, the epoch ends or the node is idle, and then follow the commit.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from maxwell.engine.core.clock import EPOCH_NS
from maxwell.engine.drivers.vm.driver import HOLD_TIMEOUTS_NS
from maxwell.engine.drivers.vm.state_machine import VM_GRACE_NS
from maxwell.errors import InternalError, NodeError
from maxwell.records.exit_causes import Cancellation
from maxwell.records.exit_status import NODE_SHUTDOWN
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.drivers.model_calls.last_replies import LastReplies
    from maxwell.node.api_process_supervisor import ApiProcess
    from maxwell.node.services.node_lifecycle import NodeLifecycle
    from maxwell.node.services.node_services import NodeServices
    from maxwell.node.startup import StartupState

DRAIN_TIMEOUT_NS: Final = 9_000_000_000
"""Shutdown timeout for commands: a five-second grace period plus time for cleanup."""
VM_DRAIN_TIMEOUT_NS: Final = HOLD_TIMEOUTS_NS["shutdown"] + VM_GRACE_NS + 2 * NS_PER_S
"""Shutdown timeout with VMs: time for their snapshots, then a grace period for those that fail."""
KILL_TIMEOUT_NS: Final = 600 * NS_PER_S
"""Shutdown timeout for killed batches, whose VMs may still have to write their files back."""
DELIVERY_NOTICE_NS: Final = 2 * NS_PER_S
"""How long a shutdown waits silently for the clients of keys. Idle keys end sooner."""
IDLE_S: Final = 1.0
"""Wake-up interval of an idle node."""
PAUSE_POLL_S: Final = 0.005
"""Wake-up interval while a cell is about to freeze or thaw a job, or a reply is partly sent."""
COMMIT_RETRY_S: Final = 0.5
"""Interval between commit retries while the disk is full."""

_INTERRUPTED: Final = Cancellation("killed", "the run was interrupted", "kill_requested")
_log = logging.getLogger(__name__)


class DaemonLoop:
    """Advances a booted daemon. Call `wait_s` and `step` until `is_drained`, then `shut_down`."""

    def __init__(
        self,
        engine: AuctionEngine,
        services: NodeServices,
        lifecycle: NodeLifecycle,
        api_process: ApiProcess,
        stores: StartupState,
    ) -> None:
        self.engine: Final = engine
        self.services: Final = services
        self.api_process: Final = api_process
        self.skips_replies = False
        """Whether `drain_without_batches` bills the worst case instead of awaiting replies."""
        self._lifecycle = lifecycle
        self._stores = stores
        self._clock = engine.clock.source
        self._next_epoch_ns = engine.clock.start_ns + EPOCH_NS
        self._was_idle = False  # Whether the node was idle when the current wait began.
        self._needs_poll = False
        """Whether something other than input and the end of the epoch needs the next step."""
        self._drain_deadline_ns: int | None = None  # Set once the shutdown has begun.
        self._kill_deadline_ns: int | None = None
        self._tried_s = 0.0  # When a commit last failed.
        self._has_announced_replies = False
        self._notice_due_ns = 0  # When a shutdown announces that it waits for model replies.
        engine.commit = lambda: self._commit(force=True)

    def wait_s(self) -> float:
        """Returns how long the next step may wait for input."""
        self._was_idle = self.services.idle.is_idle
        if (calls := self.engine.model_calls) is not None:
            is_eager = self._was_idle or calls.scheduler.awaits_settlements
            # A patient gateway wakes the loop only for urgent messages. The epoch polls the rest.
            calls.gateway_process.set_patient(not is_eager)
        self._needs_poll = self.services.batches.starts.needs_poll
        if self._needs_poll:
            return 0
        wait_s = IDLE_S
        if not self._was_idle:
            wait_s = max(0, self._next_epoch_ns - self._clock.monotonic_ns()) / NS_PER_S
        self._needs_poll = self.engine.pauses.needs_poll or self.api_process.channel.needs_poll
        self._needs_poll |= self.services.batches.starts.awaits_sleep
        wait_s = min(wait_s, self.services.group_kill_guard.wait_s())
        return min(wait_s, PAUSE_POLL_S if self._needs_poll else IDLE_S)

    def step(self, wait_s: float) -> None:
        """Waits for input, handles it, commits, and sends the resulting messages.

        Raises:
            MaxwellError: the database is unwritable, or an invariant was violated.
        """
        engine, services, api_process = self.engine, self.services, self.api_process
        cells, persistent = engine.cell_pool, self._stores.persistent
        engine.wait(wait_s)
        took_shortcut = self._serve_one_source()
        is_epoch_over = not took_shortcut and self._serve_everything()
        services.ledgers.poll()
        if took_shortcut and not (api_process.channel.has_urgent or persistent.needs_commit):
            cells.flush()
            return  # The rest can wait for the end of the epoch.
        # Waking the API process for each event of a batch would slow down short jobs.
        is_sending = api_process.channel.has_urgent or is_epoch_over or services.idle.is_idle
        if self._commit(force=is_sending and not persistent.prepare_messages()):
            cells.flush()  # All that these messages reveal is now stored.
            if is_sending or api_process.channel.has_urgent:
                api_process.channel.release()  # The channel holds all messages until now.
        api_process.flush()
        self._stores.store.scrub_if_due()  # After the messages, which must not wait for it.
        api_process.sweep_uploads(services.processes)
        if ended := self._lifecycle.release_ended_grants():
            api_process.free_grants(ended)
        if api_process.needs_restart:
            cells.unwatch(api_process.channel.fileno())
            api_process.restart()
            self._lifecycle.on_api_restart()
            cells.watch(api_process.channel.fileno())

    def _serve_one_source(self) -> bool:
        """Serves the gateway or the supervisors and returns True, unless the step has other work.

        Each model call wakes the loop, and each command does so several times. Polling everything
        would cost as much as the call.
        """
        engine = self.engine
        calls, ready_fd = engine.model_calls, engine.cell_pool.only_ready_fd
        if calls is None or ready_fd is None:
            return False
        if self._needs_poll or self._was_idle or self._clock.monotonic_ns() >= self._next_epoch_ns:
            return False
        if not self.services.group_kill_guard.wait_s():  # Its check is due, in a full step.
            return False
        if calls.scheduler.has_stopping_jobs:  # Their driver ends them when it is polled.
            return False
        if ready_fd == calls.poll_fd:
            calls.poll()
            return True
        commands = engine.drivers["process"]
        if ready_fd != commands.poll_fd or calls.gateway_process.has_jobs:
            return False
        commands.poll()
        return not engine.processes.unreaped  # A command that failed to start has ended.

    def _serve_everything(self) -> bool:
        """Handles all input, and ends the epoch if it is over; returns whether it was."""
        engine, services = self.engine, self.services
        if engine.model_calls is not None:  # Other input may follow from a settlement that waits.
            engine.model_calls.gateway_process.catch_up()
        engine.handle_input()
        if not engine.cell_pool.has_open:
            raise InternalError("all worker processes have failed")
        self._lifecycle.poll()
        if engine.model_calls is not None:  # The cluster may have confirmed a reservation.
            engine.model_calls.retry()
        now_ns = self._clock.monotonic_ns()
        if now_ns < self._next_epoch_ns or (self._was_idle and services.idle.is_idle):
            return False
        self._next_epoch_ns = now_ns - (now_ns - self._next_epoch_ns) % EPOCH_NS + EPOCH_NS
        engine.end_epoch()
        self._lifecycle.epoch()
        return True

    def drain_without_batches(self) -> None:
        """Like `drain`, for a run's private node. It first kills all work, so none is resumed."""
        self.services.batches.gate.quiesce()
        self.services.batches.control.kill_all(_INTERRUPTED)
        now_ns = self._clock.monotonic_ns()
        if self._kill_deadline_ns is None:
            self._kill_deadline_ns = now_ns + KILL_TIMEOUT_NS
        self.services.leftovers.end_all()
        # Draining sooner would cut the jobs' grace period short, and store their VMs.
        if self.services.leftovers.is_done or now_ns > self._kill_deadline_ns:
            self.drain()
        if self.skips_replies and (replies := self.last_replies) is not None:
            replies.skip()

    def drain(self) -> None:
        """Begins or continues a graceful shutdown. Call it before each further step.

        Batches first *quiesce*: they start no more jobs, and the running ones get time to end. Then
        the other jobs are told to stop, and `is_drained` waits for them and for model replies.
        """
        if self._drain_deadline_ns is None and self.services.batches.gate.quiesce():
            has_vms = any(entry.vm for entry in self.engine.processes)
            timeout_ns = VM_DRAIN_TIMEOUT_NS if has_vms else DRAIN_TIMEOUT_NS
            self._drain_deadline_ns = self._clock.monotonic_ns() + timeout_ns
            self._notice_due_ns = self._clock.monotonic_ns() + DELIVERY_NOTICE_NS
            self._lifecycle.drain()
        if (replies := self.last_replies) is None or self._has_announced_replies:
            return
        if replies.in_flight or self._clock.monotonic_ns() > self._notice_due_ns:
            self._has_announced_replies = True
            _log.warning("%s", replies.notice)

    @property
    def last_replies(self) -> LastReplies | None:
        """The model replies for which a shutdown is waiting, if it is."""
        calls = None if self._drain_deadline_ns is None else self.engine.model_calls
        return calls.last_replies if calls is not None and calls.last_replies.is_waiting else None

    @property
    def is_drained(self) -> bool:
        """Whether all commands have exited during shutdown, or the wait timed out."""
        if self._drain_deadline_ns is None or self.last_replies is not None:
            return False
        entries = self.engine.processes.current.values()
        return self._clock.monotonic_ns() > self._drain_deadline_ns or not any(
            entry.capabilities.graceful_stop and entry.placed for entry in entries
        )

    def shut_down(self) -> None:
        """Stops the remaining jobs, and commits their charges.

        Raises:
            NodeError: the database is unwritable. The next boot recovers from the meters.
        """
        services, stores = self.services, self._stores
        stores.power_failures.is_shutting_down = True
        services.storage.require_writable()
        self.engine.stop(NODE_SHUTDOWN)
        self._lifecycle.close()
        stores.audit_log.stop()
        stores.persistent.commit_if_due(force=True)
        services.ledgers.close()
        self.api_process.channel.release()
        stores.persistent.fence.sync(force=True)
        stores.meters.close()
        stores.store.scrub_if_due(force=True)  # Closing keeps the log if a reader is connected.

    def _commit(self, *, force: bool = False) -> bool:
        """Commits pending state and returns whether queued messages may be sent.

        Raises:
            NodeError: MX2008 on a fatal disk error; the next boot recovers from the last commit.
        """
        services = self.services
        if (
            services.storage.error is not None
            and self._clock.monotonic_s() - self._tried_s < COMMIT_RETRY_S
        ):
            return False
        try:
            self._stores.persistent.commit_if_due(force=force)
        except NodeError as error:
            if error.code != "MX2007":
                raise
            if services.storage.error is None:
                _log.warning(
                    "%s; rejecting new work until writes succeed (no data is lost)", error.message
                )
            services.storage.on_commit_failed(error)
            services.responder.on_commit_failed(error)
            self._tried_s = self._clock.monotonic_s()
            return False
        if services.storage.error is not None:
            _log.warning("the state database is writable again; accepting new work")
        services.storage.on_committed()
        services.responder.on_committed()
        return True
