"""Tests the output, errors and plots of `maxwell lab heat` and `maxwell heat`."""

from __future__ import annotations

import json
import re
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


def summary_of(capsys: Capture, *options: str) -> str:
    assert main(["lab", "heat", "--nodes", "6", *options]) == 0
    return " ".join(capsys.readouterr().out.split())


@pytest.mark.slow
def test_summary_shows_the_price_that_drives_load_off_a_failing_node(capsys: Capture) -> None:
    data = json.loads(summary_of(capsys, "--json"))
    text = summary_of(capsys)
    rows = re.findall(r"\d+ s \d+ °C (\d+) W (\S+) (\S+)", text)
    prices = [float(price) for _, price, _ in rows if price != "closed"]
    assert prices[-1] > prices[0]
    assert int(rows[0][0]) > 0
    assert rows[-1][:2] == ("0", "closed")
    assert f"shed 90 % of its load {data['shed90_after_fault_s']:g} s after the fault" in text
    peak_c = max(data["peak_failing_c"], data["peak_absorber_c"])
    assert f"No node overheated: the hottest reached {peak_c:.1f} °C" in text
    assert "trace_sha256" not in text
    verbose = summary_of(capsys, "-v").split()
    assert set(data) <= set(verbose)
    assert data["trace_sha256"] in verbose


@pytest.mark.slow
def test_summary_admits_overheating(capsys: Capture) -> None:
    text = summary_of(capsys, "--policy", "no-market")
    assert "Not every failing node shed" in text
    assert "Nodes overheated" in text
    assert re.search(r"Missed targets: .*node_seconds_above_trip", text)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        ("--model", "vector"),
        ("--duration", "61"),
        ("--scenario", "steady", "--duration", "125"),
        ("--scenario", "liars", "--duration", "80"),
        ("--scenario", "pdu-derate", "--duration", "70"),
    ],
    ids=" ".join,
)
def test_every_kind_of_run_has_a_summary(capsys: Capture, options: tuple[str, ...]) -> None:
    text = summary_of(capsys, *options)
    assert "node overheated: the hottest reached" in text
    assert ("median price" in text) == ("vector" not in options)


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
    from support.lab.heat.live_nodes import live

    node = live(0, [1, 2])
    path = tmp_path / "status.json"
    path.write_text(json.dumps(node.status(1_000)))
    assert main(["heat", "--status", str(path)]) == 0
    assert "°C" in capsys.readouterr().out
    assert main(["heat", "--status", str(path), "--prometheus"]) == 0
    text = capsys.readouterr().out
    assert "maxwell_heat_packets_in_total 0" in text
    assert "maxwell_heat_temperature_celsius" in text
