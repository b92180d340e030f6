"""A simulated daemon with a real ledger, audit log and files, but scripted processes.

Its state database is an in-memory fake that loses uncommitted changes on restart.
"""

from __future__ import annotations

import copy
import random
from collections.abc import Callable
from concurrent.futures import Executor, Future
from pathlib import Path
from typing import Any, cast

import msgspec

from maxwell._native import Slot
from maxwell.config.schema import ProcessConfig
from maxwell.energy import NodeReading
from maxwell.engine.core.process_reports import process_record
from maxwell.engine.core.process_state import ProcessEntry
from maxwell.engine.direct.usage_counters import CommandSlot
from maxwell.engine.drivers.process.launch_setup import admitted_program
from maxwell.market.ledger import Ledger
from maxwell.node.storage.audit_log import AuditLog
from maxwell.records.exit_status import ExitStatus
from maxwell.records.node_clock import NodeClock
from maxwell.records.run_metrics import exit_event_fields
from support.clock import FakeClock
from support.market.receipts.synthetic_run import signer

S = 1_000_000_000
TRUE = admitted_program("true", {})


class MemoryTable:
    """A fake table whose rows are serialized at commit time, not on assignment."""

    def __init__(self, kind: Any, rows: dict[Any, bytes]) -> None:
        self.kind = kind
        self.rows = rows
        self.changed: dict[Any, Any] = {}

    def load(self) -> dict[Any, Any]:
        return {
            key: msgspec.json.decode(self.rows[key], type=self.kind) for key in sorted(self.rows)
        }

    def __setitem__(self, key: Any, value: Any) -> None:
        self.changed[key] = value

    def __delitem__(self, key: Any) -> None:
        self.changed[key] = None


class MemoryStore:
    """An in-memory fake of the daemon's state database."""

    def __init__(self, disk: dict[str, dict[Any, bytes]] | None = None) -> None:
        self.disk = {} if disk is None else disk
        self._tables: dict[str, MemoryTable] = {}
        self._after: list[Callable[[], None]] = []

    def table(self, name: str, kind: Any, *, block_bytes: int = 1) -> Any:
        table = self._tables[name] = MemoryTable(kind, self.disk.setdefault(name, {}))
        return table

    def after_commit(self, callback: Callable[[], None]) -> None:
        self._after.append(callback)

    def commit(self) -> None:
        for table in self._tables.values():
            for key, value in table.changed.items():
                if value is None:
                    table.rows.pop(key, None)
                else:
                    table.rows[key] = msgspec.json.encode(value)
            table.changed.clear()
        for callback in self._after:
            callback()


