"""Cells that run scripts. They keep the counters and the protocol of `crates/kernel`.

There is no auction: runnable jobs share the cores equally, at the reserve price, except that those
with the lowest bid multiplier get only what the others leave.
"""

from functools import cache

import msgspec

from maxwell._native import Slot as NativeSlot
from maxwell.engine.cells.pool import CellPool
from maxwell.engine.core.worker_protocol import (
    EpochReport,
    Output,
    ProcessExited,
    Started,
    UnknownProcess,
    Withdrawn,
)
from maxwell.market.bid_multiplier import QUALITY_PPM_MIN
from maxwell.market.rent import rent_per_second
from support.simulation.machine.memory import kill_until_it_fits

SLICE_S = 0.1
READY, BLOCKED, DEAD, BROKE, PAUSED = 2, 4, 5, 6, 7
_WITHOUT_EFFECT = {"bid", "rewards", "tree_power"}

Slot = msgspec.defstruct(
    "Slot", [(name, int, 0) for name in dir(NativeSlot) if not name.startswith("_")], gc=False
)
_EMPTY = Slot()
_rent_per_second = cache(rent_per_second)


class Slots:
    """The shared memory between the engine and its cells; see `maxwell._native.Slots`."""

    def __init__(self, capacity):
        self.capacity = capacity
        self.published = {}
        self._epochs, self._lease, self._watched = {}, None, {}

    def read(self, index):
        return self.published.get(index, _EMPTY)

    def read_many(self, indexes):
        return [self.published.get(index, _EMPTY) for index in indexes]

    def set_epoch(self, index, epoch):
        self._epochs[index] = epoch

    def set_lease(self, epoch, until_ms):
        self._lease = epoch, until_ms

    def is_lease_expired(self, index, now_ms):
        epoch = self._epochs.get(index, 0)
        if self._lease is None or not epoch:
            return False
        return epoch != self._lease[0] or now_ms >= self._lease[1]

    def watch(self, index, seen, rent):
        self._watched[index] = seen, rent

    def take_changed(self):
        read = self.published.get
        changed = [
            index
            for index, (seen, rent) in self._watched.items()
            if (now := read(index, _EMPTY)).state != seen.state
            or now.funded != seen.funded
            or now.cpu_ns != seen.cpu_ns
            or now.rent - seen.rent > rent
        ]
        for index in changed:
            del self._watched[index]
        return changed


class _Job:
    """A process on a cell. `supervisor` is None for a module."""

    def __init__(self, cell, index, attempt, supervisor, deadline_ns):
        self.cell, self.index, self.attempt, self.supervisor = cell, index, attempt, supervisor
        self.slot = attempt.slot
        self.deadline_ns = deadline_ns
        self.pause_reserve = 0
        self.may_owe_rent = False
        self.bidder = 0

    @property
    def runway(self):
        """A second of rent, which CPU time and model calls leave in a purse."""
        return _rent_per_second(self.slot.memory_bytes)


class _Cell:
    is_abandoned = False
    last_report = None

    def __init__(self, number, *, runs_commands):
        self.number, self.runs_commands = number, runs_commands
        self.is_open, self.restarts = True, 0
        self.queued, self.events = [], []

    def queue(self, message):
        self.queued.append(message)

    def take_reports(self):
        events, self.events = self.events, []
        fields = dict.fromkeys(EpochReport.__struct_fields__, 0)
        fields |= {"cell": self.number, "runnable": 1, "events": events}
        return [EpochReport(**fields)] if events else []


