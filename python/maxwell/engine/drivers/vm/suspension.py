"""Decides when a VM is written to disk and when it resumes, and keeps funds for both.

A VM is suspended while it is broke (`on_broke = "pause"`), while its user or a `CallHold` has
paused it, or while the daemon holds it for a move or a restart. The runner does the work and is
frozen with its job, so this module also sets the job's pause reserve, its allowed overrun and its
bid. Running the work outside the auction would need a second way to thaw and bill a process tree.

A cell freezes a job whose balance has fallen to its *pause reserve*, which is kept for rent. Here
that also covers the *snapshot*, the writing of the VM to disk. An *overrun* is energy that the VM
may use without paying, so that a snapshot or the copying back of its files can finish.

`monitor.phase` cycles through `running`, `suspending`, `suspended` and `resuming`. `update` sends
the request that leaves `running` while `is_due`, and the one that leaves `suspended` afterwards.
The runner's reports make the other two steps.

Suppose that a VM with ample funds and `on_broke = "pause"` keeps 1 J for rent, 1 J to sync its
files and 2 J for the snapshot. It is frozen at 4 J, and `is_broke` a second later. Its reserve then
falls to at most 0.5 J until it is on disk. It resumes above 7 J: the rent and three snapshots.

`Suspension.hold` is the daemon's request. `entry.is_held` is unrelated, and means a `CallHold`.
"""

from __future__ import annotations

import secrets
import shutil
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from maxwell.engine.core.process_state import PAUSED_STATE, STATES
from maxwell.engine.core.spending_limits import out_of_funds, pause_reserve_spent
from maxwell.engine.drivers.vm.costs import snapshot_credits, sync_credits
from maxwell.engine.drivers.vm.launch_setup import has_manifest
from maxwell.engine.drivers.vm.overrun import CopyFunds, allowance_uj, overrun_limit_uj
from maxwell.engine.subsystems.pause_reserve import WHOLE_BALANCE, rent_reserve
from maxwell.errors import VmError
from maxwell.units import NS_PER_S, PPM

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from maxwell._native import Slot
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.drivers.vm.state_machine import VmMonitor
    from maxwell.runtimes.command.handle import SupervisorChannel
    from maxwell.runtimes.command.supervisor_protocol import Message

PAUSE_DELAY_NS: Final = NS_PER_S
"""How long a VM is paused before it is suspended. A job with a small income pauses only briefly."""
RESUME_FACTOR: Final = 3
"""A VM resumes when it can pay for its restore, its next snapshot and as much useful work."""
STUB_BYTES: Final = 1 << 20
"""The resident memory of a suspended VM."""
MONITOR_BYTES: Final = 96 << 20
"""The resident memory of the runner and the monitor, which a checkpoint does not include."""
QUOTA_PPM_MIN: Final = 50_000
"""On a hot node, a snapshot takes about 20 s at this share of a core."""
_UNAFFORDABLE: Final = "it cannot pay for the snapshot; add energy with `maxwell fund`"


class Market(NamedTuple):
    """The conditions under which a VM has to win the CPU time for its snapshot."""

    power_mw: int
    """The power of a busy core."""
    rival_ppm: int
    """The highest bid of the processes that are not being suspended."""
    has_capacity: bool
    """Whether another snapshot may start."""


class Hold(NamedTuple):
    """A request to keep a VM on disk."""

    cause: Literal["move", "shutdown"]
    deadline_ns: int
    on_done: list[Callable[[VmError | None], None]]
    """Callbacks that wait for the checkpoint, or for the reason why there will be none."""


def suspend_error(entry: ProcessEntry, why: str) -> VmError:
    return VmError(f"could not write {entry.name!r} to disk: {why}", code="MX2105")


