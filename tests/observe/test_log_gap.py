"""A truncated, empty or missing `events.jsonl` is reported as incomplete."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from maxwell.observe.explain import explain_process
from maxwell.observe.report import Report
from support.fleets import process, run
from support.program import maxwell

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.native


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("run") / "run"
    run([process("p", "samples:spin.wasm", funds="2 J")], out=out, duration="1 s")
    return out


def gap(folder: Path) -> str:
    return explain_process(Report.load(folder), "p").log_gap


def test_a_cut_log_is_told(folder: Path, tmp_path: Path) -> None:
    assert gap(folder) == ""
    events = folder / "events.jsonl"
    whole = events.read_bytes()
    lines = whole.splitlines(keepends=True)
    try:
        for kept in (lines[:-1], [*lines[:-1], lines[-1][:20]], lines[: len(lines) // 2]):
            events.write_bytes(b"".join(kept))
            assert gap(folder).startswith("events.jsonl ends after ")
        events.write_bytes(b"")
        assert gap(folder).startswith("events.jsonl is missing or empty")
        done = maxwell("why", "p", "--run", str(folder), cwd=tmp_path)
        assert done.code == 0
        assert "warning: events.jsonl is missing or empty" in done.err
        events.unlink()
        assert gap(folder).startswith("events.jsonl is missing or empty")
    finally:
        events.write_bytes(whole)
