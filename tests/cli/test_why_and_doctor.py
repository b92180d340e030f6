"""Tests `maxwell why` and `maxwell doctor`."""

from __future__ import annotations

import json
import os
import re
import shutil
from pathlib import Path

import pytest

from maxwell.cli.doctor_checks import (
    check_cgroup,
    check_confine,
    check_hwmon,
    check_kvm,
    check_rapl,
    check_shared_memory,
)
from maxwell.energy import HostPaths
from support.cli.invocation import Maxwell, subprocess_maxwell


def test_why(maxwell: Maxwell, run_dir: Path) -> None:
    result = maxwell("why", "leech", "--run", str(run_dir))
    assert result.code == 0
    assert result.err == ""
    assert result.out.startswith("leech: bankrupt at 9.6 s\n  ")
    for section in ("rule", "what happened", "balance over time", "cost breakdown",
                    "recent bids and prices", "suggestions"):  # fmt: skip
        assert f"\n{section}\n" in result.out
    assert all(line == line.rstrip() for line in result.out.splitlines())


def test_why_accepts_report_file_path(maxwell: Maxwell, run_dir: Path) -> None:
    assert maxwell("why", "hog", "--run", str(run_dir / "report.json")).code == 0


@pytest.mark.parametrize("subcommand", ["why", "calls", "resume", "retry"])
def test_name_is_required_without_a_run(maxwell: Maxwell, subcommand: str) -> None:
    result = maxwell(subcommand)
    assert (result.code, "missing argument" in result.err) == (2, True)


@pytest.mark.parametrize("subcommand", ["why", "calls"])
def test_run_with_several_jobs_needs_a_name(
    maxwell: Maxwell, run_dir: Path, subcommand: str
) -> None:
    result = maxwell(subcommand, "--run", str(run_dir))
    assert (result.code, "name one" in result.err) == (2, True)


def test_why_as_json(maxwell: Maxwell, run_dir: Path) -> None:
    data = json.loads(maxwell("why", "hog", "--run", str(run_dir), "--json").out)
    assert data["process"] == "hog"
    assert data["outcome"] == "bankrupt"


