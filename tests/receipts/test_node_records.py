"""Tests a daemon's audit log across rotation, restarts, crashes, I/O errors and tampering.

A simulated daemon (`a_node`) runs a seeded random workload, and its files are then audited.
"""

from __future__ import annotations

import copy
import errno
import os
import random
import shutil
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from maxwell.records.segments import DAY_NS, Keep, Piece, SegmentFiles, segments_in
from maxwell.token import node_audit
from maxwell.token.audit import Audit, audit_folder
from maxwell.token.store import read_items
from receipts.a_node import ANode
from receipts.node_oracle import verify_records
from receipts.oracle import Rejected


def audit(node: ANode) -> Audit:
    return audit_folder(node.state)


@pytest.mark.parametrize("shared_bytes", [0, 1 << 30])
def test_a_node_that_lived_verifies_on_one_core_and_on_many(
    shared_bytes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_audit, "SHARED_BYTES", shared_bytes)
    node = ANode(tmp_path)
    node.live(random.Random(1), 60)
    node.stop()
    found = audit(node)
    assert found.violation is None, found.violation
    assert len(segments_in(tmp_path / "records")) > 2
    names = [check.name for check in found.checks]
    assert names == ["key", "receipts", "segments", "books", "events"]
    assert not node.said


@pytest.mark.parametrize("seed", range(6))
def test_a_node_that_is_killed_loses_nothing_that_was_said(seed: int, tmp_path: Path) -> None:
    draw = random.Random(seed)
    node = ANode(tmp_path)
    for _ in range(6):
        node.live(draw, draw.randrange(1, 25))
        found = audit(node)
        assert found.violation is None, found.violation
        if draw.random() < 0.3:
            node.stop()
            node.start()
        else:
            _damage_tails(node, draw)
            node.kill(power=draw.random() < 0.5)
        found = audit(node)
        assert found.violation is None, found.violation
        assert "gaps" not in [check.name for check in found.checks]
    node.stop()
    ended = sum(text.startswith('{"event":"died"') for text in _lines(node))
    assert ended == node.last_pid
    assert not node.said


def _lines(node: ANode) -> list[str]:
    files = sorted(node.state.glob("records/*/events.jsonl"))
    return [line for file in files for line in file.read_text().splitlines()]


def _damage_tails(node: ANode, draw: random.Random) -> None:
    """Simulates a power cut by randomly discarding file data that is still in the outbox."""
    pieces = list(node.store.table("outbox", Piece).load().values())
    if not pieces:
        return
    first = pieces[0]
    sealed = {piece.segment for piece in pieces if piece.seal}
    for number in segments_in(node.state / "records"):
        folder = node.state / "records" / f"{number:06}"
        if number < first.segment:
            continue
        if number > first.segment and draw.random() < 0.3:
            shutil.rmtree(folder)
            continue
        if number in sealed and draw.random() < 0.5:
            (folder / "seal.cbor").unlink(missing_ok=True)
        is_first = number == first.segment
        for name, at in (("events.jsonl", first.events_at), ("receipts.cbor", first.receipts_at)):
            file, least = folder / name, at if is_first else 0
            if file.is_file() and (size := file.stat().st_size) > least:
                os.truncate(file, draw.randrange(least, size))


class Failing(SegmentFiles):
    """A segment writer that fails after a partial write while `error` is set."""

    error = 0
    is_late = False
    """Whether to fail on fsync instead of on write."""

    def write(self, piece: Piece) -> None:
        if self.error and not self.is_late:
            super().write(msgspec.structs.replace(piece, item=piece.item[:40], seal=b""))
            raise OSError(self.error, os.strerror(self.error))
        super().write(piece)

    def sync(self, descriptors: list[int]) -> None:
        super().sync(descriptors)
        if self.error and self.is_late:
            raise OSError(self.error, os.strerror(self.error))


