"""End-to-end CLI tests with the native module and the bundled samples.

Assertions do not depend on host speed or load.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from maxwell.records.run_directory import RunDirectory
from support.cli.invocation import subprocess_maxwell
from support.guests import REPOSITORY
from support.program import HANG_S

pytestmark = [pytest.mark.slow, pytest.mark.native]

SAMPLES = REPOSITORY / "python/maxwell/samples"

DETERMINISTIC = """
[node]
budget = "12 J"
duration = "3 s"
seed = 11
deterministic = true
[[sponsor]]
name = "sponsor"
escrow = "4 J"
[[reward]]
sponsor = "sponsor"
name = "primes"
resolver = "prime"
pays = "5 mJ"
[[process]]
name = "scientist"
module = "samples:scientist.wasm"
args = ["1000000000", "1000100000"]
funds = "1 J"
rewards = ["primes"]
[[process]]
name = "loop"
module = "samples:spin.wasm"
funds = "1 J"
[[process]]
name = "hog"
module = "samples:hog.wasm"
args = ["64"]
funds = "1 J"
"""


def report_of(directory: Path) -> dict[str, Any]:
    """Reads a run's report after verifying its receipts and its credit and energy totals."""
    audit = subprocess_maxwell("audit", ".", "--json", cwd=directory)
    assert json.loads(audit.stdout)["violation"] is None
    assert audit.returncode == 0, audit.stderr
    data: dict[str, Any] = json.loads((directory / "report.json").read_text())
    credits = {name: int(value) for name, value in data["credits"].items()}
    assert data["conservation_ok"] is True
    assert credits["minted"] == sum(credits.values()) - credits["minted"]
    energy = {name: int(value) for name, value in data["energy_uj"].items()}
    assert energy["metered"] == sum(energy.values()) - energy["metered"]
    assert energy["processes"] == credits["burned"] + int(data["uncollected_uj"])
    assert energy["processes"] == sum(int(p["energy_uj"]) for p in data["processes"])
    return data


@pytest.mark.tier("test")
def test_hello(tmp_path: Path) -> None:
    result = subprocess_maxwell("run", "samples:hello.wasm", "--", "Ada", cwd=tmp_path)
    assert (result.returncode, result.stdout) == (0, "hello, Ada\n")
    assert result.stderr.startswith("maxwell: hello finished after ")
    assert result.stderr.rstrip().endswith("conservation ok")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.tier("test")
def test_leech_goes_bankrupt_and_why_explains_it(tmp_path: Path) -> None:
    result = subprocess_maxwell(
        "run", "samples:leech.wasm", "--budget", "500mJ", "--out", "run", cwd=tmp_path
    )
    assert result.returncode == 120
    assert result.stdout.startswith("leech: nonce ")
    process = report_of(tmp_path / "run")["processes"][0]
    assert process["outcome"] == "bankrupt"
    assert int(process["paid_credits"]) + int(process["returned_credits"]) == 500_000
    why = subprocess_maxwell("why", "leech", "--run", "run", cwd=tmp_path)
    assert why.returncode == 0
    assert why.stdout.startswith("leech: bankrupt at ")
    assert "Budget: " in why.stdout