class InlineExecutor(Executor):
    """An executor that runs each task synchronously."""

    def submit(self, fn: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        done: Future[Any] = Future()
        try:
            done.set_result(fn(*args, **kwargs))
        except BaseException as error:
            done.set_exception(error)
        return done


class SimulatedNode:
    """A simulated daemon that tests can advance, stop, kill and restart."""

    def __init__(
        self, state: Path, open_store: Callable[[], Any] | None = None, **options: Any
    ) -> None:
        self.state = state
        self.open_store = open_store or (lambda: MemoryStore(self.disk))
        self.options = {
            "segment_bytes": 20_000,
            "executor": InlineExecutor(),
            "signer": signer(),
        } | options
        self.now_ns = 1_700_000_000 * S
        self.clock_offset_ns = 0
        """Offset applied to the wall clock, to simulate clock adjustments."""
        self.warnings: list[str] = []
        self.ledger = Ledger()
        self.ledger.open_account("a")
        self.ledger.mint(10**9, line="budget")
        self.ledger.fund_account("a", 10**9)
        self.entries: dict[int, ProcessEntry] = {}
        self.slots: dict[int, CommandSlot] = {}
        self.last_pid = 0
        self.disk: dict[str, dict[Any, bytes]] = {}
        self._boot()

    def _boot(self) -> None:
        self.store = self.open_store()
        self.records = AuditLog(
            self.store,
            self.state / "records",
            clock=NodeClock(
                FakeClock(lambda: self.now_ns, lambda: self.now_ns + self.clock_offset_ns)
            ),
            **self.options,
        )
        self.records.set_warning_handler(self._warn)
        self.saved = copy.deepcopy(self.ledger)

    def _warn(self, text: str) -> None:
        self.warnings.append(text)
        self.records.event("warning", {"text": text})

    # Process lifecycle.

    def spawn(self, funds: int = 100_000, account: str = "a") -> int:
        self.last_pid += 1
        pid = self.last_pid
        config = ProcessConfig(name=f"p{pid % 7}", account=account, funds_uj=funds)
        entry = ProcessEntry(pid, config, TRUE)
        self.ledger.lease(pid, account, funds)
        entry.placed = True
        self.entries[pid] = entry
        self.slots[pid] = CommandSlot(pid=pid)
        self.slots[pid].fund(funds)
        self.records.placed(entry)
        self.records.event(
            "spawned", {"process": entry.name, "account": account, "funds_credits": funds}
        )
        return pid

    def spend(self, pid: int, credits: int) -> None:
        slot = self.slots[pid]
        credits = min(credits, slot.purse)
        slot.purse -= credits
        slot.burned += credits - credits // 10
        slot.rent += credits // 10
        slot.energy_uj = slot.burned + slot.uncollected_uj
        slot.cpu_ns += credits * 7
        slot.fuel += credits

    def end(self, pid: int, outcome: str = "finished") -> None:
        entry, slot = self.entries.pop(pid), self.slots.pop(pid)
        entry.update_meter(0, cast("Slot", slot))
        entry.funds.returned_credits = self.ledger.close(pid, slot)
        self.records.end(0, entry, cast("Slot", slot), self.ledger, self.reading, outcome)
        entry.exit_status = ExitStatus(outcome, "exited", "so it was")  # type: ignore[arg-type]
        self.records.event("died", exit_event_fields(process_record(entry)))
        self.ledger.forget(pid)

    @property
    def reading(self) -> NodeReading:
        return NodeReading(
            metered_uj=10**6, idle_uj=0, system_cpu_ns=0, interval_uj=10**5, provenance="simulated"
        )

    # The event loop.

    def run_epoch(self, seconds: float = 1) -> None:
        """Runs one epoch and commits it."""
        self.now_ns += int(seconds * S)
        for pid, slot in self.slots.items():
            self.ledger.settle(pid, slot)
        slots = cast("dict[int, Slot]", self.slots)
        self.records.turn()
        self.records.epoch(0, list(self.entries.values()), slots, self.ledger, self.reading)
        self.commit()

    def commit(self) -> None:
        self.store.commit()
        self.saved = copy.deepcopy(self.ledger)

    def stop(self) -> None:
        for pid in list(self.entries):
            self.end(pid, "killed")
        self.records.stop()
        self.commit()

    def start(self) -> None:
        self._boot()
        self.commit()

    def kill(self, *, power: bool = False) -> None:
        """Simulates SIGKILL and a restart. With `power`, slots are lost too, as in a power cut."""
        self.ledger = copy.deepcopy(self.saved)
        self._boot()
        for pid, entry in self.entries.items():
            if not self.ledger.is_leased(pid):
                continue
            slot = None if power else self.slots[pid]
            self.ledger.close(pid, slot)
            statement = self.ledger.statement(pid)
            meter = cast("Slot | None", slot)
            self.records.lost(pid, statement, meter, name=entry.name)
            self.ledger.forget(pid)
        self.entries.clear()
        self.slots.clear()
        self.commit()

    def run_random_workload(self, rng: random.Random, epochs: int) -> None:
        """Runs `epochs` epochs of a random workload."""
        for _ in range(epochs):
            if rng.random() < 0.4:
                self.spawn(rng.randrange(10_000, 200_000))
            for pid in list(self.entries):
                self.spend(pid, rng.randrange(5_000))
                if rng.random() < 0.15:
                    self.end(pid, rng.choice(["finished", "bankrupt"]))
            if rng.random() < 0.3:
                self.records.event("warning", {"text": "x" * rng.randrange(2_000)})
            self.run_epoch(rng.choice([0.1, 1, 30, 90]))
