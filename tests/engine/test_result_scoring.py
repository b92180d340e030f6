"""Tests information scoring of results and the penalty for repeated output.

The bits in the report must be reproducible from the event log. Fleets run in virtual time.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from maxwell.errors import ConfigError
from maxwell.market.recompute_scores import recompute_bits
from maxwell.records.events import read_events
from maxwell.util.fixed_point import ONE
from support.fleets import process, run
from support.guests import program, wasm, write
from support.program import maxwell

pytestmark = pytest.mark.native

NAMES = ("parrot", "reader")


def chatter(*, step: int) -> bytes:
    """Builds a guest that alternates computing with printing 96 bytes, constant if step=0."""
    return wasm(f"""(module
      (import "wasi_snapshot_preview1" "fd_write"
        (func $write (param i32 i32 i32 i32) (result i32)))
      (memory (export "memory") 1) (data (i32.const 0) "\\10\\00\\00\\00\\60\\00\\00\\00")
      (func (export "_start") (local $seed i32) (local $i i32)
        (loop $again
          (local.set $i (i32.const 16))
          (loop $fill
            (local.set $seed (i32.add (i32.mul (local.get $seed) (i32.const 1664525))
                                      (i32.const {1013904223 * step})))
            (i32.store (local.get $i) (local.get $seed))
            (local.set $i (i32.add (local.get $i) (i32.const 4)))
            (br_if $fill (i32.lt_u (local.get $i) (i32.const 112))))
          (drop (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 200)))
          (local.set $i (i32.const 200000))
          (loop $busy
            (local.set $i (i32.sub (local.get $i) (i32.const 1)))
            (br_if $busy (local.get $i)))
          (br $again))))""")


def test_result_bits_match_event_log(tmp_path: Path) -> None:
    (tmp_path / "checks.py").write_text(
        "def said(line):\n    return 2.5\ndef yes(line):\n    return line[0] == 'y'\n"
    )
    lines = "".join(
        f"(drop (call $report (i32.const {at}) (i32.const 2)))" for at in (0, 2, 4, 6, 8)
    )
    write(tmp_path, "agent", program(lines, '(data (i32.const 0) "y1n1n2y2y3")'))
    primes = {"from": 1_000_000, "to": 1_001_000, "resolver": "prime"}
    paid = {"sponsor": "lab", "pays": "1 mJ"}
    found = run(
        [
            process("scientist", "samples:scientist.wasm", args=["1000000", "1001000"],
                    funds="2 J", rewards=["primes"]),
            process("agent", "agent.wasm", funds="1 J", rewards=["answers"]),
            process("sayer", "agent.wasm", funds="1 J", rewards=["said"]),
        ],
        base=tmp_path,
        sponsors=[{"name": "lab", "escrow": "3 J"}],
        rewards=[
            {"name": "primes", **paid, **primes},
            {"name": "answers", **paid, "resolver": "python:checks:yes", "base_rate": 0.25},
            {"name": "said", **paid, "resolver": "python:checks:said"},
        ],
        duration="1 s",
        out=tmp_path / "run",
    )  # fmt: skip
    events = found.events()
    recomputed = recompute_bits(events)
    assert set(recomputed) == {"scientist", "agent", "sayer"}
    for name, process_ in recomputed.items():
        assert process_.bits_q32 == found[name].bits_q32
        assert process_.results == found[name].results
    assert found["sayer"].bits_q32 == 5 * 5 * ONE // 2
    # 75 primes among 1,001 numbers: nearly 3.8 bits each once the reporter has proved reliable.
    assert 250 < found["scientist"].bits_q32 / ONE < 3.8 * 75
    event = next(event for event in events if event.name == "result" and event.fields.get("own"))
    forged = msgspec.structs.replace(event, fields={**event.fields, "bits_q32": "1"})
    with pytest.raises(ConfigError, match="the probabilities give"):
        recompute_bits([forged])


@pytest.mark.slow
def test_repeated_output_lowers_share_and_is_explained(tmp_path: Path) -> None:
    """Of two unsponsored programs that print equally much, the repetitive one gets less CPU."""
    write(tmp_path, "parrot", chatter(step=0))
    write(tmp_path, "reader", chatter(step=1))
    agents = [process(name, f"{name}.wasm", funds="9 J", bid_ppm=2_000_000) for name in NAMES]

    def energy_shares(out: Path, **node: object) -> dict[str, float]:
        found = run(agents, base=tmp_path, duration="1 s", out=out, **node)
        energy = {name: found[name].energy_uj for name in NAMES}
        return {name: energy[name] / sum(energy.values()) for name in NAMES}

    plain = energy_shares(tmp_path / "plain")
    weighted = energy_shares(tmp_path / "weighed", quality_bits_per_joule=100)
    assert abs(plain["parrot"] - 0.5) < 0.1
    assert weighted["parrot"] < 0.3
    events = {e.text("process") for e in read_events(tmp_path / "weighed/events.jsonl")
              if e.name == "repeated"}  # fmt: skip
    assert events == {"parrot"}
    why = maxwell("why", "parrot", "--run", str(tmp_path / "weighed"), cwd=tmp_path)
    assert "the process repeated earlier output" in " ".join(why.out.decode().split())
    why = maxwell("why", "reader", "--run", str(tmp_path / "weighed"), cwd=tmp_path)
    assert "repeated earlier output" not in " ".join(why.out.decode().split())
