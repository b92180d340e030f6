"""Collects the daemon's monitoring metrics on demand.

Cardinality is bounded: only the processes and accounts that use the most energy are listed, and
exited processes are only counted.
"""

from __future__ import annotations

import logging
from collections import Counter
from heapq import nlargest
from typing import TYPE_CHECKING, Final, get_args

from msgspec.structs import replace

from maxwell.config.job_names import unqualified_name
from maxwell.energy.model import Provenance
from maxwell.engine.core.process_reports import reported_state
from maxwell.engine.job_status import process_status
from maxwell.market.grants.token import PREFIX
from maxwell.records.api.daily_usage import Used
from maxwell.records.api.metrics_snapshot import (
    AccountMetrics,
    CommitMetrics,
    DollarLimit,
    MetricsSnapshot,
)
from maxwell.records.states import Outcome, ProcessState
from maxwell.units import format_power

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from maxwell.config import ProcessConfig
    from maxwell.energy import NodeReading
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.market.ledger import Ledger
    from maxwell.node.storage.database import Store
    from maxwell.node.storage.state import GrantRow
    from maxwell.node.storage.usage import UsageTracker
    from maxwell.records.api.models import Node
    from maxwell.records.run_metrics import ProcessRecord

PROCESSES_MAX: Final = 100
"""Maximum number of processes in a snapshot; those with the highest power draw are listed."""
ACCOUNTS_MAX: Final = 200
PARTS: Final = ("processes", "idle", "system")
_OUTCOMES: Final[tuple[Outcome, ...]] = get_args(Outcome)
_STATES: Final[tuple[ProcessState, ...]] = tuple(s for s in get_args(ProcessState) if s != "dead")


class _WarningCounter(logging.Handler):
    count = 0

    def emit(self, record: logging.LogRecord) -> None:
        self.count += 1


class MetricsCollector:
    """Counts exits and warnings and assembles metrics snapshots."""

    def __init__(self, engine: AuctionEngine, usage: UsageTracker, store: Store) -> None:
        self._engine = engine
        self.usage: Final = usage
        engine.economy.on_basic_income = usage.record_basic_income
        self._store = store
        self._warnings = _WarningCounter(logging.WARNING)
        logging.getLogger("maxwell").addHandler(self._warnings)
        self._exit_counts = Counter[str]()
        self._succeeded = 0
        self._high_water_uj: dict[str, int] = dict.fromkeys(PARTS, 0)  # The most reported.

    def sample(self) -> None:
        """Records the usage of active processes. Call once per accounting interval."""
        self.usage.sample(self._engine.processes.drain_settled())

    def record_exit(self, number: int, record: ProcessRecord, *, continues: bool = False) -> None:
        """Records a process exit. Call in the transaction that settles its final charges."""
        self.usage.record_exit(number, record, continues=continues)
        if continues:
            return
        self._exit_counts[record.outcome] += 1
        self._succeeded += record.outcome == "finished" and not record.exit_code

    def snapshot(self, node: Node, limits: list[DollarLimit]) -> MetricsSnapshot:
        engine = self._engine
        self.usage.sample(engine.processes.drain_settled(), force=True)
        reading = engine.energy.read()
        split = engine.energy.split(reading, engine.processes.processes_uj)
        for part in PARTS:
            # Estimates can be revised downward, which Prometheus would treat as a counter reset.
            self._high_water_uj[part] = max(self._high_water_uj[part], getattr(split, part))
        active = list(engine.processes.current.values())
        states = Counter(map(reported_state, active))
        stats = self._store.stats
        return MetricsSnapshot(
            node=node,
            parts_uj=self._high_water_uj,
            unattributed_uj=split.unattributed,
            metered_uj=by_provenance(reading, engine.energy.gpu_uj),
            gpu_uj=engine.energy.gpu_uj,
            hours=reading.hours,
            modelled_hours=reading.modelled_hours,
            credits=engine.economy.totals({}),
            states={state: states[state] for state in _STATES},
            endings={outcome: self._exit_counts[outcome] for outcome in _OUTCOMES},
            succeeded=self._succeeded,
            paused=sum(e.is_paused and not e.job.is_paused_by_user for e in active),
            paused_by_user=sum(e.is_paused and e.job.is_paused_by_user for e in active),
            cells_lost=sum(cell.restarts + cell.is_abandoned for cell in engine.cell_pool),
            warnings=self._warnings.count,
            commits=CommitMetrics(count=stats.commits, total_ns=stats.commit_ns, by_ms=stats.by_ms),
            accounts=self._accounts(),
            dollar_limits=limits,
            processes=[
                replace(
                    process_status(engine.refresh(entry)),
                    account=entry.config.home_account or entry.config.account,
                )
                for entry in nlargest(PROCESSES_MAX, active, key=_energy_rank)
            ],
        )

    def _accounts(self) -> list[AccountMetrics]:
        economy, used = self._engine.economy, self.usage.since_start
        zero = Used()
        names = nlargest(
            ACCOUNTS_MAX, economy.shares_ppm, key=lambda name: used.get(name, zero).energy_uj
        )
        return [
            AccountMetrics(
                name=name,
                balance_credits=economy.ledger.balance(name),
                used=used.get(name, zero),
            )
            for name in names
        ]