@pytest.mark.tier("test")
@pytest.mark.alone
def test_the_demo(tmp_path: Path) -> None:
    result = subprocess_maxwell("demo", "--out", "run", cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    assert "conservation: ok" in result.stdout
    data = report_of(tmp_path / "run")
    outcomes = {process["name"]: process["outcome"] for process in data["processes"]}
    assert outcomes["leech"] == outcomes["loop"] == "bankrupt"
    assert outcomes["sleeper"] == "finished"
    scientist = next(p for p in data["processes"] if p["name"] == "scientist")
    assert scientist["results"] > 0
    assert int(scientist["earned_credits"]) > 0
    assert (tmp_path / "run/prices.svg").stat().st_size > 10_000
    assert (tmp_path / "run/output/leech.stdout").exists()
    # Every exit is printed, including those in the last epoch.
    for name, outcome in outcomes.items():
        label = "stopped" if outcome == "bankrupt" else outcome.replace("_", " ")
        assert f"{name} {label}" in result.stderr


def test_deterministic_runs_are_equal_byte_by_byte(tmp_path: Path) -> None:
    (tmp_path / "fleet.toml").write_text(DETERMINISTIC)
    for name in ("a", "b"):
        result = subprocess_maxwell("run", "fleet.toml", "--out", name, "--quiet", cwd=tmp_path)
        assert result.returncode == 0, result.stderr
        report_of(tmp_path / name)
    for file in ("report.json", "events.jsonl", "prices.svg", "receipts.cbor", "summary.cbor"):
        assert (tmp_path / "a" / file).read_bytes() == (tmp_path / "b" / file).read_bytes(), file


def test_different_seeds_give_different_schedules(tmp_path: Path) -> None:
    (tmp_path / "fleet.toml").write_text(DETERMINISTIC)
    digests: set[str] = set()
    for seed in ("1", "2"):
        arguments = ("run", "fleet.toml", "--seed", seed, "--out", seed, "--quiet")
        subprocess_maxwell(*arguments, cwd=tmp_path)
        digests.add(report_of(tmp_path / seed)["cells"][0]["decisions_digest"])
    assert len(digests) == 2


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_run_settles_first(tmp_path: Path, number: signal.Signals) -> None:
    """The signal is sent when the first line of progress shows that the run is under way."""
    code = "import sys; from maxwell.cli import main; sys.exit(main())"
    (tmp_path / "fleet.toml").write_text(
        '[node]\nbudget = "900 J"\n[[process]]\nname = "loop"\nmodule = "samples:spin.wasm"\n'
        'funds = "900 J"\n'
    )
    process = subprocess.Popen(
        [sys.executable, "-c", code, "run", "fleet.toml", "--out", "run"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(REPOSITORY / "python"), "PYTHONUNBUFFERED": "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert process.stderr is not None
    while "  price " not in process.stderr.readline():
        pass
    process.send_signal(number)
    out, err = process.communicate(timeout=HANG_S)
    assert process.returncode == 130, err
    assert "conservation: ok" in out
    data = report_of(tmp_path / "run")
    assert data["interrupted"] is True
    assert data["processes"][0]["outcome"] == "killed"


@pytest.mark.parametrize(
    ("content", "code"),
    [(b"not wasm at all", 126), (b"", 126), (b"\0asm\x01\0\0\0", 126)],
)
def test_invalid_module_exits_126(tmp_path: Path, content: bytes, code: int) -> None:
    (tmp_path / "x.wasm").write_bytes(content)
    result = subprocess_maxwell("run", "x.wasm", cwd=tmp_path)
    assert result.returncode == code
    assert result.stderr.startswith("error: ")
    assert "Traceback" not in result.stderr


def test_rejected_fleet_leaves_no_run_directory(tmp_path: Path) -> None:
    """A rejected fleet prints no start message and leaves no run directory."""
    (tmp_path / "x").mkdir()
    (tmp_path / "text.wasm").write_text("not wasm")
    (tmp_path / "fleet.toml").write_text('[[process]]\nname = "x"\nmodule = "x/../text.wasm"\n')
    result = subprocess_maxwell("run", "fleet.toml", cwd=tmp_path)
    assert result.returncode == 126
    assert result.stderr.startswith(f"error: process 'x': {tmp_path}/text.wasm: ")
    assert list((tmp_path / "runs").iterdir()) == []


def test_concurrent_runs_use_separate_directories(tmp_path: Path) -> None:
    """Concurrent runs get separate directories; a directory in use is rejected."""
    (tmp_path / "fleet.toml").write_text(DETERMINISTIC.replace('"3 s"', '"500 ms"'))

    def start(*arguments: str) -> subprocess.Popen[str]:
        code = "import sys; from maxwell.cli import main; sys.exit(main())"
        return subprocess.Popen(
            [sys.executable, "-c", code, "run", "fleet.toml", "--quiet", *arguments],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(REPOSITORY / "python")},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    runs = [start() for _ in range(3)]
    for run in runs:
        _, err = run.communicate(timeout=HANG_S)
        assert run.returncode == 0, err
    assert sorted(directory.name for directory in (tmp_path / "runs").iterdir()) == [
        "fleet-1", "fleet-2", "fleet-3",
    ]  # fmt: skip
    for number in (1, 2, 3):
        report_of(tmp_path / f"runs/fleet-{number}")
    held = RunDirectory(tmp_path / "out")
    held.create()
    result = subprocess_maxwell("run", "fleet.toml", "--out", "out", cwd=tmp_path)
    assert result.returncode == 2
    assert result.stderr.startswith("error: another run is writing to out [MX1018]")


def test_a_full_disk_does_not_stop_a_run(tmp_path: Path) -> None:
    """The run completes with a warning when the event log is a symlink to `/dev/full`."""
    out = tmp_path / "run"
    out.mkdir()
    code = (
        "import sys\n"
        "from pathlib import Path\n"
        "from maxwell.config import single_module\n"
        "from maxwell.engine.runner.fleet import run_fleet\n"
        "out = Path('run')\n"
        "(out / 'events.jsonl').symlink_to('/dev/full')\n"
        "fleet = single_module('samples:hello.wasm', node={'budget': '1 J'})\n"
        "report = run_fleet(fleet, out=out)\n"
        "assert report.conservation_ok\n"
        "assert any('events' in text for text in report.warnings), report.warnings\n"
    )
    result = subprocess.run(
        [sys.executable, "-c", code],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(REPOSITORY / "python")},
        capture_output=True,
        text=True,
        timeout=HANG_S,
        check=False,
    )
    assert result.returncode == 0, result.stderr


def test_samples_are_bundled() -> None:
    assert {path.stem for path in SAMPLES.glob("*.wasm")} >= {"hello", "scientist", "leech", "hog"}


@pytest.mark.parametrize("kind", ["a file", "a procfs directory"])
def test_unwritable_cache_is_a_configuration_error(tmp_path: Path, kind: str) -> None:
    (tmp_path / "file").write_text("")
    cache = tmp_path / "file" if kind == "a file" else Path("/proc/nope")
    environment = {"MAXWELL_CACHE_DIR": str(cache)}
    result = subprocess_maxwell("run", "samples:hello.wasm", cwd=tmp_path, env=environment)
    assert result.returncode == 2
    assert result.stderr.startswith(f"error: failed to write to cache directory {cache}")
    assert "[MX1017]\n\nhint: set MAXWELL_CACHE_DIR" in result.stderr
    doctor = subprocess_maxwell("doctor", cwd=tmp_path, env=environment)
    assert "failed to write to cache directory" in doctor.stdout
    measured = subprocess_maxwell("calibrate", cwd=tmp_path, env=environment)
    for text in (measured.stdout, doctor.stdout):
        assert "but not cached" in " ".join(text.split())
        if "no energy counter" in " ".join(text.split()):
            assert "mW idle (1000 mW per core)" in " ".join(text.split())
    assert doctor.returncode == 125


def test_verbose_logs_compilation_and_events(tmp_path: Path) -> None:
    """`-v` logs compilation and cache hits; `-vv` also logs each event."""
    environment = {"MAXWELL_CACHE_DIR": str(tmp_path / "cache")}
    arguments = ("run", "samples:hello.wasm", "--deterministic", "--out", "run")
    cold, warm = (
        subprocess_maxwell(*arguments, flag, cwd=tmp_path, env=environment).stderr
        for flag in ("-v", "-vv")
    )
    assert "hello.wasm: compiled in " in cold
    assert f"hello.wasm: loaded compiled code from cache {tmp_path / 'cache'}" in warm
    for text in (cold, warm):
        assert "started cell 0 (pid " in text
        assert "run directory run\n" in text
    assert " spawned hello" in warm
    assert " spawned hello" not in cold


def test_cold_cache_prints_compile_progress(tmp_path: Path) -> None:
    """Compiling CPython takes seconds, so a progress line is printed before the run."""
    module = REPOSITORY / ".cache/maxwell/fleet/cpython/python3.11.wasm"
    if not module.exists():
        pytest.skip("`make fleet` has not run")
    (tmp_path / "fleet.toml").write_text(
        f'[node]\nbudget = "5 J"\n[[process]]\nname = "python"\nmodule = "{module}"\n'
        'funds = "5 J"\n'
        '[[process]]\nname = "hello"\nmodule = "samples:hello.wasm"\nfunds = "0 J"\n'
    )
    environment = {"MAXWELL_CACHE_DIR": str(tmp_path / "cache")}
    result = subprocess_maxwell("run", "fleet.toml", cwd=tmp_path, env=environment)
    line = f"compiling python3.11.wasm (2 of 2, cached in {tmp_path / 'cache/compiled'})"
    assert line in result.stderr.splitlines(), result.stderr
