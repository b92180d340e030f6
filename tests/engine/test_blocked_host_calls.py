"""Tests that time spent blocked in a host call is not billed as CPU time.

A guest reads a file in a loop. The test simulates a slow disk by stopping the cell in every other
epoch.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from support.fleets import process, run
from support.guests import wasm, write

if TYPE_CHECKING:
    from maxwell.records.status_snapshot import NodeView

pytestmark = pytest.mark.native

MIB = 1 << 20
READER = f"""(module
  (import "wasi_snapshot_preview1" "path_open"
    (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_pread"
    (func $read (param i32 i32 i32 i64 i32) (result i32)))
  (memory (export "memory") 17) (data (i32.const 64) "file")
  (func (export "_start")
    (drop (call $open (i32.const 3) (i32.const 0) (i32.const 64) (i32.const 4) (i32.const 0)
      (i64.const 2) (i64.const 2) (i32.const 0) (i32.const 0)))
    (i32.store (i32.const 8) (i32.const 65536)) (i32.store (i32.const 12) (i32.const {MIB}))
    (loop $on
      (drop (call $read (i32.load (i32.const 0)) (i32.const 8) (i32.const 1) (i64.const 0)
        (i32.const 16)))
      (br $on))))"""


def children() -> set[int]:
    """Returns the PIDs of the main thread's child processes."""
    tasks = Path(f"/proc/self/task/{os.getpid()}/children")
    return {int(word) for word in tasks.read_text().split()}


def test_blocked_host_call_is_not_billed_as_cpu_time(tmp_path: Path) -> None:
    (tmp_path / "d").mkdir()
    (tmp_path / "d/file").write_bytes(bytes(MIB))
    others = children()
    epochs = 0

    def toggle_cells(_: NodeView) -> None:
        nonlocal epochs
        epochs += 1
        stopped = epochs < 18 and epochs % 2
        for pid in children() - others:
            os.kill(pid, signal.SIGSTOP if stopped else signal.SIGCONT)

    reader = process("reader", write(tmp_path, "reader", wasm(READER)), funds="100 J")
    alone = run(
        [{**reader, "dirs": [f"{tmp_path}/d:/d"]}],
        budget="100 J",
        until=lambda view: epochs >= 20 and view.energy.processes > 0,
        deterministic=False,
        on_view=toggle_cells,
    )
    (cell,) = alone.report.record.cells
    assert alone["reader"].outcome == "deadline"
    assert cell.slice_ns < 1.2 * cell.cpu_ns, "a slice is CPU time"
