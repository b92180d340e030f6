"""Tests timed metering, in which a timer preempts modules and CPU time is billed.

Timed modules must be scheduled, charged and terminated like fuel-counted ones.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from typing import TYPE_CHECKING

import pytest

from maxwell.config import load_fleet
from maxwell.config.module_resolver import resolve_module
from support.fleets import consumed, process, run
from support.guests import (
    REPOSITORY,
    SAMPLES,
    hostile,
    hostile_expected,
    hostile_names,
    wasm,
    write,
)
from support.program import CODE, HANG_S, cells_of, environment

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.records.status_snapshot import NodeView

pytestmark = [pytest.mark.slow, pytest.mark.native]

CORE_MW = 8_000
ATTACKS = [name for name in hostile_names() if "refused" not in hostile_expected(name)]


@pytest.mark.tier("test")
def test_timed_modules_are_billed_for_cpu_time_and_terminated(tmp_path: Path) -> None:
    result = run(
        [
            process("hello", "samples:hello.wasm"),
            process("sieve", "samples:sieve.wasm", args=["2000000", "5"], funds="90 J"),
            process("broke", "samples:spin.wasm", funds="200 mJ"),
            process("late", "samples:spin.wasm", funds="90 J", deadline="300 ms"),
            process("sleeper", "samples:sleeper.wasm", deadline="400 ms"),
            process("hog", "samples:hog.wasm", args=["4095"], funds="300 mJ"),
        ],
        out=tmp_path / "run",
        deterministic=False,
        metering="timed",
        core_power=f"{CORE_MW // 1_000} W",
        duration="60 s",
    )
    outcomes = {"hello": "finished", "sieve": "finished", "broke": "bankrupt", "hog": "bankrupt"}
    assert result.outcomes == {**outcomes, "late": "deadline", "sleeper": "deadline"}
    assert b"hello" in result.output["hello", "stdout"].lower()
    model = result.report.record.model
    for record in result.report.record.processes:
        picojoules = record.cpu_ns * CORE_MW + record.slices * model.switch_pj
        assert record.energy_uj == picojoules // 1_000_000, record.name
        assert (record.fuel, record.uncollected_uj) == (0, 0), record.name


def test_deterministic_flag_forces_counted_metering(tmp_path: Path) -> None:
    """`--deterministic` overrides `metering = "timed"` in the fleet file."""
    file = tmp_path / "fleet.toml"
    file.write_text(
        '[node]\nmetering = "timed"\n[[process]]\nname = "a"\nmodule = "samples:hello.wasm"\n'
    )
    assert load_fleet(file).node.metering == "timed"
    assert load_fleet(file, node_overrides={"deterministic": True}).node.metering == "counted"


@pytest.mark.parametrize("name", ["spin", "sieve", "churner", "hog", "leech", "looper"])
def test_samples_can_be_killed_at_any_point(name: str) -> None:
    from maxwell._native import end_at_random

    wasm = (SAMPLES / f"{name}.wasm").read_bytes()
    killed, interrupted, before, _ = end_at_random(
        wasm, args=[name, "9"], kills=100, life_ns_max=200_000
    )
    assert killed + before == 100
    assert interrupted > 0


@pytest.mark.parametrize("kills", [20, 2_000])
def test_hostile_modules_can_be_killed_at_any_point(kills: int) -> None:
    from maxwell._native import end_at_random

    for name in ATTACKS:
        killed, _, before, _ = end_at_random(
            hostile(name), args=[name], kills=kills, life_ns_max=300_000
        )
        assert killed + before == kills, name


@pytest.mark.parametrize(("name", "kills"), [("agent", 3_000), ("route-a", 1_500)])
def test_real_programs_can_be_killed_at_any_point(name: str, kills: int, tmp_path: Path) -> None:
    """Kills the example fleet's CPython and nextpnr at random points during start-up."""
    from maxwell._native import end_at_random

    fleet = load_fleet(REPOSITORY / "examples" / "fleet.toml")
    (chosen,) = (process for process in fleet.processes if process.name == name)
    module = resolve_module(chosen.module, fleet.base_dir)
    if not module.is_file():
        pytest.skip("`make fleet` has not prepared its inputs")
    dirs = [(d.guest, d.host if d.read_only else tmp_path, d.read_only) for d in chosen.dirs]
    killed, interrupted, before, _ = end_at_random(
        module.read_bytes(),
        args=[name, *chosen.args],
        dirs=dirs,
        env=list(chosen.env),
        kills=kills,
        life_ns_max=40_000_000,
        cache_dir=REPOSITORY / ".cache" / "maxwell" / "compiled",
    )
    assert (killed, before) == (kills, 0)
    assert interrupted > kills // 2


def chi_square(counts: list[int], weights: list[int]) -> float:
    expected = [sum(counts) * weight / sum(weights) for weight in weights]
    return sum((n - e) ** 2 / e for n, e in zip(counts, expected, strict=True))