def by_provenance(reading: NodeReading, gpu_uj: int = 0) -> dict[str, int]:
    """Splits metered energy into hardware-measured and modelled microjoules."""
    metered: dict[str, int] = dict.fromkeys(get_args(Provenance), 0)
    if reading.counted_uj:
        metered["silicon"] = reading.counted_uj
        metered["modelled"] = reading.metered_uj - reading.counted_uj
    else:
        metered[reading.provenance] = reading.metered_uj
    metered["silicon"] += gpu_uj
    return {name: uj for name, uj in metered.items() if uj}


def _energy_rank(entry: ProcessEntry) -> tuple[int, int]:
    """Returns a process's sort key: energy in the last second, then total energy."""
    energies = [energy_uj for _, energy_uj, _ in entry.trend.samples]
    return energies[-1] - energies[0] if energies else 0, entry.energy_uj


def status_line(engine: AuctionEngine, problem: str = "") -> str:
    """Returns a one-line status for systemd. `problem` is what blocks new work."""
    if problem:
        return f"not accepting work: {problem}"
    count = len(engine.processes.current)
    power = format_power(engine.stats.power_mw)
    if engine.power_cap_mw is not None:
        power += f" of {format_power(engine.power_cap_mw)}"
    line = f"{count:,} process{'' if count == 1 else 'es'}, {power}"
    if engine.cell_pool.ejection_reason is not None:
        line += "; kernel scheduler ejected, using the freezer"
    return line


def dollar_limits(
    ledger: Ledger,
    *,
    accounts: Iterable[str],
    grants: Mapping[str, GrantRow],
    batches: Iterable[ProcessConfig],
) -> list[DollarLimit]:
    return [*_accounts(ledger, accounts), *_grants(ledger, grants), *_batches(ledger, batches)]


def _accounts(ledger: Ledger, names: Iterable[str]) -> Iterator[DollarLimit]:
    for name in names:
        if (limit := ledger.daily_limits.limit_microusd(name)) is not None:
            yield DollarLimit(
                kind="account",
                labels={"account": name},
                limit_microusd=limit,
                left_microusd=ledger.daily_limits.unspent_microusd(name),
            )


def _grants(ledger: Ledger, rows: Mapping[str, GrantRow]) -> Iterator[DollarLimit]:
    for name, row in rows.items():
        if (limit := ledger.grants[name].cost_microusd) is not None:
            labels = {"grant": name.removeprefix(PREFIX), "holder": row.holder}
            yield DollarLimit(
                kind="grant",
                labels=labels | {"account": row.payer},
                limit_microusd=limit,
                left_microusd=max(0, ledger.grants.remaining_microusd(name) or 0),
            )


def _batches(ledger: Ledger, configs: Iterable[ProcessConfig]) -> Iterator[DollarLimit]:
    totals = ledger.batch_totals
    for config in configs:
        if (limit := totals.limit_microusd(config.name)) is not None:
            withheld = totals.withheld_microusd.get(config.name, 0)
            yield DollarLimit(
                kind="batch",
                # Two grants may each have a batch with one name.
                labels={"batch": unqualified_name(config.name), "account": config.account},
                limit_microusd=limit,
                left_microusd=max(0, limit - totals.spent_microusd(config.name) - withheld),
            )
