"""Tests live progress output and terminal cleanup."""

from __future__ import annotations

import os
import pty
import re
import subprocess
import sys
from pathlib import Path

import pytest

from maxwell.cli.ui.console import wrap_text
from maxwell.util.fdio import wait_readable
from support.guests import REPOSITORY
from support.program import HANG_S

CODE = """
import sys
from support.cli.fake_hypervisor import FakeHypervisor
fake = FakeHypervisor()
fake.epoch_s = 0.01
sys.modules["maxwell.engine.runner.fleet"] = fake
from maxwell.cli import main
sys.exit(main())
"""


def run_on_a_terminal(cwd: Path, *arguments: str, columns: int = 100) -> tuple[int, str]:
    """Runs the command line with a terminal for all its streams; returns code and output."""
    leader, follower = pty.openpty()
    environment = {
        **os.environ,
        "PYTHONPATH": f"{REPOSITORY / 'python'}:{REPOSITORY / 'tests'}",
        "TERM": "xterm-256color",
        "COLUMNS": str(columns),
        "LINES": "40",
    }
    environment.pop("NO_COLOR", None)
    process = subprocess.Popen(
        [sys.executable, "-c", CODE, *arguments],
        cwd=cwd,
        env=environment,
        stdin=follower,
        stdout=follower,
        stderr=follower,
        close_fds=True,
    )
    os.close(follower)
    shown = bytearray()
    while wait_readable(leader, timeout_s=HANG_S):
        try:
            data = os.read(leader, 65536)
        except OSError:
            break
        if not data:
            break
        shown += data
    os.close(leader)
    return process.wait(timeout=HANG_S), shown.decode(errors="replace")


def strip_ansi(text: str) -> str:
    """Removes colours and cursor movements."""
    return re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", text)


def test_a_narrow_terminal_breaks_messages_between_words(tmp_path: Path) -> None:
    code, shown = run_on_a_terminal(tmp_path, "run", "no/such/module/of/mine.wasm", columns=40)
    assert code == 127
    lines = strip_ansi(shown).splitlines()
    assert lines[0].startswith("error: no such module:")
    words = " ".join(lines).split()
    assert "[MX1101]" in words
    assert str(tmp_path / "no/such/module/of/mine.wasm") in words


def test_wrapping_does_not_split_quoted_commands() -> None:
    text = "hint: `maxwell run --budget 5J -- python agent.py` runs it, and says what it cost"
    assert wrap_text(text, 60) == (
        "hint: `maxwell run --budget 5J -- python agent.py` runs it,\n  and says what it cost"
    )
    assert wrap_text(text, 20).splitlines()[:2] == [
        "hint:",
        "  `maxwell run --budget 5J -- python agent.py`",
    ]
    assert wrap_text("  1.0 s  price 1.000  power 5 W", 24) == "  1.0 s  price 1.000\n    power 5 W"
    assert wrap_text(text, None) == wrap_text(text, 200) == text


@pytest.mark.slow
@pytest.mark.tier("ci", cases=["110"])
@pytest.mark.parametrize("columns", [60, 110])
def test_a_terminal_gets_a_live_table_and_then_the_report(tmp_path: Path, columns: int) -> None:
    code, shown = run_on_a_terminal(tmp_path, "demo", columns=columns)
    assert code == 0
    text = " ".join(strip_ansi(shown).split())
    assert text.count("empty in") > 3
    assert "active 5 of 5" in text
    report = text[text.index("conservation:") :]
    assert "empty in" not in report
    # The cursor that the live table hid is shown again.
    assert shown.rindex("\x1b[?25h") > shown.rindex("\x1b[?25l")


@pytest.mark.slow
def test_frames_are_atomic_and_overwrite_each_other(tmp_path: Path) -> None:
    """Each frame uses synchronised output and overwrites lines without clearing them."""
    _, shown = run_on_a_terminal(tmp_path, "demo")
    frames = shown.split("\x1b[?2026h")[1:]
    assert len(frames) > 3
    for frame in frames:
        assert "\x1b[?2026l" in frame
    assert "\x1b[2K" not in shown
    drawn = [strip_ansi(frame.split("\x1b[?2026l")[0]) for frame in frames]
    assert len({frame.count("\n") for frame in drawn}) == 1


@pytest.mark.slow
def test_verbose_disables_live_table(tmp_path: Path) -> None:
    _, shown = run_on_a_terminal(tmp_path, "demo", "-v")
    assert "\x1b[?2026h" not in shown
    assert "run directory: runs/demo-1" in strip_ansi(shown)


def test_no_progress_prints_only_the_report(tmp_path: Path) -> None:
    code, shown = run_on_a_terminal(tmp_path, "demo", "--no-progress")
    assert code == 0
    assert "empty in" not in strip_ansi(shown)
    assert "conservation: ok" in strip_ansi(shown)
