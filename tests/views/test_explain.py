"""`maxwell why` explains each outcome with values that match the record."""

from __future__ import annotations

import io
import json
from typing import TYPE_CHECKING, get_args

import msgspec
import pytest
from rich.console import Console

from maxwell.records.job_usage import SandboxBill
from maxwell.records.run_metrics import VmRecord
from maxwell.records.status_snapshot import Outcome
from maxwell.views.exit_explanation import (
    RULES,
    explain_process,
    explain_record,
    explanation_json,
    opening_credits,
)
from maxwell.views.explain_text import explanation_view
from maxwell.views.report import Report

if TYPE_CHECKING:
    from pathlib import Path


def rendered(report: Report, name: str, width: int = 90) -> str:
    console = Console(width=width, file=io.StringIO(), highlight=False, markup=False)
    with console.capture() as capture:
        console.print(explanation_view(explain_process(report, name), width=width))
    return capture.get()


def test_balance_chart_covers_retained_history(report: Report) -> None:
    """A daemon retains only the last second of a process's history."""
    explanation = explain_process(report, "leech")

    def titles(balances: tuple[tuple[int, int], ...]) -> list[str]:
        known = msgspec.structs.replace(explanation, balances=balances)
        console = Console(width=90, file=io.StringIO())
        with console.capture() as capture:
            console.print(explanation_view(known, width=90))
        return [line for line in capture.get().splitlines() if line.startswith("balance over")]

    end_ns = explanation.died_ns
    assert titles(explanation.balances) == ["balance over time"]
    assert titles(((end_ns - 10**9, 5), (end_ns, 3))) == ["balance over the last 1.0 s"]
    assert titles(((end_ns - 10**9, 0), (end_ns, 0))) == []


def test_every_outcome_has_a_rule() -> None:
    assert set(RULES) == set(get_args(Outcome))


def test_bankruptcy_explanation(report: Report) -> None:
    explanation = explain_process(report, "leech")
    process = report.process("leech")
    assert explanation.outcome == "bankrupt"
    assert "rent" in explanation.rule
    assert f"{process.rent_unpaid:,} credits short" in explanation.what_happened[0]
    subjects = {text.split(":")[0] for text in explanation.counterfactuals}
    assert {"Budget", "Income", "Bid", "Sleep"} <= subjects
    assert sum(cost.credits for cost in explanation.costs) <= process.paid_credits
    assert explanation.costs[0].name == "joules burned"
    assert 1 <= len(explanation.last) <= 11


def test_memory_advice_requires_significant_rent(report: Report) -> None:
    hog = explain_process(report, "hog").counterfactuals
    assert any(text.startswith("Memory: using 512 MiB less") for text in hog)
    leech = explain_process(report, "leech").counterfactuals
    assert not any(text.startswith("Memory") for text in leech)


def test_spending_rate_is_close_to_lifetime_mean(report: Report) -> None:
    """The spending rate behind the funding advice is within 2x of the lifetime mean."""
    explanation = explain_process(report, "leech")
    process = report.process("leech")
    lifetime_s = (process.died_ns - process.born_ns) / 1e9
    mean = process.paid_credits / lifetime_s
    assert mean / 2 < explanation.spending_uj_per_s < mean * 2
    assert explanation.income_uj_per_s == 0


def test_funds_plus_earnings_equal_payments_plus_refund(report: Report) -> None:
    for process in report.record.processes:
        funded = opening_credits(process)
        assert funded == 20_000_000
        assert funded + process.earned_credits == process.paid_credits + process.returned_credits


@pytest.mark.parametrize("outcome", get_args(Outcome))
def test_every_outcome_renders(report: Report, run_dir: Path, outcome: Outcome) -> None:
    record = report.record
    changed = msgspec.structs.replace(
        record.processes[0],
        outcome=outcome,
        slices=0,
        uncollected_uj=7,
        stdout_lost_bytes=9,
        unsupported_calls=("sock_accept",),
        returned_credits=0,
    )
    modified_report = Report(msgspec.structs.replace(record, processes=(changed,)), run_dir=run_dir)
    text = " ".join(rendered(modified_report, changed.name).split())
    label = {"trapped": "crashed", "deadline": "stopped"}.get(outcome, outcome.replace("_", " "))
    assert text.startswith(f"{changed.name}: {label} at ")
    assert "It never won any CPU time" in text
    assert "sock_accept" in text
    assert "9 B of its output" in text


def test_zero_lifetime_process_renders(report: Report) -> None:
    record = report.record
    process = msgspec.structs.replace(
        record.processes[0], outcome="bankrupt", born_ns=5, died_ns=5, paid_credits=0
    )
    modified_report = Report(msgspec.structs.replace(record, processes=(process,)))
    assert "bankrupt" in rendered(modified_report, process.name)


@pytest.mark.parametrize("width", [20, 40, 80, 200])
def test_explanation_fits_terminal_width(report: Report, width: int) -> None:
    for line in rendered(report, "leech", width).splitlines():
        assert len(line.rstrip()) <= width


def test_explanation_serializes_to_json(report: Report) -> None:
    data = explanation_json(explain_process(report, "hog"))
    text = json.dumps(data)
    assert json.loads(text) == data
    assert data["outcome"] == "bankrupt"
    assert isinstance(data["spending_uj_per_s"], str)
    balances = data["balances"]
    assert isinstance(balances, list)
    assert len(balances) > 10


def facts_with(report: Report, **changes: object) -> str:
    process = msgspec.structs.replace(report.process("leech"), **changes)
    return " ".join(explain_record(process, report.history.process("leech")).what_happened)


@pytest.mark.parametrize("metered_by", ["", "control group v2"])
def test_job_explanation_includes_its_sandboxes(report: Report, metered_by: str) -> None:
    facts = facts_with(report, metered_by=metered_by, sandboxes=SandboxBill(local_uj=21_800_000))
    assert "Its sandboxes used 21.8 J of the job's" in facts


def test_sandbox_explanation_omits_its_idle_command(report: Report) -> None:
    vm = VmRecord(image="default", command="/proc/self/exe idle", backend="")
    assert facts_with(report, vm=vm).startswith("It ran a sandbox in a VM")