@pytest.mark.parametrize("is_late", [False, True])
def test_files_that_fail_for_a_while_lose_nothing(tmp_path: Path, *, is_late: bool) -> None:
    files = Failing(tmp_path / "records")
    files.is_late = is_late
    node = ANode(tmp_path, files=files)
    draw = random.Random(3)
    for error in (0, errno.ENOSPC, 0, errno.EIO, 0):
        files.error = error
        node.live(draw, 40)
    node.stop()
    found = audit(node)
    assert found.violation is None, found.violation
    assert "gaps" not in [check.name for check in found.checks]
    assert "No space left on device" in node.said[0]
    assert "written again" in node.said[1]


@pytest.mark.parametrize("seed", range(4))
def test_what_files_never_took_is_a_gap_that_the_node_signs(seed: int, tmp_path: Path) -> None:
    files = Failing(tmp_path / "records")
    node = ANode(tmp_path, files=files, backlog_bytes=30_000)
    draw = random.Random(seed)
    node.live(draw, draw.randrange(1, 30))
    files.error = errno.ENOSPC
    while not any("have a gap" in text for text in node.said):
        node.live(draw, 5)
    node.live(draw, draw.randrange(30))
    files.error = 0
    node.live(draw, 20)
    node.stop()
    found = audit(node)
    assert found.violation is None, found.violation
    gaps = found.checks[-1]
    assert gaps.name == "gaps"
    assert "could not be written: No space left on device" in gaps.detail


@pytest.mark.parametrize("is_running", [True, False])
def test_a_node_whose_records_were_removed_begins_new_ones(
    tmp_path: Path, *, is_running: bool
) -> None:
    node = ANode(tmp_path, segment_bytes=1 << 20)
    draw = random.Random(8)
    node.live(draw, 60)
    shutil.rmtree(tmp_path / "records")
    if not is_running:
        node.kill()
    node.live(draw, 20)
    node.stop()
    found = audit(node)
    assert found.violation is None, found.violation
    assert "could not be written: they were removed" in found.checks[-1].detail
    assert [text.startswith("the node's records have a gap") for text in node.said[:1]] == [True]


def test_a_node_that_got_yesterdays_books_goes_on_behind_its_records(tmp_path: Path) -> None:
    node = ANode(tmp_path)
    draw = random.Random(5)
    node.live(draw, 20)
    books, entries = copy.deepcopy((node.disk, node.saved)), dict(node.entries)
    node.live(draw, 40)
    node.disk, node.saved = books
    node.entries = entries
    node.kill(power=True)
    node.live(draw, 20)
    node.stop()
    found = audit(node)
    assert found.violation is None, found.violation
    assert "went on from a backup" in found.checks[-1].detail


def test_a_clock_that_is_set_back_holds_nothing_up(tmp_path: Path) -> None:
    node = ANode(tmp_path)
    draw = random.Random(6)
    node.live(draw, 10)
    node.set_ns = -365 * DAY_NS
    node.live(draw, 10)
    before = audit(node).checks[1].detail
    node.kill()
    node.live(draw, 10)
    found = audit(node)
    assert found.violation is None, found.violation
    assert found.checks[1].detail != before
    assert all("until 2023-11-14 2" in text for text in (before, found.checks[1].detail))


