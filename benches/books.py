"""Benchmarks ledger persistence and crash recovery.

Settling and committing 1,000 processes should take a fraction of the one-second settlement
interval, match raw SQLite, and not slow guests down. A daemon killed with 1,000 leases should
restart about as fast as a new one.

Uses the real ledger and store, advancing the meters between settlements. The baseline writes the
same pre-encoded rows with the same SQLite settings. Interference is measured on a private node with
two busy guests and 1,000 sleeping guests that pay rent.

`python benches/books.py [--smoke]`
"""

from __future__ import annotations

import os
import signal
import sqlite3
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, cast

import maxwell
from harness import emit, note, parse_options, percentile
from maxwell.client.sync import connect_sync
from maxwell.market.ledger import Ledger
from maxwell.market.rewards import RewardBook
from maxwell.node.storage.backups import RollbackFence
from maxwell.node.storage.database import Store
from maxwell.node.storage.state import BootRecord, PersistentState
from maxwell.records.api.state_dir import read_connection_info

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.engine.core.process_table import ProcessTable

LEASES: Final = 1_000
FUNDS: Final = 10**12
POWER: Final = "100 W"
SLEEPER: Final = ("samples:sleeper.wasm", "1000000")
FIELDS: Final = (
    *("pid", "purse", "escrow", "bond", "funded", "burned", "premium", "rent", "tax", "sent"),
    *("returned", "stake", "staked", "energy_uj", "uncollected_uj"),
)


def elapsed_ms(work: Callable[[], None]) -> float:
    """Returns the wall time of a call to `work`."""
    begin = time.perf_counter()
    work()
    return 1_000 * (time.perf_counter() - begin)


def measure_settlement(folder: Path, leases: int, turns: int) -> None:
    """Measures settlement and commit latency against raw SQLite."""
    note(f"settling {leases:,} leases {turns:,} times")
    store = Store(folder / "node.db")
    books = PersistentState(store, RollbackFence(folder, store))
    ledger = Ledger()
    ledger.track()
    ledger.mint(leases * FUNDS, line="opening")
    ledger.open_account("default")
    ledger.fund_account("default", leases * FUNDS)
    earnings = SimpleNamespace(results=0)
    bill = SimpleNamespace(gpu_owed_uj=0)
    entries = {
        pid: SimpleNamespace(number=pid, slot_index=pid, earnings=earnings, gpu=None, bill=bill)
        for pid in range(leases)
    }
    slots = {pid: SimpleNamespace(**dict.fromkeys(FIELDS, 0)) for pid in entries}
    books.commit_boot(BootRecord(boot=1), ledger)
    books.track(
        cast("ProcessTable", SimpleNamespace(known=entries, last_pid=leases, unreaped=())),
        RewardBook((), ledger),
    )
    for pid, slot in slots.items():
        ledger.lease(pid, "default", FUNDS)
        slot.pid, slot.funded, slot.purse = pid, FUNDS, FUNDS

    def spend() -> None:
        for slot in slots.values():
            slot.purse -= 3_000
            slot.burned += 2_000
            slot.energy_uj += 2_000
            slot.rent += 1_000

    def settle() -> None:
        for pid, slot in slots.items():
            ledger.settle(pid, slot)
        ledger.check(slots)
        books.commit_if_due(force=True)

    times: list[float] = []
    for _ in range(turns):
        spend()
        times.append(elapsed_ms(settle))
    settlement_ms = percentile(sorted(times), 50)
    rows = store.rows("leases")
    bare = sqlite3.connect(folder / "bare.db", isolation_level=None)
    for pragma in ("journal_mode = WAL", "synchronous = FULL", "cache_size = -8192"):
        bare.execute(f"PRAGMA {pragma}")
    bare.execute("CREATE TABLE leases (key PRIMARY KEY NOT NULL, value NOT NULL) WITHOUT ROWID")

    def write_bare() -> None:
        bare.execute("BEGIN IMMEDIATE")
        bare.executemany("INSERT OR REPLACE INTO leases VALUES (?, ?)", rows)
        bare.execute("COMMIT")

    table = store.table("copies", Any)
    kept = {key: books.leases.load()[key] for key, _ in rows}

    ours: list[float] = []
    theirs: list[float] = []
    for _ in range(turns):  # Interleave the two, because disk latency drifts.
        for key, row in kept.items():
            table[key] = row
        ours.append(elapsed_ms(store.commit))
        theirs.append(elapsed_ms(write_bare))
    ours_ms, bare_ms = (percentile(sorted(times), 50) for times in (ours, theirs))
    emit(
        "books_commit",
        ours_ms,
        "ms",
        what=f"commit {leases:,} leases",
        times_peer=1.25,
        peer="SQLite with pre-encoded rows",
        peer_value=bare_ms,
    )
    emit(
        "books_settlement",
        settlement_ms,
        "ms",
        what=f"settle, check and commit {leases:,} processes",
        peer="SQLite alone",
        peer_value=bare_ms,
    )
    bare.close()
    store.close()


