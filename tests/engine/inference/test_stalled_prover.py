"""Tests billing and shutdown when the prover stalls or a delivery is rejected.

The tests run real fleets and pause the prover with SIGSTOP to keep a job from finishing.
"""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from maxwell.engine.inference.cpu_estimates import ModelDimensions
from maxwell.engine.inference.prover_client import Prover
from maxwell.engine.inference.prover_protocol import Job
from maxwell.proofs.freivalds_check import sums_of
from maxwell.proofs.verification_tiers import Tier
from maxwell.records.status_snapshot import NodeView
from maxwell.views.interrupted_run import unfinished_process
from support.engine.inference.fleet_helpers import (
    IMAGES,
    MLP,
    PAYS,
    TAKE_ORDER,
    guest,
    inference_process,
    inputs,
    network,
    run_inference_fleet,
)
from support.engine.inference.run_results import ENOENT, price, provers, spent
from support.guests import write
from support.program import (
    HANG_S,
    await_true,
    events_so_far,
    is_running,
    maxwell,
    report_of,
    started,
)

pytestmark = pytest.mark.native


def prover_pid(pid: int) -> int | None:
    """Returns the PID of a node's prover, or None if it has not started."""
    try:
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        for child in children:
            words = Path(f"/proc/{child}/cmdline").read_bytes().split(b"\0")
            if b"maxwell.engine.inference.prover_main" in words:
                return int(child)
    except OSError:
        pass
    return None


class IdleDetector:
    """A predicate that is true once a process has used no CPU for a third of a second."""

    def __init__(self, pid: int) -> None:
        self.stat = Path(f"/proc/{pid}/stat")
        self.used, self.since = "", 0.0

    def __call__(self) -> bool:
        words = self.stat.read_text().rpartition(")")[2].split()
        used, now = " ".join(words[11:13]), time.monotonic()
        if used != self.used:
            self.used, self.since = used, now
        return now - self.since > 1 / 3


FLEET = f"""
[node]
budget = "60 J"
cells = 1
seed = 1
deterministic = true
[[model]]
name = "digits"
onnx = "{MLP}"
[[sponsor]]
name = "school"
escrow = "30 J"
[[reward]]
sponsor = "school"
name = "digits"
resolver = "proof"
model = "digits"
inputs = "{IMAGES}"
array = "images"
tier = "T3"
pays = "{PAYS} uJ"
[[process]]
name = "t"
module = "samples:thinker.wasm"
args = ["digits"]
rewards = ["digits"]
funds = "4 J"
memory_max = "2 MiB"
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_interrupts_deterministic_run_with_stalled_prover(
    tmp_path: Path, number: signal.Signals
) -> None:
    """The job is cancelled, its process pays the estimated cost, and receipts are signed."""
    (tmp_path / "fleet.toml").write_text(FLEET)
    with started("run", "fleet.toml", "--out", "out", cwd=tmp_path) as child:
        await_true("its prover", lambda: prover_pid(child.pid), while_runs=child)
        worker = prover_pid(child.pid)
        assert worker is not None
        os.kill(worker, signal.SIGSTOP)
        out = tmp_path / "out"
        await_true("its start", lambda: events_so_far(out), while_runs=child)
        await_true("its wait for the prover", IdleDetector(child.pid), while_runs=child)
        child.send_signal(number)
        # Guard against hangs. An unresponsive prover times out only after two minutes.
        assert child.wait(timeout=HANG_S) == 130
    assert not is_running(worker)
    report = report_of(out)
    assert (report["interrupted"], report["conservation_ok"]) == (True, True)
    assert maxwell("audit", "out", cwd=tmp_path).code == 0


class ProverPauser:
    """Pauses the prover before the first job of a given kind and resumes it after a delay."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, kind: str, hold_ns: int) -> None:
        self.kind, self.hold_ns = kind, hold_ns
        self.stopped: int | None = None
        self.until_ns: int | None = None
        self.has_resumed = False
        submit = Prover.submit

        def held(prover: Prover, key: Any, job: Job, **kwargs: Any) -> None:
            if job.kind == kind and self.stopped is None:
                self.stopped = provers()[0]
                os.kill(self.stopped, signal.SIGSTOP)
            submit(prover, key, job, **kwargs)

        monkeypatch.setattr(Prover, "submit", held)

    def __call__(self, view: NodeView) -> None:
        if self.stopped is None or self.has_resumed:
            return
        if self.until_ns is None:
            self.until_ns = view.elapsed_ns + self.hold_ns
        if view.elapsed_ns > self.until_ns:
            self.has_resumed = True
            os.kill(self.stopped, signal.SIGCONT)


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.parametrize("tier", ["T0", "T1"])
def test_timely_delivery_is_paid_despite_slow_verification(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tier: str
) -> None:
    kind = "audit" if tier == "T1" else "check"
    start_with_ready_prover(monkeypatch)
    holder = ProverPauser(monkeypatch, kind, 4_000_000_000)
    module = "samples:thinker.wasm"
    if tier == "T1":
        module = write(tmp_path, "t", sums_guest(correct_sums()))
    result = run_inference_fleet(
        [inference_process("t", module)],
        tier=tier,
        rows=4,
        reward={"expires": "3 s"},
        directory=tmp_path,
        deterministic=False,
        duration="200 s",
        cells=1,
        on_view=holder,
    )
    assert holder.has_resumed
    record = result["t"]
    assert (record.claims_paid, record.claims_refused) == (1, 0)
    assert record.earned_credits == price(4)
    assert len(result.events("order")) == 1, "the order must not be reassigned"


