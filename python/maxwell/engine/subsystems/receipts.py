"""Produces signed usage receipts for the processes of a run.

This module connects the engine to `maxwell.market.receipts`. Values come from the ledger statement
and the usage counters, never from the report.

`ReceiptSubsystem` forwards the engine's hooks to an `Accounting`, which for a run is `RunReceipts`.
That adds each receipt to its process's *chain*, and *seals* (signs) the new receipts together.
"""

from __future__ import annotations

import os
from hashlib import file_digest, sha256
from typing import TYPE_CHECKING

import msgspec

from maxwell._native import ENGINE_VERSION, PRICE_TABLE_VERSION
from maxwell.config.job_names import unqualified_name
from maxwell.config.schema import ProcessConfig
from maxwell.engine.core.receipt_hooks import Accounting
from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.core.temp_dirs import encode_sorted_json
from maxwell.market.receipts.fields import (
    CREDITS,
    ENERGY,
    ERASURE,
    GPU,
    INFERENCE,
    INFORMATION,
    METERS,
    OUTBOUND,
    PRICES,
    REPLIES,
)
from maxwell.market.receipts.key import run_signer
from maxwell.market.receipts.receipt import Identity
from maxwell.market.receipts.run_writer import EPOCH_NS, RunReceiptWriter
from maxwell.market.receipts.statements import NONCE_BYTES, Opening
from maxwell.market.receipts.store import ReceiptFile
from maxwell.units import NS_PER_S, PPM
from maxwell.util.user_file_io import write_file
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell._native import Slot
    from maxwell.config import FleetConfig
    from maxwell.energy import NodeReading
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import Message
    from maxwell.market.ledger import Ledger
    from maxwell.market.receipts.run_writer import Totals
    from maxwell.records.gpu_bill import GpuBill
    from maxwell.records.ledger_types import ProcessStatement
    from maxwell.records.run_directory import RunDirectory


class RunReceipts(Accounting):
    """Writes a run's receipts to its output directory.

    Attributes:
        warning: a warning about the signing key, or None if the node's own key is used.

    Raises:
        ConfigError: MX1601 if the node's key is unavailable.
    """

    def __init__(self, directory: RunDirectory) -> None:
        self._directory = directory
        self._signer, self.warning = run_signer()
        self._file: ReceiptFile | None = None
        self._writer: RunReceiptWriter | None = None
        self._totals: Totals | None = None

    def open(self, fleet: FleetConfig) -> None:
        """Creates the receipt file and signs its header record. Call when the run starts.

        Raises:
            ConfigError: MX1000 if the file cannot be created.
        """
        deterministic = fleet.node.deterministic
        opening = Opening(
            public_key=self._signer.public_key,
            seed=fleet.node.seed,
            fleet_hash=fleet_hash(fleet),
            engine=ENGINE_VERSION,
            price_table=PRICE_TABLE_VERSION,
            maxwell=__version__,
            deterministic=deterministic,
            epoch_ns=EPOCH_NS,
            nonce=bytes(NONCE_BYTES) if deterministic else os.urandom(NONCE_BYTES),
        )
        self._file = ReceiptFile(self._directory.receipts)
        self._writer = RunReceiptWriter(self._file, self._signer, opening)

    def epoch(
        self,
        t_ns: int,
        entries: list[ProcessEntry],
        slots: Mapping[int, Slot],
        ledger: Ledger,
        reading: NodeReading,
    ) -> None:
        """Issues and signs receipts for the live processes if they are due."""
        writer = self._writer
        if writer is None or not writer.is_due(t_ns, len(entries)):
            return
        for entry in entries:
            self._add(entry, t_ns, slots[entry.pid], ledger, reading, None)
        writer.seal(t_ns)

    def end(
        self,
        t_ns: int,
        entry: ProcessEntry,
        slot: Slot,
        ledger: Ledger,
        reading: NodeReading,
        ending: str,
    ) -> None:
        self._add(entry, t_ns, slot, ledger, reading, ending)

    def finish(self, totals: Totals) -> None:
        """Signs the final batch of receipts and saves the run's totals for the summary."""
        if self._writer is not None:
            self._writer.seal(totals.ended_ns)
        self._totals = totals

    def close(self) -> str | None:
        """Closes the receipt file; returns a warning if it is incomplete."""
        if self._file is None:
            return None
        self._file.close()
        return self._file.warning()

    def write_summary(self, report: bytes) -> str | None:
        """Signs a summary with the report's and event log's hashes; returns any warning."""
        if self._writer is None or self._totals is None:
            return None
        summary = self._writer.summary(
            self._totals,
            report_hash=sha256(report).digest(),
            events_hash=event_log_hash(self._directory),
        )
        path = self._directory.summary
        try:
            write_file(path, summary)
        except OSError as error:
            return f"{path.name} was not written: {error.strerror}"
        return None

    def _add(
        self,
        entry: ProcessEntry,
        t_ns: int,
        slot: Slot,
        ledger: Ledger,
        reading: NodeReading,
        ending: str | None,
    ) -> None:
        writer = self._writer
        if writer is None:
            return
        if not writer.has_chain(entry.pid):
            writer.start_chain(identity_of(entry), min(t_ns, slot.born_ns))
        values = receipt_values(slot, ledger.statement(entry.pid), reading, entry)
        writer.add(entry.pid, t_ns, values, ending=ending)


