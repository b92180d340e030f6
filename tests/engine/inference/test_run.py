"""End-to-end tests that all inferences are billed and verified ones are paid exactly once.

Guests run against the real prover. `support.fleets.run` checks each run's totals and audits its
output directory.
"""

from __future__ import annotations

import base64
import os
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from maxwell.engine.core.process_state import ProcessEntry
from maxwell.engine.inference.prover_client import Prover
from maxwell.engine.placement import Placement
from maxwell.proofs import Model, semantics
from maxwell.proofs.freivalds_check import sums_of
from maxwell.records.status_snapshot import NodeView
from maxwell.views.interrupted_run import unfinished_process
from support.engine.inference.fleet_helpers import (
    INPUT_ELEMENTS,
    MACS,
    RUN,
    TAKE_ORDER,
    guest,
    inference_process,
    inputs,
    network,
    run_inference_fleet,
)
from support.engine.inference.run_results import EMSGSIZE, ENOENT, price, provers, spent
from support.fleets import Run
from support.guests import REPOSITORY, write
from support.program import cells_of, is_running, maxwell, report_of

pytestmark = [pytest.mark.slow, pytest.mark.native]

EACCES, EAGAIN, EALREADY, EBADMSG, EDQUOT, EFAULT, EINVAL, EIO = 2, 6, 7, 9, 19, 21, 28, 29


def paid(result: Run) -> list[str]:
    return [event.text("nullifier") for event in result.events("inference_paid")]


@pytest.mark.tier("test")
@pytest.mark.parametrize("tier", ["T0", "T3"])
def test_honest_guest_is_paid_shape_derived_price(tmp_path: Path, tier: str) -> None:
    result = run_inference_fleet([inference_process("t")], tier=tier, directory=tmp_path)
    record = result["t"]
    assert (record.outcome, record.exit_code) == ("finished", 0)
    assert (record.claims_paid, record.results, record.claims_refused) == (2, 2, 0)
    assert record.earned_credits == 2 * price(4)
    assert (record.inferences, record.macs) == (8, 8 * MACS)
    assert spent(record) == 4_000_000 + record.earned_credits
    assert record.inference_uj > 0
    # Verification has a cost at every tier, but proving costs far more.
    assert (record.proof_uj > 5 * record.inference_uj) or tier == "T0"
    assert record.energy_uj > record.inference_uj + record.proof_uj
    events = result.events("inference_paid")
    y = semantics.run(network().proof_model, inputs(8))
    for number, event in enumerate(events):
        output = np.frombuffer(base64.b64decode(event.text("output")), "<i2").reshape(4, -1)
        assert np.array_equal(output, y[4 * number : 4 * number + 4]), "wrong model output"
        assert event.integer("paid_credits") == price(4)
    charged = sum(event.integer("charged_credits") for event in result.events("inference"))
    metered = sum(
        event.integer("run_uj") + event.integer("proof_uj") for event in result.events("inference")
    )
    assert metered == record.inference_uj + record.proof_uj
    assert charged >= metered, "the charge must cover the metered energy"


