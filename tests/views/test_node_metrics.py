"""`/metrics` is valid, and the dashboard uses only exported metrics.

Validated with the official Prometheus parser, and with `promtool` if installed.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess

import pytest
from msgspec.structs import replace
from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families

from maxwell.records.api.daily_usage import Used
from maxwell.records.api.metrics_snapshot import (
    AccountMetrics,
    CommitMetrics,
    DollarLimit,
    MetricsSnapshot,
)
from maxwell.records.api.models import Node
from maxwell.records.ledger_types import Credits
from maxwell.records.rate_limits import RateLimit
from maxwell.views.grafana_dashboard import WIDTH, dashboard_json
from maxwell.views.node_metrics import metrics_text
from support.node.fake_engine import process

SPECIAL_CHARS = 'a"b\\c\nd}{=,é'
UNITS = ("joules", "credits", "seconds", "watts", "bytes", "ratio", "dollars")
COUNTS = (
    "workers",
    "requests",
    "saturated",
    "cells",
    "processes",
    "warnings",
    "results",
    "calls",
    "retries",
    "capacity",
    "windows",
    "info",
    "lost",
    "ejections",
)


def sample_snapshot() -> MetricsSnapshot:
    node = Node(
        version="0.1.0",
        started_at="2026-01-01T00:00:00+00:00",
        uptime_ms=60_000,
        cells=2,
        power_cap_mw=12_000,
        power_mw=7_250,
        price_ppm=1_200_000,
        energy_uj=7_000_000,
        provenance="silicon",
        minted_credits=21,
        burned_credits=4,
        processes=1,
        ended=3,
        state="/tmp",
        rate_limits=(RateLimit(provider="openai", model=SPECIAL_CHARS, binding="requests"),),
    )
    return MetricsSnapshot(
        node=node,
        parts_uj={"processes": 4_000_000, "idle": 2_000_000, "system": 500_000},
        unattributed_uj=-3,
        metered_uj={"silicon": 6_000_000, "modelled": 1_000_000},
        hours=720,
        modelled_hours=1,
        credits=Credits(minted=21, held=1, leased=2, escrowed=3, burned=4, commons=5, expired=6),
        states={"ready": 2, "broke": 1},
        endings={"finished": 2, "bankrupt": 0},
        cells_lost=1,
        warnings=4,
        commits=CommitMetrics(count=7, total_ns=12_500_000, by_ms={1: 4, 2: 2, 8192: 1}),
        accounts=[
            AccountMetrics(name=SPECIAL_CHARS, balance_credits=9, used=Used(energy_uj=1_500_000))
        ],
        dollar_limits=[
            DollarLimit(kind=kind, labels={kind: SPECIAL_CHARS}, limit_microusd=9, left_microusd=1)
            for kind in ("account", "grant", "batch")
        ],
        processes=[process(SPECIAL_CHARS, 1, account=SPECIAL_CHARS), process("b", 2)],
    )


def families() -> dict[str, Metric]:
    found = list(text_string_to_metric_families(metrics_text(sample_snapshot())))
    assert len({family.name for family in found}) == len(found)
    return {family.name: family for family in found}


@pytest.mark.slow
@pytest.mark.tier("ci")
@pytest.mark.skipif(shutil.which("promtool") is None, reason="no promtool here")
def test_metrics_pass_promtool_check() -> None:
    checked = subprocess.run(
        ["promtool", "check", "metrics"],
        input=metrics_text(sample_snapshot()).encode(),
        capture_output=True,
        check=False,
    )
    assert (checked.returncode, checked.stdout, checked.stderr) == (0, b"", b"")


def test_metric_names_end_in_unit() -> None:
    for name, family in families().items():
        assert re.fullmatch(r"maxwell(_[a-z]+)+", name)
        assert family.documentation
        assert name.endswith((*UNITS, *COUNTS)), name
        # The parser requires the `_total` suffix on counters and strips it.
        assert family.type in ("counter", "gauge", "histogram"), name
        assert family.samples, name


def test_label_values_are_escaped() -> None:
    found = families()
    assert found["maxwell_account_energy_joules"].samples[0].labels == {"account": SPECIAL_CHARS}
    assert found["maxwell_process_memory_bytes"].samples[0].labels == {
        "process": SPECIAL_CHARS,
        "account": SPECIAL_CHARS,
    }


def test_no_argument_of_a_command_is_exported() -> None:
    agent = replace(process("agent", 1), what="agent --api-key sk-0123456789 -p hunter2")
    text = metrics_text(replace(sample_snapshot(), processes=[agent]))
    assert 'command="agent"' in text
    assert "sk-0123" not in text
    assert "hunter2" not in text


def test_commit_latency_histogram() -> None:
    samples = families()["maxwell_store_commit_seconds"].samples
    buckets = [(s.labels["le"], s.value) for s in samples if s.name.endswith("_bucket")]
    assert buckets[:3] == [("0.001", 4), ("0.002", 6), ("0.004", 6)]
    assert buckets[-1] == ("+Inf", 7)
    assert [s.value for s in samples if not s.name.endswith("_bucket")] == [0.0125, 7]


def test_dashboard_queries_only_exported_metrics() -> None:
    dashboard = json.loads(dashboard_json())
    exported = {sample.name for family in families().values() for sample in family.samples}
    occupied: set[tuple[int, int]] = set()
    for panel in dashboard["panels"]:
        position = panel["gridPos"]
        assert position["x"] + position["w"] <= WIDTH
        cells = {
            (x, y)
            for x in range(position["x"], position["x"] + position["w"])
            for y in range(position["y"], position["y"] + position["h"])
        }
        assert not cells & occupied, panel["title"]
        occupied |= cells
        for target in panel.get("targets", []):
            queried = set(re.findall(r"maxwell_\w+", target["expr"]))
            assert queried
            assert queried <= exported, panel["title"]
            assert 'instance=~"$node"' in target["expr"]
    assert len({panel["id"] for panel in dashboard["panels"]}) == len(dashboard["panels"])
