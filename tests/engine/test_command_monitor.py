"""The command lifecycle: signals, exit statuses and warnings for sequences of reports."""

from signal import SIGCONT, SIGKILL, SIGTERM

import pytest

from maxwell.engine.core.spending_limits import GRACE_NS
from maxwell.engine.drivers.process.state_machine import LAST_REPORT_TIMEOUT_NS, CommandMonitor
from maxwell.records.exit_status import ExitStatus
from maxwell.runtimes.command.handle import SupervisorChannel
from support.fleets import run

LOW = ExitStatus("bankrupt", "budget_exhausted", "low")


@pytest.fixture(params=[False, True], ids=["standalone", "on_cell"])
def on_cell(request):
    return request.param


@pytest.fixture
def monitor(on_cell):
    return CommandMonitor(1 << 20, on_cell=on_cell)


def finish(monitor, returncode):
    monitor.on_report(("gone", int(returncode), 0, 0, 0))
    monitor.on_disconnect()
    status = monitor.exit_status()
    return status.outcome, status.cause, status.exit_code


def test_sigkill_follows_one_sigterm_after_the_grace_period(monitor, on_cell):
    monitor.terminate(LOW, 0)
    monitor.terminate(ExitStatus("deadline", "timeout", "late"), 1)
    monitor.tick(GRACE_NS - 1)
    assert monitor.take_signals() == ([SIGTERM] if on_cell else [SIGTERM, SIGCONT])
    monitor.tick(GRACE_NS)
    assert monitor.take_signals() == [SIGKILL]
    assert finish(monitor, -SIGKILL) == ("bankrupt", "budget_exhausted", None)


def test_finished_task_keeps_its_status_while_its_orphans_are_killed(monitor):
    monitor.on_report(("ended", 3))
    monitor.request_stop_unless_finished(ExitStatus("killed", "kill_requested", ""), 0)
    assert monitor.take_signals() == [SIGKILL]
    assert finish(monitor, 3) == ("finished", "exited", 3)


def test_task_whose_exit_is_reported_late_keeps_its_status_over_two_kills(monitor):
    monitor.expect_exit()
    for now_ns in (0, GRACE_NS):
        monitor.request_stop_unless_finished(ExitStatus("killed", "kill_requested", ""), now_ns)
        monitor.tick(now_ns)
    assert finish(monitor, 3) == ("finished", "exited", 3)


def test_kill_ends_a_finished_task_whose_supervisor_never_reports(monitor):
    monitor.expect_exit()
    monitor.request_stop_unless_finished(ExitStatus("killed", "kill_requested", ""), 0)
    monitor.tick(LAST_REPORT_TIMEOUT_NS)
    assert (monitor.is_done, monitor.exit_status().cause) == (True, "kill_requested")


def test_budget_does_not_change_the_status_of_an_exited_command(monitor):
    monitor.on_report(("ended", 3))
    monitor.terminate(LOW, 0)
    monitor.kill(LOW)
    assert finish(monitor, 3) == ("finished", "exited", 3)


def test_fatal_signal_has_an_exit_code_only_on_a_cell(monitor, on_cell):
    code = 143 if on_cell else None
    assert finish(monitor, -SIGTERM) == ("killed", "signal", code)


def test_second_stop_request_skips_the_grace_period(monitor):
    monitor.terminate(LOW, 0)
    monitor.request_stop(ExitStatus("killed", "node_shutdown", "first"), 1)
    assert not monitor.is_done
    monitor.request_stop(ExitStatus("killed", "kill_requested", "second"), 2)
    assert monitor.is_done
    assert finish(monitor, 0) == ("killed", "kill_requested", None)


def test_command_without_a_supervisor_is_lost(monitor):
    monitor.on_disconnect()
    assert (monitor.exit_status().outcome, monitor.exit_status().cause) == (
        "lost",
        "supervisor_lost",
    )


@pytest.mark.native
def test_fleet_warns_about_processes_that_could_not_be_killed(monkeypatch):
    """Real survivors need a second user, so the report is added to a real supervisor's."""
    read = SupervisorChannel.read

    def read_with_survivors(self):
        reports = read(self)
        return [("survivors", 2), *reports] if any(r[0] == "gone" for r in reports) else reports

    monkeypatch.setattr(SupervisorChannel, "read", read_with_survivors)
    command = {"name": "job", "command": ["true"], "funds": "10 J"}
    report = run([command], budget="10 J", deterministic=False).report
    assert "job: failed to kill 2 processes owned by another user" in report.warnings


def test_memory_limit_is_named_in_every_mode(monitor):
    monitor.on_report(("limit", "memory", 1 << 20))
    finish(monitor, -SIGKILL)
    assert "the limit is 1 MiB" in monitor.exit_status().reason