def test_hiding_model_uses_shared_counter_and_auto_refreshes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Running out of openings triggers a refresh. The digest is kept and all claims are paid."""
    monkeypatch.setenv("MAXWELL_DATA_DIR", os.fspath(tmp_path / "data"))
    model = Model(network(), hiding=True, openings=5)
    model.save()
    assert model.proofs_left == 3
    table = {"name": "digits", "digest": model.digest}
    result = run_inference_fleet(
        [inference_process("t", funds="9 J")],
        tier="T4",
        batch=2,
        model=table,
        directory=tmp_path,
        deterministic=False,
        duration="200 s",
    )
    record = result["t"]
    assert (record.outcome, record.claims_paid, record.claims_refused) == ("finished", 4, 0)
    assert record.proof_uj > record.inference_uj
    # The old commitment covered three proofs and the link; the new one, the link and one proof.
    assert Model.stored(model.digest).proofs_left == 1


def test_replay_and_model_substitution_are_rejected_and_logged(tmp_path: Path) -> None:
    fleet = [
        inference_process("honest"),
        inference_process("replayer", "samples:replayer.wasm"),
        inference_process(
            "substituter", "samples:substituter.wasm", args=["other"], models=["other"]
        ),
    ]
    result = run_inference_fleet(
        fleet, tier="T3", rows=16, directory=tmp_path, reward={"rounds": 2}, other=True
    )
    honest, replayer, cheat = (result[name] for name in ("honest", "replayer", "substituter"))
    assert honest.claims_refused == 0
    assert replayer.claims_paid == 1, "only the first claim is valid"
    assert replayer.claims_refused > 0
    assert (cheat.claims_paid, cheat.earned_credits) == (0, 0)
    assert cheat.claims_refused > 0
    assert honest.claims_paid + 1 == len(paid(result)) == len(set(paid(result))) == 8
    rejections = {
        (event.text("process"), event.text("code"), event.text("why"))
        for event in result.events("refused_claim")
    }
    assert ("substituter", "MX1712", "claim for another model than ordered") in rejections
    assert ("replayer", "MX1712", "claim for another nonce than ordered") in rejections
    assert {code for _, code, _ in rejections} == {"MX1712"}


def test_runs_with_inferences_replay_byte_by_byte(tmp_path: Path) -> None:
    directories = [tmp_path / "a", tmp_path / "b"]
    for directory in directories:
        directory.mkdir()
        run_inference_fleet(
            [
                inference_process("t", count=2),
                inference_process("r", "samples:replayer.wasm", deadline="450 ms"),
                inference_process("poor", funds="60 mJ"),
            ],
            tier="T3",
            rows=32,
            cells=2,
            duration="900 ms",
            directory=directory,
        )
    first, second = (
        {path.name: path.read_bytes() for path in (directory / "run").iterdir() if path.is_file()}
        for directory in directories
    )
    assert first.keys() == second.keys()
    assert [name for name in first if first[name] != second[name]] == []


def sums_data(*, wrong: int = 0) -> str:
    """Returns a data segment at 131072 with the first order's sums, one offset by `wrong`."""
    sums = sums_of(network().proof_model, inputs(2))
    flat = np.concatenate([part.reshape(-1) for part in sums]).astype("<i8")
    flat[-1] += wrong
    text = "".join(f"\\{byte:02x}" for byte in flat.tobytes())
    return f'(data (i32.const 131072) "{text}")'


@pytest.mark.tier("ci")
def test_at_tier_1_the_guest_computes_and_the_host_checks(tmp_path: Path) -> None:
    length = 8 * 2 * sum(part[0].size for part in sums_of(network().proof_model, inputs(1)))
    give = (
        f"(call $deliver (i32.load (i32.const 4096)) (i32.const 131072) (i32.const {length})"
        " (i32.const 65536) (i32.const 1000))"
    )
    deliver_and_print = (
        f"{TAKE_ORDER} (local.set $n {give}) (call $check (local.get $n))"
        " (i32.store (i32.const 100) (i32.const 65536)) (i32.store (i32.const 104) (local.get $n))"
        " (drop (call $write (i32.const 1) (i32.const 100) (i32.const 1) (i32.const 108)))"
        f" (call $check {give})"
    )
    # A failed audit replaces the secret, so the next honest delivery is still paid.
    result = run_inference_fleet(
        [
            inference_process(
                "liar", write(tmp_path, "liar", guest(deliver_and_print, sums_data(wrong=1)))
            ),
            inference_process(
                "honest",
                write(tmp_path, "honest", guest(deliver_and_print, sums_data())),
                start_after="400 ms",
            ),
        ],
        tier="T1",
        batch=2,
        rows=2,
        directory=tmp_path,
    )
    assert result["liar"].exit_code == EBADMSG
    assert result["liar"].earned_credits == 0
    honest = result["honest"]
    assert (honest.earned_credits, honest.claims_paid) == (price(2), 1)
    assert honest.exit_code == EALREADY, "the same sums are not paid twice"
    assert (honest.inferences, honest.inference_uj) == (0, 0), "the guest ran the model itself"
    assert honest.proof_uj > 0
    stdout = result.output["honest", "stdout"]
    assert int.from_bytes(stdout[:8], "little") == price(2)
    y = semantics.run(network().proof_model, inputs(2))
    assert stdout[8:] == y.astype("<i2").tobytes()


