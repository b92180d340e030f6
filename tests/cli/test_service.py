"""Tests that `maxwell up` prints units and dashboards without starting a node."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from maxwell.gateway.engine.bypass.bypass_detection import provider_variables
from support.cli.invocation import Maxwell


@pytest.fixture(autouse=True)
def _no_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("MAXWELL_JOIN", *provider_variables(os.environ)):
        monkeypatch.delenv(name, raising=False)


def command_of(unit: str) -> str:
    (line,) = [line for line in unit.splitlines() if line.startswith("ExecStart=")]
    return line


def test_unit_includes_given_options(maxwell: Maxwell, here: Path) -> None:
    options = [
        "--print-unit",
        "node.toml",
        "--power",
        "12W",
        "--no-web-ui",
        "--state",
        "a folder",
        "-v",
    ]
    result = maxwell("up", *options)
    assert (result.code, result.err) == (0, "")
    words = f'{here}/node.toml --power 12W --state "{here}/a folder" --no-web-ui'
    assert command_of(result.out).endswith(f" up -v {words}")
    assert not (here / "a folder").exists()


def test_system_unit(maxwell: Maxwell) -> None:
    assert "\nStateDirectory=maxwell\n" in maxwell("up", "--system", "--print-unit").out
    refused = maxwell("up", "--system")
    assert (refused.code, refused.out) == (2, "")
    assert "--print-unit" in refused.err


@pytest.mark.parametrize("uid", [0, 1_000])
def test_unit_keeps_the_scheduler_and_warns_without_root(
    maxwell: Maxwell, monkeypatch: pytest.MonkeyPatch, uid: int
) -> None:
    monkeypatch.setattr("os.getuid", lambda: uid)
    result = maxwell("up", "--print-unit", "--scheduler", "kernel")
    assert command_of(result.out).endswith(" up --scheduler kernel")
    assert ("cannot load the kernel scheduler" in result.err) == (uid != 0)


def test_dashboard_is_printed(maxwell: Maxwell) -> None:
    assert json.loads(maxwell("up", "--print-dashboard").out)["title"] == "Maxwell"


def test_unit_keeps_settings_from_the_environment(
    maxwell: Maxwell, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MAXWELL_JOIN", "nats://nats.test:4222")
    monkeypatch.setenv("MAXWELL_DATA_DIR", "100% $data")
    unit = maxwell("up", "--print-unit").out
    assert command_of(unit).endswith(" up --join nats://nats.test:4222")
    assert f'\nEnvironment="MAXWELL_DATA_DIR={here}/100%% $data"\n' in unit
    assert "\nEnvironmentFile=-%h/.config/maxwell.env\n" in unit
    assert "\nTimeoutStartSec=600\n" in unit


@pytest.mark.parametrize("is_flag", [False, True])
def test_unit_omits_secrets(
    maxwell: Maxwell, is_flag: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = "tls://node:hunter2@nats.test:4222"
    monkeypatch.setenv("OPENAI_API_KEY", "hunter2")
    monkeypatch.setenv("MAXWELL_JOIN", "" if is_flag else url)
    result = maxwell("up", "--print-unit", "--system", *(("--join", url) if is_flag else ()))
    assert "hunter2" not in result.out + result.err
    assert "\nEnvironmentFile=/etc/maxwell.env\n" in result.out
    for name in ("MAXWELL_JOIN", "OPENAI_API_KEY", "/etc/maxwell.env"):
        assert name in result.err


def test_unit_names_the_collector_settings_that_it_omits(
    maxwell: Maxwell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "x-token=hunter2")
    result = maxwell("up", "--print-unit")
    assert "OTEL_EXPORTER_OTLP_HEADERS" in result.err
    assert "hunter2" not in result.out + result.err
