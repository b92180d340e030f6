"""Generates the Grafana dashboard that `maxwell up --print-dashboard` prints."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

SCHEMA: Final = 39
"""Dashboard schema version of Grafana 11; later versions accept it."""
WIDTH: Final = 24
"""Number of columns in Grafana's grid."""
_SOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}
_NODE: Final = 'instance=~"$node"'


class Panel(NamedTuple):
    """A dashboard panel.

    `queries` maps each legend label to a PromQL query. In a query, `#` expands to the node selector
    and `@` to the rate interval. `$` is that selector's label, for use beside others.
    """

    title: str
    text: str
    queries: Mapping[str, str]
    unit: str = "short"
    width: int = 12
    kind: Literal["timeseries", "stat"] = "timeseries"
    stacked: bool = False
    bars: bool = False
    red_from: float | None = None
    """Threshold at which a single value turns red."""


def _sum(label: str, query: str, suffix: str = "") -> str:
    return f"sum by ({label}) ({query}){suffix}"


def _top(label: str, query: str, suffix: str = "") -> str:
    return f"topk(10, {_sum(label, query, suffix)})"


_COMMITS: Final = _sum("le", "rate(maxwell_store_commit_seconds_bucket#[@])")


class Row(NamedTuple):
    """A titled row of panels."""

    title: str
    height: int
    panels: tuple[Panel, ...]


ROWS: Final = (
    Row(
        "Now",
        4,
        (
            Panel(
                "Power", "Mean power of the node", {"": "maxwell_power_watts#"}, "watt", 4, "stat"
            ),
            Panel(
                "Price",
                "Credits per microjoule; 1 when there is no contention",
                {"": "maxwell_price_ratio#"},
                "none",
                4,
                "stat",
            ),
            Panel(
                "Processes",
                "Number of active processes",
                {"": "sum by (instance) (maxwell_processes#)"},
                "none",
                4,
                "stat",
            ),
            Panel(
                "Up since",
                "When the node started",
                {"": "maxwell_start_time_seconds# * 1000"},
                "dateTimeFromNow",
                4,
                "stat",
            ),
            Panel(
                "Warnings",
                "Warnings in the last hour; see the daemon log for details",
                {"": "increase(maxwell_warnings_total#[1h])"},
                "none",
                4,
                "stat",
                red_from=1,
            ),
            Panel(
                "Cells lost",
                "Worker processes that failed in the last 24 hours",
                {"": "increase(maxwell_cells_lost_total#[1d])"},
                "none",
                4,
                "stat",
                red_from=1,
            ),
        ),
    ),
    Row(
        "Energy",
        8,
        (
            Panel(
                "Power and power cap",
                "The power cap limits the rate at which the node mints credits",
                {"power": "maxwell_power_watts#", "cap": "maxwell_power_cap_watts#"},
                "watt",
            ),
            Panel(
                "Price of a microjoule",
                "Credits per microjoule; rises when processes compete for CPU time",
                {"price": "maxwell_price_ratio#"},
                "none",
            ),
            Panel(
                "Power by account",
                "Power used by each account's processes",
                {"{{account}}": _top("account", "rate(maxwell_account_energy_joules_total#[@])")},
                "watt",
                stacked=True,
            ),
            Panel(
                "Power by process",
                "The ten processes that use the most power",
                {"{{process}}": _top("process", "rate(maxwell_process_energy_joules_total#[@])")},
                "watt",
                stacked=True,
            ),
        ),
    ),
    Row(
        "Credits and spending",
        8,
        (
            Panel(
                "Balance by account",
                "Available credits, excluding those allocated to processes",
                {"{{account}}": _top("account", "maxwell_account_balance_credits#", " / 1e6")},
                "joule",
            ),
            Panel(
                "Credit distribution",
                "Excludes credits spent on energy, which only accumulate",
                {"{{place}}": 'sum by (place) (maxwell_credits{$, place!="burned"}) / 1e6'},
                "joule",
                stacked=True,
            ),
            Panel(
                "Spending by account",
                "Spending rate in watts (1 W is a million credits per second)",
                {
                    "{{account}}": _top(
                        "account", "rate(maxwell_account_paid_credits_total#[@])", " / 1e6"
                    )
                },
                "watt",
                stacked=True,
            ),
            Panel(
                "Cost of model calls",
                "US dollars per hour, by account",
                {
                    "{{account}}": _top(
                        "account", "rate(maxwell_account_model_cost_dollars_total#[@])", " * 3600"
                    )
                },
                "currencyUSD",
                stacked=True,
            ),
        ),
    ),
    Row(
        "Processes",
        8,
        (
            Panel(
                "Exits by outcome",
                "Run `maxwell why` for details of `bankrupt` and `lost` processes",
                {
                    "{{outcome}}": _sum(
                        "outcome", "increase(maxwell_ended_processes_total#[@])", " > 0"
                    )
                },
                "none",
                stacked=True,
                bars=True,
            ),
            Panel(
                "Active processes by state",
                "`broke` means outbid or out of credits; `blocked` means sleeping",
                {"{{state}}": "sum by (state) (maxwell_processes#)"},
                "none",
                stacked=True,
            ),
        ),
    ),
    Row(
        "Health",
        8,
        (
            Panel(
                "Database commit latency",
                "Time to commit a transaction to the state database",
                {
                    f"{share} %": f"histogram_quantile({share / 100}, {_COMMITS})"
                    for share in (50, 99)
                },
                "s",
                8,
            ),
            Panel(
                "Power by consumer",
                "Idle and system power are not billed to processes",
                {"{{part}}": "sum by (part) (rate(maxwell_energy_joules_total#[@]))"},
                "watt",
                8,
                stacked=True,
            ),
            Panel(
                "Power by measurement source",
                "Uncertainty is up to a factor of 17 if modelled, and ±10 % for hardware counters",
                {"{{provenance}}": "sum by (provenance) (rate(maxwell_metered_joules_total#[@]))"},
                "watt",
                8,
                stacked=True,
            ),
        ),
    ),
)


