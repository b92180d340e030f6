"""Tests that auditing and listing receipts scale linearly with the number of processes.

The test compares function call counts for runs of 40 and 400 processes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from maxwell.audit.run import audit_folder
from maxwell.market.receipts.standalone_receipt import iter_receipts
from support.fleets import process, run
from support.work import calls_of

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.native


@pytest.mark.slow
def test_audit_cost_is_linear_in_process_count(tmp_path: Path) -> None:
    audits: list[int] = []
    lists: list[int] = []
    for count in (40, 400):
        out = tmp_path / str(count)
        run([process("p", "samples:hello.wasm", funds="1 J", count=count)], out=out)
        assert audit_folder(out).holds
        audits.append(calls_of(lambda out=out: audit_folder(out)))
        data = (out / "receipts.cbor").read_bytes()
        lists.append(calls_of(lambda data=data: list(iter_receipts(data, what=""))))
    assert audits[1] <= 12 * audits[0]
    assert lists[1] <= 12 * lists[0]