def call(name: str, *arguments: int) -> str:
    return f"(call ${name} {' '.join(f'(i32.const {argument})' for argument in arguments)})"


ONE = 2 * INPUT_ELEMENTS
HOSTILE = {
    "unknown-model": (call("infer", 1, 5, 0, -1, 4096, ONE, 8192, 64), ENOENT),
    "model-not-granted": (call("infer", 16, 5, 0, -1, 4096, ONE, 8192, 64), ENOENT),
    "name-beyond-memory": (call("infer", 655_359, 6, 0, -1, 4096, ONE, 8192, 64), EFAULT),
    "name-too-long": (call("infer", 0, -1, 0, -1, 4096, ONE, 8192, 64), EMSGSIZE),
    "tier-1-is-no-run": (call("infer", 0, 6, 1, -1, 4096, ONE, 8192, 64), EINVAL),
    "tier-4-does-not-hide": (call("infer", 0, 6, 4, -1, 4096, ONE, 8192, 64), EINVAL),
    "no-tier": (call("infer", 0, 6, -7, -1, 4096, ONE, 8192, 64), EINVAL),
    "half-an-input": (call("infer", 0, 6, 0, -1, 4096, ONE - 2, 8192, 64), EINVAL),
    "no-input": (call("infer", 0, 6, 0, -1, 4096, 0, 8192, 64), EINVAL),
    "batch-too-large": (call("infer", 0, 6, 0, -1, 4096, 65 * ONE, 8192, 64), EMSGSIZE),
    "huge-length": (call("infer", 0, 6, 0, -1, 4096, -ONE, 8192, 64), EMSGSIZE),
    "input-beyond-memory": (call("infer", 0, 6, 0, -1, 655_300, ONE, 8192, 64), EFAULT),
    "input-at-the-end": (call("infer", 0, 6, 0, -1, -4, ONE, 8192, 64), EFAULT),
    "answer-beyond-memory": (call("infer", 0, 6, 0, -1, 4096, ONE, 655_300, 64), EFAULT),
    "huge-answer": (call("infer", 0, 6, 0, -1, 4096, ONE, 8192, -1), EFAULT),
    "input-out-of-range": (call("infer", 0, 6, 0, -1, 32, ONE, 8192, 64), EINVAL),
    "order-it-has-not": (call("infer", 0, 6, 0, 7, 4096, ONE, 8192, 64), ENOENT),
    "order-minus-two": (call("infer", 0, 6, 0, -2, 4096, ONE, 8192, 64), EINVAL),
    "reward-it-has-not": (call("order", 1, 8192, 64), ENOENT),
    "reward-minus-one": (call("order", -1, 8192, 64), ENOENT),
    "order-beyond-memory": (call("order", 0, -1, 8192), EFAULT),
    "no-room-for-an-order": (call("order", 0, 8192, 96 + 4 * ONE - 1), EMSGSIZE),
    "deliver-without-order": (call("deliver", 3, 4096, 64, 8192, 64), ENOENT),
    "deliver-minus-one": (call("deliver", -1, 4096, 64, 8192, 64), EINVAL),
    "deliver-too-much": (call("deliver", 0, 4096, -1, 8192, 64), EMSGSIZE),
    "deliver-beyond-memory": (call("deliver", 0, 655_300, 4096, 8192, 64), EFAULT),
}
"""Invalid host calls and the errno expected for each."""


