"""The handling of a sandbox and its disk when its VM ends."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from maxwell.config.schema import ProcessConfig, SandboxConfig
from maxwell.engine.core.job import Job
from maxwell.engine.core.process_state import ProcessEntry
from maxwell.engine.core.vm_status import VmStatus
from maxwell.engine.drivers.model_calls.key_driver import NO_WORKLOAD
from maxwell.errors import NodeError
from maxwell.node.e2b import restarts as e2b_restarts
from maxwell.node.replication import service
from maxwell.node.services.sandbox_keeper import SandboxKeeper
from maxwell.node.services.sandboxes import Sandboxes
from maxwell.records.exit_status import ExitStatus
from maxwell.records.job_usage import JobUsage
from maxwell.runtimes.vm.disk.directory import save_baselines
from maxwell.runtimes.vm.kept_disks import kept_disks

IDLE = ("/proc/self/exe", "idle")


def kill(entry, status):
    entry.job = replace(entry.job, kill_reason=status.reason)
    entry.exit_status = status


@pytest.fixture
def engine():
    return Mock()


@pytest.fixture
def keeper(engine, tmp_path, monkeypatch):
    monkeypatch.setenv("MAXWELL_VM_DIR", str(tmp_path))
    return SandboxKeeper(engine, None, tmp_path, list, kill)


def used_sandbox(keeper, command, **settings):
    sandbox = SandboxConfig(timeout_ns=1, **settings)
    config = ProcessConfig(name="box", account="default", command=command, sandbox=sandbox)
    entry = ProcessEntry(1, config, NO_WORKLOAD)
    entry.vm = VmStatus(backend="", is_emulated=True, image="")
    keeper.add(entry)
    save_baselines(entry.vm.disk.path, b"")
    return entry


@pytest.mark.parametrize(
    ("command", "cause", "restarts"),
    [(IDLE, "exited", True), (("make",), "vm_failed", True), (("make",), "exited", False)],
)
def test_finished_command_is_not_repeated(keeper, command, cause, restarts):
    entry = used_sandbox(keeper, command)
    entry.exit_status = ExitStatus("exited", cause, "")
    assert (keeper.settle(entry), entry.vm.disk.path.exists()) == (restarts, restarts)
    entry.vm.disk.release()


def test_disk_is_kept_when_its_account_moves(engine, keeper):
    entry = used_sandbox(keeper, IDLE)
    engine.processes.current = {1: entry}
    ledgers = SimpleNamespace(_engine=engine, _kill=kill)
    service.LedgerService._stop_jobs(ledgers, bool, service._MOVED)
    assert not keeper.settle(entry)
    assert [disk.owner.job for disk in kept_disks()] == ["box"]
    assert "maxwell recover" in entry.exit_status.reason


@pytest.fixture
def at_limit(engine, keeper):
    """Yields the owners, and a sandbox that is pausing because its job has no energy left."""
    config = ProcessConfig(name="job", account="default", command=("a",), energy_max_uj=1)
    job = ProcessEntry(2, config, NO_WORKLOAD, Job(prior=JobUsage(1)))
    engine.processes.by_name = {"job": job}
    owners = Sandboxes(engine, Mock(), kill).owners
    owners.add(entry := used_sandbox(keeper, IDLE, owner="job", on_timeout="pause"))
    owners.poll()
    yield owners, entry, engine.pauses.request.call_args.args[2]
    entry.vm.disk.release()


def test_job_at_its_limit_cannot_resume_its_sandbox(engine, at_limit):
    owners, entry, on_paused = at_limit
    on_paused(None)
    owners.poll()
    with pytest.raises(NodeError, match="job is ending"):
        engine.pauses.before_resume(entry)
    entry.owner.sandboxes.are_awaited = True
    owners.poll()
    assert entry.owner is None
    engine.pauses.before_resume(entry)


def test_failed_pause_does_not_leave_a_jobs_sandbox_running(engine, at_limit):
    _, entry, on_paused = at_limit
    on_paused(NodeError("the disk is full"))
    engine.placement.kill.assert_called_once()
    assert (entry.job.is_paused_by_user, entry.job.kill_reason) == (True, None)


@pytest.mark.parametrize(
    ("account", "advice"),
    [
        ("grant:00aa", "`maxwell grant limit 00aa --energy TOTAL`"),
        ("lab", "`maxwell account fund lab ENERGY`"),
        ("default", "`maxwell up --power` or `--budget`"),
    ],
)
def test_advice_for_lack_of_funds_fits_the_payer(engine, keeper, account, advice):
    entry = used_sandbox(keeper, IDLE)
    entry.config = replace(entry.config, account=account)
    entry.exit_status = ExitStatus("bankrupt", "budget_exhausted", "")
    engine.clock.source.wall_s.return_value = 0
    keeper._handle_failure(entry)
    entry.vm.disk.release()
    assert advice in entry.job.stop_reason


@pytest.mark.parametrize("owner", ["", "job"])
def test_stopped_sandbox_says_how_to_get_its_files_after_its_job(monkeypatch, owner):
    box = Mock(settings=Mock(is_stopping=False, stop_reason="no funds", owner=owner))
    monkeypatch.setattr(e2b_restarts, "find_sandbox", AsyncMock(return_value=box))
    with pytest.raises(e2b_restarts.Stopped, match="`connect` resumes it") as raised:
        asyncio.run(e2b_restarts.require_unstopped(box))
    assert ("maxwell recover" in str(raised.value)) == bool(owner)
