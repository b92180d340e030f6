"""Exit codes and outcomes of commands on each available metering backend."""

from __future__ import annotations

import signal
import sys
from pathlib import Path
from typing import Any

import pytest

import maxwell
from support.program import HANG_S, is_running
from support.runtimes.command.meters import AVAILABLE_METERS

pytestmark = pytest.mark.parametrize("meter", AVAILABLE_METERS)
BURN = "while True: pass"


@pytest.fixture(autouse=True)
def _select_meter(meter: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MAXWELL_METER", meter)


def run(program: str, *args: str, **options: Any) -> maxwell.CompletedCommand:
    options = {"budget": "1 kJ", "duration": f"{HANG_S} s", **options}
    command = [sys.executable, "-S", "-c", program, *args]
    result = maxwell.run(command, capture_output=True, text=True, **options)
    assert result.report.conservation_ok
    return result


@pytest.mark.parametrize("code", [0, 3, 120, 255])
def test_exit_code_is_preserved(code: int) -> None:
    result = run(f"raise SystemExit({code})")
    assert (result.returncode, result.bill.exit_code, result.bill.outcome) == (
        code,
        code,
        "finished",
    )


@pytest.mark.parametrize(
    ("number", "outcome"), [(signal.SIGTERM, "killed"), (signal.SIGSEGV, "trapped")]
)
def test_fatal_signal_is_reported(number: signal.Signals, outcome: str) -> None:
    result = run(
        "import os, resource; resource.setrlimit(resource.RLIMIT_CORE, (0, 0)); "
        f"os.kill(os.getpid(), {number})"
    )
    assert (result.returncode, result.bill.outcome) == (-number, outcome)
    assert number.name in result.bill.reason


HANDLES_SIGTERM = """
import signal, sys
def end(number, frame):
    print("saved", flush=True)
    sys.exit(0)
signal.signal(signal.SIGTERM, end)
while True: pass
"""


@pytest.mark.slow
def test_low_budget_allows_graceful_exit() -> None:
    """The reserve is 160 ms of CPU time, which covers interpreter shutdown on a slow processor."""
    result = run(HANDLES_SIGTERM, budget="8 J")
    assert (result.returncode, result.bill.outcome, result.stdout) == (120, "bankrupt", "saved\n")
    assert result.bill.reason == "used 7.2 J of its 8 J budget (the rest is reserved for shutdown)"
    assert result.bill.uncollected_uj == 0


IGNORES_SIGTERM = """
import os, signal, sys
signal.signal(signal.SIGTERM, signal.SIG_IGN)
if os.fork() == 0:
    os.setsid()
os.write(1, f"{os.getpid()}\\n".encode())
while True: pass
"""


def test_ignoring_sigterm_leads_to_sigkill() -> None:
    result = run(IGNORES_SIGTERM, budget="2 J")
    assert (result.returncode, result.bill.outcome) == (120, "bankrupt")
    assert result.bill.reason == "used all of its 2 J budget"
    assert result.bill.returned_credits == 0
    pids = list(map(int, result.stdout.split()))
    assert len(pids) == 2
    assert not any(map(is_running, pids))


def test_memory_limit_kills_command() -> None:
    result = run("data = bytearray(200 << 20); import time; time.sleep(1000)", memory_max="100 MiB")
    assert (result.returncode, result.bill.outcome) == (137, "out_of_memory")
    assert result.bill.cause == "memory_max"
    assert "the limit is 100 MiB" in result.bill.reason


def test_missing_command_creates_no_run_directory(tmp_path: Path) -> None:
    with pytest.raises(maxwell.ModuleError):
        maxwell.run(["no-such-program-here"], out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_duration_limit_ends_command() -> None:
    result = run("import time; time.sleep(1000)", duration="0.3 s")
    assert (result.returncode, result.bill.outcome) == (124, "deadline")


def test_cancellation_kills_process_tree(tmp_path: Path) -> None:
    import asyncio

    path = tmp_path / "pids"
    program = (
        "import os, sys, time; child = os.fork(); child or os.setsid()\n"
        "open(sys.argv[1], 'a').write(f'{os.getpid()}\\n'); time.sleep(1000)"
    )

    async def cancel() -> None:
        command = [sys.executable, "-S", "-c", program, str(path)]
        running = asyncio.create_task(maxwell.run_async(command, budget="1 kJ"))
        while not path.exists() or path.read_text().count("\n") < 2:
            assert not running.done()
            await asyncio.sleep(0.01)
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running

    asyncio.run(asyncio.wait_for(cancel(), HANG_S))
    assert not any(map(is_running, map(int, path.read_text().split())))


@pytest.mark.slow
@pytest.mark.parametrize("power", ["2 W", "100 mW"])
def test_command_runs_under_a_low_power_cap(power: str) -> None:
    result = run(BURN, budget=None, power=power, duration="1 s")
    assert (result.returncode, result.bill.outcome) == (124, "deadline")
    assert result.bill.cpu_ns > 0


@pytest.mark.slow
def test_unaffordable_rent_kills_command() -> None:
    result = run(f"data = bytearray(300 << 20)\n{BURN}", budget=None, power="20 mW")
    assert (result.returncode, result.bill.outcome) == (120, "bankrupt")
    assert result.bill.reason == "ran out of credits for memory rent"


def test_missing_supervisor_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("maxwell.runtimes.command.handle.SUPERVISOR_PATH", "/no/such/supervisor")
    with pytest.raises(maxwell.MaxwellError, match="failed to start /no/such/supervisor") as caught:
        maxwell.run(["true"])
    assert caught.value.code == "MX1901"