def test_why_defaults_to_newest_run(
    maxwell: Maxwell, run_dir: Path, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The run is found from the parent of `runs`, from `runs` and from the run directory."""
    for number, t in ((1, 2_000_000_000), (2, 1_000_000_000)):
        shutil.copytree(run_dir, here / f"runs/fleet-{number}")
        os.utime(here / f"runs/fleet-{number}/report.json", (t, t))
    for directory, name in ((".", "runs/fleet-1"), ("runs", "fleet-1"), ("fleet-2", ".")):
        monkeypatch.chdir(directory)
        result = maxwell("why", "hog")
        assert result.code == 0
        assert result.err.startswith(f"run: {name} (20")
        assert result.out.startswith("hog: bankrupt at ")
        assert maxwell("why", "hog", "--quiet").err == ""
    assert maxwell("why", "hog", "--run", ".").code == 0


def test_why_formats_times_and_energies_consistently(maxwell: Maxwell, run_dir: Path) -> None:
    """The exit time is formatted identically throughout; energies have three digits."""
    text = maxwell("why", "leech", "--run", str(run_dir)).out
    end = re.match(r"leech: bankrupt at ([0-9.]+ s)\n", text)
    assert end is not None
    assert re.search(rf"0\.1 s +{end[1]}|100 ms +{end[1]}", text)
    energies = re.findall(r"([0-9.,]+) [mµk]?J\b", text)
    digits = [energy.replace(".", "").replace(",", "").lstrip("0") for energy in energies]
    assert {len(figure) for figure in digits if figure} == {3}


def test_logs_print_what_a_process_wrote(run_dir: Path, here: Path) -> None:
    directory = here / "runs/fleet-1"
    shutil.copytree(run_dir, directory)
    (directory / "output").mkdir(exist_ok=True)
    (directory / "output/leech.stdout").write_bytes(b"nonce 1\n\xff")
    (directory / "output/leech.stderr").write_bytes(b"warm\n")
    command = ("logs", "leech", "--run", str(directory))
    result = subprocess_maxwell(
        *command, cwd=here, env={"PYTHONUTF8": "1"}, errors="surrogateescape"
    )
    assert (result.returncode, result.stderr) == (0, "warm\n")
    assert result.stdout == "nonce 1\n\udcff"


def test_logs_reports_unknown_process_or_missing_output(maxwell: Maxwell, run_dir: Path) -> None:
    result = maxwell("logs", "lech", "--run", str(run_dir))
    assert result.code == 2
    assert "did you mean 'leech'" in result.err
    result = maxwell("logs", "leech", "--run", str(run_dir))
    assert result.code == 2
    assert "error: no output found for 'leech' in " in result.err


def test_why_recognises_killed_run(maxwell: Maxwell, run_dir: Path, here: Path) -> None:
    """With a truncated event log, `why` neither blames a cell nor invents totals."""
    directory = here / "run"
    directory.mkdir()
    lines = (run_dir / "events.jsonl").read_text().splitlines(keepends=True)
    (directory / "events.jsonl").write_text("".join(lines[: len(lines) // 4]))
    result = maxwell("why", "primes", "--run", "run")
    assert result.code == 0
    assert "primes: lost at " in result.out
    assert "The run was killed" in result.out
    assert "cell" not in result.out
    assert "worker" not in result.out
    assert " 0 time slices" not in result.out
    assert "refunded" not in result.out
    (directory / "events.jsonl").write_text("")
    result = maxwell("why", "primes", "--run", "run")
    assert result.code == 2
    assert "the run has not started, or was killed during startup" in result.err


@pytest.mark.parametrize("subcommand", ["why", "logs"])
def test_invalid_run_directory_is_reported(
    maxwell: Maxwell, run_dir: Path, here: Path, subcommand: str
) -> None:
    shutil.copytree(run_dir, here / "first")
    (here / "empty").mkdir()
    (here / "text").write_text("")
    for path, error, hint in (
        ("frist", "run directory not found: frist", "did you mean 'first'?"),
        ("a/b", "run directory not found: a/b", "`--out`"),
        ("empty", "no run found in empty", "expected one of: first"),
        ("text", "not a run file: text", "expected one of: first"),
    ):
        result = maxwell(subcommand, "leech", "--run", path)
        assert result.code == 2
        assert f"error: {error}" in result.err
        assert "MX1002" in result.err
        assert hint in result.err
    assert maxwell("why", "leech", "--run", "first/events.jsonl").code == 0


@pytest.mark.parametrize(
    ("arguments", "error", "hint"),
    [
        (
            ("lech", "--run", "{run}"),
            "process 'lech' not found in this run",
            "did you mean 'leech'",
        ),
        (("leech", "--run", "absent"), "run directory not found: absent", "--out"),
        (("leech",), "no runs found in ", "--run DIR"),
    ],
)
def test_why_reports_unknown_process_or_run(
    maxwell: Maxwell, run_dir: Path, arguments: tuple[str, ...], error: str, hint: str
) -> None:
    result = maxwell("why", *(word.format(run=run_dir) for word in arguments))
    assert result.code == 2
    assert f"error: {error}" in result.err
    assert hint in result.err


def test_why_survives_a_run_without_events(maxwell: Maxwell, run_dir: Path, here: Path) -> None:
    shutil.copy(run_dir / "report.json", here / "report.json")
    result = maxwell("why", "leech", "--run", ".")
    assert result.code == 0
    assert "balance over time" not in result.out


@pytest.mark.slow
def test_doctor(maxwell: Maxwell) -> None:
    result = maxwell("doctor")
    assert result.code in {0, 125}
    for name in ("engine", "cores", "RAPL", "hwmon", "temperature", "energy model", "KVM", "clock",
                 "open files", "shared memory", "cgroup", "--confine", "samples",
                 "cache", "kernel scheduler"):  # fmt: skip
        assert f"\n{name} " in f"\n{result.out}"
    data = json.loads(maxwell("doctor", "--json").out)
    assert data["schema"] == "maxwell.doctor/1"
    assert {check["status"] for check in data["checks"]} <= {"ok", "note", "warning", "failed"}
    names = [check["name"] for check in data["checks"]]
    assert len(names) == len(set(names))
    failed = any(check["status"] == "failed" for check in data["checks"])
    assert result.code == (125 if failed else 0)


def test_doctor_finds_sensors(tmp_path: Path) -> None:
    host = HostPaths(sysfs=tmp_path, procfs=tmp_path)
    assert "not found" in check_rapl(host).detail
    assert "no power" in check_hwmon(host).detail
    zone = tmp_path / "class/powercap/intel-rapl:0"
    zone.mkdir(parents=True)
    assert "present but not readable" in check_rapl(host).detail
    (zone / "name").write_text("package-0\n")
    (zone / "energy_uj").write_text("123456\n")
    (zone / "max_energy_range_uj").write_text("262143328850\n")
    found = check_rapl(host)
    assert found.detail == "readable: package-0"
    assert "package-0: still" in str(found.hint)
    sensor = tmp_path / "class/hwmon/hwmon0"
    sensor.mkdir(parents=True)
    (sensor / "name").write_text("power_meter\n")
    (sensor / "power1_input").write_text("1\n")
    assert "power_meter" in check_hwmon(host).detail


def test_doctor_reads_limits(tmp_path: Path) -> None:
    host = HostPaths(sysfs=tmp_path, procfs=tmp_path)
    assert check_cgroup(host).status == "ok"
    directory = tmp_path / "fs/cgroup"
    directory.mkdir(parents=True)
    (directory / "memory.max").write_text("1073741824\n")
    (directory / "cpu.max").write_text("150000 100000\n")
    assert check_cgroup(host).detail == "limited to memory 1 GiB and 1.50 cores"


def test_doctor_reports_whether_commands_can_be_confined(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def bubblewrap(script: str) -> None:
        (tmp_path / "bwrap").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "bwrap").chmod(0o755)

    monkeypatch.setenv("PATH", str(tmp_path))
    assert "not installed" in check_confine().detail
    bubblewrap("echo 'bwrap: No permissions to create new namespace' >&2; exit 1")
    refused = check_confine()
    assert (refused.status, "No permissions" in refused.detail) == ("note", True)
    assert refused.hint
    bubblewrap("exit 0")
    assert check_confine().status == "ok"


def test_doctor_reports_missing_devices(tmp_path: Path) -> None:
    assert "not found" in check_kvm(tmp_path / "kvm").detail
    (tmp_path / "kvm").touch()
    assert "accessible but untested" in check_kvm(tmp_path / "kvm").detail
    assert check_shared_memory(tmp_path / "shm").status == "failed"
    assert check_shared_memory(tmp_path).status in {"ok", "warning"}
