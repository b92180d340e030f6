"""Runs fleets in-process and checks their accounting invariants."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from maxwell.audit.run import audit_folder
from maxwell.config import parse_fleet
from maxwell.config.node import CELLS_MAX
from maxwell.engine.runner.fleet import run_fleet
from maxwell.market.receipts.key import node_signer
from maxwell.records.events import Event, read_events
from maxwell.records.run_metrics import ProcessRecord
from maxwell.records.status_snapshot import NodeView
from maxwell.views.report import Report

Table = Mapping[str, object]


@dataclass
class Run:
    """The report, per-epoch views and process output of a finished run."""

    report: Report
    views: list[NodeView]
    output: dict[tuple[str, str], bytes] = field(default_factory=dict[tuple[str, str], bytes])

    def __getitem__(self, name: str) -> ProcessRecord:
        return self.report.processes[name]

    @property
    def outcomes(self) -> dict[str, str]:
        return {name: record.outcome for name, record in self.report.processes.items()}

    def events(self, name: str | None = None) -> list[Event]:
        assert self.report.run_dir is not None
        found = read_events(self.report.run_dir / "events.jsonl")
        return [event for event in found if name in (None, event.name)]


def process(name: str, module: str, **keys: object) -> dict[str, object]:
    """Returns a fleet file's `[[process]]` table as a dict."""
    return {"name": name, "module": module, **keys}


def exited(name: str) -> Callable[[NodeView], bool]:
    """Returns an `until` condition; unlike a short duration, it holds on a loaded host too."""
    return lambda view: any(p.name == name and p.outcome is not None for p in view.processes)


def consumed(joules: float) -> Callable[[NodeView], bool]:
    """Returns an `until` condition that gives the processes the same CPU time on any host."""
    return lambda view: view.energy.processes >= joules * 1_000_000


def run(
    processes: Sequence[Table],
    *,
    base: Path | None = None,
    out: Path | None = None,
    plots: bool = False,
    on_view: Callable[[NodeView], None] | None = None,
    until: Callable[[NodeView], bool] | None = None,
    accounts: Sequence[Table] = (),
    sponsors: Sequence[Table] = (),
    rewards: Sequence[Table] = (),
    requests: Sequence[Table] = (),
    models: Sequence[Table] = (),
    heat: Table | None = None,
    **node: object,
) -> Run:
    """Runs a fleet, checks its accounting and audits `out` if given.

    Table arguments mirror the fleet file, with paths relative to `base`. `node` overrides the
    defaults: deterministic, one cell, seed 1. `on_view` and `until` are called each epoch; the run
    stops when `until` returns True. `out` gets the chart and the CSV file only with `plots`,
    because drawing takes longer than most runs.
    """
    keys: dict[str, object] = {"deterministic": True, "cells": 1, "seed": 1, **node}
    data: dict[str, object] = {"node": keys, "process": list(processes)}
    optional = {
        "account": accounts,
        "sponsor": sponsors,
        "reward": rewards,
        "request": requests,
        "model": models,
    }
    for key, tables in optional.items():
        if tables:
            data[key] = list(tables)
    if heat is not None:
        data["heat"] = heat
    views: list[NodeView] = []
    output: dict[tuple[str, str], bytes] = {}

    def keep_view(view: NodeView) -> None:
        views.append(view)
        if on_view is not None:
            on_view(view)

    def keep_output(name: str, stream: str, content: bytes, lost: int) -> None:
        del lost
        output[name, stream] = output.get((name, stream), b"") + content

    if out is not None:
        out.mkdir(parents=True, exist_ok=True)
    # A test gets the cells it asks for, even on a host with fewer cores.
    fleet = parse_fleet(data, base or Path.cwd(), cpus=CELLS_MAX)
    report = run_fleet(fleet, out=out, on_view=keep_view, on_output=keep_output, until=until)
    if out is not None:
        if plots:
            report.save(out)
        else:
            report._save_json(out)
        audit = audit_folder(out, key=node_signer().public_key)
        assert audit.violation is None, audit.violation
    check_sums(report)
    for view in views:
        check_view(view)
    return Run(report, views, output)


def check_view(view: NodeView) -> None:
    """Checks credit and energy conservation for one epoch."""
    assert view.credits.conserved
    split = view.energy
    assert split.metered == split.processes + split.idle + split.system + split.unattributed
    assert min(split.metered, split.processes, split.idle, split.system) >= 0
    for shown in view.processes:
        assert min(shown.energy_uj, shown.balance_credits, shown.paid_credits) >= 0


def check_sums(report: Report) -> None:
    """Checks exact credit and energy conservation, in total and per process."""
    record, credits, split = report.record, report.credits, report.energy
    assert record.conservation_ok
    assert credits.minted == (
        credits.held
        + credits.leased
        + credits.escrowed
        + credits.burned
        + credits.commons
        + credits.expired
    )
    assert credits.leased == 0
    assert credits.expired == 0
    assert split.metered == split.processes + split.idle + split.system + split.unattributed
    assert split.processes == credits.burned + record.uncollected_uj
    assert split.processes == sum(p.energy_uj for p in record.processes)
    assert record.uncollected_uj == sum(p.uncollected_uj for p in record.processes)
    burned = 0
    for p in record.processes:
        # Only the information score may be negative.
        signed = {"bits_q32"}
        fields = {n: getattr(p, n) for n in p.__struct_fields__ if n not in signed}
        negative = {k: v for k, v in fields.items() if isinstance(v, int) and v < 0}
        assert negative in ({}, {"cell": -1}), (p.name, negative)
        assert p.uncollected_uj <= p.energy_uj
        parts = p.premium_credits + p.rent_credits + p.tax_credits + p.admission_credits
        parts += p.request_credits
        assert p.paid_credits == p.energy_uj - p.uncollected_uj + parts, p.name
        assert p.died_ns >= p.born_ns
        assert p.information_credits <= p.earned_credits
        assert p.beliefs or not p.information_credits
        assert p.beliefs or p.replies or not p.stake_lost_credits
        assert p.beliefs or p.results or not p.bits_q32
        burned += p.energy_uj - p.uncollected_uj
    assert burned == credits.burned
    assert record.price_mean_ppm >= 1_000_000


def energy_per_credit(record: ProcessRecord) -> float:
    """Returns the microjoules that a process used per credit paid."""
    return record.energy_uj / record.paid_credits


def options(**keys: object) -> dict[str, Any]:
    """Returns the keyword arguments as a dict, for reuse across runs."""
    return dict(keys)
