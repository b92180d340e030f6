"""Carries out `maxwell pause` and `maxwell resume`.

A request sets `Job.paused_by`, which placement, `PauseReserves` and the VM driver obey. `poll` then
repeats `_step` until the effect shows. Until then a new pause is *tentative*, and a failure undoes
it. A request's role is the node's `owner`, or the `holder` of the job's grant.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from msgspec.structs import replace

from maxwell.engine.core.clock import EPOCH_NS
from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.errors import GrantError, InsufficientEnergy, MaxwellError, NodeError
from maxwell.units import NS_PER_S, format_energy
from maxwell.views.limit_advice import fund_command

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.subsystems.pause_reserve import PauseReserves
    from maxwell.records.states import Role

TIMEOUT_S: Final = 300
"""Equal to the time that a VM's runner allows for a snapshot."""
REQUESTS_MAX: Final = 64
"""The requests that may wait for one job. Each client normally has one."""

Action = Literal["pause", "resume"]
PauseEvent = Literal["paused", "resumed"]


class _Request(NamedTuple):
    action: Action
    on_done: Callable[[MaxwellError | None], None]
    role: Role


class _Queue:
    """One job's requests. They run in turn, so none mistakes an earlier state for its effect."""

    def __init__(self) -> None:
        self.requests: Final = deque[_Request]()
        self.deadline_ns: int | None = None
        """None until the first request has begun."""
        self.is_tentative = False
        """Whether the first request has begun a pause that is not yet complete."""


