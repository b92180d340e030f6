"""Tests bankruptcy and accounting invariants in a real-time run.

The tests share a two-cell run of the bundled samples. They assert ratios within that run, never
absolute timings.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from support.fleets import Run, process, run
from support.guests import REPOSITORY
from support.program import HANG_S, environment, maxwell, report_of

pytestmark = [pytest.mark.slow, pytest.mark.native]

FUNDS = "1 J"
CORE_POWERS = (
    "2 W",
    "5 W",
    "8 W",
)


@pytest.fixture(scope="module", params=CORE_POWERS)
def fleet(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Run:
    """Runs the sample fleet once for each modelled core power."""
    out = tmp_path_factory.mktemp("fleet") / "run"
    return run(
        [
            process("loop", "samples:spin.wasm", funds=FUNDS),
            process("leech", "samples:leech.wasm", funds=FUNDS),
            process("hog", "samples:hog.wasm", args=["2048"], funds=FUNDS, memory_max="2 GiB"),
            process("sleeper", "samples:sleeper.wasm", args=["1"], funds=FUNDS),
            process(
                "scientist",
                "samples:scientist.wasm",
                args=["2000000000000", "2000000010000"],
                funds=FUNDS,
                rewards=["primes"],
            ),
        ],
        sponsors=[{"name": "academy"}],
        rewards=[
            {
                "name": "primes",
                "sponsor": "academy",
                "resolver": "prime",
                "pays": "8x",  # The host may be several times slower than in the pricing trial.
                "results": 350,
                "from": 2_000_000_000_000,
                "to": 2_000_000_010_000,
            }
        ],
        out=out,
        deterministic=False,
        cells=2,
        core_power=request.param,
        duration="200 s",
    )


def test_unproductive_processes_go_bankrupt(fleet: Run) -> None:
    assert fleet.outcomes == {
        "loop": "bankrupt",
        "leech": "bankrupt",
        "hog": "bankrupt",
        "sleeper": "finished",
        "scientist": "finished",
    }


def test_bankrupt_processes_spent_their_funds(fleet: Run) -> None:
    for name in ("loop", "leech", "hog"):
        record = fleet[name]
        assert "rent" in record.reason
        assert record.paid_credits + record.returned_credits == 1_000_000
        # Only the bond for memory that it never wrote is refunded: 4 credits per KiB.
        assert record.returned_credits <= 4 * record.memory_bytes_max // 1024
    assert fleet["hog"].tax_credits > fleet["hog"].returned_credits


def test_the_hog_pays_for_memory_and_the_loop_for_work(fleet: Run) -> None:
    hog, loop = fleet["hog"], fleet["loop"]
    assert hog.rent_credits + hog.tax_credits > 5 * (loop.rent_credits + loop.tax_credits)
    assert hog.memory_bytes_max > 16 << 20
    assert loop.energy_uj > loop.rent_credits


def test_productive_process_earns_more_than_it_spends(fleet: Run) -> None:
    scientist = fleet["scientist"]
    assert scientist.results > 0
    (priced,) = fleet.events("priced")
    assert priced.integer("pays_credits") == 8 * priced.integer("cost_credits")
    assert scientist.earned_credits == priced.integer("pays_credits") * scientist.results
    assert scientist.earned_credits > scientist.energy_uj
    assert len(fleet.events("result")) == scientist.results


def test_unattributed_energy_is_small(fleet: Run) -> None:
    """Unattributed energy is at most 5 % of active energy, or the report has a warning."""
    split = fleet.report.energy
    unexplained = abs(split.unattributed) / split.active_uj
    warned = any("active energy" in text for text in fleet.report.warnings)
    assert unexplained <= 0.05 or warned
    assert unexplained <= 0.25


def test_slice_time_matches_cpu_time(fleet: Run) -> None:
    """Total slice time is within 5 % of the cells' CPU time, plus per-epoch overhead.

    A loaded host lengthens the run, and each 100 ms epoch costs the cells a report.
    """
    cells = fleet.report.record.cells
    slices_ns = sum(cell.slice_ns for cell in cells)
    cpu_ns = sum(cell.cpu_ns for cell in cells)
    assert slices_ns == sum(record.cpu_ns for record in fleet.report.record.processes)
    epochs_ns = 2_000_000 * len(cells) * (fleet.report.record.wall_ns // 100_000_000 + 1)
    assert abs(cpu_ns - slices_ns) <= 0.05 * cpu_ns + epochs_ns


def test_no_slice_sold_below_cost(fleet: Run) -> None:
    assert fleet.report.record.price_mean_ppm >= 1_000_000
    for record in fleet.report.record.processes:
        # A process with no unpaid charges paid at least the cost of its energy.
        if record.uncollected_uj == 0:
            assert record.paid_credits >= record.energy_uj
        assert 1_000_000 <= record.last_price_ppm <= 256_000_000


def test_lifecycle_events_are_ordered(fleet: Run) -> None:
    names = [event.name for event in fleet.events()]
    assert names[0] == "run_started"
    assert names[-1] == "run_finished"
    for record in fleet.report.record.processes:
        lifecycle = [
            event.name
            for event in fleet.events()
            if event.text("process") == record.name
            and event.name in {"admitted", "spawned", "started", "died"}
        ]
        assert lifecycle == ["admitted", "spawned", "started", "died"]


def test_exit_event_matches_process_record(fleet: Run) -> None:
    for event in fleet.events("died"):
        record = fleet[event.text("process")]
        for key in ("energy_uj", "paid_credits", "returned_credits", "slices", "fuel"):
            assert event.integer(key) == getattr(record, key), (record.name, key)


def test_sampled_energy_is_monotonic(fleet: Run) -> None:
    seen: dict[str, int] = {}
    for view in fleet.views:
        for shown in view.processes:
            assert shown.energy_uj >= seen.get(shown.name, 0)
            seen[shown.name] = shown.energy_uj
    assert len(fleet.views) > 5


def test_the_example_fleet(tmp_path: Path) -> None:
    """Runs the largest example through the CLI; `make fleet` prepares its inputs."""
    if not (REPOSITORY / ".cache/maxwell/fleet/design").is_dir():
        pytest.skip("`make fleet` has not prepared its inputs")
    result = maxwell(
        "run",
        str(REPOSITORY / "examples/fleet.toml"),
        "--out",
        "run",
        "--quiet",
        cwd=tmp_path,
        timeout_s=300,
    )
    assert result.code == 0, result.err
    assert b"conservation: ok" in result.out
    data = report_of(tmp_path / "run")
    outcomes = {p["name"]: p["outcome"] for p in data["processes"]}
    assert {outcomes[name] for name in ("loop", "leech", "hog")} == {"bankrupt"}
    assert outcomes["sleeper"] == "finished"
    paid = {p["name"]: int(p["earned_credits"]) for p in data["processes"]}
    assert min(paid[name] for name in ("route-a", "route-b", "agent", "scientist")) > 0
    split = {name: int(value) for name, value in data["energy_uj"].items()}
    credits = {name: int(value) for name, value in data["credits"].items()}
    assert credits["minted"] == sum(credits.values()) - credits["minted"]
    assert split["metered"] == sum(split.values()) - split["metered"]
    assert split["processes"] == credits["burned"] + int(data["uncollected_uj"])
    assert abs(split["unattributed"]) <= 0.05 * (split["metered"] - split["idle"])
    cpu_ns = sum(int(cell["cpu_ns"]) for cell in data["cells"])
    slice_ns = sum(int(cell["slice_ns"]) for cell in data["cells"])
    assert abs(cpu_ns - slice_ns) <= 0.05 * cpu_ns


def test_metering_comparison_tool_runs() -> None:
    if not (REPOSITORY / ".cache/maxwell/fleet/design").is_dir():
        pytest.skip("`make fleet` has not prepared its inputs")
    result = subprocess.run(
        [sys.executable, str(REPOSITORY / "tools/compare_metering.py")],
        env=environment({"MAXWELL_CACHE_DIR": str(REPOSITORY / ".cache/maxwell")}),
        capture_output=True,
        text=True,
        timeout=HANG_S,
    )
    assert result.returncode == 0, result.stderr
    counted, timed = result.stdout.splitlines()[-2:]
    assert counted.split()[0] == "counted"
    assert timed.split()[0] == "timed"
    assert "%" in timed
