"""Renders a daemon's `/metrics` response in the Prometheus text format."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Final

from maxwell.config.job_names import unqualified_name
from maxwell.util.prometheus import histogram_lines, metric_lines

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from maxwell.records.api.metrics_snapshot import AccountMetrics, DollarLimit, MetricsSnapshot
    from maxwell.records.api.models import Process
    from maxwell.records.gateway_load import GatewayLoad
    from maxwell.records.rate_limits import RateLimit
    from maxwell.util.prometheus import Kind

COMMIT_BOUNDS_S: Final = tuple((1 << power) / 1e3 for power in range(13))
"""Histogram bucket bounds for commit latency, from 1 ms to 4 s."""
LABEL_LENGTH_MAX: Final = 200


def _micro(value: int) -> str:
    return f"{value / 1e6:.6f}"


def _milli(value: int) -> str:
    return f"{value / 1e3:.3f}"


_ACCOUNT: Final[Mapping[str, tuple[Kind, str, Callable[[AccountMetrics], str]]]] = {
    "balance_credits": ("gauge", "Account balance in credits", lambda a: str(a.balance_credits)),
    "energy_joules_total": (
        "counter",
        "Metered energy of an account's processes",
        lambda a: _micro(a.used.energy_uj),
    ),
    "gpu_joules_total": (
        "counter",
        "GPU energy of an account's processes",
        lambda a: _micro(a.used.gpu_uj),
    ),
    "cpu_seconds_total": (
        "counter",
        "CPU time of an account's processes",
        lambda a: f"{a.used.cpu_ns / 1e9:.3f}",
    ),
    "paid_credits_total": (
        "counter",
        "Credits spent by an account's processes",
        lambda a: str(a.used.paid_credits),
    ),
    "earned_credits_total": (
        "counter",
        "Credits earned by an account's processes",
        lambda a: str(a.used.earned_credits),
    ),
    "model_calls_total": (
        "counter",
        "Model API calls made by an account's processes",
        lambda a: str(a.used.model_calls),
    ),
    "model_cost_dollars_total": (
        "counter",
        "Cost of an account's model API calls in US dollars",
        lambda a: _micro(a.used.model_cost_microusd),
    ),
}
_PROCESS: Final[Mapping[str, tuple[Kind, str, Callable[[Process], str]]]] = {
    "energy_joules_total": (
        "counter",
        "Metered energy of a process, including host work on its behalf",
        lambda p: _micro(p.energy_uj),
    ),
    "gpu_joules_total": (
        "counter",
        "Energy that a process's GPUs used above idle",
        lambda p: _micro(0 if p.gpu is None else p.gpu.energy_uj),
    ),
    "paid_credits_total": (
        "counter",
        "Credits spent by a process (1 credit = 1 microjoule)",
        lambda p: str(p.paid_credits),
    ),
    "earned_credits_total": (
        "counter",
        "Credits earned by a process",
        lambda p: str(p.earned_credits),
    ),
    "results_total": (
        "counter",
        "Number of paid results of a process",
        lambda p: str(p.results),
    ),
    "balance_credits": ("gauge", "Process balance in credits", lambda p: str(p.balance_credits)),
    "model_cost_dollars_total": (
        "counter",
        "Cost of a job's model API calls in US dollars",
        lambda p: _micro(sum(model.cost_microusd for model in p.models)),
    ),
    "model_delay_seconds_total": (
        "counter",
        "Time for which a job's model API calls waited for funds or a rate limit",
        lambda p: f"{sum(model.delay_ns for model in p.models) / 1e9:.3f}",
    ),
    "model_retries_total": (
        "counter",
        "Requests of a job that a provider declined and the gateway sent again",
        lambda p: str(sum(model.retries for model in p.models)),
    ),
    "model_premium_credits_total": (
        "counter",
        "Credits that a job paid for the turns of its model API calls",
        lambda p: str(sum(model.premium_credits for model in p.models)),
    ),
    "model_recomputed_dollars_total": (
        "counter",
        "Cost of the prompt caches that were lost while a job's calls waited",
        lambda p: _micro(sum(model.recomputed_microusd for model in p.models)),
    ),
    "information_bytes": (
        "gauge",
        "Verified information that a process has produced, at 8 bits per byte",
        lambda p: f"{p.bits_q32 / (8 << 32):.9g}",
    ),
    "memory_bytes": ("gauge", "Process memory usage", lambda p: str(p.memory_bytes)),
}
_LIMIT_NAMES: Final = {
    "account": "an account's daily dollar limit",
    "grant": "a grant's dollar limit",
    "batch": "a running batch's total dollar limit",
}
_RATE_LIMIT: Final[Mapping[str, tuple[Kind, str, Callable[[Sequence[RateLimit]], str]]]] = {
    "capacity": (
        "gauge",
        "Size of a limit per minute, in slots, or in watts; 0 if it is unknown",
        lambda same: (
            _milli(same[0].capacity)
            if same[0].binding == "power"
            else str(sum(limit.capacity for limit in same))
        ),
    ),
    "waiting_calls": (
        "gauge",
        "Number of model calls that a limit is holding",
        lambda same: str(sum(limit.waiting_calls for limit in same)),
    ),
    "wait_seconds": (
        "gauge",
        "Age of the oldest model call that a limit is holding",
        lambda same: _milli(max(limit.longest_wait_ms for limit in same)),
    ),
    "price_ratio": (
        "gauge",
        "Price of the latest turn at a limit, in credits per microjoule",
        lambda same: _micro(max(limit.price_ppm for limit in same)),
    ),
}
"""Each value covers the limits that have the same labels, such as those of two keys."""


def metrics_text(snapshot: MetricsSnapshot) -> str:
    lines = [
        *_node_metrics(snapshot),
        *_credit_metrics(snapshot),
        *_dollar_limit_metrics(snapshot.dollar_limits),
        *_process_metrics(snapshot),
        *_gateway_metrics(snapshot.node.gateway),
        *_rate_limit_metrics(snapshot.node.rate_limits),
        *histogram_lines(
            "maxwell_store_commit_seconds",
            "Commit latency of the state database",
            {bound_ms / 1e3: count for bound_ms, count in snapshot.commits.by_ms.items()},
            COMMIT_BOUNDS_S,
            f"{snapshot.commits.total_ns / 1e9:.6f}",
        ),
    ]
    return "\n".join(lines) + "\n"


def _node_metrics(snapshot: MetricsSnapshot) -> list[str]:
    node = snapshot.node
    started_s = datetime.fromisoformat(node.started_at).timestamp()
    gauges = {
        "start_time_seconds": ("Daemon start time in Unix seconds", f"{started_s:.0f}"),
        "cells": ("Number of worker processes, one per core", node.cells),
        "power_watts": ("Mean power of the node", f"{node.power_mw / 1e3:.3f}"),
        "price_ratio": ("Mean price of a microjoule, in credits", _micro(node.price_ppm)),
        "unattributed_joules": (
            "Metered energy not attributed to any consumer",
            _micro(snapshot.unattributed_uj),
        ),
    }
    if node.power_cap_mw is not None:
        gauges["power_cap_watts"] = "Power cap of the node", _milli(node.power_cap_mw)
    if node.temperature_mc is not None:
        text = "Temperature of the node's hottest component"
        gauges["temperature_celsius"] = text, _milli(node.temperature_mc)
    counters = {
        "cells_lost_total": ("Number of worker process failures", snapshot.cells_lost),
        "scheduler_ejections_total": (
            "Number of times that Linux ejected the kernel scheduler",
            node.scheduler_ejections,
        ),
        "warnings_total": ("Number of warnings logged", snapshot.warnings),
        "gpu_joules_total": ("Energy that assigned GPUs used above idle", _micro(snapshot.gpu_uj)),
        "metering_windows_total": ("Number of one-hour metering windows", snapshot.hours),
        "modelled_windows_total": (
            "Metering windows not fully covered by a hardware counter",
            snapshot.modelled_hours,
        ),
    }
    return [
        *_info_metric("build", "Version of the node", {"version": node.version}),
        *_info_metric("scheduler", "Active scheduler", {"scheduler": node.scheduler}),
        *_info_metric(
            "storage_problem",
            "1 while the node's storage keeps it from accepting work, with the reason",
            {"reason": node.problem},
            is_set=bool(node.problem),
        ),
        *_plain_metrics("gauge", gauges),
        *_plain_metrics("counter", counters),
        *_labelled_metric(
            "energy_joules_total",
            "part",
            "Metered energy of the node, by consumer",
            snapshot.parts_uj,
            _micro,
        ),
        *_labelled_metric(
            "metered_joules_total",
            "provenance",
            "Metered energy of the node, by measurement source",
            snapshot.metered_uj,
            _micro,
        ),
    ]


def _credit_metrics(snapshot: MetricsSnapshot) -> list[str]:
    credits = snapshot.credits
    balances = {
        name: getattr(credits, name)
        for name in ("held", "leased", "escrowed", "burned", "commons", "expired")
    }
    minted = {"minted_credits_total": ("Total credits minted", credits.minted)}
    lines = _plain_metrics("counter", minted)
    lines += _labelled_metric(
        "credits",
        "place",
        "Credits by ledger category; sums to the total minted",
        balances,
        str,
        "gauge",
    )
    return lines + _table(
        "account", snapshot.accounts, _ACCOUNT, lambda account: {"account": account.name}
    )


def _dollar_limit_metrics(limits: Sequence[DollarLimit]) -> list[str]:
    lines: list[str] = []
    for kind, name in _LIMIT_NAMES.items():
        columns: dict[str, tuple[Kind, str, Callable[[DollarLimit], str]]] = {
            "max_dollars": ("gauge", f"Size of {name}", lambda one: _micro(one.limit_microusd)),
            "left_dollars": ("gauge", f"Rest of {name}", lambda one: _micro(one.left_microusd)),
        }
        rows = [limit for limit in limits if limit.kind == kind]
        lines += _table(f"{kind}_spend", rows, columns, lambda limit: limit.labels)
    return lines


def _process_metrics(snapshot: MetricsSnapshot) -> list[str]:
    counters = {
        "succeeded_processes_total": ("Processes that exited with code 0", snapshot.succeeded),
        "failed_processes_total": (
            "Processes that exited with another code, crashed or were stopped",
            sum(snapshot.endings.values()) - snapshot.succeeded,
        ),
    }
    gauges = {
        "paused_processes": ("Processes paused until they are funded", snapshot.paused),
        "user_paused_processes": (
            "Processes paused until a user resumes them",
            snapshot.paused_by_user,
        ),
    }
    return [
        *_labelled_metric(
            "processes", "state", "Active processes by state", snapshot.states, str, "gauge"
        ),
        *_labelled_metric(
            "ended_processes_total", "outcome", "Exited processes by outcome", snapshot.endings, str
        ),
        *_plain_metrics("counter", counters),
        *_plain_metrics("gauge", gauges),
        *_table(
            "process",
            snapshot.processes,
            {"info": ("gauge", "Program and payer of a process", lambda _: "1")},
            lambda process: {
                "process": unqualified_name(process.name),
                "account": process.account,
                "holder": process.holder,
                # Any argument can be a secret, and a metrics store has other readers.
                "command": process.what.partition(" ")[0][:LABEL_LENGTH_MAX],
            },
        ),
        *_table(
            "process",
            snapshot.processes,
            _PROCESS,
            lambda process: {"process": unqualified_name(process.name), "account": process.account},
        ),
    ]


def _gateway_metrics(load: GatewayLoad) -> list[str]:
    gauges = {
        "workers": ("Number of processes that forward model calls", str(load.workers)),
        "busy_ratio": (
            "Share of the last second for which the busiest gateway worker had work",
            f"{load.busy_percent / 100:.2f}",
        ),
        "waiting_requests": (
            "Number of requests that wait for a gateway worker",
            str(load.waiting_requests),
        ),
        "wait_seconds": (
            "Longest wait of a request for a gateway worker in the last second",
            _milli(load.longest_wait_ms),
        ),
        "saturated": (
            "Whether the gateway is the bottleneck and delays model calls",
            str(int(load.is_saturated)),
        ),
    }
    return _plain_metrics("gauge", {f"gateway_{name}": one for name, one in gauges.items()})


def _rate_limit_metrics(limits: Sequence[RateLimit]) -> list[str]:
    groups: dict[tuple[str, ...], list[RateLimit]] = {}
    for limit in limits:
        groups.setdefault(tuple(_limit_labels(limit).values()), []).append(limit)
    rows: list[Sequence[RateLimit]] = [*groups.values()]
    return _table("rate_limit", rows, _RATE_LIMIT, lambda same: _limit_labels(same[0]))


def _limit_labels(limit: RateLimit) -> dict[str, str]:
    return {
        "provider": limit.provider,
        "model": "".join(filter(str.isprintable, limit.model[:LABEL_LENGTH_MAX])),
        "limit": limit.binding,
        "source": limit.source,
    }


def _plain_metrics(kind: Kind, metrics: Mapping[str, tuple[str, int | str]]) -> list[str]:
    """Renders metrics without labels, given the description and the value of each name."""
    return [
        line
        for name, (text, value) in metrics.items()
        for line in metric_lines(f"maxwell_{name}", kind, text, [({}, str(value))])
    ]


def _info_metric(
    name: str, text: str, labels: Mapping[str, str], *, is_set: bool = True
) -> list[str]:
    return metric_lines(f"maxwell_{name}_info", "gauge", text, [(labels, f"{is_set:d}")])


def _labelled_metric(
    name: str,
    label: str,
    text: str,
    values: Mapping[str, int],
    formatter: Callable[[int], str],
    kind: Kind = "counter",
) -> list[str]:
    samples = [({label: key}, formatter(value)) for key, value in values.items()]
    return metric_lines(f"maxwell_{name}", kind, text, samples)


def _table[T](
    prefix: str,
    rows: Sequence[T],
    columns: Mapping[str, tuple[Kind, str, Callable[[T], str]]],
    labels: Callable[[T], Mapping[str, str]],
) -> list[str]:
    """Formats `rows` as Prometheus metrics: one metric per column, one sample per row."""
    labelled = [(labels(row), row) for row in rows]
    lines: list[str] = []
    for name, (kind, text, formatter) in columns.items():
        samples = [(labels, formatter(row)) for labels, row in labelled]
        lines += metric_lines(f"maxwell_{prefix}_{name}", kind, text, samples)
    return lines
