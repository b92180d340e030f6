"""Tests that `maxwell up` prints units and dashboards without starting a node."""

from __future__ import annotations

import json
from pathlib import Path

from cli.conftest import Maxwell


def command_of(unit: str) -> str:
    (line,) = [line for line in unit.splitlines() if line.startswith("ExecStart=")]
    return line


def test_unit_includes_given_options(maxwell: Maxwell, here: Path) -> None:
    options = ["--unit", "node.toml", "--power", "12W", "--no-page", "--state", "a folder", "-v"]
    result = maxwell("up", *options)
    assert (result.code, result.err) == (0, "")
    words = f'{here}/node.toml --power 12W --state "{here}/a folder" --no-page'
    assert command_of(result.out).endswith(f" up -v {words}")
    assert not (here / "a folder").exists()


def test_system_unit(maxwell: Maxwell) -> None:
    assert "\nStateDirectory=maxwell\n" in maxwell("up", "--system", "--unit").out
    refused = maxwell("up", "--system")
    assert (refused.code, refused.out) == (2, "")
    assert "--unit" in refused.err


def test_dashboard_is_printed(maxwell: Maxwell) -> None:
    assert json.loads(maxwell("up", "--board").out)["title"] == "Maxwell"
