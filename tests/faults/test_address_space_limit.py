"""Tests that under `ulimit -v`, Maxwell either works or names the limit."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from support.program import CODE, HANG_S, CliResult, assert_no_traceback, environment, report_of

pytestmark = [pytest.mark.native, pytest.mark.slow]

NO_MODULE_KIB: Final = 4_000_000
ONE_MODULE_KIB: Final = 8_000_000
"""Room for one module's 4 GiB in a cell, but not for two."""


def limited(limit_kib: int, *arguments: str, cwd: Path) -> CliResult:
    """Runs the CLI under `ulimit -v`, with an empty cache."""
    shell = ["sh", "-c", f'ulimit -v {limit_kib} && exec "$@"', "sh"]
    # On a machine with many cores, the arenas of the compiler's threads would fill the limit.
    variables = {"MAXWELL_CACHE_DIR": str(cwd / "cache"), "RAYON_NUM_THREADS": "2"}
    variables["MAXWELL_NODE"] = ""  # A race then starts a temporary node.
    result = subprocess.run(
        [*shell, sys.executable, "-c", CODE, *arguments],
        cwd=cwd,
        env=environment(variables),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=HANG_S,
        check=False,
    )
    return CliResult(result.returncode, result.stdout, result.stderr.decode())


def advice(limit_kib: int) -> str:
    return f"address-space limit of {limit_kib >> 10} MiB (`ulimit -v` or `LimitAS=`)"


def test_module_runs_if_it_fits(tmp_path: Path) -> None:
    result = limited(ONE_MODULE_KIB, "run", "samples:hello.wasm", cwd=tmp_path)
    assert (result.code, result.out) == (0, b"hello, world\n"), result.err


def test_module_that_does_not_fit_names_the_limit(tmp_path: Path) -> None:
    result = limited(NO_MODULE_KIB, "run", "samples:hello.wasm", cwd=tmp_path)
    assert result.code != 0
    assert advice(NO_MODULE_KIB) in result.err
    assert_no_traceback(result.err)


def test_module_that_does_not_fit_fails_alone(tmp_path: Path) -> None:
    """In virtual time, both sleepers start before either exits."""
    (tmp_path / "fleet.toml").write_text(
        '[node]\ncells = 1\ndeterministic = true\n[[process]]\nname = "p"\ncount = 2\n'
        'module = "samples:sleeper.wasm"\nargs = ["3"]\nfunds = "5 J"\n'
    )
    result = limited(ONE_MODULE_KIB, "run", "fleet.toml", "--out", "run", cwd=tmp_path)
    assert result.code == 0, result.err
    processes = {p["outcome"]: p for p in report_of(tmp_path / "run")["processes"]}
    assert processes.keys() == {"finished", "trapped"}
    assert advice(ONE_MODULE_KIB) in processes["trapped"]["reason"]


def test_command_outlives_a_module_that_does_not_fit(tmp_path: Path) -> None:
    (tmp_path / "fleet.toml").write_text(
        '[node]\ncells = 1\n[[process]]\nname = "module"\nmodule = "samples:hello.wasm"\n'
        '[[process]]\nname = "command"\ncommand = ["true"]\n'
    )
    result = limited(NO_MODULE_KIB, "run", "fleet.toml", "--out", "run", cwd=tmp_path)
    assert result.code == 0, result.err
    outcomes = {p["name"]: p["outcome"] for p in report_of(tmp_path / "run")["processes"]}
    assert outcomes == {"module": "trapped", "command": "finished"}


def test_race_of_commands_runs_on_a_limited_node(tmp_path: Path) -> None:
    race = ("race", "--budget", "1kJ", "--minimize", r"loss=(\S+)", "--vary", "n=1,2")
    result = limited(NO_MODULE_KIB, *race, "--", "echo", "loss={n}", cwd=tmp_path)
    assert result.code == 0, result.err


@pytest.mark.parametrize(
    ("limit_kib", "code", "cell"), [(NO_MODULE_KIB, 125, "failed"), (32_000_000, 0, "ok")]
)
def test_doctor_names_the_limit(tmp_path: Path, limit_kib: int, code: int, cell: str) -> None:
    result = limited(limit_kib, "doctor", "--json", cwd=tmp_path)
    checks = {check["name"]: check for check in json.loads(result.out)["checks"]}
    assert (checks["command"]["status"], checks["cell"]["status"]) == ("ok", cell)
    assert (advice(limit_kib) in checks["cell"]["detail"]) == (cell == "failed")
    assert checks["address space"]["status"] == "warning"
    assert advice(limit_kib) in checks["address space"]["hint"]
    assert result.code == code


@pytest.mark.parametrize("limit_kib", [40_000, 60_000, 120_000, 500_000])
def test_tiny_limit_is_named(tmp_path: Path, limit_kib: int) -> None:
    result = limited(limit_kib, "run", "samples:hello.wasm", cwd=tmp_path)
    assert result.code != 0
    assert advice(limit_kib) in result.err
