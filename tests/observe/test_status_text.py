"""States and exit reasons are reworded for display, while stored and JSON values stay the same."""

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

from maxwell.daemon.http.web_ui import page_response
from maxwell.observe.exit_explanation import explain_process, explanation_json
from maxwell.observe.exit_summary import exit_summary_lines
from maxwell.observe.notebook import report_html
from maxwell.observe.report import Report
from maxwell.observe.status_text import WORDING, exit_text, outcome_label, reason_text, state_label
from maxwell.records.states import ProcessState

PAGE = bytes(page_response().body).decode()
RESERVED = "(the rest is reserved for shutdown)"


class Exit(NamedTuple):
    outcome: str
    reason: str | None
    exit_code: int | None = None


REWORDED = [
    (Exit("finished", "it ended by itself", 0), "finished"),
    (Exit("finished", "it exited with code 1", 1), "failed (exit 1)"),
    (Exit("bankrupt", None), "bankrupt"),
    (
        Exit("bankrupt", "a tenth of its budget of 5 J was left"),
        f"stopped: used 4.5 J of its 5 J budget {RESERVED}",
    ),
    (
        Exit("bankrupt", "a tenth of the 1.25 kJ that it was given was left"),
        f"stopped: used 1.125 kJ of its 1.25 kJ budget {RESERVED}",
    ),
    (Exit("bankrupt", "its budget of 5 J is spent"), "stopped: used all of its 5 J budget"),
    (
        Exit("bankrupt", "its budget of 5 J is spent, but for 1 J of its helpers"),
        "stopped: used all of its 5 J budget except 1 J reserved for sub-budgets",
    ),
    (
        Exit(
            "bankrupt",
            "the purse could not pay its rent: 1 credit short at 2,050 credits per second "
            "for 128 KiB",
        ),
        "stopped: ran out of credits for memory rent "
        "(128 KiB costs 2,050 credits/s; 1 credit short)",
    ),
    (
        Exit(
            "bankrupt",
            "the purse could not pay its erasure tax: 9 credits short at 4 credits per KiB "
            "for 8 KiB freed and 0 KiB discarded",
        ),
        "stopped: ran out of credits for the erasure tax "
        "(8 KiB freed and 0 KiB discarded at 4 credits per KiB; 9 credits short)",
    ),
    (
        Exit(
            "bankrupt", "it could not be placed: account 'a' holds 1 credits, process 2 asks for 5"
        ),
        "stopped: could not start: requires 5 credits, but account 'a' has 1",
    ),
    (Exit("trapped", "it was ended by SIGSEGV", 139), "crashed: received SIGSEGV"),
    (Exit("trapped", "could not start: x", 127), "failed (exit 127): could not start: x"),
    (
        Exit("trapped", "its input could not be opened: x"),
        "failed: could not open standard input: x",
    ),
    (
        Exit("out_of_memory", "it held 70 MiB, its limit is 64 MiB"),
        "out of memory: used 70 MiB of memory (the limit is 64 MiB)",
    ),
    (Exit("deadline", "the run's duration is over"), "stopped: the run reached its time limit"),
    (
        Exit("killed", "it had not started: its node was stopped"),
        "killed: never started because the node was shut down",
    ),
    (Exit("killed", "ended by its owner"), "killed: requested by the user"),
    (
        Exit("lost", "its cell 0 ended: {1}\n\\1 $&"),
        "lost: its worker process (cell 0) failed: {1}\n\\1 $&",
    ),
]
UNCHANGED = [
    Exit("killed", "deploying {1}"),
    Exit("killed", "it ended by itself"),
    Exit("killed", "its budget of 5 J is spent"),
    Exit("killed", "it was ended by Ada"),
    Exit("killed", "it was cancelled by the customer"),
    Exit("bankrupt", "a tenth of its budget of many J was left"),
    Exit("bankrupt", f"used 9 J of its 10 J energy limit {RESERVED}"),
    Exit("evicted", "a reason from a newer version"),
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


@pytest.mark.parametrize(("process", "expected"), REWORDED)
def test_exit_is_reworded(process: Exit, expected: str) -> None:
    assert exit_text(process) == expected


@pytest.mark.parametrize("process", UNCHANGED)
def test_unknown_and_user_supplied_reasons_are_unchanged(process: Exit) -> None:
    assert reason_text(process.outcome, process.reason) == process.reason


def test_templates_use_every_captured_value() -> None:
    for rules in json.loads(json.dumps(WORDING))["reasons"].values():
        for pattern, template in rules.items():
            used = {int(group) for group in re.findall(r"\{(\d)", template)}
            assert used == set(range(1, re.compile(pattern).groups + 1)), pattern


def test_nonzero_exit_is_displayed_as_failed_but_stored_as_finished(report: Report) -> None:
    process = replace(report.record.processes[0], outcome="finished", exit_code=3)
    failed = Report(replace(report.record, processes=(process,)))
    assert str(failed).count("failed (exit 3)") == 2
    assert "<td>failed (exit 3)</td>" in report_html(failed)
    assert "failed (exit 3) after" in exit_summary_lines(failed)[0]
    data = explanation_json(explain_process(failed, process.name))
    assert data["outcome"] == "finished"
    assert "exit_code" not in data


def test_web_ui_embeds_current_wording() -> None:
    (embedded,) = re.findall(r"const WORDING = (.*);", PAGE)
    assert json.dumps(json.loads(embedded)) == json.dumps(WORDING)


def test_csp_hash_covers_the_inserted_wording() -> None:
    scripts = re.findall(r"<script>(.*?)</script>", PAGE, re.DOTALL)
    (script,) = (script for script in scripts if "const WORDING" in script)
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    assert f"'sha256-{digest}'" in page_response().headers["content-security-policy"]


def test_web_ui_produces_the_same_text() -> None:
    node = shutil.which("node")
    if node is None:
        pytest.skip("requires Node.js")
    exits = [*(process for process, _ in REWORDED), *UNCHANGED]
    script = PAGE[PAGE.index("const WORDING") : PAGE.index("const $ =")] + (
        f"const exits = {json.dumps([process._asdict() for process in exits])};"
        "console.log(JSON.stringify(exits.map(p => [outcomeLabel(p), reasonText(p)])));"
    )
    output = subprocess.run([node], input=script.encode(), capture_output=True, check=True).stdout
    assert json.loads(output) == [
        [outcome_label(p), reason_text(p.outcome, p.reason)] for p in exits
    ]
