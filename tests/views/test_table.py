"""Tests the content and width of the live table and the final report table."""

from __future__ import annotations

import io

import msgspec
import pytest
from rich.console import Console, Group, RenderableType

from maxwell.energy import EnergySplit
from maxwell.records.model_bill import ModelBill
from maxwell.records.status_snapshot import NodeView
from maxwell.views.number_format import joules
from maxwell.views.process_tables import energy_line, live_table, report_table, run_line, summary
from maxwell.views.report import Report
from support.views.synthetic_run import SyntheticRun, large_fleet


def rendered(renderable: RenderableType, width: int) -> list[str]:
    console = Console(width=width, file=io.StringIO(), highlight=False, markup=False)
    with console.capture() as capture:
        console.print(renderable)
    return [line.rstrip() for line in capture.get().splitlines()]


def view_after(epochs: int, run: SyntheticRun | None = None) -> NodeView:
    views = (SyntheticRun() if run is None else run).views()
    view = next(views)
    for _ in range(epochs - 1):
        view = next(views)
    return view


@pytest.mark.parametrize("width", [40, 72, 80, 100, 200])
def test_live_table_fits_terminal_width(width: int) -> None:
    lines = rendered(live_table(view_after(90), [1, 2, 3], width=width, rows_max=30), width)
    assert max(map(len, lines)) <= width
    assert sum(line.startswith(("nextpnr", "primes", "hog")) for line in lines) == 4


def test_unknown_time_to_bankruptcy_shows_dash() -> None:
    view = view_after(90)
    running = next(p for p in view.processes if p.outcome is None)
    idle = msgspec.structs.replace(running, bankrupt_in_s=None)
    bankrupt = msgspec.structs.replace(
        running, name="broke", outcome="bankrupt", state="dead", returned_credits=500
    )
    view = msgspec.structs.replace(view, processes=(idle, bankrupt))
    rows = rendered(live_table(view, [1], width=120, rows_max=30), 120)
    assert [row.split()[-1] for row in rows if row.startswith((idle.name, "broke"))] == ["–"] * 2
    (row,) = (row for row in rows if row.startswith("broke"))
    assert row.split()[-3:] == ["0", "J", "–"], "only the memory deposit is refunded"


def test_wide_live_table_shows_all_columns() -> None:
    lines = rendered(live_table(view_after(90), [1], width=120, rows_max=30), 120)
    header = next(line for line in lines if line.startswith("process"))
    assert header.split() == [
        "process", "state", "bid", "paid", "energy", "power", "results", "results/J", "balance",
        "empty", "in",
    ]  # fmt: skip
    assert lines[0].startswith("time  9.0 s of 75 s  price 1.")
    assert "power" in lines[0]
    assert "active 7 of 8" in lines[0]
    primes = next(line for line in lines if line.startswith("primes")).split()
    assert primes[1] == "running"
    assert lines[-1].startswith("energy ")


@pytest.mark.slow
@pytest.mark.parametrize("width", [40, 60, 80, 100, 140])
def test_live_table_layout_is_stable(width: int) -> None:
    """Column positions and table height do not change during a run."""
    headers: set[str] = set()
    heights: set[int] = set()
    for view in SyntheticRun(seconds=30).views():
        lines = rendered(live_table(view, [1, 2], width=width, rows_max=30), width)
        headers |= {line for line in lines if line.startswith("process")}
        heights.add(len(lines))
        if width >= 72:
            headers.add(" " * lines[0].index("price"))
    assert len(headers) == (2 if width >= 72 else 1)
    assert len(heights) == 1


def test_columns_at_width_80() -> None:
    lines = rendered(live_table(view_after(90), [1], width=80, rows_max=30), 80)
    header = next(line for line in lines if line.startswith("process"))
    assert header.split() == [
        "process", "state", "paid", "energy", "power", "results/J", "balance", "empty", "in",
    ]  # fmt: skip