class UserPauses(Subsystem):
    """Pauses and resumes jobs on request.

    Attributes:
        on_change: called when a pause is complete, and when it ends.
        before_resume: called before a pause ends; raises `MaxwellError` to refuse that.
    """

    def __init__(
        self, engine: EngineContext, reserves: PauseReserves, rescan: Callable[[], None]
    ) -> None:
        self._engine = engine
        self._reserves = reserves
        self._rescan = rescan
        self._queues: dict[ProcessEntry, _Queue] = {}
        self._urgent_until_ns = 0  # One epoch after the latest change; see `needs_poll`.
        self.on_change: Callable[[PauseEvent, ProcessEntry], None] = lambda event, entry: None
        self.before_resume: Callable[[ProcessEntry], None] = lambda entry: None

    @property
    def needs_poll(self) -> bool:
        """Whether a cell is about to confirm a request, which it does only in shared memory."""
        return bool(self._queues) and self._engine.clock.elapsed_ns < self._urgent_until_ns

    def request(
        self,
        entry: ProcessEntry,
        action: Action,
        on_done: Callable[[MaxwellError | None], None],
        role: Role = "owner",
    ) -> None:
        """Calls `on_done` once: with None when the action has taken effect, or with an error."""
        queue = self._queues.setdefault(entry, _Queue())
        if len(queue.requests) >= REQUESTS_MAX:
            on_done(_refusal(entry, action, f"{REQUESTS_MAX} requests are already waiting"))
            return
        queue.requests.append(_Request(action, on_done, role))
        self._advance(entry, queue)

    def is_resuming(self, entry: ProcessEntry) -> bool:
        return entry in self._queues and not entry.job.is_paused_by_user

    def poll(self) -> None:
        for entry, queue in list(self._queues.items()):
            self._advance(entry, queue)

    def before_exit(self, entry: ProcessEntry) -> None:
        """Keeps an unfinished pause, which is about to fail, from applying to the next attempt."""
        if (queue := self._queues.get(entry)) is not None and queue.is_tentative:
            entry.job = replace(entry.job, paused_by=None)
            queue.is_tentative = False

    def _advance(self, entry: ProcessEntry, queue: _Queue) -> None:
        while queue.requests:
            failure = None
            try:
                if not self._step(entry, queue):
                    return
                if queue.is_tentative:
                    self._announce("paused", entry)
            except MaxwellError as error:
                failure = error
                if queue.is_tentative:
                    self._set(entry, None)
            if entry.exit_status is None:
                # Until now, a crash leaves a resuming VM paused, if its checkpoint is still unused.
                self._engine.usage_store.save(entry, is_reservation=False)
            queue.deadline_ns, queue.is_tentative = None, False
            queue.requests.popleft().on_done(failure)
        del self._queues[entry]

    def _step(self, entry: ProcessEntry, queue: _Queue) -> bool:
        """Returns whether the first request is complete; raises `MaxwellError` if it has failed."""
        action, now_ns = queue.requests[0].action, self._engine.clock.elapsed_ns
        if (status := entry.exit_status) is not None:
            if action == "resume" and status.outcome == "finished":
                return True
            raise _refusal(entry, action, f"it has exited ({status.reason})", code="MX2002")
        if action == "pause" and (entry.is_stopping or entry.kill_status is not None):
            raise _refusal(entry, action, "it is exiting")
        if queue.deadline_ns is None:
            queue.deadline_ns = now_ns + TIMEOUT_S * NS_PER_S
            self._begin(entry, queue)
        if self._is_complete(entry):
            return True
        if action == "resume":
            self._check_resumable(entry)
        if now_ns >= queue.deadline_ns:
            raise _refusal(entry, action, f"it did not get enough CPU time within {TIMEOUT_S} s")
        return False

    def _begin(self, entry: ProcessEntry, queue: _Queue) -> None:
        action, _, role = queue.requests[0]
        if action == "resume":
            if (entry.job.paused_by, role) == ("owner", "holder"):
                raise GrantError(
                    f"cannot resume process {entry.name!r}: the node's owner has paused it",
                    hint="ask the owner, or run this with MAXWELL_GRANT unset",
                )
            self._check_resumable(entry)
            if entry.job.is_paused_by_user:
                self.before_resume(entry)
                self._set(entry, None)
                self._announce("resumed", entry)
        elif entry.job.paused_by not in {role, "owner"}:  # The owner's pause outranks a holder's.
            queue.is_tentative = not entry.job.is_paused_by_user
            self._set(entry, role)

    def _set(self, entry: ProcessEntry, paused_by: Role | None) -> None:
        entry.job = replace(entry.job, paused_by=paused_by)
        self._urgent_until_ns = self._engine.clock.elapsed_ns + EPOCH_NS
        if entry.placed:
            self._reserves.update(entry)
            self._engine.driver_of(entry.config).on_pause_changed(entry)
        else:
            self._rescan()

    def _announce(self, event: PauseEvent, entry: ProcessEntry) -> None:
        self._engine.journal.event(event, self._engine.clock.elapsed_ns, process=entry.name)
        self.on_change(event, entry)

    def _is_complete(self, entry: ProcessEntry) -> bool:
        """Returns whether the job's driver and cell agree with `is_paused_by_user`."""
        if not entry.placed:
            return True
        if not self._engine.driver_of(entry.config).is_pause_applied(entry):
            return False
        slot = self._engine.settle(entry)
        if entry.shows_pause(slot) != entry.job.is_paused_by_user:
            return False
        entry.update_meter(self._engine.clock.elapsed_ns, slot)
        return True

    def _check_resumable(self, entry: ProcessEntry) -> None:
        """Raises an error that names the remedy if something else keeps a job from running."""
        if not (entry.placed and entry.is_scheduled) or entry.is_stopping:
            return
        then = (
            f", then run `maxwell resume {entry.name}` again" if entry.job.is_paused_by_user else ""
        )
        if entry.calls is not None and (notice := entry.calls.hold.notice):
            raise _refusal(entry, "resume", f"it is {notice}{then}")
        if 0 < (entry.config.bid_ppm or 0) < self._engine.config.reserve_ppm:
            why = f"its bid is below the minimum price; raise it with `maxwell bid`{then}"
            raise _refusal(entry, "resume", why)
        needed = self._engine.driver_of(entry.config).resume_credits(entry)
        unavailable = entry.funds.parked_credits + self._engine.settle(entry).bond
        balance = self._engine.economy.ledger.lease_balance(entry.pid) - unavailable
        if needed and balance <= needed:
            raise InsufficientEnergy(
                f"cannot resume process {entry.name!r}: it has {format_energy(max(0, balance))}, "
                f"and needs more than {format_energy(needed)} to run",
                hint=f"add energy with `{fund_command(entry.name, needed)}`{then}",
            )


def _refusal(entry: ProcessEntry, action: Action, why: str, *, code: str = "MX2005") -> NodeError:
    return NodeError(
        f"cannot {action} process {entry.name!r}: {why}",
        code=code,
        hint=f"run `maxwell why {entry.name}` for its state",
    )
