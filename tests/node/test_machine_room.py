"""The room for a batch's tasks, in the cases that the simulation does not produce."""

import pytest

from maxwell.config import ProcessConfig
from maxwell.engine.core.process_state import ProcessEntry
from maxwell.engine.core.process_table import ProcessTable
from maxwell.engine.drivers.model_calls.key_driver import NO_WORKLOAD
from maxwell.node.host import DaemonHost
from maxwell.node.services.batches.machine_room import MachineRoom
from support.simulation.machine.cells import BLOCKED, READY, Slot, Slots

GIB = 1 << 30


class Machine(DaemonHost):
    """Has two cores, and 9 GiB available."""

    def __init__(self):
        self._slots = Slots(256)
        self._processes = ProcessTable(self._slots)
        self.room = MachineRoom(self._processes, self, 2)

    def available_memory_bytes(self):
        return 9 * GIB

    def usable_cores(self, cells):
        return cells

    def start(self, batch="", memory_bytes=0, state=BLOCKED, cpu_ns=0, **options):
        pid = self._processes.new_pid()
        config = ProcessConfig(name=f"j{pid}", account="a", command=("c",), batch=batch, **options)
        entry = ProcessEntry(pid, config, NO_WORKLOAD)
        self._processes.add(entry)
        self._processes.place(entry)
        entry.slot = Slot(pid=pid, state=state, cpu_ns=cpu_ns)
        entry.slot.memory_bytes = entry.slot.memory_bytes_max = memory_bytes
        self._slots.published[entry.slot_index] = entry.slot
        return entry

    def end(self, task):
        self._processes.end(task)
        self.room.on_exit(task)

    def starts(self, batch):
        self.room.refresh()
        return self.room.starts_within_memory(batch), self.room.starts_within_cores(batch)


def test_running_sandbox_counts_with_its_memory_and_its_core():
    machine = Machine()
    machine.start("b", GIB).sandboxes.add(machine.start("", GIB, READY))
    assert machine.starts("b") == (4, 2)


def test_sandboxes_that_have_ended_count_with_their_joint_peak():
    machine = Machine()
    task = machine.start("b", cpu_ns=10**9)
    for count in (2, 1):
        sandboxes = [machine.start("", GIB) for _ in range(count)]
        for sandbox in sandboxes:
            task.sandboxes.add(sandbox)
        for sandbox in sandboxes:
            task.sandboxes.remove(sandbox)
    machine.end(task)
    assert machine.starts("b") == (4, 3)


def test_memory_that_a_task_has_freed_since_its_last_sample_counts_once():
    machine = Machine()
    task = machine.start("b", 2 * GIB)
    before, _ = machine.starts("b")
    machine.end(task)
    assert machine.room.starts_within_memory("b") == before


def test_memory_that_another_batch_will_need_is_set_aside():
    machine = Machine()
    machine.end(machine.start("other", 6 * GIB))
    machine.start("other")
    machine.start("b", GIB)
    assert machine.starts("b") == (2, 3)


@pytest.mark.parametrize(
    ("cpu_times_ms", "deadline_ns", "starts"),
    [([1], None, 4), ([1] * 50, None, 32), ([1] * 50, 10**9, 8), ([1] * 50 + [500], None, 3)],
)
def test_only_a_run_of_short_tasks_starts_in_groups(cpu_times_ms, deadline_ns, starts):
    machine = Machine()
    for cpu_ms in cpu_times_ms:
        machine.end(machine.start("b", cpu_ns=cpu_ms * 10**6, deadline_ns=deadline_ns))
    assert machine.starts("b")[1] == starts


@pytest.mark.parametrize(("deadline_ns", "starts"), [(None, 1), (10**9, 0)])
def test_no_task_with_a_time_limit_waits_for_a_core(deadline_ns, starts):
    machine = Machine()
    for _ in range(2):
        machine.start("b", state=READY, deadline_ns=deadline_ns)
    assert machine.starts("b")[1] == starts