def start_with_ready_prover(monkeypatch: pytest.MonkeyPatch) -> None:
    """Delays the run until the prover has loaded, so that loading cannot make an order expire."""
    start = Prover.__init__

    def start_and_wait(prover: Prover, *args: Any, **kwargs: Any) -> None:
        start(prover, *args, **kwargs)
        await_true("the prover has started", provers)
        await_true("the prover is idle", IdleDetector(provers()[0]))

    monkeypatch.setattr(Prover, "__init__", start_and_wait)


def correct_sums() -> bytes:
    """Returns the correct accumulators for the first four inputs."""
    parts = sums_of(network().proof_model, inputs(4))
    return b"".join(part.astype("<i8").tobytes() for part in parts)


def sums_guest(sums: bytes) -> bytes:
    """Builds a guest that delivers precomputed accumulators at tier T1."""
    text = "".join(f"\\{byte:02x}" for byte in sums)
    return guest(
        f"{TAKE_ORDER} (drop (call $deliver (i32.load (i32.const 4096)) (i32.const 131072)"
        f" (i32.const {len(sums)}) (i32.const 65536) (i32.const 4096)))",
        f'(data (i32.const 131072) "{text}")',
    )


def audit_ns(tmp_path: Path, sums: bytes, name: str) -> list[int]:
    directory = tmp_path / name
    directory.mkdir()
    fleet = [inference_process("t", write(directory, "t", sums_guest(sums)))]
    result = run_inference_fleet(fleet, tier="T1", rows=4, directory=directory)
    return [event.integer("cpu_ns") for event in result.events("inference")]


@pytest.mark.slow
def test_only_failed_audit_pays_for_new_secret(tmp_path: Path) -> None:
    """Deterministic mode bills estimates. Malformed sums incur a fee but no prover time."""
    sums, shapes = correct_sums(), ModelDimensions.of(network().proof_model)
    right = shapes.check_ns(Tier.SECRET_VECTOR, 4, is_refused=False)
    wrong = shapes.check_ns(Tier.SECRET_VECTOR, 4)
    assert wrong - right >= 2_000_000 + 20 * shapes.weights
    changed = bytes([sums[0] ^ 1]) + sums[1:]
    assert audit_ns(tmp_path, sums, "right") == [right]
    assert audit_ns(tmp_path, changed, "wrong") == [wrong]
    assert audit_ns(tmp_path, sums[:-8], "short") == [0]


def test_unassigned_deliveries_are_billed_and_log_is_throttled(
    tmp_path: Path,
) -> None:
    flood = guest(
        "(local.set $n (i32.const 100))"
        " (loop $on (drop (call $deliver (i32.const 77) (i32.const 4096) (i32.const 64)"
        " (i32.const 65536) (i32.const 8)))"
        " (local.set $n (i32.sub (local.get $n) (i32.const 1)))"
        " (br_if $on (local.get $n)))"
        " (call $check (call $deliver (i32.const 77) (i32.const 4096) (i32.const 64)"
        " (i32.const 65536) (i32.const 8)))"
    )
    result = run_inference_fleet(
        [inference_process("t", write(tmp_path, "t", flood))], directory=tmp_path, duration="60 s"
    )
    record = result["t"]
    assert (record.outcome, record.exit_code) == ("finished", ENOENT)
    assert (record.claims_refused, record.inference_uj, record.proof_uj) == (101, 0, 0)
    events = result.events("refused_claim")
    assert [event.integer("count") for event in events] == [1, 1, 2, 4, 8, 16, 32, 37]
    charged = sum(event.integer("charged_credits") for event in events)
    # Each rejection costs at least the energy of 0.1 ms of node CPU time.
    model = result.report.record.model
    assert charged >= 101 * model.cpu_energy_uj(100_000) > 0
    assert record.premium_credits >= charged, "the fee goes to the commons"
    assert spent(record) == 4_000_000
    assert unfinished_process(tmp_path / "run/events.jsonl", "t").claims_refused == 101


def test_malformed_delivery_incurs_fee(tmp_path: Path) -> None:
    code = guest(
        f"{TAKE_ORDER} (drop (call $deliver (i32.load (i32.const 4096)) (i32.const 4096) "
        f"(i32.const 64)"
        " (i32.const 65536) (i32.const 8)))"
    )
    result = run_inference_fleet(
        [inference_process("t", write(tmp_path, "t", code))], directory=tmp_path
    )
    (event,) = result.events("inference")
    model = result.report.record.model
    assert event.integer("charged_credits") >= model.cpu_energy_uj(100_000) > 0
    assert (event.integer("run_uj"), event.integer("proof_uj")) == (0, 0)
    assert np.isclose(result["t"].claims_refused, 1)
