"""The charge for unbilled CPU time conserves credits, whatever state a crash leaves."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, cast

import pytest

from maxwell.engine.core.gap_billing import CpuUsage, bill_gap
from maxwell.engine.drivers.process.crash_records import collect_usage, create_record, record_prefix
from maxwell.market.ledger import Ledger
from maxwell.runtimes.command.cgroups import Cgroup
from maxwell.runtimes.command.usage_file import append_usage

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell._native import Slot

PID = 7
FUNDS = 1_000
ZERO_FIELDS = "purse escrow bond stake staked sent returned premium rent tax uncollected_uj"


def counters(**fields: int) -> Slot:
    """Returns the counters of a process that has paid 100 credits for 100 µs."""
    billed = {"pid": PID, "funded": FUNDS, "burned": 100, "energy_uj": 100, "cpu_ns": 100_000}
    return cast("Slot", SimpleNamespace(**dict.fromkeys(ZERO_FIELDS.split(), 0) | billed | fields))


@pytest.mark.parametrize(
    ("slot", "cpu_ns", "burned", "uncollected_uj"),
    [
        pytest.param(counters(purse=900), 300_999, 300, 0, id="rounds-down"),
        pytest.param(counters(purse=100, escrow=800), 900_000, 900, 0, id="escrow"),
        pytest.param(counters(purse=900), 1_500_000, FUNDS, 500, id="exceeds-balance"),
        pytest.param(counters(returned=900), 300_000, 300, 0, id="already-released"),
        pytest.param(counters(purse=900), 50_000, 100, 0, id="stale-reading"),
        pytest.param(None, 300_000, 300, 0, id="never-scheduled"),
    ],
)
def test_gap_is_settled_exactly(
    slot: Slot | None, cpu_ns: int, burned: int, uncollected_uj: int
) -> None:
    ledger = Ledger()
    ledger.open_account("team")
    ledger.mint(FUNDS, line="budget")
    ledger.fund_account("team", FUNDS)
    ledger.lease(PID, "team", FUNDS)
    bill = bill_gap(ledger, PID, slot, CpuUsage(cpu_ns, power_mw=1_000))
    assert ledger.close(PID, bill.slot) == FUNDS - burned
    ledger.check({})
    assert (bill.slot.burned, bill.uncollected_uj) == (burned, uncollected_uj)


def test_damaged_crash_records_are_skipped(tmp_path: Path) -> None:
    slots, other = tmp_path / "slots-1", tmp_path / "not-a-job"
    other.mkdir()
    prefix = record_prefix(slots)
    create_record(f"{prefix}1", PID, 1_000, Cgroup(2, str(other), None, None, None))
    for cpu_ns in (500, 300):
        append_usage(f"{prefix}1", cpu_ns)
    (tmp_path / f"{prefix}2").write_bytes(b'{"pid": 8, "pow')
    append_usage(f"{prefix}3", 900)
    assert collect_usage(slots) == {PID: CpuUsage(500, 1_000)}
    assert other.is_dir()
