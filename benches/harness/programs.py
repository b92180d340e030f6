"""Benchmark guest programs, from tight loops to interpreters and an FPGA router."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from harness import GUESTS, REPOSITORY, SAMPLES, note
from maxwell._native import measure
from maxwell.config import load_fleet
from maxwell.config.module_resolver import resolve_module
from maxwell.errors import MaxwellError

if TYPE_CHECKING:
    from os import PathLike
    from pathlib import Path

    from maxwell.config import ProcessConfig

LUA = REPOSITORY / "build" / "lua" / "lua.wasm"
LUA_SCRIPTS = REPOSITORY / "benches" / "erasure"


class Program(NamedTuple):
    """A Wasm program with its arguments, environment and directories."""

    name: str
    file: Path
    args: list[str]
    env: list[tuple[str, str]]
    dirs: list[tuple[str, str | PathLike[str], bool]]

    def unmetered_ms(self, runs: int, *, at_once: int = 1) -> list[float]:
        """Returns the CPU times of unmetered runs on Maxwell's engine.

        `at_once` runs share the core as Linux threads.
        """
        measured = measure(
            self.file.read_bytes(),
            args=[self.name, *self.args],
            env=self.env,
            dirs=self.dirs,
            metered=False,
            repeat=runs,
            at_once=at_once,
        )
        for run in measured:
            assert run.completed, f"{self.name}: {run.exit}"
        return [run.cpu_ns / 1e6 for run in measured]

    def table(self) -> dict[str, object]:
        """Returns the program's fleet file process table, without a name."""
        return {
            "module": str(self.file),
            "args": self.args,
            "env": dict(self.env),
            "dirs": [f"{host}:{guest}{':ro' * is_read}" for guest, host, is_read in self.dirs],
        }


def small_programs(*, smoke: bool) -> list[Program]:
    """Returns three compute kernels, plus Lua if available. Each takes 20 to 50 ms."""
    files = {"sieve": SAMPLES / "sieve.wasm"}
    files |= {name: GUESTS / f"{name}.wasm" for name in ("sha256", "matmul")}
    args = {"sieve": ["2000000", "15"], "sha256": ["4096"], "matmul": ["256", "2"]}
    if smoke:
        args = {"sieve": ["1000"], "sha256": ["16"], "matmul": ["16"]}
    found = [Program(name, file, args[name], [], []) for name, file in files.items()]
    if LUA.is_file():
        script = ["/bench/workload.lua", "1" if smoke else "3"]
        found.append(Program("lua", LUA, script, [], [("/bench", LUA_SCRIPTS, True)]))
    else:
        note("skipping Lua; run `make lua`")
    return found


def spin_sieve() -> None:
    """Runs an unmetered sieve until the process is killed."""
    args = ["2000000", "1000000000"]
    Program("sieve", SAMPLES / "sieve.wasm", args, [], []).unmetered_ms(1)


def large_programs() -> list[Program]:
    """Returns CPython and nextpnr from the example fleet. Each takes several seconds."""
    names = {"agent": "cpython", "route-a": "nextpnr"}
    try:
        fleet = load_fleet(REPOSITORY / "examples" / "fleet.toml")
        chosen = [process for process in fleet.processes if process.name in names]
        return [_program(process, fleet.base_dir, names[process.name]) for process in chosen]
    except (MaxwellError, OSError) as error:
        note(f"skipping nextpnr and CPython: {error}; run `make fleet`")
        return []


def _program(process: ProcessConfig, base: Path, name: str) -> Program:
    for directory in process.dirs:
        if not directory.host.is_dir():
            raise FileNotFoundError(directory.host)
    dirs: list[tuple[str, str | PathLike[str], bool]] = [
        (d.guest, d.host, d.read_only) for d in process.dirs
    ]
    env = [(key, value) for key, value in process.env]
    return Program(name, resolve_module(process.module, base), list(process.args), env, dirs)