class ReceiptSubsystem(Subsystem):
    """Notifies the receipt writer when processes start, are billed and exit."""

    def __init__(
        self, engine: EngineContext, processes: ProcessTable, receipts: Accounting
    ) -> None:
        self._engine = engine
        self._processes = processes
        self._receipts = receipts

    def spawn_fields(self, entry: ProcessEntry) -> Message:
        """Notifies the receipt writer that a process is starting, and returns no extra fields."""
        self._receipts.placed(entry)
        return {}

    def poll(self) -> None:
        self._receipts.turn()

    def on_settlement(self, slots: Mapping[int, Slot]) -> None:
        """Issues periodic receipts for the running processes, if they are due."""
        if self._processes.idle:
            return  # The engine settles the idle jobs too when receipts are due.
        engine = self._engine
        now_ns, ledger = engine.clock.elapsed_ns, engine.economy.ledger
        self._receipts.epoch(now_ns, list(self._processes), slots, ledger, engine.reading)

    def on_exit(self, entry: ProcessEntry, slot: Slot, ending: str, t_ns: int) -> None:
        ledger, reading = self._engine.economy.ledger, self._engine.reading
        self._receipts.end(t_ns, entry, slot, ledger, reading, ending)


def identity_of(entry: ProcessEntry) -> Identity:
    """Returns the immutable fields that identify a process in receipts."""
    return Identity(
        engine=ENGINE_VERSION,
        price_table=PRICE_TABLE_VERSION,
        process=entry.pid,
        name=unqualified_name(entry.name),
        account=entry.config.account,
        module_digest=bytes.fromhex(entry.admitted.digest.removeprefix("sha256:")),
    )


