"""Tests a daemon's audit log across rotation, restarts, crashes, I/O errors and tampering.

A simulated daemon (`a_node`) runs a seeded random workload, and its files are then audited.
"""

from __future__ import annotations

import copy
import errno
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from maxwell.audit.run import Audit, audit_folder
from maxwell.cli import main
from maxwell.market.audit import node as node_audit
from maxwell.market.receipts.store import read_items
from maxwell.records.segments import DAY_NS, LogChunk, RetentionPolicy, SegmentFiles, list_segments
from support.market.receipts.reference_auditor import verify_records
from support.market.receipts.reference_verifier import Rejected
from support.market.receipts.simulated_node import SimulatedNode
from support.program import HANG_S, environment

pytestmark = pytest.mark.slow


def audit(node: SimulatedNode) -> Audit:
    return audit_folder(node.state)


@pytest.mark.tier("test")
@pytest.mark.parametrize("shared_bytes", [0, 1 << 30])
def test_records_verify_serially_and_in_parallel(
    shared_bytes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_audit, "SHARED_BYTES", shared_bytes)
    node = SimulatedNode(tmp_path)
    node.run_random_workload(random.Random(1), 60)
    node.stop()
    result = audit(node)
    assert result.violation is None, result.violation
    assert len(list_segments(tmp_path / "records")) > 2
    names = [check.name for check in result.checks]
    assert names == ["key", "receipts", "segments", "books", "events"]
    assert not node.warnings


def test_parallel_audit_does_not_run_the_calling_script_again(tmp_path: Path) -> None:
    node = SimulatedNode(tmp_path)
    node.run_random_workload(random.Random(1), 60)
    node.stop()
    script = tmp_path / "script.py"
    script.write_text(
        "import multiprocessing, pathlib, sys\n"
        "multiprocessing.set_start_method('forkserver')  # The default since Python 3.14.\n"
        "from maxwell.audit import run\n"
        "from maxwell.market.audit import node\n"
        "node.SHARED_BYTES = 0\n"
        "print(run.audit_folder(pathlib.Path(sys.argv[1])).violation)\n"
    )
    argv = [sys.executable, script, node.state]
    assert subprocess.check_output(argv, env=environment(), timeout=HANG_S) == b"None\n"


