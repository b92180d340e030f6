"""A VM runner's reports become exit statuses, warnings and signals."""

import signal

import pytest

from maxwell.engine.core.spending_limits import out_of_funds
from maxwell.engine.drivers.vm.state_machine import (
    COPY_NS_MAX,
    VM_GRACE_NS,
    WARNINGS_MAX,
    VmMonitor,
)
from maxwell.gateway.shared.environment import gateway_key, new_key, variables
from maxwell.records.exit_status import ExitStatus
from support.exit_causes import KILLED

RUNNING = ("vm", "running")
PANIC = ("vm", "failed", "MX2100", "the guest kernel panicked", "run it again")
CORRUPT = ("vm", "failed", "MX2105", "the snapshot is corrupt", None)


def exited(*reports, code, phase="starting", on_cell=True):
    monitor = VmMonitor(64 << 20, on_cell=on_cell)
    monitor.phase = phase
    for report in (*reports, ("ended", code), ("gone", code, 0, 0, 0)):
        monitor.on_report(report)
    return monitor


@pytest.mark.parametrize("on_cell", [False, True])
def test_runner_failure_has_its_code_and_hint(on_cell):
    monitor = exited(RUNNING, PANIC, code=125, on_cell=on_cell)
    status = monitor.exit_status()
    assert (status.outcome, status.exit_code) == ("trapped", 125)
    assert status.reason == "the guest kernel panicked (MX2100)"
    assert monitor.take_warnings() == ["run it again"]


def test_command_may_exit_with_the_runners_code():
    status = exited(RUNNING, code=125).exit_status()
    assert (status.outcome, status.exit_code) == ("finished", 125)


@pytest.mark.parametrize(("kills", "cause"), [(1, "exited"), (2, "kill_requested")])
def test_finished_task_keeps_its_status_while_its_files_are_copied(kills, cause):
    monitor = VmMonitor(64 << 20, on_cell=True)
    monitor.on_report(RUNNING)
    monitor.on_report(("vm", "exited"))
    for _ in range(kills):
        monitor.request_stop_unless_finished(KILLED, 0)
    assert not monitor.take_signals()
    monitor.on_report(("gone", 0, 0, 0, 0))
    assert monitor.exit_status().cause == cause


def test_guest_memory_limit_is_out_of_memory():
    status = exited(RUNNING, ("vm", "out_of_memory"), code=-signal.SIGKILL).exit_status()
    assert status.outcome == "out_of_memory"
    assert "64 MiB" in status.reason


def test_failed_restore_is_reported_as_such_only_if_the_guest_never_ran():
    first = exited(CORRUPT, code=125, phase="resuming").exit_status()
    later = exited(RUNNING, ("vm", "suspended", 1), CORRUPT, code=125).exit_status()
    assert first.outcome == later.outcome == "lost"
    assert (first.cause, later.cause) == ("restore_failed", "vm_failed")


def test_sigterm_waits_for_the_guest_but_sigkill_does_not():
    monitor = VmMonitor(1, on_cell=True)
    monitor.on_report(("vm", "suspended", 1))
    monitor.request_stop(KILLED, 0)
    assert monitor.take_signals() == []
    monitor.on_report(RUNNING)
    assert monitor.take_signals() == [signal.SIGTERM]
    monitor.on_report(("vm", "suspended", 1))
    monitor.tick(VM_GRACE_NS)
    assert not monitor.take_finish_request()
    monitor.tick(VM_GRACE_NS + COPY_NS_MAX)
    assert monitor.take_signals() == [signal.SIGKILL]


@pytest.mark.parametrize("limit", ["10 minutes", "overrun limit"])
def test_copy_outlasts_the_grace_period_up_to_a_limit(limit):
    monitor = VmMonitor(1, on_cell=True)
    monitor.on_report(RUNNING)
    monitor.request_stop(KILLED, 0)
    monitor.tick(VM_GRACE_NS)
    assert monitor.take_signals() == [signal.SIGTERM]
    assert [monitor.take_finish_request() for _ in range(2)] == [True, False]
    monitor.on_report(("vm", "exited"))
    monitor.tick(COPY_NS_MAX)
    monitor.check_overrun(5, 5)
    assert not monitor.is_done
    if limit == "overrun limit":
        monitor.check_overrun(6, 5)
    else:
        monitor.tick(VM_GRACE_NS + COPY_NS_MAX)
    assert (monitor.is_done, monitor.has_unsaved_files) == (True, True)
    assert limit in monitor.explain_loss(monitor.exit_status())


@pytest.mark.parametrize(("flags", "outcome"), [((), "finished"), (("warned",), "bankrupt")])
def test_command_that_exited_by_itself_keeps_its_status_through_an_overrun(flags, outcome):
    monitor = VmMonitor(1, on_cell=False)
    monitor.on_report(RUNNING)
    monitor.on_report(("vm", "exited", *flags))
    monitor.cut_off(out_of_funds("no funds"), 0)
    assert (monitor.is_finishing, monitor.take_signals()) == (True, [])
    monitor.on_report(("vm", "saved"))
    monitor.on_report(("gone", 0, 0, 0, 0))
    assert (monitor.exit_status().outcome, monitor.has_unsaved_files) == (outcome, False)


def test_warnings_are_bounded():
    monitor = exited(*(("vm", "warning", str(n // 2)) for n in range(1_000)), code=0)
    assert monitor.take_warnings() == [str(n) for n in range(WARNINGS_MAX)]


@pytest.mark.parametrize("provider", ["openai", "anthropic", "ollama"])
def test_gateway_key_is_recovered_from_a_guests_environment(provider):
    key = new_key()
    environ = {"A": new_key()} | variables(4_000, key, {}, [provider])
    assert gateway_key(environ) == key
    assert gateway_key({"OPENAI_API_KEY": key}) == ""


@pytest.mark.parametrize("cause", ["migrated", "node_shutdown", "kill_requested", "timeout"])
def test_held_vm_is_saved_only_if_its_checkpoint_continues_it(cause):
    monitor = VmMonitor(1, on_cell=True)
    monitor.on_report(RUNNING)
    monitor.on_report(("vm", "suspended", 1))
    monitor.request_stop(ExitStatus("killed", cause, "stopped"), 0)
    monitor.hand_over()
    assert monitor.is_done
    assert monitor.has_unsaved_files == (cause in {"kill_requested", "timeout"})
