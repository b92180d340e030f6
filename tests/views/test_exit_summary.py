"""The final bill adds up for guests that finish, go bankrupt or never start."""

from __future__ import annotations

import re

import msgspec
import pytest

from maxwell.records.run_metrics import ProcessRecord
from maxwell.views.exit_summary import exit_summary_lines
from maxwell.views.report import Report
from support.fleets import process, run

pytestmark = pytest.mark.native


def bill(module: str, funds: str) -> tuple[ProcessRecord, str]:
    report = run([process("guest", f"samples:{module}.wasm", funds=funds)], budget="5 J").report
    return report.record.processes[0], exit_summary_lines(report)[2]


@pytest.mark.parametrize(("module", "funds"), [("hello", "1 J"), ("hog", "100 mJ")])
def test_bill_items_sum_to_total_paid(module: str, funds: str) -> None:
    record, line = bill(module, funds)
    assert record.admission_credits > 0
    parts = re.search(r"\((.*)\)", line)
    assert parts is not None
    units = {"µJ": 1, "mJ": 1_000, "J": 1_000_000}
    amounts = [part.split()[-2:] for part in parts[1].split(", ")]
    total = sum(float(number) * units[unit] for number, unit in amounts)
    # Each amount is rounded to three significant digits.
    assert total == pytest.approx(record.paid_credits, rel=0.01)
    assert "admission" in line


def test_bankrupt_guest_is_refunded_only_its_bond() -> None:
    record, line = bill("hog", "100 mJ")
    assert record.outcome == "bankrupt"
    assert record.returned_credits > 0
    assert re.search(r"; nothing left, [0-9.]+ (µ|m)J memory deposit refunded; ", line)


def test_command_stopped_early_shows_remaining_balance() -> None:
    report = run([process("guest", "samples:hog.wasm", funds="100 mJ")], budget="5 J").report
    command = msgspec.structs.replace(report.record.processes[0], metered_by="control group v2")
    record = msgspec.structs.replace(report.record, processes=(command,))
    assert re.search(r"J\); [0-9.]+ (µ|m)J left; ", exit_summary_lines(Report(record))[2])


def test_unplaced_process_pays_nothing() -> None:
    _, line = bill("hello", "1 uJ")
    assert line.startswith("paid 0 µJ; nothing left; ")


def test_peak_memory_of_a_command_is_marked_as_sampled() -> None:
    report = run([process("guest", "samples:hello.wasm", funds="1 J")], budget="5 J").report
    assert "sampled" not in exit_summary_lines(report)[1]
    command = msgspec.structs.replace(report.record.processes[0], metered_by="control group v2")
    record = msgspec.structs.replace(report.record, processes=(command,))
    assert re.search(r"peak memory \S+ \S+ \(sampled\)", exit_summary_lines(Report(record))[1])
