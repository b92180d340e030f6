"""The status that a node derives from a job's row."""

from __future__ import annotations

import msgspec
import pytest

from maxwell.cluster.core.job_status import (
    describe_status,
    encode_exit_record,
    exit_record_of,
    listed_row,
    process_of,
)
from maxwell.cluster.core.state_schema import JobRow, Restart
from maxwell.records.api.models import Process
from maxwell.util.clock import SYSTEM_CLOCK


@pytest.mark.parametrize(
    ("restart", "then"), [("never", "`maxwell kill one`"), ("lost", "another node will restart it")]
)
def test_job_on_failed_node_is_unknown(restart: Restart, then: str) -> None:
    row = JobRow(
        name="one",
        id="1",
        home="a",
        work='{"process": {"module": "x.wasm"}}',
        made_at="2026-01-01T00:00:00+00:00",
        state="running",
        node="b",
        pid=7,
        restart=restart,
    )
    assert process_of(row, SYSTEM_CLOCK).state == "running"
    assert process_of(row, SYSTEM_CLOCK, is_lost=True).state == "unknown"
    description = describe_status(row, is_lost=True)
    assert "node b is down" in description
    assert then in description


@pytest.mark.parametrize("grants", [(), ("reserved",)])
def test_waiting_job_reports_a_missing_reservation(grants: tuple[str, ...]) -> None:
    row = JobRow(name="one", id="1", home="a", work="{}", funds=100_000_000, grants=grants)
    note = "waiting for account 'default' on node a to have 100 J"
    assert (note in describe_status(row)) == (not grants)


def test_listed_row_has_only_the_start_of_the_command_line() -> None:
    work = {"process": {"command": ["echo", "x" * 60_000], "env": {"KEY": "secret"}}}
    made_at = "2026-01-01T00:00:00+00:00"
    row = JobRow(
        name="one", id="1", home="a", work=msgspec.json.encode(work).decode(), made_at=made_at
    )
    ending = msgspec.json.encode(process_of(row, SYSTEM_CLOCK)).decode()
    for stored in (row, msgspec.structs.replace(row, ending=ending)):
        listed = listed_row(stored, 512)
        assert len(msgspec.json.encode(listed)) < 4_096
        assert "secret" not in listed.work
        assert process_of(listed, SYSTEM_CLOCK).abridged(512).what == f"echo {'x' * 504}…"


def test_exit_record_omits_nulls_without_loss():
    required = (field for field in msgspec.structs.fields(Process) if field.required)
    fields = {field.name: "" if field.type is str else 0 for field in required}
    process = Process(**fields | {"state": "dead", "kind": "command", "exit_code": 0})
    record = encode_exit_record(process)
    assert "null" not in record
    assert exit_record_of(record) == process
