"""Reads a daemon's Prometheus metrics."""

from __future__ import annotations

import http.client
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from support.node.fake_engine import Client


def read_metrics(folder: Path) -> dict[tuple[str, str], float]:
    """Returns metric values keyed by metric name and first label value."""
    client: http.client.HTTPConnection = Client(folder / "node.sock")
    client.request("GET", "/metrics")
    text = client.getresponse().read().decode()
    client.close()
    return {
        (sample.name, [*sample.labels.values(), ""][0]): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
