"""Checks that the output files of deterministic runs match the hashes in `golden.json`.

Six fleets exercise every engine subsystem in virtual time and sign with a fixed test key. After a
deliberate change, update the hashes in a separate commit:
`MAXWELL_RECORD=1 pytest tests/engine/test_golden.py -n 0`.
"""

from __future__ import annotations

import json
import os
import shutil
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from support.fleets import process, run
from support.guests import REPOSITORY, program, write

pytestmark = [pytest.mark.native, pytest.mark.tier("ci")]

GOLDEN = Path(__file__).with_name("golden.json")
FILES = ("report.json", "events.jsonl", "receipts.cbor", "summary.cbor")
RECORDED_VERSION = "0.1.0"
"""Reports and receipts name the Maxwell version. It is fixed so that a release keeps the hashes."""
EXAMPLES = REPOSITORY / "examples"
PRIMES = {"name": "primes", "sponsor": "theory", "resolver": "prime", "pays": "5 mJ"}


def market(tmp_path: Path) -> dict[str, Any]:
    """Returns a fleet of productive and wasteful guests on two cells with a fixed budget."""
    del tmp_path
    return {
        "processes": [
            process("scientist", "samples:scientist.wasm", funds="2 J", rewards=["primes"]),
            process("leech", "samples:leech.wasm", funds="1 J", urgency=0.9),
            process("loop", "samples:spin.wasm", funds="500 mJ", bid_ppm=3_000_000),
            process("sleeper", "samples:sleeper.wasm", funds="300 mJ", count=3),
            process("hog", "samples:hog.wasm", args=["64"], funds="400 mJ"),
            process("tidy", "samples:tidy.wasm", args=["40", "4096"], funds="1 J"),
            process("late", "samples:hello.wasm", funds="200 mJ", start_after="700 ms"),
        ],
        "sponsors": [{"name": "theory", "escrow": "3 J"}],
        "rewards": [PRIMES],
        "cells": 2,
        "seed": 7,
        "duration": "1500 ms",
    }


def income(tmp_path: Path) -> dict[str, Any]:
    """Returns a fleet with a power cap, shared accounts, top-ups and transfers."""
    giver = program(
        "(drop (call $transfer (i32.const 2) (i64.const 40000)))"
        "(loop $again (drop (call $sleep (i64.const 50000000))) (br $again))"
    )
    write(tmp_path, "giver", giver)
    return {
        "base": tmp_path,
        "accounts": [
            {"name": "rich", "funds": "1 J", "income_share": 0.6},
            {"name": "poor", "funds": "300 mJ", "income_share": 0.2},
        ],
        "processes": [
            process("giver", "giver.wasm", account="rich", funds="200 mJ"),
            process("taker", "samples:sleeper.wasm", account="poor", funds="50 mJ"),
            process("one", "samples:leech.wasm", account="rich", funds="300 mJ", top_up=True),
            process("two", "samples:spin.wasm", account="poor", funds="200 mJ", top_up=True),
            process("short", "samples:spin.wasm", account="rich", funds="90 mJ", deadline="80 ms"),
        ],
        "power": "6 W",
        "duration": "1200 ms",
        "temperature_log2": 1,
    }


def information(tmp_path: Path) -> dict[str, Any]:
    """Returns a fleet with staked predictions and bids weighted by bits per joule."""
    del tmp_path
    text = {"file": "information/devil.txt", "pays": "36 uJ", "limit": 8_000}
    names = ("learner", "copier", "noise", "looper")
    return {
        "base": EXAMPLES,
        "processes": [
            process(name, f"samples:{name}.wasm", funds="2 J", rewards=["text"]) for name in names
        ],
        "sponsors": [{"name": "reader", "escrow": "4 J"}],
        "rewards": [{"name": "text", "sponsor": "reader", "resolver": "stream", **text}],
        "quality_bits_per_joule": 30_000,
        "duration": "600 ms",
    }


def inferences(tmp_path: Path) -> dict[str, Any]:
    """Returns a fleet that takes inference orders and is paid for proofs."""
    del tmp_path
    order = {
        "name": "read", "sponsor": "office", "resolver": "proof", "model": "digits",
        "inputs": "models/digits_test.npz", "array": "images", "tier": "T3", "batch": 16,
        "pays": "500 uJ",
    }  # fmt: skip
    return {
        "base": EXAMPLES,
        "processes": [
            process(name, f"samples:{name}.wasm", args=["digits"], funds="1 J", rewards=["read"])
            for name in ("thinker", "replayer")
        ],
        "models": [{"name": "digits", "onnx": "models/digits_mlp.onnx"}],
        "sponsors": [{"name": "office", "escrow": "5 J"}],
        "rewards": [order],
        "duration": "500 ms",
    }


def heat(tmp_path: Path) -> dict[str, Any]:
    """Returns a fleet whose reserve price and power cap follow a simulated temperature."""
    del tmp_path
    return {
        "accounts": [{"name": "lab", "funds": "4 J", "income_share": 1.0}],
        "processes": [
            process(name, "samples:leech.wasm", account="lab", funds="2 J", top_up=True)
            for name in ("one", "two")
        ],
        "heat": {"sensor": "simulated", "trip": 60, "reference": 30},
        "power": "9 W",
        "cells": 2,
        "duration": "3 s",
    }


def files(tmp_path: Path) -> dict[str, Any]:
    """Returns a fleet that exercises directories, stdin, arguments, errors and traps."""
    work = tmp_path / "work"
    work.mkdir()
    write(tmp_path, "trap", program("(unreachable)"))
    for name in ("streamer", "files"):
        shutil.copy(REPOSITORY / f"build/guests/{name}.wasm", tmp_path)
    return {
        "base": tmp_path,
        "processes": [
            process("cat", "streamer.wasm", args=["cat"], stdin=b"line\n" * 500),
            process("files", "files.wasm", args=["/work"], dirs={"/work": "work"}),
            process("trap", "trap.wasm"),
            process("echo", "samples:hello.wasm", args=["Ada", "Bär"], env={"A": "b"}),
            process("poor", "samples:hello.wasm", funds="1 mJ"),
        ],
        "duration": "1 s",
    }


FLEETS = (
    market,
    pytest.param(income, marks=pytest.mark.slow),
    pytest.param(information, marks=pytest.mark.slow),
    pytest.param(inferences, marks=pytest.mark.slow),
    pytest.param(heat, marks=pytest.mark.slow),
    pytest.param(files, marks=pytest.mark.slow),
)


@pytest.mark.parametrize("fleet", FLEETS)
def test_deterministic_output_matches_golden_hashes(
    fleet: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (tmp_path / "node.key").write_bytes(pem)
    (tmp_path / "node.key").chmod(0o600)
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(tmp_path))
    for module in ("engine.runner.run_record", "engine.subsystems.receipts"):
        monkeypatch.setattr(f"maxwell.{module}.__version__", RECORDED_VERSION)
    out = tmp_path / "run"
    run(**fleet(tmp_path), out=out, plots=True)
    found = {name: sha256((out / name).read_bytes()).hexdigest() for name in FILES}
    golden = json.loads(GOLDEN.read_text()) if GOLDEN.exists() else {}
    if os.environ.get("MAXWELL_RECORD"):
        GOLDEN.write_text(json.dumps(golden | {fleet.__name__: found}, indent=1) + "\n")
        return
    assert found == golden[fleet.__name__]
