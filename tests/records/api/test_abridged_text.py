"""No text that a user submits makes a status or a list of statuses exceed a message's limit."""

from __future__ import annotations

import msgspec
import pytest

from maxwell.batch.quotas import BATCHES_MAX
from maxwell.client.transport_aio import LINE_BYTES_MAX
from maxwell.node.main_loop import PROCESSES_MAX
from maxwell.records.api.abridged_text import (
    BRIEF_BYTES_MAX,
    TEXT_BYTES_MAX,
    abridge,
    abridge_warnings,
    listed_bytes_max,
)
from maxwell.records.api.models import Kill, Process
from support.node.fake_engine import process

NATS_BYTES_MAX = 1 << 20
characters = pytest.mark.parametrize("character", ["x", "\x01", "\U0001f600", '"'])


def stored_status(character: str) -> Process:
    """Decodes a record of an earlier release, in which every text is too long."""
    text = character * (2 * TEXT_BYTES_MAX)
    warnings = [f"{number} {text[:1_000]}" for number in range(100)]
    fields = dict.fromkeys(("what", "quoted", "reason"), text)
    fields |= {"warnings": warnings, "fleet_warnings": warnings}
    record = msgspec.to_builtins(process("job", 1)) | fields
    return msgspec.json.decode(msgspec.json.encode(record), type=Process)


@characters
def test_status_fits_in_one_message_and_survives_forwarding(character: str) -> None:
    status = stored_status(character)
    data = msgspec.json.encode(status)
    assert len(data) < NATS_BYTES_MAX // 2
    assert msgspec.json.decode(data, type=Process) == status
    assert (status.what[0], status.what[-1]) == (character, "…")
    assert status.warnings[0] == f"earlier warnings not shown: {101 - len(status.warnings)}"
    assert status.warnings[-1].startswith("99 ")
    assert status.fleet_warnings == status.warnings[1:]


@characters
@pytest.mark.parametrize("count", [1, 100, 1_000, PROCESSES_MAX + BATCHES_MAX])
def test_sample_fits_in_a_clients_line(character: str, count: int) -> None:
    listed = stored_status(character).abridged(listed_bytes_max(count))
    assert count * len(msgspec.json.encode(listed)) < LINE_BYTES_MAX


def test_text_within_the_limit_is_unchanged() -> None:
    assert abridge("é" * 256, 512) == "é" * 256
    assert abridge("é" * 257, 512) == "é" * 254 + "…"


def test_status_with_short_warnings_is_not_rebuilt() -> None:
    status = msgspec.structs.replace(process("job", 1), warnings=("x" * 108,))
    assert status.abridged(BRIEF_BYTES_MAX) is status
    many = msgspec.structs.replace(status, warnings=("",) * 200)
    assert len(many.abridged(512).warnings) < 200


def test_reason_for_a_kill_is_abridged_on_arrival() -> None:
    kill = msgspec.json.decode(b'{"reason": "%b"}' % (b"x" * 3_000_000), type=Kill)
    assert len(kill.reason.encode()) == BRIEF_BYTES_MAX


@characters
@pytest.mark.parametrize("length", [4_080, 5_000])
def test_newest_warning_is_cut_to_leave_room_for_the_note(character: str, length: int) -> None:
    kept = abridge_warnings(("y" * 5_000, character * length), 4_096)
    assert kept[0] == "earlier warnings not shown: 1"
    assert (kept[-1][0], kept[-1][-1]) == (character, "…")
    assert len(msgspec.json.encode(kept)) <= 4_096 + 1
    assert abridge_warnings(kept, 4_096) == kept
