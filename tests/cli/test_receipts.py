"""Tests the output and errors of `maxwell audit`, `receipt` and `key`."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pytest

from support.cli.invocation import Maxwell, subprocess_maxwell
from support.market.receipts.simulated_node import SimulatedNode
from support.market.receipts.synthetic_run import signer, write_run

KEY = f"ed25519:{signer().public_key.hex()}"


@pytest.fixture
def folder(here: Path) -> Path:
    """A synthetic run directory with receipts but no report."""
    write_run(here / "run")
    return here / "run"


def test_verify_a_file(maxwell: Maxwell, folder: Path) -> None:
    result = maxwell("receipt", "verify", str(folder))
    assert (result.code, result.out) == (0, "verified 10 receipts of 3 processes, up to 4 s\n"), (
        result.err
    )
    assert result.err == f"key: {KEY} (found in the file; pin it with --key)\n"
    result = maxwell("receipt", "verify", str(folder / "receipts.cbor"), "--key", KEY, "--json")
    assert result.err == ""
    found: dict[str, Any] = json.loads(result.out)
    assert (found["ok"], found["pinned"], found["key"]) == (True, True, KEY)
    assert found["processes"] == ["p1", "p2", "p3"]
    result = maxwell("receipt", "verify", str(folder), "--key", "00" * 32)
    assert result.code == 1
    assert result.out == ""
    assert "[MX1605]" in result.err


def test_show_export_and_verify_one(maxwell: Maxwell, folder: Path) -> None:
    result = maxwell("receipt", "show", str(folder))
    assert [line.split()[0] for line in result.out.splitlines()] == ["process", "p1", "p2", "p3"]
    last = json.loads(maxwell("receipt", "show", str(folder), "--json").out)["last"]
    assert [receipt["number"] for receipt in last] == [3, 3, 1]
    result = maxwell("receipt", "show", str(folder), "p3")
    assert "bankrupt" in result.out
    result = maxwell("receipt", "show", str(folder), "p2", "--number", "1", "--json")
    shown = json.loads(result.out)
    assert (shown["process"], shown["number"], shown["from_ns"]) == ("p2", 1, "1000000000")
    assert isinstance(shown["credits"]["burned"], str)
    assert maxwell("receipt", "show", str(folder), "p2", "--out", "one.receipt").code == 0
    result = maxwell("receipt", "show", "one.receipt")
    assert result.code == 0
    assert "p2" in result.out
    result = maxwell("receipt", "verify", "one.receipt", "--key", KEY)
    assert (result.code, result.out) == (0, "verified receipt 3 of 'p2'\n")
    data = bytearray(Path("one.receipt").read_bytes())
    data[-1] ^= 1
    Path("one.receipt").write_bytes(data)
    result = maxwell("receipt", "verify", "one.receipt")
    assert result.code == 1
    assert "[MX1606]" in result.err
    assert "Traceback" not in result.err


@pytest.mark.parametrize(
    ("arguments", "code", "expected_text"),
    [
        (("receipt", "show", "run", "--out", "x"), 2, "require a process"),
        (("receipt", "show", "run", "nobody"), 2, "MX1001"),
        (("receipt", "show", "run", "p1", "--number", "77"), 2, "MX1001"),
        (("receipt", "show", "run", "p1", "--out", "absent/x"), 2, "failed to write"),
        (("receipt", "verify", "absent"), 2, "MX1002"),
        (("receipt", "verify", "run", "--key", "nonsense"), 2, "MX1601"),
        (("receipt", "verify", "text"), 1, "unexpected header"),
        (("receipt", "verify", "empty"), 1, "MX1610"),
        (("receipt", "show", "empty"), 1, "MX1610"),
        (("receipt", "verify", "bomb"), 1, "MX1602"),
        (("receipt", "show", "bomb"), 1, "MX1602"),
        (("receipt", "erase"), 2, "no such command"),
        (("audit", "absent"), 2, "MX1002"),
        (("audit",), 2, "no runs found in runs"),
        (("audit", "run", "--key", "5"), 2, "MX1601"),
        (("audit", "run"), 1, "MX1613"),
    ],
)
def test_failures(
    maxwell: Maxwell, folder: Path, arguments: tuple[str, ...], code: int, expected_text: str
) -> None:
    Path("text").write_text("{}")
    Path("empty").write_bytes(b"")
    Path("bomb").write_bytes(b"\x82" * 100_000)
    result = maxwell(*arguments)
    assert result.code == code, result.err
    assert expected_text in result.err.lower() or expected_text in result.err
    assert result.err.count("error: ") == 1
    assert "hint: " in result.err or code == 1
    assert "BUG" not in result.err
    assert folder.exists()


def test_failed_audit_lists_passed_checks(maxwell: Maxwell, folder: Path) -> None:
    result = maxwell("audit", str(folder))
    assert [line.split()[:2] for line in result.out.splitlines() if "ok" in line] == [
        ["key", "ok"], ["receipts", "ok"], ["summary", "ok"],
    ]  # fmt: skip
    assert result.err.startswith(
        f"error: audit of {folder} failed: report.json is missing [MX1613]"
    )
    assert "hint: run `maxwell explain MX1613`" in result.err
    found = json.loads(maxwell("audit", str(folder), "--json").out)
    assert (found["schema"], found["ok"]) == ("maxwell.audit/1", False)
    assert found["violation"] == {"code": "MX1613", "message": "report.json is missing"}


def test_key_is_generated_and_printed(maxwell: Maxwell, here: Path) -> None:
    first = maxwell("key")
    assert first.code == 0
    assert first.out.startswith("ed25519:")
    assert maxwell("key") == first
    found = json.loads(maxwell("key", "--json").out)
    assert (found["public_key"], found["path"]) == (first.out.strip(), str(here / "data/node.key"))
    (here / "data/node.key").chmod(0o644)
    result = maxwell("key")
    assert (result.code, result.out) == (2, "")
    assert "[MX1601]" in result.err
    assert "hint: chmod 600 " in result.err


def test_key_warns_that_it_ignores_a_remote_node(maxwell, here, monkeypatch):
    local = maxwell("key")
    monkeypatch.setenv("MAXWELL_NODE", "https://127.0.0.1:1/?token=secret")
    result = maxwell("key")
    assert (result.code, result.out) == (0, local.out)
    assert "this machine's key" in result.err
    assert "secret" not in result.err


@pytest.mark.native
def test_a_run_without_a_usable_key_does_not_start(tmp_path: Path) -> None:
    env = {"MAXWELL_DATA_DIR": "/proc/nowhere"}
    result = subprocess_maxwell("run", "samples:hello.wasm", "--out", "run", cwd=tmp_path, env=env)
    assert result.returncode == 2
    assert "[MX1601]" in result.stderr
    assert "hint: set MAXWELL_DATA_DIR" in result.stderr
    assert result.stdout == ""
    result = subprocess_maxwell(
        "run", "samples:hello.wasm", "--deterministic", cwd=tmp_path, env=env
    )
    assert result.returncode == 0, "without a folder nothing is signed"


def test_audit_why_and_receipt_accept_state_directory(maxwell: Maxwell, here: Path) -> None:
    node = SimulatedNode(here / "node")
    node.run_random_workload(random.Random(4), 40)
    node.spawn(70_000)
    node.spend(node.last_pid, 5_000)
    node.run_epoch(90)
    name = node.entries[node.last_pid].name
    node.kill()
    node.run_epoch()
    result = maxwell("audit", "node", "--key", KEY)
    assert (result.code, result.err) == (0, "")
    assert "credits minted are conserved" in result.out
    result = maxwell("why", name, "--run", "node")
    assert f"{name}: lost at 90.0 s\n  the node shut down unexpectedly\n" in result.out, result
    assert "used 4.50 mJ" in result.out
    shown = maxwell("receipt", "show", "node", name, "--json", "--out", "one.receipt")
    assert json.loads(shown.out)["ending"] == "lost"
    verified = maxwell("receipt", "verify", "one.receipt", "--key", KEY, "-q")
    assert verified.out == f"verified receipt 1 of {name!r}\n", verified.err
    result = maxwell("why", "nobody", "--run", "node")
    assert (result.code, "[MX1001]" in result.err) == (2, True)
