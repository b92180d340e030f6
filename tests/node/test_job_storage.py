"""What a resumed sandbox keeps of its `Job`, in the engine and in the state database.

The engine and the database are real. No VM boots, because the sandbox is never placed.
"""

from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from msgspec.structs import asdict, replace

from maxwell.config.schema import SandboxConfig
from maxwell.engine.core.job import NEW_JOB, Job
from maxwell.engine.core.prepared_workload import AdmittedVm
from maxwell.engine.core.process_reports import process_record
from maxwell.engine.drivers.vm.launch_setup import admitted_image
from maxwell.errors import ConfigError
from maxwell.gateway.shared.conversation_state import SavedConversations
from maxwell.node.services.sandbox_keeper import SandboxKeeper
from maxwell.node.storage.backups import RollbackFence
from maxwell.node.storage.database import Store
from maxwell.node.storage.recovery import unstarted_judge
from maxwell.node.storage.state import PersistentState
from maxwell.records.attempts import NO_ATTEMPTS
from maxwell.records.exit_status import ExitStatus
from maxwell.records.job_usage import JobUsage
from maxwell.records.judging import CLEAN_EXIT, KeptAttempt
from maxwell.records.model_bill import ModelBill
from maxwell.records.recordings import Recording
from support.engine.driver_harness import Harness

JOB = Job(
    folder=Path("/submitted"),
    registered_s=1_000.0,
    restarts=2,
    attempts=NO_ATTEMPTS.after(7),
    prior=JobUsage(100),
    paused_by="owner",
    last_ports={80: 40_000},
    epoch=3,
    replicates_usage=True,
    conversations=SavedConversations(),
    command_conversations=SavedConversations(),
    usage_before_judge=JobUsage(50),
    recordings=(Recording(path="/fetched"),),
    may_reserve_more=True,
    loss_warning="it lost its processes",
    bid_reasons=("urgent",),
    fleet_warnings=("unused account",),
)
CALLS = (ModelBill(provider="openai", model="gpt-5", calls=1, energy_uj=20),)
UNSTORED = {
    "conversations",
    "recordings",
    "may_reserve_more",
    "stop_reason",
    "loss_warning",
    "bid_reasons",
    "fleet_warnings",
    "command_conversations",
}


def differing_fields(one, other):
    return {name for name, value in asdict(one).items() if value != getattr(other, name)}


@pytest.fixture
def persistent(tmp_path):
    with closing(Store(tmp_path / "node.db")) as store:
        yield PersistentState(store, RollbackFence(tmp_path, store))


@pytest.fixture
def processes(persistent, tmp_path, monkeypatch):
    """Yields a sandbox that has run out of funds, and the process that continues it."""
    monkeypatch.setenv("MAXWELL_VM_DIR", str(tmp_path))
    with ExitStack() as stack:
        node = Harness(stack, tmp_path, "vm")
        keeper = SandboxKeeper(node.engine, persistent, tmp_path, list, node.driver.stop)
        config = node.spec("spin", sandbox=SandboxConfig(timeout_ns=1))
        old = node.engine.add(config, admitted_image("sha256:0", AdmittedVm("QEMU", True)), JOB)
        keeper.add(old)
        stack.callback(old.vm.disk.release)
        old.bill.models = CALLS
        node.engine.end(old, ExitStatus("bankrupt", "budget_exhausted", "no funds"), 0)
        yield old, keeper.carry_on(old, is_deferred=False)


def test_resumed_sandbox_keeps_its_number_disk_and_job(processes):
    old, new = processes
    assert (new.number, new.vm.disk) == (old.number, old.vm.disk)
    assert differing_fields(new.job, JOB) == {"prior", "continuation", "stop_reason", "bid_reasons"}
    assert new.job.stop_reason.startswith("no funds")
    assert new.job.earlier_usage == process_record(old)
    assert new.bill.usage == old.bill.usage == JobUsage(120, CALLS)


def test_database_keeps_the_stored_fields_of_a_job(persistent, processes):
    _, entry = processes
    kept = KeptAttempt(number=1, command_exit=CLEAN_EXIT)
    entry.job = replace(entry.job, kill_reason="enough", bid_reasons=("urgent",), kept=kept)
    assert differing_fields(entry.job, NEW_JOB) == set(Job.__struct_fields__), "set new fields too"
    persistent.save_process(entry, now_ns=0)
    persistent.store.commit()
    row = persistent.processes.load()[entry.number]
    assert differing_fields(row.job, entry.job) == UNSTORED


def test_restart_after_a_judge_continues_the_conversations_of_the_command(processes):
    _, entry = processes
    state = replace(entry.job.continuation, judged_exit=CLEAN_EXIT)
    judge = JOB.for_judge(JobUsage(200), state).for_judge(JobUsage(300), state)
    assert (judge.conversations, judge.command_usage) == (None, JobUsage(200))
    assert judge.for_restart(JobUsage(400), 8, has_failed=True).conversations is JOB.conversations


def test_judge_that_a_boot_cannot_start_reports_the_work_of_its_command(persistent, processes):
    _, entry = processes
    entry.config = replace(entry.config, judge="true")
    entry.job = Job(kept=KeptAttempt(number=1, command_exit=CLEAN_EXIT))
    persistent.save_process(entry, now_ns=0)
    row = persistent.processes.get(entry.number)
    status = unstarted_judge(entry.number, row, ConfigError("its image is gone")).process
    assert (status.cause, status.judging.command) == ("judge_failed", CLEAN_EXIT)
    assert not status.judging.has_verdict
