"""Exported metrics parse, have help text and end with the report's values.

Covers real runs, heat nodes and runs that end before their first settlement.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families

from maxwell.heat.counters import HeatCounters
from maxwell.heat.counters import prometheus_lines as heat_lines
from maxwell.records.status_snapshot import HeatView
from maxwell.util.prometheus import metric_lines
from maxwell.views.prometheus_textfile import PrometheusFile, prometheus_lines
from support.fleets import Run, process, run
from support.lab.heat.live_nodes import live


def families(text: str) -> dict[str, Metric]:
    found = list(text_string_to_metric_families(text))
    for family in found:
        assert family.documentation, family.name
        assert family.type in ("counter", "gauge"), family.name
        assert family.samples, family.name
    assert len({family.name for family in found}) == len(found)
    return {family.name: family for family in found}


def exported(tmp_path: Path, count: int, *, deterministic: bool) -> tuple[Run, dict[str, Metric]]:
    """Runs `count` short programs and returns the run and its final metrics."""
    file = PrometheusFile(tmp_path / "run.prom")
    programs = [process(f"p{n}", "samples:hello.wasm", funds="1 J") for n in range(count)]
    finished = run(
        programs,
        out=tmp_path / "run",
        plots=True,
        on_view=file.on_view,
        deterministic=deterministic,
        budget=f"{count} J",
    )
    file.on_end(finished.report.record)
    return finished, families((tmp_path / "run.prom").read_text())


@pytest.mark.native
@pytest.mark.parametrize("deterministic", [True, False])
@pytest.mark.parametrize("count", [1, pytest.param(70, marks=pytest.mark.slow)])
def test_final_metrics_match_report(tmp_path: Path, count: int, deterministic: bool) -> None:
    """With 70 processes, settlement runs once per second, long after they exit."""
    finished, metrics = exported(tmp_path, count, deterministic=deterministic)
    record = finished.report.record
    parts = {s.labels["part"]: s.value for s in metrics["maxwell_energy_joules"].samples}
    for part, joules in parts.items():
        assert joules == pytest.approx(getattr(record.energy, part) / 1e6)
    paid = {s.labels["process"]: s.value for s in metrics["maxwell_process_paid_credits"].samples}
    assert paid == {p.name: p.paid_credits for p in record.processes}
    assert finished.events("sample")
    assert (tmp_path / "run/prices.svg").read_bytes().startswith(b"<?xml")


@pytest.mark.native
def test_every_metric_has_help_text(tmp_path: Path) -> None:
    finished, plain = exported(tmp_path, 1, deterministic=True)
    heat = HeatView(
        temperature_mc=50_000, predicted_mc=51_000, reserve_ppm=1, cap_ppm=2, simulated=False
    )
    last = finished.views[-1]
    with_inference = [
        type(p)(**{f: getattr(p, f) for f in p.__struct_fields__} | {"inference_uj": 7})
        for p in last.processes
    ]
    fields = {f: getattr(last, f) for f in last.__struct_fields__}
    view = type(last)(**fields | {"heat": heat, "processes": tuple(with_inference)})
    text = "\n".join(prometheus_lines(view)) + "\n"
    assert len(families(text)) == len(plain) + 5


def test_heat_metrics_have_specific_help_text() -> None:
    node = live(0, [1, 2]).node
    metrics = families("\n".join(heat_lines(HeatCounters(), dict(node.gauges(0)))) + "\n")
    assert len(metrics) == len(HeatCounters.__struct_fields__) + len(node.gauges(0))
    assert not any("A figure" in family.documentation for family in metrics.values())


def test_labels_and_help_text_are_escaped() -> None:
    special_chars = 'a"b\\c\nd}{=,'
    (family,) = families(
        "\n".join(metric_lines("x", "gauge", special_chars, [({"k": special_chars}, "1")]))
    ).values()
    assert family.samples[0].labels == {"k": special_chars}
    assert family.documentation == special_chars
