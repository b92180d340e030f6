"""Tests that stored warnings are reworded for display only."""

from __future__ import annotations

import pytest

from maxwell.cli.ui.console import print_warning
from maxwell.observe.notebook import report_html
from maxwell.observe.report import Report
from maxwell.observe.status_text import warning_text


@pytest.mark.parametrize("prefix", ["", "job: ", "node a: job and 2 more: "])
@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ("web does not go on: no such file", "failed to restart web: no such file"),
        (
            "some of what it printed is lost: disk full",
            "failed to write process output to the log: disk full",
        ),
        (
            "2 processes that it had left running ended with it",
            "killed 2 remaining child processes when the command exited",
        ),
        (
            "not written (disk full); what 'a' made of it is in /tmp/{1}",
            "write-back failed (disk full); the version from 'a' was saved in /tmp/{1}",
        ),
        ("an unknown warning", "an unknown warning"),
    ],
)
def test_warning_is_reworded_after_its_prefix(prefix: str, stored: str, expected: str) -> None:
    assert warning_text(prefix + stored) == prefix + expected


def test_report_keeps_the_stored_text(report: Report, capsys: pytest.CaptureFixture[str]) -> None:
    stored = "its stdout could not be written: disk full"
    displayed = "failed to write to stdout: disk full"
    report = report.with_warnings((stored,))
    print_warning(stored)
    assert displayed in capsys.readouterr().err
    assert displayed in report_html(report)
    assert stored in report.to_text()
