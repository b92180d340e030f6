"""Tests that `prices.svg` is valid, deterministic and legible for large fleets."""

from __future__ import annotations

from typing import TYPE_CHECKING
from xml.etree import ElementTree

import pytest

from maxwell.views.event_log_replay import History, read_history
from maxwell.views.price_plot import NAMED_MAX, prices_svg
from maxwell.views.report import Report
from support.views.synthetic_run import SyntheticRun, large_fleet, write_run

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.slow


def texts(svg: bytes) -> str:
    """Returns the text content of an SVG document."""
    return " ".join("".join(node.itertext()) for node in ElementTree.fromstring(svg).iter())


@pytest.mark.tier("ci")
def test_chart_labels_processes_and_outcomes(report: Report) -> None:
    svg = prices_svg(report.history, report.record)
    shown = texts(svg)
    for process in report.record.processes:
        assert process.name in shown
    assert "bankrupt at" in shown
    assert "finished at" in shown


def test_chart_is_deterministic(report: Report) -> None:
    first = prices_svg(report.history, report.record)
    assert first == prices_svg(report.history, report.record)
    assert b"<dc:date>" not in first


def test_large_fleet_labels_ten_processes(tmp_path: Path) -> None:
    record = write_run(tmp_path, large_fleet(100, seed=3), seconds=10)
    svg = prices_svg(read_history(tmp_path / "events.jsonl"), record)
    shown = texts(svg)
    labelled_count = sum(f"{process.name}\n" in shown or f"{process.name} " in shown
                for process in record.processes)  # fmt: skip
    assert labelled_count >= NAMED_MAX
    assert "90 more" in shown
    assert len(svg) < 1_000_000


@pytest.mark.parametrize("seconds", [0.1, 1.0])
def test_empty_history_renders_valid_svg(seconds: float) -> None:
    run = SyntheticRun(seconds=seconds)
    for _ in run.views():
        pass
    ElementTree.fromstring(prices_svg(History(), run.record()))


def test_plotting_preserves_matplotlib_settings(report: Report) -> None:
    import matplotlib as mpl

    before = dict(mpl.rcParams)
    prices_svg(report.history, report.record)
    assert dict(mpl.rcParams) == before
