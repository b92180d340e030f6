"""Runs an experiment's guests under Maxwell, with market bidding or with equal bids."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

from maxwell.config import parse_fleet
from maxwell.config.table_reader import Source
from maxwell.energy.cpu_time import own_cpu_ns
from maxwell.engine.runner.fleet import run_fleet
from maxwell.errors import InternalError
from maxwell.lab.experiment_workload import FUNDS_UJ, HORIZON_UJ, PAYS_OVER_COST, PUBLISHED_DIR
from maxwell.lab.scheduler_comparison_result import GuestResult, Side

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.config import FleetConfig
    from maxwell.energy import EnergyModel
    from maxwell.lab.experiment_workload import GuestSpec, Plan
    from maxwell.lab.result_verifier import Sponsor
    from maxwell.records.run_metrics import ProcessRecord
    from maxwell.records.status_snapshot import NodeView
    from maxwell.views.report import Report

REWARD: Final = "primes"
QUANTUM_FUEL: Final = 4_000_000
SLICE_QUANTA: Final = 2
"""Quanta per slice: two instead of ten, with the default slice length.

Stopping a guest within half a slice is sufficient here, and each quantum costs a scientist about
0.1 %.
"""
DESCRIPTIONS: Final = {
    "market": "Maxwell: slices sold at auction, a sponsor pays for results",
    "equal-bids": "Maxwell's kernel with equal fixed bids and funds without end: a lottery with "
    "equal tickets",
}


def run_market(
    side: Literal["market", "equal-bids"],
    plan: Plan,
    *,
    model: EnergyModel,
    sponsor: Sponsor,
    directory: Path,
    pays_credits: int,
    on_joules: Callable[[int], None],
) -> Side:
    """Runs the guests under Maxwell until the plan's energy target is reached.

    Args:
        side: `market`, or `equal-bids`, where all guests bid the cost of the energy and cannot go
            bankrupt.
        directory: directory containing the list of paid results.
        pays_credits: reward per result.
        on_joules: called ten times per second with the µJ consumed so far.

    Raises:
        KeyboardInterrupt: on Ctrl-C, after the run has been settled.
        MaxwellError: the fleet could not be run.
    """
    fleet = build_fleet(side, plan, model=model, directory=directory, pays_credits=pays_credits)

    def is_done(view: NodeView) -> bool:
        on_joules(view.energy.processes)
        return view.energy.processes >= plan.target_uj and sponsor.has_enough_results

    start_ns = own_cpu_ns()
    report = run_fleet(fleet, resolvers={REWARD: sponsor}, until=is_done)
    control_ns = own_cpu_ns() - start_ns
    if not report.conservation_ok:
        raise InternalError(
            f"lab: the ledger does not balance after the {side!r} run", code="MX1302"
        )
    if report.record.interrupted:
        raise KeyboardInterrupt
    return _side(side, plan, report, model=model, sponsor=sponsor, control_ns=control_ns)


def build_fleet(
    side: Literal["market", "equal-bids"],
    plan: Plan,
    *,
    model: EnergyModel,
    directory: Path,
    pays_credits: int,
) -> FleetConfig:
    """Builds the fleet configuration, with one equally funded account per guest."""
    processes = [_process(side, plan, guest, directory) for guest in plan.guests()]
    # Rewards total about twice the target, but more if the host was slower during calibration.
    escrow_uj = 100 * plan.target_uj + 1_000 * pays_credits
    tables: dict[str, object] = {
        "node": {
            "cells": plan.cores,
            "seed": plan.seed,
            "quantum_fuel": QUANTUM_FUEL,
            "slice_quanta": SLICE_QUANTA,
            "core_power": f"{model.core_power_mw} mW",
            "idle_power": f"{model.idle_power_mw} mW",
        },
        "sponsor": [{"name": "sponsor", "escrow": f"{escrow_uj} uJ"}],
        "reward": [
            {
                "sponsor": "sponsor",
                "name": REWARD,
                "resolver": "prime",
                "pays": f"{pays_credits} uJ",
                "from": plan.first,
                "to": plan.last,
            }
        ],
        "process": processes,
    }
    return parse_fleet(tables, Path.cwd(), source=Source("lab"))


def _process(side: str, plan: Plan, guest: GuestSpec, directory: Path) -> dict[str, object]:
    table: dict[str, object] = {
        "name": guest.name,
        "module": guest.module,
        "args": list(guest.args),
        "rewards": [REWARD],
    }
    if guest.kind == "imitator":
        table["dirs"] = [f"{directory}:{PUBLISHED_DIR}:ro"]
    if side == "market":
        table |= {"funds": f"{FUNDS_UJ} uJ", "horizon": f"{HORIZON_UJ} uJ"}
        if plan.scientists_bid == "value" and not guest.is_parasite:
            # Bid the break-even price: a scientist's reward per microjoule.
            table["bid_ppm"] = PAYS_OVER_COST * 1_000_000
        return table
    # Prevent bankruptcy: each guest can afford the whole run's energy plus its rent.
    return {**table, "funds": f"{2 * plan.target_uj} uJ", "bid_ppm": 1_000_000}


def _side(
    side: Literal["market", "equal-bids"],
    plan: Plan,
    report: Report,
    *,
    model: EnergyModel,
    sponsor: Sponsor,
    control_ns: int,
) -> Side:
    records = report.processes
    guests = plan.guests()
    # Cell CPU time includes auctions and settlement but excludes startup.
    cells_ns = sum(cell.cpu_ns for cell in report.record.cells)
    # Under Maxwell, the sponsor knows each guest by its position in the fleet, not by its name.
    order = {guest.name: number for number, guest in enumerate(guests, start=1)}
    return Side(
        side=side,
        scheduler=DESCRIPTIONS[side],
        results=sponsor.results,
        energy_uj=model.cpu_energy_uj(cells_ns),
        control_uj=model.cpu_energy_uj(max(0, control_ns - cells_ns)),
        parasites_uj=sum(records[g.name].energy_uj for g in guests if g.is_parasite),
        wall_ns=report.record.wall_ns,
        guests=tuple(
            GuestResult(
                name=guest.name,
                kind=guest.kind,
                outcome=_outcome(records[guest.name]),
                energy_uj=records[guest.name].energy_uj,
                results=records[guest.name].results,
                wrong=sponsor.wrong[order[guest.name]],
            )
            for guest in guests
        ),
    )


def _outcome(record: ProcessRecord) -> str:
    return "survived" if record.outcome == "deadline" else record.outcome