class ScriptedCells(CellPool):
    """The cells of one boot of `node`. They keep running while its engine is paused."""

    def __init__(self, node, slots, clock, energy):
        super().__init__(clock, energy)
        self._node, self._slots = node, slots
        self.process = node.new_process("cells")
        self._jobs = {}
        self._exited = []
        self._multipliers_ppm = {}
        self._timer = None
        self._ticked_s = 0.0
        self.cpu_ns = 0

    def start(self, configs, environ, *, stdin, pending_messages):
        last = len(configs) - 1
        self.cells = [_Cell(number, runs_commands=number == last) for number in range(last + 1)]
        self.loads, self.cpus = [0] * (last + 1), [*range(last)]

    def watch(self, source):
        """Does nothing, because each simulated source wakes the engine itself."""

    unwatch = watch

    def wait(self, timeout_s):
        assert not timeout_s, "the simulation waits outside the engine"

    def take_changed(self):
        for attempt in self._exited:
            attempt.is_reported = True
        self._exited.clear()
        return [cell for cell in self.cells if cell.events or not cell.is_open]

    def flush(self):
        for cell in self.cells:
            if cell.queued and cell.is_open:
                queued, cell.queued = cell.queued, []
                for message in queued:
                    self._handle(cell, message)

    def await_last(self):
        return [report for cell in self.take_changed() for report in cell.take_reports()]

    def crash(self, cell):
        """Kills a cell. Its modules die with it, and its commands run until the engine acts."""
        cell.is_open, cell.events = False, []
        for job in [job for job in self._jobs.values() if job.cell is cell]:
            del self._jobs[job.slot.pid]
            self._exited.append(job.attempt)
            job.attempt.has_lost_cell = True
            if job.supervisor is None:
                self._node.end(job.attempt, "its cell crashed")
        self._node.wake()

    def reap(self, cell):
        return "killed by SIGKILL"

    def restart(self, cell):
        cell.is_open, cell.queued = True, []
        cell.restarts += 1
        return True

    def close(self):
        self.process.kill()
        for job in self._jobs.values():
            self._node.end(job.attempt, "its cell exited")
        self._selector.close()

    # Control messages.

    def _handle(self, cell, message):
        op, job = message["op"], self._jobs.get(message.get("pid"))
        if op == "spawn":
            self._spawn(cell, message)
        elif op == "stop":
            for job in [job for job in self._jobs.values() if job.cell is cell]:
                self._exit(job, message["outcome"], message["cause"], message["reason"])
        elif op == "quality":
            self._multipliers_ppm[message["account"]] = message["ppm"]
        elif op in _WITHOUT_EFFECT:
            pass
        elif job is None:
            if op == "fund":
                self._emit(cell, UnknownProcess(message["pid"], message["credits"]))
        elif op == "kill":
            status = (message[key] for key in ("outcome", "cause", "reason", "exit_code"))
            self._exit(job, *status)
        elif op == "weigh":
            job.slot.memory_bytes = message["bytes"]
            job.slot.memory_bytes_max = max(job.slot.memory_bytes_max, message["bytes"])
            self._publish(job)
        else:
            if op == "pause_reserve":
                job.may_owe_rent = message.get("overrun_max_uj") is not None
            self._adjust(job, op, message["credits"])
            self._publish(job)

    def _adjust(self, job, op, credits):
        slot = job.slot
        if op == "fund":
            slot.funded += credits
            slot.purse += credits
        elif op == "withdraw":
            taken = max(0, min(credits, slot.purse - job.runway))
            slot.purse -= taken
            slot.sent += taken
            self._emit(job.cell, Withdrawn(slot.pid, credits, taken))
        else:
            assert op == "pause_reserve", f"the simulated cells do not implement {op!r}"
            job.pause_reserve = credits

    def _spawn(self, cell, message):
        supervisor = message["tree"]["supervisor"] if cell.runs_commands else None
        if supervisor is None:
            attempt = self._node.begin(message["args"][1], dict(message["env"]))
        else:
            attempt = supervisor.attempt
        now_ns, credits = self._now_ns(), message["credits"]
        attempt.pid = message["pid"]
        attempt.slot = Slot(
            pid=attempt.pid, state=READY, purse=credits, funded=credits, born_ns=now_ns
        )
        deadline_ns = message["deadline_ns"] and now_ns + message["deadline_ns"]
        job = self._jobs[attempt.pid] = _Job(
            cell, message["slot"], attempt, supervisor, deadline_ns
        )
        job.pause_reserve = message.get("pause_reserve") or 0
        job.bidder = message["account"]
        self._publish(job)
        self._emit(cell, Started(attempt.pid, now_ns))
        if self._timer is None:
            self._ticked_s = self._node.loop.time()
            self._timer = self.process.call_later(SLICE_S, self._tick)

    # Running jobs.

    def _tick(self):
        """Charges rent, and gives each runnable job one slice."""
        now_s, now_ms = self._node.loop.time(), self._node.clock.boot_ns() // 1_000_000
        elapsed_s, self._ticked_s = now_s - self._ticked_s, now_s
        runnable = []
        for job in list(self._jobs.values()):
            slot = job.slot
            runway = job.runway
            if not self._charge_rent(job, round(runway * elapsed_s)):
                continue
            job.attempt.wait(SLICE_S)
            if slot.purse <= max(runway, job.pause_reserve):
                slot.state = PAUSED if job.pause_reserve else BROKE
            elif self._slots.is_lease_expired(job.index, now_ms):
                slot.state = BLOCKED
            elif job.attempt.wants_cpu or (job.supervisor and job.supervisor.has_signal):
                slot.state = READY
                runnable.append(job)
            else:
                slot.state = BLOCKED
        outbid = [j for j in runnable if self._multipliers_ppm.get(j.bidder) == QUALITY_PPM_MIN]
        winners = [job for job in runnable if job not in outbid]
        for jobs, cores in (winners, len(self.cpus)), (outbid, len(self.cpus) - len(winners)):
            for job in jobs if cores > 0 else ():
                self._run(job, int(SLICE_S * 1e9 * min(1, cores / len(jobs))))
        if any(job.supervisor and job.supervisor.memory_bytes for job in runnable):
            kill_until_it_fits(self._node)
        for job in self._jobs.values():
            self._publish(job)
        self._timer = self.process.call_later(SLICE_S, self._tick) if self._jobs else None

    def _charge_rent(self, job, rent):
        """Returns whether the job is still alive."""
        slot = job.slot
        paid = min(rent, slot.purse)
        slot.purse -= paid
        slot.rent += paid
        slot.rent_unpaid += rent - paid
        if slot.rent_unpaid and not job.may_owe_rent:
            self._exit(job, "bankrupt", "budget_exhausted", "could not pay its rent")
        elif job.deadline_ns and self._now_ns() >= job.deadline_ns:
            self._exit(job, "deadline", "timeout", "reached its deadline")
        return slot.state != DEAD

    def _run(self, job, slice_ns):
        slot, attempt, supervisor = job.slot, job.attempt, job.supervisor
        if supervisor is not None and supervisor.handle_signal():
            return
        power_mw = self._node.core_power_mw
        spare = slot.purse - max(job.runway, job.pause_reserve)
        slice_ns = min(slice_ns, -(-spare * 10**6 // power_mw))
        self._node.on_run(attempt)
        used_ns = attempt.run(slice_ns, supervisor and supervisor.call)
        energy_uj = min(spare, used_ns * power_mw // 10**6)
        self.cpu_ns += used_ns
        slot.cpu_ns += used_ns
        slot.slices += 1
        slot.purse -= energy_uj
        slot.burned += energy_uj
        slot.energy_uj += energy_uj
        if attempt.exit_code is None:
            return
        output = attempt.output = attempt.final_output()
        if supervisor is not None:
            supervisor.exit(attempt.exit_code, output)
        else:
            self._emit(job.cell, Output(slot.pid, 1, output))
            self._exit(job, "finished", "exited", "exited", attempt.exit_code)

    def _exit(self, job, outcome, cause, reason, exit_code=None):
        slot = job.slot
        slot.state, slot.died_ns = DEAD, self._now_ns()
        slot.returned, slot.purse = slot.purse, 0
        self._publish(job)
        del self._jobs[slot.pid]
        self._exited.append(job.attempt)
        self._node.end(job.attempt, cause)
        event = ProcessExited(slot.pid, slot.died_ns, outcome, cause, reason, exit_code, [])
        self._emit(job.cell, event)

    def _publish(self, job):
        self._slots.published[job.index] = msgspec.structs.replace(job.slot)

    def _emit(self, cell, event):
        cell.events.append(event)
        self._node.wake()

    def _now_ns(self):
        return self._node.clock.monotonic_ns() - self._clock.start_ns