@pytest.fixture(scope="module")
def lived(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The state directory of a stopped daemon with at least four segments."""
    node = ANode(tmp_path_factory.mktemp("lived"))
    node.live(random.Random(7), 60)
    node.stop()
    assert len(segments_in(node.state / "records")) >= 4
    return node.state


def _edit(file: Path, old: bytes, new: bytes) -> None:
    before, after = file.read_bytes().rsplit(old, 1)
    file.write_bytes(before + new + after)


def _cut_last_batch(there: Path) -> None:
    data = (there / "receipts.cbor").read_bytes()
    *_, last = read_items(data, what="")
    (there / "receipts.cbor").write_bytes(data[: last.offset])


def _swap(there: Path) -> None:
    other = there.with_name("000003")
    there.rename(there.with_name("x"))
    other.rename(there)
    there.with_name("x").rename(other)


def _append_event(there: Path) -> None:
    with (there / "events.jsonl").open("ab") as file:
        file.write(b'{"event":"started","t_ns":"1","process":"p"}\n')


TAMPERING: dict[str, tuple[Callable[[Path], None], str, str]] = {
    "a segment is removed": (shutil.rmtree, "MX1608", "segment 000002 is missing"),
    "two segments are swapped": (_swap, "MX1608", "this is segment 000003"),
    "the seal is removed": (lambda at: (at / "seal.cbor").unlink(), "MX1611", "has no seal"),
    "receipts are removed": (
        lambda at: (at / "receipts.cbor").unlink(), "MX1612", "receipts.cbor is missing"
    ),
    "events are removed": (lambda at: (at / "events.jsonl").unlink(), "MX1614", "ends after 0"),
    "the last batch is removed": (_cut_last_batch, "MX1612", "batches: signed was"),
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
    "an event is added": (_append_event, "MX1614", "nobody signed"),
}  # fmt: skip


@pytest.mark.parametrize("kind", TAMPERING)
def test_whatever_is_changed_is_named(kind: str, lived: Path, tmp_path: Path) -> None:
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
def test_a_second_auditor_agrees(seed: int, tmp_path: Path) -> None:
    draw = random.Random(seed)
    node = ANode(tmp_path)
    for _ in range(4):
        node.live(draw, draw.randrange(1, 25))
        if draw.random() < 0.5:
            node.kill(power=draw.random() < 0.5)
        else:
            node.stop()
            node.start()
    node.stop()
    assert audit(node).violation is None
    verify_records(tmp_path / "records")


def test_a_node_that_signs_falsehoods_is_found_out(tmp_path: Path) -> None:
    node = ANode(tmp_path / "fell")
    pid = node.spawn()
    node.spend(pid, 100)
    node.turn(100)
    node.slots[pid].fuel -= 1
    node.turn(100)
    node.stop()
    violation = audit(node).violation
    assert violation is not None
    assert "fuel went from 100 to 99" in violation.message
    node = ANode(tmp_path / "made")
    pid = node.spawn()
    node.turn(100)
    node.ledger._book._balances["fire", ""] += 5
    node.turn(100)
    node.stop()
    violation = audit(node).violation
    assert violation is not None
    assert violation.message.endswith("not conserved: minted credits: 1000000000 is not 1000000005")


def test_the_oldest_go_and_the_others_verify(tmp_path: Path) -> None:
    node = ANode(tmp_path, keep=Keep(total_bytes=150_000))
    node.live(random.Random(9), 250)
    numbers = segments_in(tmp_path / "records")
    assert numbers[0] > 1
    assert len(numbers) < 12
    found = audit(node)
    assert found.violation is None, found.violation
    assert "older ones are gone" in found.checks[2].detail
    node.stop()
    for file in tmp_path.glob("records/*/*"):
        os.utime(file, ns=(node.now_ns, node.now_ns))
    node.now_ns += 100 * 86_400 * 10**9
    node.start()
    node.live(random.Random(9), 60)
    for _ in range(2):
        # Old segments expire unless they had data in the outbox; the rest still verify.
        assert segments_in(tmp_path / "records")[0] > numbers[0]
        assert audit(node).violation is None
        node.kill()


@pytest.mark.slow
def test_a_month_of_many_short_lives_stays_within_its_bounds(tmp_path: Path) -> None:
    keep = Keep(total_bytes=20 << 20)
    node = ANode(tmp_path, keep=keep, segment_bytes=1 << 20)
    draw = random.Random(30)
    days, lives = 30, 100_000
    most = 0
    while node.last_pid < lives:
        for _ in range(20):
            node.spawn(5_000)
        for pid in list(node.entries)[:-5]:
            node.spend(pid, draw.randrange(5_000))
            node.end(pid)
        node.turn(days * 86_400 * 20 / lives)
        if draw.random() < 1 / 500:
            node.kill(power=draw.random() < 0.5)
        book, outbox = node.records._book, node.records._outbox
        most = max(most, len(book._chains) + len(outbox.pieces))
    assert most < 100
    node.stop()
    files = list(tmp_path.glob("records/*/*"))
    assert sum(file.stat().st_size for file in files) < keep.total_bytes + (2 << 20)
    found = audit(node)
    assert found.violation is None, found.violation
    assert "older ones are gone" in found.checks[2].detail
