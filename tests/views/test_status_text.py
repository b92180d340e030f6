"""States and outcomes have labels for display. Reasons and warnings are shown as stored."""

from __future__ import annotations

import base64
import hashlib
import json
import re
import shutil
import subprocess
from typing import NamedTuple, get_args

import pytest
from msgspec.structs import replace

from maxwell.cli.ui.console import print_warning
from maxwell.node.http.web_ui import page_response
from maxwell.records.states import ProcessState
from maxwell.views.exit_explanation import explain_process, explanation_json
from maxwell.views.exit_summary import exit_summary_lines
from maxwell.views.notebook import report_html
from maxwell.views.report import Report
from maxwell.views.status_text import LABELS, exit_text, outcome_label, shown_reason, state_label

PAGE = bytes(page_response().body).decode()


class Exit(NamedTuple):
    outcome: str
    cause: str
    reason: str | None
    exit_code: int | None = None


EXITS = [
    (Exit("finished", "exited", "it exited with code 0", 0), "finished"),
    (Exit("finished", "exited", "it exited with code 1", 1), "failed (exit 1)"),
    (Exit("bankrupt", "budget_exhausted", None), "bankrupt"),
    (Exit("bankrupt", "energy_max", "used 9 J"), "stopped: used 9 J"),
    (Exit("bankrupt", "start_failed", "could not start: x"), "stopped: could not start: x"),
    (Exit("trapped", "signal", "received SIGSEGV", 139), "crashed: received SIGSEGV"),
    (Exit("trapped", "start_failed", "x", 127), "failed (exit 127): x"),
    (Exit("trapped", "start_failed", "x"), "failed: x"),
    (Exit("trapped", "trap", "could not start: x"), "crashed: could not start: x"),
    (Exit("out_of_memory", "memory_max", "used 70 MiB"), "out of memory: used 70 MiB"),
    (Exit("deadline", "timeout", "reached its deadline"), "stopped: reached its deadline"),
    (Exit("killed", "kill_requested", "ended by its owner"), "killed: ended by its owner"),
    (Exit("lost", "supervisor_lost", "{1}\n\\1 $&"), "lost: {1}\n\\1 $&"),
    (Exit("evicted", "newer", "from a newer version"), "evicted: from a newer version"),
]


def test_state_labels() -> None:
    assert {state: state_label(state) for state in get_args(ProcessState)} == {
        "pending": "pending",
        "born": "starting",
        "ready": "running",
        "running": "running",
        "blocked": "sleeping",
        "broke": "outbid",
        "dead": "exited",
        "unknown": "unknown",
    }


@pytest.mark.parametrize(("process", "expected"), EXITS)
def test_exit_text(process: Exit, expected: str) -> None:
    assert exit_text(process) == expected


def test_warnings_are_shown_as_stored(report: Report, capsys: pytest.CaptureFixture[str]) -> None:
    stored = "its stdout could not be written: disk full"
    report = report.with_warnings((stored,))
    print_warning(stored)
    for output in (capsys.readouterr().err, report_html(report), report.to_text()):
        assert stored in output


def test_nonzero_exit_is_displayed_as_failed_but_stored_as_finished(report: Report) -> None:
    process = replace(report.record.processes[0], outcome="finished", exit_code=3)
    failed = Report(replace(report.record, processes=(process,)))
    assert str(failed).count("failed (exit 3)") == 2
    assert "<td>failed (exit 3)</td>" in report_html(failed)
    assert "failed (exit 3) after" in exit_summary_lines(failed)[0]
    data = explanation_json(explain_process(failed, process.name))
    assert data["outcome"] == "finished"
    assert "exit_code" not in data


def test_web_ui_embeds_current_labels() -> None:
    (embedded,) = re.findall(r"const LABELS = (.*);", PAGE)
    assert json.dumps(json.loads(embedded)) == json.dumps(LABELS)


def test_csp_hash_covers_the_inserted_labels() -> None:
    scripts = re.findall(r"<script>(.*?)</script>", PAGE, re.DOTALL)
    (script,) = (script for script in scripts if "const LABELS" in script)
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    assert f"'sha256-{digest}'" in page_response().headers["content-security-policy"]


@pytest.mark.slow
def test_web_ui_produces_the_same_text() -> None:
    node = shutil.which("node")
    if node is None:
        pytest.skip("requires Node.js")
    exits = [process for process, _ in EXITS]
    script = PAGE[PAGE.index("const LABELS") : PAGE.index("class Chart")] + (
        f"const exits = {json.dumps([process._asdict() for process in exits])};"
        "console.log(JSON.stringify(exits.map(p => [outcomeLabel(p), shownReason(p)])));"
    )
    output = subprocess.run([node], input=script.encode(), capture_output=True, check=True).stdout
    assert json.loads(output) == [[outcome_label(p), shown_reason(p)] for p in exits]