def engine_s(pid: int) -> float:
    """Returns the CPU time of a process so far."""
    return time.clock_gettime((~pid << 3) | 2)


def measure_work(leases: int, seconds: float) -> None:
    """Measures the engine's CPU overhead with two busy guests and many sleeping ones."""
    note(f"running two busy guests for {seconds:g} s with {leases:,} sleeping guests")
    with maxwell.local_node(cells=2, power=POWER) as node:
        for _ in range(leases):
            node.submit(SLEEPER[0], args=[SLEEPER[1]], funds="10 mJ")
        for _ in range(2):
            node.submit("samples:spin.wasm", funds="100 J")
        card = read_connection_info(Path(node.info().state))
        assert card is not None
        time.sleep(min(seconds, 3))
        before, begin = engine_s(card.pid), time.monotonic()
        time.sleep(seconds)
        share = (engine_s(card.pid) - before) / (time.monotonic() - begin) / 2
    emit(
        "books_disturbance",
        100 * share,
        "%",
        what=f"engine CPU usage on two cores, {leases:,} processes",
    )


def measure_recovery(folder: Path, leases: int) -> None:
    """Compares startup time after SIGKILL with that of a new daemon."""
    note(f"killing a node with {leases:,} leases")

    def start(name: str) -> tuple[subprocess.Popen[bytes], float]:
        state, begin = folder / name, time.monotonic()
        process = subprocess.Popen(
            [
                sys.executable,
                "-m",
                "maxwell",
                "up",
                "--state",
                str(state),
                "--no-web-ui",
                "--quiet",
            ],
            env={**os.environ, "MAXWELL_NODE": str(state)},
        )
        while (card := read_connection_info(state)) is None or card.pid != process.pid:
            time.sleep(0.002)
        return process, 1_000 * (time.monotonic() - begin)

    process, fresh_ms = start("node")
    with connect_sync(folder / "node") as node:
        for _ in range(leases):
            node.submit(SLEEPER[0], args=[SLEEPER[1]], funds="10 mJ", restart="lost")
    process.send_signal(signal.SIGKILL)
    process.wait()
    process, again_ms = start("node")
    process.send_signal(signal.SIGKILL)
    process.wait()
    emit(
        "books_recovery",
        again_ms,
        "ms",
        what=f"crash recovery with {leases:,} leases",
        peer="starting an empty node",
        peer_value=fresh_ms,
    )


def main() -> None:
    smoke = parse_options(__doc__ or "").smoke
    leases = 20 if smoke else LEASES
    with tempfile.TemporaryDirectory(prefix="maxwell-books-") as text:
        measure_settlement(Path(text), leases, 3 if smoke else 60)
        measure_recovery(Path(text), leases)
    measure_work(leases, 0.3 if smoke else 10)


if __name__ == "__main__":
    main()
