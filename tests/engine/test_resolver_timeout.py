"""Tests that a resolver timeout appears in the report's warnings and in `maxwell why`.

The timeout comes from a regex that backtracks on the guest's output.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from maxwell.views.exit_explanation import explain_process
from support.fleets import process, run

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.native


def test_resolver_timeout_is_reported(tmp_path: Path) -> None:
    result = run(
        [
            process("slow", "samples:hello.wasm", args=["a" * 40], funds="1 J", rewards=["r"]),
            process("quick", "samples:hello.wasm", funds="1 J", rewards=["r"]),
        ],
        sponsors=[{"name": "s", "escrow": "1 J"}],
        rewards=[
            {
                "name": "r", "sponsor": "s", "pays": "1 mJ", "resolver": "regex",
                "pattern": "(?:a|a|aa)+([0-9])", "direction": "up",
            }
        ],
        out=tmp_path / "run",
        deterministic=False,
    )  # fmt: skip
    (warning,) = [text for text in result.report.warnings if "ran out of time" in text]
    assert "'slow' (1)" in warning
    assert "quick" not in warning
    facts = " ".join(explain_process(result.report, "slow").what_happened)
    assert (
        "1 result was rejected. Most recent reason: the pattern took longer than 0.05 s." in facts
    )
    assert "rejected" not in " ".join(explain_process(result.report, "quick").what_happened)
