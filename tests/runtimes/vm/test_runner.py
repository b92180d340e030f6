"""Tests the VM runner's report of its command's exit."""

from unittest.mock import MagicMock

from maxwell.runtimes.vm.runner import Runner


def test_orphans_are_reported_as_for_a_command_on_the_host():
    runner = MagicMock()
    runner._session.state.files_error = runner._session.write_failure = None
    Runner._finish(runner, MagicMock(status=0, orphan_count=2, is_out_of_memory=False))
    runner.report.assert_any_call(
        "warning", "killed 2 remaining child processes when the command exited"
    )