@pytest.mark.parametrize("seconds", [1, 12])
def test_slice_shares_are_proportional_to_bids(seconds: int) -> None:
    """At temperature 1, slices are proportional to bids (false failure rate: 1e-6)."""
    bids = {"one": 1, "two": 2, "four": 4, "eight": 8}
    result = run(
        [
            process(name, "samples:spin.wasm", bid_ppm=bid * 1_000_000, funds="900 J")
            for name, bid in bids.items()
        ],
        deterministic=False,
        metering="timed",
        slice="50 us",
        temperature_log2=0,
        until=consumed(2.5 * seconds),
    )
    assert set(result.outcomes.values()) == {"deadline"}
    assert chi_square([result[name].slices for name in bids], list(bids.values())) < 30.7


WAKER = """(module
    (import "wasi_snapshot_preview1" "poll_oneoff"
        (func $poll (param i32 i32 i32 i32) (result i32)))
    (memory (export "memory") 1)
    (func (export "_start")
        (i32.store (i32.const 16) (i32.const 1))
        (i64.store (i32.const 24) (i64.const 2000000))
        (loop
            (drop (call $poll (i32.const 0) (i32.const 64) (i32.const 1) (i32.const 128)))
            (br 0))))"""


@pytest.mark.alone
def test_frequent_wakeups_shorten_slices(tmp_path: Path) -> None:
    """Context switches evict CPU caches, so slices grow unless a guest wakes often."""
    means: list[float] = []
    waker = process("waker", write(tmp_path, "waker", wasm(WAKER)), funds="900 J")
    for others in ([], [waker]):
        spins = [process(name, "samples:spin.wasm", funds="900 J") for name in ("a", "b")]
        until = consumed(2 if others else 5)
        result = run([*spins, *others], deterministic=False, metering="timed", until=until)
        means.append(sum(result[name].cpu_ns / result[name].slices for name in ("a", "b")))
    assert means[0] > 3 * means[1]


def test_guest_that_delays_preemption_gains_no_share(tmp_path: Path) -> None:
    """Wasmtime runs `ref.func` in host code and has no hook for its return."""
    silent = "(drop (ref.func $go))" * 500
    module = wasm(
        f'(module (memory (export "memory") 1) (func $go (export "_start") (loop {silent} (br 0))))'
    )
    result = run(
        [
            process("loop", "samples:spin.wasm", funds="900 J"),
            process("silent", write(tmp_path, "silent", module), funds="900 J"),
        ],
        deterministic=False,
        metering="timed",
        until=consumed(2.5),
    )
    assert result["silent"].cpu_ns < 3 * result["loop"].cpu_ns


def test_stopped_cell_resumes_correctly(tmp_path: Path) -> None:
    """SIGSTOP and SIGCONT in the middle of a slice neither lose nor repeat work."""
    stops = 0

    def stop(_: NodeView) -> None:
        nonlocal stops
        for cell in cells_of(os.getpid()):
            os.kill(cell, signal.SIGSTOP)
            time.sleep(0.01)
            os.kill(cell, signal.SIGCONT)
            stops += 1

    keys = {"args": ["20000000", "2"], "funds": "90 J"}
    result = run(
        [process(name, "samples:sieve.wasm", **keys) for name in ("a", "b")],
        out=tmp_path / "run",
        on_view=stop,
        deterministic=False,
        metering="timed",
    )
    assert set(result.outcomes.values()) == {"finished"}
    assert stops > 0
    assert result.output["a", "stdout"] == result.output["b", "stdout"] != b""


def test_timer_creation_failure_traps_guest_with_hint(tmp_path: Path) -> None:
    """Timers count toward `RLIMIT_SIGPENDING`, which also applies to root."""
    (tmp_path / "fleet.toml").write_text(
        '[node]\ncells = 1\nmetering = "timed"\n'
        '[[process]]\nname = "a"\nmodule = "samples:hello.wasm"\n'
    )
    limit = "import resource; resource.setrlimit(resource.RLIMIT_SIGPENDING, (0, 0)); "
    result = subprocess.run(
        [sys.executable, "-c", limit + CODE, "run", "fleet.toml", "--json"],
        cwd=tmp_path,
        env=environment(),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=HANG_S,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    (record,) = json.loads(result.stdout)["processes"]
    assert record["outcome"] == "trapped"
    assert "ulimit -i" in record["reason"]


@pytest.mark.parametrize("each", [2, 150])
def test_hostile_modules_do_not_affect_neighbours(each: int, tmp_path: Path) -> None:
    """Killing a guest at an arbitrary point does not affect the others in its cell."""
    attackers = [
        process(
            f"{name}-{number}",
            write(tmp_path, name, hostile(name)),
            funds="1 J",
            start_after=f"{40 * number} ms",
            deadline=f"{10 + 37 * number % 150} ms",
        )
        for name in ATTACKS
        for number in range(each)
    ]
    keys = {"args": ["2000000", str(20 * each)], "funds": "900 J", "bid_ppm": 2_000_000}
    honest = [process(name, "samples:sieve.wasm", **keys) for name in ("a", "b")]
    result = run([*honest, *attackers], deterministic=False, metering="timed")
    assert result.outcomes["a"] == result.outcomes["b"] == "finished"
    assert result.output["a", "stdout"] == result.output["b", "stdout"] != b""
    assert "lost" not in result.outcomes.values()