def receipt_values(
    slot: Slot, statement: ProcessStatement, reading: NodeReading, entry: ProcessEntry
) -> dict[int, dict[int, int | str]]:
    """Returns a receipt's values, keyed and ordered as in `maxwell.market.receipts.fields`."""
    basis = entry.bill.energy_basis
    if basis is None:
        provenance, error, whole = reading.provenance, reading.interval_uj, reading.metered_uj
    else:
        provenance, error, whole = basis.provenance, basis.interval_ppm, PPM
    interval = -(-(slot.energy_uj + entry.inference.total_uj) * error // whole) if whole else 0
    interval += 0 if entry.gpu is None else entry.gpu.bill.interval_uj
    values: dict[int, dict[int, int | str]] = {
        METERS.key: usage_section(slot, entry.earnings.results),
        CREDITS.key: credits_section(slot, statement),
        ENERGY.key: {
            1: slot.energy_uj
            + entry.inference.total_uj
            + entry.bill.gpu_uj
            - entry.bill.gpu_owed_uj,
            2: slot.uncollected_uj + entry.bill.host_uncollected_uj,
            3: interval,
            4: provenance,
        },
        PRICES.key: {1: slot.bid_ppm, 2: slot.price_ppm},
        ERASURE.key: erasure_section(slot),
        INFORMATION.key: {
            1: max(0, entry.earnings.bits_q32),
            2: max(0, -entry.earnings.bits_q32),
            3: entry.predictions.beliefs,
            4: entry.predictions.beliefs_refused,
            5: entry.predictions.information_credits,
        },
        OUTBOUND.key: {1: entry.bill.requests},
        INFERENCE.key: {
            1: entry.inference.count,
            2: entry.inference.macs,
            3: entry.inference.run_uj,
            4: entry.inference.proof_uj,
            5: entry.inference.claims_paid,
            6: entry.inference.claims_refused,
        },
    }
    if entry.inference.replies is not None:
        values[REPLIES.key] = {
            f.key: getattr(entry.inference.replies, f.name) for f in REPLIES.fields
        }
    if entry.gpu is not None:
        values[GPU.key] = gpu_section(entry.gpu.bill)
    return values


def gpu_section(bill: GpuBill) -> dict[int, int | str]:
    return {field.key: getattr(bill, field.name.removeprefix("gpu_")) for field in GPU.fields}


def usage_section(slot: Slot, results: int) -> dict[int, int | str]:
    return {
        1: slot.fuel,
        2: slot.cpu_ns,
        3: slot.bytes,
        4: slot.calls,
        5: slot.slices,
        6: slot.memory_byte_ns // NS_PER_S,
        7: slot.memory_bytes,
        8: slot.memory_bytes_max,
        9: results,
    }


def credits_section(slot: Slot | None, statement: ProcessStatement) -> dict[int, int | str]:
    """Returns a receipt's credits section. If `slot` is None, held and unpaid amounts are zero."""
    return {
        1: statement.leased,
        2: statement.rewards,
        3: statement.received,
        4: statement.admission,
        5: statement.burned,
        6: statement.premium,
        7: statement.rent,
        8: statement.tax,
        9: statement.sent,
        10: statement.returned,
        11: statement.balance,
        12: slot.escrow if slot is not None and statement.balance else 0,
        13: slot.bond if slot is not None and statement.balance else 0,
        14: 0 if slot is None else slot.rent_unpaid,
        15: statement.requests,
        16: statement.stakes_lost,
        17: 0 if slot is None else slot.tax_unpaid,
    }


def erasure_section(slot: Slot) -> dict[int, int | str]:
    return {0: slot.erased_bits, 1: 8 * slot.freed_bytes, 2: 8 * slot.discarded_bytes}


def fleet_hash(fleet: FleetConfig) -> bytes:
    """Returns a location-independent SHA-256 of a validated fleet configuration.

    The input is JSON with sorted keys, excluding `base_dir`, the host paths of mounts, and the
    fields of a process that have their default values.
    """
    plain = msgspec.to_builtins(fleet, enc_hook=str)
    del plain["base_dir"]
    defaults = msgspec.to_builtins(ProcessConfig(name="", account=""))
    for process in plain["processes"]:
        for directory in process["dirs"]:
            del directory["host"]
        del process["env_files"]
        data = process.pop("stdin_data")
        process["stdin"] = process["stdin"] if data is None else data
        for key in [key for key, value in process.items() if value == defaults[key]]:
            del process[key]
    return sha256(encode_sorted_json(plain)).digest()


def event_log_hash(directory: RunDirectory) -> bytes | None:
    """Returns the SHA-256 of the event log, or None if it is not a readable regular file."""
    if not directory.events.is_file():
        return None
    try:
        with directory.events.open("rb") as file:
            return file_digest(file, "sha256").digest()
    except OSError:
        return None