def test_invalid_calls_return_errno_without_trapping(tmp_path: Path) -> None:
    # The value at address 32 is outside the model's input range.
    data = f'(data (i32.const 32) "{chr(92)}ff{chr(92)}7f")'
    fleet = [
        inference_process(name, write(tmp_path, name, guest(f"(call $check {code})", data)))
        for name, (code, _) in HOSTILE.items()
    ]
    claim = guest(
        f"{TAKE_ORDER} (call $check (call $deliver (i32.load (i32.const 4096)) (i32.const 4096)"
        " (i32.const 64) (i32.const 65536) (i32.const 8)))"
    )
    fleet += [
        inference_process("no-claim", write(tmp_path, "no-claim", claim)),
        inference_process(
            "stranger",
            write(tmp_path, "stranger", guest(f"(call $check {TAKE_ORDER[13:-1]})")),
            rewards=[],
        ),
        inference_process(
            "poor",
            write(tmp_path, "poor", guest(f"{TAKE_ORDER} (call $check {RUN})")),
            funds="30 mJ",
        ),
    ]
    result = run_inference_fleet(fleet, tier="T3", rows=32, directory=tmp_path, other=True)
    expected = {name: errno for name, (_, errno) in HOSTILE.items()}
    expected |= {"no-claim": EINVAL, "stranger": EACCES, "poor": EDQUOT}
    codes = {name: record.exit_code for name, record in result.report.processes.items()}
    assert {name: code for name, code in codes.items() if code != expected[name]} == {}
    assert {record.outcome for record in result.report.processes.values()} == {"finished"}
    assert result["poor"].proof_uj == 0, "an unaffordable job must not run"
    assert result["input-out-of-range"].inference_uj > 0, "input validation is billed"


def test_inference_flood_ends_in_bankruptcy(tmp_path: Path) -> None:
    free = (
        "(loop $on (drop (call $infer (i32.const 0) (i32.const 6) (i32.const 0) (i32.const -1)"
        " (i32.const 4096) (i32.const 128) (i32.const 65536) (i32.const 4096))) (br $on))"
    )
    flood = write(tmp_path, "flood", guest(free))
    result = run_inference_fleet(
        [inference_process("flood", flood, funds="30 mJ")], directory=tmp_path, duration="60 s"
    )
    record = result["flood"]
    assert record.outcome == "bankrupt"
    assert record.inferences > 0
    assert record.inference_uj > 0
    assert record.earned_credits == 0
    assert spent(record) == 30_000


def test_process_exiting_mid_job_is_billed(tmp_path: Path) -> None:
    result = run_inference_fleet(
        [
            inference_process("t", deadline="150 ms"),
            inference_process("other", rewards=[], models=["digits"]),
        ],
        tier="T3",
        directory=tmp_path,
        duration="1 s",
    )
    record = result["t"]
    assert record.outcome == "deadline"
    assert spent(record) == 4_000_000
    assert record.inference_uj > 0


class Killer:
    """Kills a cell or the prover once the first claim is paid."""

    def __init__(self, target: str) -> None:
        self.target = target
        self.killed = 0

    def __call__(self, view: NodeView) -> None:
        if self.killed or not any(process.results for process in view.processes):
            return
        pids = cells_of(os.getpid()) if self.target == "cell" else provers()
        self.killed = pids[0]
        os.kill(self.killed, signal.SIGKILL)


@pytest.mark.alone
def test_nothing_is_paid_twice_after_a_cell_was_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    killer = Killer("cell")
    place = Placement.place
    entries: dict[str, ProcessEntry] = {}

    def place_second_after_first_is_lost(placement: Placement, entry: ProcessEntry) -> None:
        entries[entry.config.name] = entry
        if entry.config.name == "first" or entries["first"].exit_status is not None:
            place(placement, entry)

    monkeypatch.setattr(Placement, "place", place_second_after_first_is_lost)
    result = run_inference_fleet(
        [inference_process("first"), inference_process("second")],
        tier="T3",
        rows=16,
        directory=tmp_path,
        deterministic=False,
        cells=1,
        duration="200 s",
        on_view=killer,
    )
    assert killer.killed
    assert result["first"].outcome == "lost"
    assert spent(result["first"]) == 4_000_000 + result["first"].earned_credits
    assert result["second"].outcome == "finished"
    nullifiers = paid(result)
    assert len(nullifiers) == len(set(nullifiers)) == 4, "each order is paid exactly once"