class Suspension:
    """Moves one VM between memory and disk.

    Args:
        entry: the VM. If it has a checkpoint, its runner begins by restoring it.
        supervisor: passes requests to the runner.
        directory: returns the parent directory of checkpoints.

    Attributes:
        pause_failure: why the VM is frozen in memory, although it is paused.
    """

    def __init__(
        self,
        engine: EngineContext,
        entry: ProcessEntry,
        monitor: VmMonitor,
        supervisor: SupervisorChannel,
        directory: Callable[[], Path],
    ) -> None:
        assert entry.vm is not None
        self._engine = engine
        self._entry = entry
        self._vm = entry.vm
        self._monitor = monitor
        self._supervisor = supervisor
        self._directory = directory
        self.hold: Hold | None = None
        self.pause_failure = ""
        self._stays_in_memory = False
        """Whether a snapshot has failed since the VM was last funded."""
        self._paused_at: tuple[int, int] | None = None
        """The time and the VM's CPU time when it was first seen paused."""
        self._snapshot_credits = 0  # The estimated cost of writing the VM to disk.
        self._sync_credits = 0  # That of copying its changed files back beforehand.
        self._has_raised_bid = False
        self._was_outbid = False
        """Whether it has lost an auction while copying its files back after a stop."""
        self._dumped_bytes = 0 if entry.admitted.vm is None else entry.admitted.vm.dumped_bytes
        self._copy_funds = CopyFunds(engine, entry)
        self._overrun_max_uj: int | None = None  # This and the reserve, as last sent to the cell.
        self._sent_credits = 0
        if self._vm.checkpoint is not None:
            monitor.phase = "suspended" if self._vm.starts_dormant else "resuming"

    @property
    def is_due(self) -> bool:
        """Whether the VM belongs on disk."""
        is_pausing = self._is_paused and not self.pause_failure
        return is_pausing or self._vm.is_broke or self.hold is not None

    @property
    def _is_paused(self) -> bool:
        entry = self._entry
        return (entry.job.is_paused_by_user or entry.is_held) and self._monitor.is_running

    @property
    def _is_frozen(self) -> bool:
        """Whether the VM is paused and its runner has no more work to do."""
        return self._is_paused and (self._monitor.phase == "suspended" or not self.is_due)

    @property
    def resume_credits(self) -> int:
        """The balance that the VM must exceed to continue."""
        if self._vm.is_broke:
            return self._resume_threshold()
        needs_restore = (
            self._monitor.phase == "suspended" and not self._entry.config.funding.is_refilled
        )
        return self._pause_reserve() or (self._snapshot_credits // 2 if needs_restore else 0)

    @property
    def has_priority(self) -> bool:
        """Whether the runner needs CPU time to get the VM to disk."""
        phase = self._monitor.phase
        return phase == "suspending" or (self.is_due and phase in {"starting", "resuming"})

    @property
    def is_handed_over(self) -> bool:
        """Whether the holder has the checkpoint, so that the VM must not run here again."""
        return self.hold is not None and not self.hold.on_done

    def spawn_fields(self, power_mw: int) -> dict[str, object]:
        """Returns the pause reserve with which the VM is registered with its worker."""
        memory_bytes = self._vm.checkpoint_bytes + MONITOR_BYTES
        self._snapshot_credits = snapshot_credits(memory_bytes, self._dumped_bytes, power_mw)
        self._sync_credits = sync_credits(power_mw)
        return {"pause_reserve": self._refresh_reserve()}

    def release(self, why: str) -> None:
        """Ends the hold. Callers that still wait for the checkpoint receive an error."""
        hold, self.hold = self.hold, None
        if hold is not None:
            self._notify(hold, suspend_error(self._entry, why))

    def on_report(self, report: Message) -> None:
        """Applies a report that the monitor has already seen."""
        entry, vm = self._entry, self._vm
        match report:
            case ("vm", "running") if vm.checkpoint is not None:
                # The runner has deleted the checkpoint.
                vm.checkpoint, vm.checkpoint_bytes = None, 0
                self._log("vm_resumed")
            case ("vm", "suspended", int(size_bytes)):
                vm.checkpoint_bytes = size_bytes
                reserve = self._rent_reserve() + self._snapshot_fund()
                is_pausable = entry.config.on_broke == "pause"
                self._vm.is_broke |= is_pausable and self._balance() <= reserve
                cause = "pause" if self._is_paused else "broke"
                cause = cause if self.hold is None else self.hold.cause
                self._log("vm_suspended", bytes=size_bytes, cause=cause)
            case ("vm", "failed", *_) if vm.checkpoint is not None:
                # The runner deletes the checkpoint before it lets the guest run.
                self._monitor.has_run |= not has_manifest(vm.checkpoint)
            case ("vm", "suspend_failed", str(message)):
                delete_checkpoint(entry)
                self._fail(message)
            case _:
                pass

    def update(self, slot: Slot, market: Market) -> None:
        """Starts the suspension or resumption that is due, and adjusts the reserve and the bid."""
        monitor, now_ns = self._monitor, self._engine.clock.elapsed_ns
        if monitor.phase == "running" and not self.is_due:
            self._snapshot_credits = snapshot_credits(
                slot.memory_bytes, self._dumped_bytes, market.power_mw, slot.price_ppm
            )
            self._sync_credits = sync_credits(market.power_mw, slot.price_ppm)
        # The cell does not kill a VM for unpaid rent. The driver stops it, so its files are saved.
        if slot.rent_unpaid and not self._entry.funds.may_owe_rent:
            reserve = self._rent_reserve()
            no_rent = out_of_funds("ran out of credits for memory rent")
            monitor.cut_off(pause_reserve_spent(reserve) if reserve else no_rent, now_ns)
        self._check_funds(slot, now_ns)
        if monitor.phase != "suspended" and self.hold is not None:
            if not monitor.is_running:
                self.release("it is exiting")
            elif now_ns >= self.hold.deadline_ns:
                self.release("it did not get enough CPU time")
            elif monitor.phase != "suspending" and self._cannot_pay(slot, market):
                self.release("it cannot pay for the snapshot")
        self._check_pause(slot, market)
        if monitor.phase == "suspended":
            self._update_suspended()
        elif monitor.phase == "running" and self.is_due and market.has_capacity:
            self._suspend()
        self._send_bid(slot, market)
        self._send_reserve(self._allow_overrun(slot, market))
        previous, self._vm.state = self._vm.state, "running" if monitor.has_run else ""
        if monitor.phase == "suspended":
            self._vm.state = "suspended" if self.hold is None else "held"
        if self._entry.job.is_paused_by_user and self._vm.state != previous:
            # After a crash, the job's row says whether its checkpoint may be resumed.
            self._engine.usage_store.save(self._entry, is_reservation=False)

    def _check_pause(self, slot: Slot, market: Market) -> None:
        """Records whether a paused VM has to stay in memory, and when it has come to rest."""
        entry = self._entry
        # A user can repeat a failed pause, but a `CallHold` cannot, so its funds are rechecked.
        awaits_funds = self.pause_failure == _UNAFFORDABLE and not entry.job.is_paused_by_user
        if awaits_funds or not self._is_paused:
            self.pause_failure = ""
        needs_snapshot = self._monitor.phase == "running" and not self._vm.is_broke
        if self._is_paused and needs_snapshot and self._cannot_pay(slot, market):
            self.pause_failure = _UNAFFORDABLE
        if entry.calls is not None and entry.is_held:
            if self.pause_failure:
                self._warn_in_memory(self.pause_failure)
            if self._is_frozen and entry.is_paused:
                entry.calls.hold.on_frozen()

    def _warn_in_memory(self, why: str) -> None:
        self._monitor.warn(f"it was paused in memory, where it pays full rent: {why}")

    def _update_suspended(self) -> None:
        monitor = self._monitor
        if not monitor.is_running:
            is_handed_over = self.is_handed_over
            self.release("it is exiting")
            if is_handed_over or self._entry.config.sandbox is not None:
                monitor.hand_over()
            elif not monitor.is_done:
                self._resume()  # The guest may have written files since its last copy.
        elif self.hold is not None:
            self._notify(self.hold, None)
        elif not (self._vm.is_broke or self._is_paused):
            self._resume()

    def _suspend(self) -> None:
        try:
            checkpoint = self._directory() / secrets.token_hex(8)
        except OSError as error:
            self._fail(f"failed to create {error.filename}: {error.strerror}")
            return
        self._vm.checkpoint, self._monitor.phase = checkpoint, "suspending"
        self._supervisor.send_to_runner("suspend", str(checkpoint))

    def _resume(self) -> None:
        self._monitor.phase = "resuming"
        self._supervisor.send_to_runner("resume")

    def _fail(self, why: str) -> None:
        if self._is_paused:
            self.pause_failure = why
        if self._vm.is_broke:
            self._vm.is_broke, self._stays_in_memory = False, True
            self._warn_in_memory(why)
        self.release(why)

    @staticmethod
    def _notify(hold: Hold, error: VmError | None) -> None:
        while hold.on_done:
            hold.on_done.pop(0)(error)

    def _log(self, event: str, **fields: object) -> None:
        now_ns = self._engine.clock.elapsed_ns
        self._engine.journal.event(event, now_ns, process=self._entry.name, **fields)

    # Funds.

    def _check_funds(self, slot: Slot, now_ns: int) -> None:
        """Sets `is_broke` once the VM has been frozen for `PAUSE_DELAY_NS`; funds clear it."""
        if not self._rent_reserve() or self._balance() > self._resume_threshold():
            self._vm.is_broke = self._stays_in_memory = False
            self._paused_at = None
        elif slot.state != PAUSED_STATE or self._stays_in_memory:
            self._paused_at = None
        elif self._paused_at is None or self._paused_at[1] != slot.cpu_ns:
            self._paused_at = now_ns, slot.cpu_ns
        elif now_ns - self._paused_at[0] >= PAUSE_DELAY_NS:
            self._vm.is_broke = True

    def _balance(self) -> int:
        return self._entry.funds.balance(self._engine.economy.ledger)

    def _cannot_pay(self, slot: Slot, market: Market) -> bool:
        # The estimate is generous, and a failed attempt loses less than a needless refusal.
        least = snapshot_credits(slot.memory_bytes, self._dumped_bytes, market.power_mw) // 2
        return self._balance() < least and not self._entry.config.funding.is_refilled

    def _rent_reserve(self) -> int:
        """Returns the credits that pay the rent of a suspended VM; 0 if it may not pause."""
        if self._entry.config.on_broke != "pause" or not self._monitor.is_running:
            return 0
        return rent_reserve(self._engine, self._entry, STUB_BYTES)

    def _snapshot_fund(self) -> int:
        """Returns the credits kept for a snapshot, which leave at least as much to run on."""
        spare = self._entry.funds.initial_credits - self._rent_reserve()
        return min(self._sync_credits + self._snapshot_credits, spare // 2)

    def _resume_threshold(self) -> int:
        """Returns the balance at which a broke VM can work, and not be suspended again at once."""
        reserve, margin = self._rent_reserve(), RESUME_FACTOR * self._snapshot_credits
        margin = max(margin, self._snapshot_fund() + self._snapshot_credits)
        if self._entry.config.funding.is_refilled:  # Top-ups stop at the initial funds.
            margin = min(margin, (self._entry.funds.initial_credits - reserve) * 9 // 10)
        return reserve + margin

    def _pause_reserve(self) -> int:
        """Returns the balance at which the worker must freeze the VM."""
        reserve = self._rent_reserve()
        if not reserve:
            return 0
        if self.has_priority:
            # An unfinished snapshot would leave the VM paying for all of its memory.
            return max(1, reserve // 2) if self._overrun_max_uj else 1
        if self._vm.is_broke:
            return self._resume_threshold()
        return reserve + self._snapshot_fund()

    def _allow_overrun(self, slot: Slot, market: Market) -> int:
        """Returns the total energy that the VM may leave unpaid, in µJ."""
        monitor, power_mw = self._monitor, market.power_mw
        limit_uj = overrun_limit_uj(self._entry, power_mw)
        if monitor.is_finishing:
            monitor.check_overrun(slot.uncollected_uj, limit_uj)
            state = STATES.get(slot.state)
            self._was_outbid |= state == "ready" and slot.bid_ppm < market.rival_ppm
            is_starved = state == "broke" or self._was_outbid
            return self._copy_funds.update(power_mw, is_starved=is_starved)
        # A snapshot may cost more than its estimate. Half of the limit is left for the files.
        is_pausing = self.has_priority and monitor.has_run and self._rent_reserve()
        if is_pausing and not self._entry.config.is_tenant and slot.uncollected_uj < limit_uj // 2:
            return allowance_uj(limit_uj // 2, power_mw)
        return 0

    def _refresh_reserve(self) -> int:
        """Updates the job's pause reserve, and returns the amount that its cell must not spend."""
        self._entry.funds.pause_reserve_credits = self._pause_reserve()
        return WHOLE_BALANCE if self._is_frozen else self._entry.funds.pause_reserve_credits

    def _send_reserve(self, overrun_max_uj: int) -> None:
        entry, sent_uj, self._overrun_max_uj = self._entry, self._overrun_max_uj, overrun_max_uj
        credits = self._refresh_reserve()
        if (credits, overrun_max_uj) != (self._sent_credits, sent_uj):
            self._sent_credits = credits
            amounts = {"credits": credits, "overrun_max_uj": overrun_max_uj}
            self._engine.send(entry, {"op": "pause_reserve", "pid": entry.pid, **amounts})

    def _send_bid(self, slot: Slot, market: Market) -> None:
        """Raises the bid while the VM is on its way to disk, and restores it afterwards."""
        entry, is_raised = self._entry, self.has_priority and not self._monitor.is_finishing
        if is_raised or self._has_raised_bid:
            bid_ppm = self._snapshot_bid(slot, market) if is_raised else entry.bid.explicit_ppm
            self._engine.send(entry, {"op": "bid", "pid": entry.pid, "bid_ppm": bid_ppm})
        self._has_raised_bid = is_raised

    def _snapshot_bid(self, slot: Slot, market: Market) -> int | None:
        """Returns twice the highest rival bid, within what the VM can pay for a whole snapshot.

        On a hot node it prefers None, an automatic bid, which is throttled but pays no surcharge.
        """
        quota_ppm = self._entry.bid.thermal_quota_ppm
        floor_ppm = self._engine.config.reserve_ppm * PPM // max(1, quota_ppm)
        cost = snapshot_credits(slot.memory_bytes, self._dumped_bytes, market.power_mw)
        affordable_ppm = self._balance() * PPM // max(1, cost)
        if quota_ppm < PPM:
            floor_ppm *= 2  # The thermal price may still be rising.
            if quota_ppm >= QUOTA_PPM_MIN or affordable_ppm < floor_ppm:
                return None
        return max(floor_ppm, min(2 * market.rival_ppm, affordable_ppm))


def delete_checkpoint(entry: ProcessEntry) -> None:
    """Deletes a VM's checkpoint, unless the daemon's next boot needs it."""
    vm = entry.vm
    if vm is not None and vm.checkpoint is not None and not vm.is_preserved:
        shutil.rmtree(vm.checkpoint, ignore_errors=True)
        vm.checkpoint, vm.checkpoint_bytes = None, 0
