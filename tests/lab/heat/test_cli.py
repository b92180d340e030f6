"""Tests the output, errors and plots of `maxwell lab heat` and `maxwell heat`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from PIL import Image

from maxwell.cli import main

Capture = pytest.CaptureFixture[str]


@pytest.mark.slow
def test_lab_heat_json_is_reproducible(capsys: Capture, tmp_path: Path) -> None:
    trace, picture = tmp_path / "trace", tmp_path / "run.svg"
    line = ["lab", "heat", "--nodes", "6", "--seed", "3", "--duration", "90", "--json", "-q"]
    assert main([*line, "--trace", str(trace), "--picture", str(picture)]) == 0
    first = capsys.readouterr().out
    data = json.loads(first)
    assert data["scenario"] == "fan-death"
    assert data["peak_failing_c"] < data["trip_c"]
    assert "distress" in trace.read_text()
    assert picture.read_text().startswith("<?xml")
    assert main(line) == 0
    assert capsys.readouterr().out == first


@pytest.mark.slow
def test_animation_is_small_and_has_frames(tmp_path: Path) -> None:
    picture = tmp_path / "run.gif"
    line = ["lab", "heat", "--nodes", "6", "--seed", "3", "--duration", "70", "-q"]
    assert main([*line, "--figure", str(picture)]) == 0
    assert picture.stat().st_size < 500_000
    with Image.open(picture) as image:
        assert getattr(image, "n_frames", 1) >= 14


def test_lab_heat_suggests_close_matches(capsys: Capture) -> None:
    assert main(["lab", "heat", "--scenario", "fan-deth"]) == 2
    assert "did you mean 'fan-death'?" in capsys.readouterr().err
    assert main(["lab", "heat", "--policy", "our"]) == 2
    assert "did you mean 'ours'?" in capsys.readouterr().err


def test_missing_status_file_gives_hint(capsys: Capture, tmp_path: Path) -> None:
    assert main(["heat", "--status", str(tmp_path / "none.json")]) == 125
    error = capsys.readouterr().err
    assert "MX1803" in error
    assert "heat node" in error


def test_heat_prints_status(capsys: Capture, tmp_path: Path) -> None:
    from lab.heat.test_udp import live

    node = live(0, [1, 2])
    path = tmp_path / "status.json"
    path.write_text(json.dumps(node.status(1_000)))
    assert main(["heat", "--status", str(path)]) == 0
    assert "°C" in capsys.readouterr().out
    assert main(["heat", "--status", str(path), "--prometheus"]) == 0
    text = capsys.readouterr().out
    assert "maxwell_heat_packets_in_total 0" in text
    assert "maxwell_heat_temperature_celsius" in text