@pytest.mark.parametrize("seed", range(6))
def test_crash_loses_no_committed_records(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    node = SimulatedNode(tmp_path)
    for _ in range(6):
        node.run_random_workload(rng, rng.randrange(1, 25))
        result = audit(node)
        assert result.violation is None, result.violation
        if rng.random() < 0.3:
            node.stop()
            node.start()
        else:
            _discard_unsynced_data(node, rng)
            node.kill(power=rng.random() < 0.5)
        result = audit(node)
        assert result.violation is None, result.violation
        assert "gaps" not in [check.name for check in result.checks]
    node.stop()
    ended = sum(text.startswith('{"event":"died"') for text in _lines(node))
    assert ended == node.last_pid
    assert not node.warnings


def _lines(node: SimulatedNode) -> list[str]:
    files = sorted(node.state.glob("records/*/events.jsonl"))
    return [line for file in files for line in file.read_text().splitlines()]


def _discard_unsynced_data(node: SimulatedNode, rng: random.Random) -> None:
    """Simulates a power cut by randomly discarding file data that is still in the outbox."""
    pieces = list(node.store.table("outbox", LogChunk).load().values())
    if not pieces:
        return
    first = pieces[0]
    sealed = {piece.segment for piece in pieces if piece.seal}
    for number in list_segments(node.state / "records"):
        folder = node.state / "records" / f"{number:06}"
        if number < first.segment:
            continue
        if number > first.segment and rng.random() < 0.3:
            shutil.rmtree(folder)
            continue
        if number in sealed and rng.random() < 0.5:
            (folder / "seal.cbor").unlink(missing_ok=True)
        is_first = number == first.segment
        for name, at in (("events.jsonl", first.events_at), ("receipts.cbor", first.receipts_at)):
            file, least = folder / name, at if is_first else 0
            if file.is_file() and (size := file.stat().st_size) > least:
                os.truncate(file, rng.randrange(least, size))


class FailingSegmentFiles(SegmentFiles):
    """A segment writer that fails after a partial write while `error` is set."""

    error = 0
    fails_on_sync = False
    """Whether to fail on fsync instead of on write."""

    def write(self, piece: LogChunk) -> None:
        if self.error and not self.fails_on_sync:
            super().write(msgspec.structs.replace(piece, item=piece.item[:40], seal=b""))
            raise OSError(self.error, os.strerror(self.error))
        super().write(piece)

    def sync(self, descriptors: list[int]) -> None:
        super().sync(descriptors)
        if self.error and self.fails_on_sync:
            raise OSError(self.error, os.strerror(self.error))


@pytest.mark.parametrize("is_late", [False, True])
def test_transient_write_errors_lose_no_records(tmp_path: Path, *, is_late: bool) -> None:
    files = FailingSegmentFiles(tmp_path / "records")
    files.fails_on_sync = is_late
    node = SimulatedNode(tmp_path, files=files)
    rng = random.Random(3)
    for error in (0, errno.ENOSPC, 0, errno.EIO, 0):
        files.error = error
        node.run_random_workload(rng, 40)
    node.stop()
    result = audit(node)
    assert result.violation is None, result.violation
    assert "gaps" not in [check.name for check in result.checks]
    assert "No space left on device" in node.warnings[0]
    assert "writable again" in node.warnings[1]


@pytest.mark.parametrize("seed", range(4))
def test_backlog_overflow_records_signed_gap(seed: int, tmp_path: Path) -> None:
    files = FailingSegmentFiles(tmp_path / "records")
    node = SimulatedNode(tmp_path, files=files, backlog_bytes=30_000)
    rng = random.Random(seed)
    node.run_random_workload(rng, rng.randrange(1, 30))
    files.error = errno.ENOSPC
    while not any("has a gap" in text for text in node.warnings):
        node.run_random_workload(rng, 5)
    node.run_random_workload(rng, rng.randrange(30))
    files.error = 0
    node.run_random_workload(rng, 20)
    node.stop()
    result = audit(node)
    assert result.violation is None, result.violation
    gaps = result.checks[-1]
    assert gaps.name == "gaps"
    assert "could not be written: No space left on device" in gaps.detail


@pytest.mark.parametrize("is_running", [True, False])
def test_deleted_records_start_new_segment(tmp_path: Path, *, is_running: bool) -> None:
    node = SimulatedNode(tmp_path, segment_bytes=1 << 20)
    rng = random.Random(8)
    node.run_random_workload(rng, 60)
    shutil.rmtree(tmp_path / "records")
    if not is_running:
        node.kill()
    node.run_random_workload(rng, 20)
    node.stop()
    result = audit(node)
    assert result.violation is None, result.violation
    assert "could not be written: they were removed" in result.checks[-1].detail
    assert [text.startswith("the audit log has a gap") for text in node.warnings[:1]] == [True]


def test_restored_backup_continues_existing_log(tmp_path: Path) -> None:
    node = SimulatedNode(tmp_path)
    rng = random.Random(5)
    node.run_random_workload(rng, 20)
    books, entries = copy.deepcopy((node.disk, node.saved)), dict(node.entries)
    node.run_random_workload(rng, 40)
    node.disk, node.saved = books
    node.entries = entries
    node.kill(power=True)
    node.run_random_workload(rng, 20)
    node.stop()
    result = audit(node)
    assert result.violation is None, result.violation
    assert "restored from a database backup" in result.checks[-1].detail


def test_clock_rollback_does_not_stall_log(tmp_path: Path) -> None:
    node = SimulatedNode(tmp_path)
    rng = random.Random(6)
    node.run_random_workload(rng, 10)
    node.clock_offset_ns = -365 * DAY_NS
    node.run_random_workload(rng, 10)
    before = audit(node).checks[1].detail
    node.kill()
    node.run_random_workload(rng, 10)
    result = audit(node)
    assert result.violation is None, result.violation
    assert result.checks[1].detail != before
    assert all("until 2023-11-14 2" in text for text in (before, result.checks[1].detail))


@pytest.fixture(scope="module")
def lived(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The state directory of a stopped daemon with at least four segments."""
    node = SimulatedNode(tmp_path_factory.mktemp("lived"))
    node.run_random_workload(random.Random(7), 60)
    node.stop()
    assert len(list_segments(node.state / "records")) >= 4
    return node.state


def _edit(file: Path, old: bytes, new: bytes) -> None:
    before, after = file.read_bytes().rsplit(old, 1)
    file.write_bytes(before + new + after)


def _cut_last_batch(segment_dir: Path) -> None:
    data = (segment_dir / "receipts.cbor").read_bytes()
    *_, last = read_items(data, what="")
    (segment_dir / "receipts.cbor").write_bytes(data[: last.offset])


def _swap(segment_dir: Path) -> None:
    other = segment_dir.with_name("000003")
    segment_dir.rename(segment_dir.with_name("x"))
    other.rename(segment_dir)
    segment_dir.with_name("x").rename(other)


def _append_event(segment_dir: Path) -> None:
    with (segment_dir / "events.jsonl").open("ab") as file:
        file.write(b'{"event":"started","t_ns":"1","process":"p"}\n')


TAMPERING: dict[str, tuple[Callable[[Path], None], str, str]] = {
    "a segment is removed": (shutil.rmtree, "MX1608", "segment 000002 is missing"),
    "two segments are swapped": (_swap, "MX1608", "file belongs to segment 000003"),
    "the seal is removed": (lambda at: (at / "seal.cbor").unlink(), "MX1611", "is not sealed"),
    "receipts are removed": (
        lambda at: (at / "receipts.cbor").unlink(), "MX1612", "receipts.cbor is missing"
    ),
    "events are removed": (
        lambda at: (at / "events.jsonl").unlink(), "MX1614", "truncated after 0"
    ),
    "the last batch is removed": (_cut_last_batch, "MX1612", "seal.cbor: batch count is"),
    "a receipt is edited": (
        lambda at: _edit(at / "receipts.cbor", b"simulated", b"silicon!!"), "MX1606", "batch"
    ),
    "an event is edited": (
        lambda at: _edit(at / "events.jsonl", b'"spawned"', b'"started"'), "MX1614", "lines "
    ),
    "the event of an end is edited": (
        lambda at: _edit(at / "events.jsonl", b'"outcome":"bankrupt"', b'"outcome":"finished"'),
        "MX1614",
        "outcome of 'p",
    ),
    "an event is added": (_append_event, "MX1614", "unsigned events"),
}  # fmt: skip


@pytest.mark.parametrize("kind", TAMPERING)
def test_tampering_is_reported(kind: str, lived: Path, tmp_path: Path) -> None:
    change, code, words = TAMPERING[kind]
    copied = tmp_path / "copy"
    shutil.copytree(lived, copied)
    change(copied / "records" / "000002")
    violation = audit_folder(copied).violation
    assert violation is not None
    assert (violation.code, words in violation.message) == (code, True), violation
    with pytest.raises((Rejected, OSError)):
        verify_records(copied / "records")


@pytest.mark.parametrize("seed", range(4))
def test_reference_auditor_agrees(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    node = SimulatedNode(tmp_path)
    for _ in range(4):
        node.run_random_workload(rng, rng.randrange(1, 25))
        if rng.random() < 0.5:
            node.kill(power=rng.random() < 0.5)
        else:
            node.stop()
            node.start()
    node.stop()
    assert audit(node).violation is None
    verify_records(tmp_path / "records")


def test_incorrect_signed_values_are_detected(tmp_path: Path) -> None:
    node = SimulatedNode(tmp_path / "fell")
    pid = node.spawn()
    node.spend(pid, 100)
    node.run_epoch(100)
    node.slots[pid].fuel -= 1
    node.run_epoch(100)
    node.stop()
    violation = audit(node).violation
    assert violation is not None
    assert "fuel decreased from 100 to 99" in violation.message
    node = SimulatedNode(tmp_path / "made")
    pid = node.spawn()
    node.run_epoch(100)
    node.ledger._book._balances["fire", ""] += 5
    node.run_epoch(100)
    node.stop()
    violation = audit(node).violation
    assert violation is not None
    assert violation.message.endswith(
        "not conserved: minted credits: expected 1000000005, found 1000000000"
    )


def test_text_and_json_differ_only_in_the_name_of_the_ledger_check(tmp_path, capsys):
    node = SimulatedNode(tmp_path)
    node.run_random_workload(random.Random(1), 5)
    node.stop()
    assert main(["audit", str(node.state), "--json"]) == 0
    checks = msgspec.json.decode(capsys.readouterr().out)["checks"]
    assert main(["audit", str(node.state)]) == 0
    expected = " ".join(f"{check['name']} ok {check['detail']}" for check in checks)
    assert "books ok" in expected
    shown, conclusion = "".join(capsys.readouterr().out.split()).split("Theauditpassed.")
    assert conclusion.startswith("Signedreceiptsshowthattheprocessespaid")
    assert shown == "".join(expected.replace("books ok", "ledger ok").split())


def test_records_verify_after_retention_pruning(tmp_path: Path) -> None:
    node = SimulatedNode(tmp_path, keep=RetentionPolicy(total_bytes=150_000))
    node.run_random_workload(random.Random(9), 250)
    numbers = list_segments(tmp_path / "records")
    assert numbers[0] > 1
    assert len(numbers) < 12
    result = audit(node)
    assert result.violation is None, result.violation
    assert "older segments were deleted" in result.checks[2].detail
    node.stop()
    for file in tmp_path.glob("records/*/*"):
        os.utime(file, ns=(node.now_ns, node.now_ns))
    node.now_ns += 100 * 86_400 * 10**9
    node.start()
    node.run_random_workload(random.Random(9), 60)
    for _ in range(2):
        # Old segments expire unless they had data in the outbox; the rest still verify.
        assert list_segments(tmp_path / "records")[0] > numbers[0]
        assert audit(node).violation is None
        node.kill()


def test_month_of_short_processes_stays_within_limits(tmp_path: Path) -> None:
    retention = RetentionPolicy(total_bytes=20 << 20)
    node = SimulatedNode(tmp_path, keep=retention, segment_bytes=1 << 20)
    rng = random.Random(30)
    days, process_count = 30, 100_000
    peak = 0
    while node.last_pid < process_count:
        for _ in range(20):
            node.spawn(5_000)
        for pid in list(node.entries)[:-5]:
            node.spend(pid, rng.randrange(5_000))
            node.end(pid)
        node.run_epoch(days * 86_400 * 20 / process_count)
        if rng.random() < 1 / 500:
            node.kill(power=rng.random() < 0.5)
        book, outbox = node.records._book, node.records._outbox
        peak = max(peak, len(book._chains) + len(outbox.chunks))
    assert peak < 100
    node.stop()
    files = list(tmp_path.glob("records/*/*"))
    assert sum(file.stat().st_size for file in files) < retention.total_bytes + (2 << 20)
    result = audit(node)
    assert result.violation is None, result.violation
    assert "older segments were deleted" in result.checks[2].detail
