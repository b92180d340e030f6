"""Checks the README's example against its documented output, outside Make.

The manual's commands are run by `test_manual.py`.
"""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from support.cli.shell import README, README_SETUP, check_readme_example, commands, user_environment
from support.guests import REPOSITORY

pytestmark = pytest.mark.native


def test_first_screen_has_the_setup_commands_and_a_dollar_limit() -> None:
    assert commands(README)[: len(README_SETUP)] == README_SETUP
    first_screen = "\n".join(README.read_text(encoding="utf-8").splitlines()[:30])
    assert "source .venv/bin/activate" in first_screen
    assert "maxwell run --spend-max " in first_screen


def run_here(words: list[str], cwd: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        words,
        cwd=cwd,
        env=user_environment(cwd / ".venv/bin"),
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A clean directory with the virtualenv and the examples."""
    if not (REPOSITORY / ".venv/bin/maxwell").exists():
        pytest.skip("no .venv in this checkout")
    (tmp_path / ".venv").symlink_to(REPOSITORY / ".venv")
    # A sandbox shows no code that a link takes out of the project.
    shutil.copytree(REPOSITORY / "examples", tmp_path / "examples")
    return tmp_path


def test_documented_fleet_files_load(checkout: Path) -> None:
    typed = [*commands(README), *TABLE_COMMANDS]
    named = {word for command in typed for word in shlex.split(command)}
    fleets = sorted(word for word in named if word.endswith(".toml"))
    assert fleets
    code = "import sys; from maxwell.config import load_fleet; load_fleet(sys.argv[1])"
    for fleet in fleets:
        result = run_here([".venv/bin/python", "-c", code, fleet], checkout)
        assert result.returncode == 0, (fleet, result.stderr)


@pytest.mark.slow
@pytest.mark.tier("test")
def test_example_prints_what_readme_shows_and_signs_receipts(checkout: Path) -> None:
    check_readme_example(checkout, user_environment(checkout / ".venv/bin"))
    assert AUDIT in TABLE_COMMANDS
    audit = run_here(shlex.split(AUDIT), checkout)
    assert audit.returncode == 0, audit.stderr
    assert "receipts of 72 processes" in audit.stdout  # 36 attempts and their judges
    text = " ".join(audit.stdout.split())
    assert re.search(r"The audit passed\. Signed receipts .* \S+ m?J for their own energy", text)
    bill = re.search(r" cost (\S+ USD), (\S+ kJ) ", text)
    assert bill
    assert text.endswith(f"the signed bill is {bill[1]} and {bill[2]}.")


AUDIT = "maxwell audit runs/sums-1"
"""The first law's command, which reads the example's run."""
TABLE_COMMANDS = re.findall(r"`(maxwell [^`]*)` \|$", README.read_text("utf-8"), re.MULTILINE)


POINTS = {
    "maxwell demo": (
        r"scientist earned \S+ J, raised its bid from \S+ to \S+, and used \d+ % of the CPU time",
        r"leech earned nothing, .*?bid .*? before it went bankrupt",
    ),
    "maxwell run examples/erasure.toml --deterministic": (
        r"Holding and erasing memory cost \d+ % of the bill",
        r"cache-kept paid \S+ mJ of rent for a mean of \S+ MiB over 60 s",
        r"churner paid .*? and \S+ mJ of tax to erase \S+ MiB",
    ),
    "maxwell run --energy-max 1J samples:spin.wasm": (r"spin stopped .* of its 1 J energy limit",),
    "maxwell run examples/inferences.toml": (
        r"thinker: \d+ claims paid, verified by proof without running the model again; none rej",
        r"replayer: 1 claim paid, .*?; \d+ rejected \(last reason: claim for another nonce",
    ),
    "maxwell lab auction": (r"With 10,000 times as many bidders, a decision took \S+ times as",),
    "maxwell lab heat --nodes 10": (r"°C \d+ W \d\.\d\d ", r"0 W closed", r"No node overheated"),
}
"""The words in which each further command shows its law or problem."""


def test_every_command_of_the_readmes_tables_has_a_tested_point() -> None:
    assert set(TABLE_COMMANDS) == {AUDIT, *POINTS}
    # engine/runner/test_agents_example.py tests this one.
    assert "| `python examples/agents/compete.py`" in README.read_text("utf-8")


@pytest.mark.slow
@pytest.mark.parametrize("command", POINTS)
def test_readme_table_commands_show_their_point(checkout: Path, command: str) -> None:
    result = run_here(shlex.split(command), checkout)
    assert result.returncode == (120 if "spin.wasm" in command else 0), result.stderr
    text = " ".join((result.stdout + result.stderr).split())
    for pattern in POINTS[command]:
        assert re.search(pattern, text), (pattern, text)


def test_a_checkout_keeps_its_cache_where_make_puts_it(tmp_path: Path) -> None:
    from maxwell.util.cache_dir import cache_dir

    assert cache_dir({}) == REPOSITORY / ".cache/maxwell"
    assert cache_dir({"MAXWELL_CACHE_DIR": str(tmp_path)}) == tmp_path