def test_finished_process_shows_refunded_balance() -> None:
    """Finished processes show their refund; bankrupt ones show zero."""
    run = SyntheticRun(seconds=30)
    view = list(run.views())[-1]
    lines = rendered(live_table(view, [1], width=140, rows_max=30), 140)
    finished = next(p for p in view.processes if p.outcome == "finished" and p.returned_credits)
    row = next(line for line in lines if line.startswith(finished.name)).split()
    assert " ".join(row[-3:-1]) == joules(finished.returned_credits)
    leech = next(line for line in lines if line.startswith("leech"))
    assert leech.split()[-3:] == ["0", "J", "–"]


def test_the_energy_line_fits_and_adds_up() -> None:
    energy = EnergySplit(
        metered=277_000_000, processes=120_000_000, idle=82_000_000, system=76_500_000,
        unattributed=-1_500_000,
    )  # fmt: skip
    setup = EnergySplit(
        metered=55_000_000, processes=0, idle=19_000_000, system=35_500_000, unattributed=500_000
    )

    def shown(width: int) -> list[str]:
        line = energy_line(energy, setup, 9_700_000_000, width=width)
        return rendered(Group(line), width)

    assert shown(140) == [
        "energy 277 J = processes 120 J + idle 63.0 J + system 41.0 J + "
        "set-up 55.0 J (9.7 s before the start) + unattributed -2.00 J"
    ]
    assert shown(80) == [
        "energy 277 J = processes 120 J + idle 63.0 J + system 41.0 J + other -2.00 J",
        "       + set-up 55.0 J (9.7 s before the start)",
    ]
    assert max(map(len, shown(40))) == 40


def test_summary_reports_interruption(report: Report) -> None:
    record = msgspec.structs.replace(report.record, interrupted=True)
    assert run_line(record) == (
        "8 processes in 20 s, interrupted by Ctrl-C or SIGTERM: 5 finished, 3 bankrupt"
    )


def test_summary_omits_metering_overhead(report: Report) -> None:
    text = " ".join(rendered(summary(report), 120))
    assert "metering" not in text
    assert "auctions and settlement took 0.3 % of worker CPU time" in text


@pytest.mark.parametrize(("count", "bills"), [(3, 3), (1_000, 1)])
def test_summary_totals_the_model_calls_of_many_processes(report, count, bills) -> None:
    model = ModelBill(provider="openai", model="m", calls=2, cost_microusd=10_000, cost_source="s")
    agent = msgspec.structs.replace(report.record.processes[0], models=(model,))
    agents = [msgspec.structs.replace(agent, name=f"agent-{n}") for n in range(count)]
    record = msgspec.structs.replace(report.record, processes=tuple(agents))
    lines = rendered(summary(Report(record)), 200)
    totals = [line for line in lines if line.startswith("models")]
    assert len(totals) == bills
    assert ("1,000 processes" in totals[0] and "cost 10.00 USD" in totals[0]) == (bills == 1)
    assert any(f"m: {2 * count // bills:,} calls" in line for line in lines)


def test_large_fleet_table_is_truncated() -> None:
    run = SyntheticRun(large_fleet(100, seed=1))
    lines = rendered(live_table(view_after(30, run), [1], width=100, rows_max=20), 100)
    assert sum(line.startswith("worker-") for line in lines) == 20
    assert any(line.startswith("… 80 more: ") for line in lines)


@pytest.mark.parametrize("width", [40, 80, 120])
def test_report_fits_terminal_width(report: Report, width: int) -> None:
    lines = rendered(report_table(report, width=width), width)
    lines += rendered(summary(report), width)
    assert max(map(len, lines)) <= width
    assert any(line.split() == ["conservation:", "ok"] for line in lines)


def test_summary_reports_failed_conservation() -> None:
    run = SyntheticRun(seconds=1)
    for _ in run.views():
        pass
    failed = msgspec.structs.replace(run.record(), conservation_ok=False)
    lines = rendered(summary(Report(failed)), 100)
    assert lines[0] == "conservation: FAILED: the results of this run are unreliable"


def test_one_line_run_summary(report: Report) -> None:
    assert run_line(report.record) == "8 processes in 20 s: 5 finished, 3 bankrupt"