def test_killed_prover_is_restarted(tmp_path: Path) -> None:
    stubborn = guest(
        "(loop $on (local.set $n (call $order (i32.const 0) (i32.const 4096) (i32.const 8192)))"
        " (if (i32.eq (local.get $n) (i32.const -64)) (then (return)))"
        f" (local.set $n {RUN})"
        " (if (i32.gt_s (local.get $n) (i32.const 0)) (then (drop (call $deliver"
        " (i32.load (i32.const 4096)) (i32.const 65536) (local.get $n) (i32.const 65536)"
        " (i32.const 8))))) (br $on))"
    )
    killer = Killer("prover")
    result = run_inference_fleet(
        [inference_process("t", write(tmp_path, "t", stubborn), count=2)],
        tier="T3",
        rows=16,
        directory=tmp_path,
        deterministic=False,
        cells=1,
        duration="200 s",
        on_view=killer,
    )
    assert killer.killed
    assert provers() == []
    assert len(set(paid(result))) == 4
    assert {record.outcome for record in result.report.processes.values()} == {"finished"}
    failed = [event for event in result.events("inference") if event.integer("errno") == EIO]
    assert len(failed) <= 1


def test_orders_are_limited_by_escrow(tmp_path: Path) -> None:
    result = run_inference_fleet(
        [inference_process("t")], rows=16, escrow=f"{price(4) + 5} uJ", directory=tmp_path
    )
    assert result["t"].earned_credits == price(4)
    credits = [event.integer("paid_credits") for event in result.events("inference_paid")]
    assert credits == [price(4)]
    assert len(result.events("order")) == 1, "unfunded orders must not be issued"


def test_the_example_runs_audits_and_explains(tmp_path: Path) -> None:
    fleet = REPOSITORY / "examples/inferences.toml"
    done = maxwell(
        *("run", str(fleet), "--deterministic", "--out", "out", "--prometheus", "x.prom"),
        cwd=tmp_path,
    )
    assert done.code == 0, done.err
    assert "proof/inf" in done.out.decode()
    done = maxwell("audit", "out", cwd=tmp_path)
    assert done.code == 0, done.out
    done = maxwell("why", "thinker", "--run", "out", cwd=tmp_path)
    # Totals reconstructed from the event log match the report.
    seen = unfinished_process(tmp_path / "out/events.jsonl", "thinker")
    assert (seen.claims_paid, seen.results) == (21, 21)
    assert seen.proof_uj > 5 * seen.inference_uj > 0
    paid_to = {p["name"]: p["claims_paid"] for p in report_of(tmp_path / "out")["processes"]}
    assert paid_to == {"thinker": 21, "replayer": 1}, "expected 22 paid orders"
    assert "Claims: 21 paid" in " ".join(done.out.decode().split())
    lines = (tmp_path / "x.prom").read_text().splitlines()
    metrics = dict(line.rsplit(" ", 1) for line in lines if not line.startswith("#"))
    ratio = float(metrics["maxwell_proof_inference_ratio"])
    joules = {
        kind: sum(float(v) for k, v in metrics.items() if k.startswith(f"maxwell_process_{kind}"))
        for kind in ("inference_joules", "proof_joules")
    }
    expected = joules["proof_joules"] / joules["inference_joules"]
    assert ratio == pytest.approx(expected, rel=1e-3)
    assert metrics['maxwell_process_results_total{process="thinker"}'] == "21"


@pytest.mark.alone
def test_abandoned_job_is_billed_at_estimate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node enforces the deadline without waiting for the paused prover."""
    stopped: list[int] = []
    submit = Prover.submit

    def stop_and_submit(prover: Prover, *args: Any, **kwargs: Any) -> None:
        if not stopped:
            stopped.extend(provers())
            os.kill(stopped[0], signal.SIGSTOP)
        submit(prover, *args, **kwargs)

    monkeypatch.setattr(Prover, "submit", stop_and_submit)
    result = run_inference_fleet(
        [inference_process("t", deadline="2 s")],
        tier="T3",
        directory=tmp_path,
        deterministic=False,
        cells=1,
        duration="200 s",
    )
    record = result["t"]
    assert record.outcome == "deadline"
    (event,) = result.events("inference")
    assert event.text("why") == "its process ended"
    charged = event.integer("charged_credits")
    assert charged == event.integer("run_uj") == record.inference_uj > 0
    assert (record.proof_uj, record.inferences) == (0, 0)
    assert spent(record) == 4_000_000
    assert not is_running(stopped[0])