def dashboard_json() -> str:
    """Returns the dashboard as JSON for import into Grafana."""
    source = {"name": "datasource", "label": "Source", "type": "datasource", "query": "prometheus"}
    dashboard: dict[str, object] = {
        "uid": "maxwell",
        "title": "Maxwell",
        "description": "Power, prices, spending and processes of Maxwell nodes",
        "tags": ["maxwell", "energy"],
        "schemaVersion": SCHEMA,
        "version": 1,
        "editable": True,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-6h", "to": "now"},
        "timezone": "",
        "templating": {"list": [source, _nodes()]},
        "annotations": {"list": []},
        "links": [],
        "panels": list(_panels()),
    }
    return json.dumps(dashboard, indent=2, ensure_ascii=False) + "\n"


def _nodes() -> dict[str, object]:
    query = "label_values(maxwell_build_info, instance)"
    return {
        "name": "node",
        "label": "Node",
        "type": "query",
        "datasource": _SOURCE,
        "definition": query,
        "query": {"query": query, "refId": "node"},
        "refresh": 2,
        "sort": 1,
        "multi": True,
        "includeAll": True,
        "allValue": ".*",
        "current": {"text": "All", "value": "$__all"},
    }


def _panels() -> Iterator[dict[str, object]]:
    number = y = 0
    for row in ROWS:
        number += 1
        position = {"x": 0, "y": y, "w": WIDTH, "h": 1}
        yield {"id": number, "type": "row", "title": row.title, "gridPos": position, "panels": []}
        x, y = 0, y + 1
        for panel in row.panels:
            if x + panel.width > WIDTH:
                x, y = 0, y + row.height
            number += 1
            position = {"x": x, "y": y, "w": panel.width, "h": row.height}
            yield {"id": number, "gridPos": position, **_panel(panel)}
            x += panel.width
        y += row.height


def _panel(panel: Panel) -> dict[str, object]:
    is_stat = panel.kind == "stat"
    steps: list[dict[str, object]] = [{"color": "text" if is_stat else "green", "value": None}]
    if panel.red_from is not None:
        steps.append({"color": "red", "value": panel.red_from})
    defaults: dict[str, object] = {
        "unit": panel.unit,
        "thresholds": {"mode": "absolute", "steps": steps},
    }
    if is_stat:
        reduced = {"calcs": ["lastNotNull"], "fields": "", "values": False}
        options: dict[str, object] = {
            "reduceOptions": reduced,
            "colorMode": "value",
            "graphMode": "none",
            "textMode": "value",
        }
    else:
        defaults |= {"min": 0, "custom": _line_style(panel)}
        options = {
            "legend": {"displayMode": "list", "placement": "bottom", "showLegend": True},
            "tooltip": {"mode": "multi", "sort": "desc"},
        }
    return {
        "type": panel.kind,
        "title": panel.title,
        "description": panel.text,
        "datasource": _SOURCE,
        "targets": [
            {
                "refId": chr(ord("A") + position),
                "datasource": _SOURCE,
                "editorMode": "code",
                "expr": _expression(query),
                "legendFormat": legend or "{{instance}}",
                "range": True,
            }
            for position, (legend, query) in enumerate(panel.queries.items())
        ],
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "options": options,
    }


def _line_style(panel: Panel) -> dict[str, object]:
    return {
        "drawStyle": "bars" if panel.bars else "line",
        "lineWidth": 1,
        "fillOpacity": 60 if panel.bars else 20 if panel.stacked else 0,
        "showPoints": "never",
        "stacking": {"mode": "normal" if panel.stacked else "none", "group": "A"},
    }


def _expression(query: str) -> str:
    expanded = query.replace("#", f"{{{_NODE}}}").replace("{$,", f"{{{_NODE},")
    return expanded.replace("[@]", "[$__rate_interval]")
