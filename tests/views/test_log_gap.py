"""A truncated, empty or missing `events.jsonl` is reported as incomplete."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from maxwell.views.exit_explanation import explain_process
from maxwell.views.report import Report
from support.fleets import process, run
from support.program import maxwell

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.native


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("run") / "run"
    run([process("p", "samples:spin.wasm", funds="2 J")], out=out, duration="1 s")
    return out


def gap(directory: Path) -> str:
    return explain_process(Report.load(directory), "p").log_gap


def test_truncated_event_log_is_reported(directory: Path, tmp_path: Path) -> None:
    assert gap(directory) == ""
    events = directory / "events.jsonl"
    original = events.read_bytes()
    lines = original.splitlines(keepends=True)
    try:
        for remaining in (lines[:-1], [*lines[:-1], lines[-1][:20]], lines[: len(lines) // 2]):
            events.write_bytes(b"".join(remaining))
            assert gap(directory).startswith("events.jsonl ends after ")
        events.write_bytes(b"")
        assert gap(directory).startswith("events.jsonl is missing or empty")
        result = maxwell("why", "p", "--run", str(directory), cwd=tmp_path)
        assert result.code == 0
        assert "warning: events.jsonl is missing or empty" in result.err
        events.unlink()
        assert gap(directory).startswith("events.jsonl is missing or empty")
    finally:
        events.write_bytes(original)
