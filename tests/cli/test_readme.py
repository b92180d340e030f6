"""Checks the README's first command against its documented output, outside Make.

The manual's commands are run by `test_manual.py`.
"""

from __future__ import annotations

import re
import shlex
import subprocess
from pathlib import Path

import pytest

from cli.conftest import REPOSITORY
from cli.shell import commands, user_environment

pytestmark = pytest.mark.native


README = REPOSITORY / "README.md"
TUTORIAL = REPOSITORY / "docs/getting-started.md"
AGENT = "print('thinking …', flush=True)\nwhile True: pass\n"


def test_readme_starts_with_example_and_lists_setup_commands() -> None:
    first, *rest = commands(README)
    assert first.startswith("maxwell run ")
    assert rest == ["make run", "make test"]
    first_screen = README.read_text(encoding="utf-8").splitlines()[:25]
    assert any(line.startswith("$ make test") for line in first_screen)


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
    """A clean directory with the virtualenv, the examples and an agent script."""
    if not (REPOSITORY / ".venv/bin/maxwell").exists():
        pytest.skip("no .venv in this checkout")
    for name in (".venv", "examples"):
        (tmp_path / name).symlink_to(REPOSITORY / name)
    (tmp_path / "agent.py").write_text(AGENT, encoding="utf-8")
    return tmp_path


def test_documented_fleet_files_load(checkout: Path) -> None:
    typed = [*commands(README), *commands(TUTORIAL)]
    named = {word for command in typed for word in shlex.split(command)}
    fleets = sorted(word for word in named if word.endswith(".toml"))
    assert fleets
    code = "import sys; from maxwell.config import load_fleet; load_fleet(sys.argv[1])"
    for fleet in fleets:
        result = run_here([".venv/bin/python", "-c", code, fleet], checkout)
        assert result.returncode == 0, (fleet, result.stderr)


def test_first_command_output_matches_readme(checkout: Path) -> None:
    """The output matches the README except for measured figures."""
    text = README.read_text(encoding="utf-8")
    shown = text.partition("```console\n")[2].partition("```")[0].splitlines()[1:]
    result = run_here(shlex.split(commands(README)[0]), checkout)
    assert result.returncode == 120
    printed = [*result.stderr.splitlines(), *result.stdout.splitlines()]
    reason = next(line for line in shown if "stopped" in line)
    assert mask_measurements(reason) in map(mask_measurements, printed)
    assert "thinking …" in shown
    assert "thinking …" in printed


TABLE_COMMANDS = re.findall(r"\| `(maxwell .*)` \|$", README.read_text("utf-8"), re.MULTILINE)


def test_readme_has_a_command_for_each_law() -> None:
    assert len(TABLE_COMMANDS) >= 4


@pytest.mark.extended
@pytest.mark.parametrize("command", TABLE_COMMANDS)
def test_readme_table_commands_run(checkout: Path, command: str) -> None:
    result = run_here(shlex.split(command), checkout)
    assert result.returncode == (120 if "spin.wasm" in command else 0), result.stderr


def mask_measurements(line: str) -> str:
    """Masks the energy too, because rent accrues until a busy machine has stopped the command."""
    return re.sub(r"after .+?: used [\d.]+ J", "after …: used …", line)


def test_a_checkout_keeps_its_cache_where_make_puts_it(tmp_path: Path) -> None:
    from maxwell.util.cache_dir import cache_dir

    assert cache_dir({}) == REPOSITORY / ".cache/maxwell"
    assert cache_dir({"MAXWELL_CACHE_DIR": str(tmp_path)}) == tmp_path
