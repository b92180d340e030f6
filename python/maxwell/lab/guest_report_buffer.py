"""A WebAssembly ring buffer through which baseline guests report results.

A Python host function costs 12 to 17 µs per call (1.5 % of the cost of finding a prime), compared
with under 1 µs in Maxwell. That overhead would be unfair to the baselines. Instead, `report` is
implemented in WebAssembly and copies each line into a 4,096-slot ring, the size of Maxwell's queue.
A thread drains it ten times per second, as a Maxwell worker process does each epoch.

`_RING` needs the guest's memory, which exists only once the guest is instantiated with all its
imports. The guest therefore imports `_TRAMPOLINE`, which calls through a table. `ReportRing.bind`
later instantiates `_RING` and puts its `report` in that table.
"""

from __future__ import annotations

import ctypes
import os
import signal
import struct
import threading
import time
from typing import TYPE_CHECKING, Final

from maxwell.util.fdio import write_all

if TYPE_CHECKING:
    import wasmtime

SLOTS: Final = 4_096
SLOT_BYTES: Final = 64
LINE_BYTES_MAX: Final = SLOT_BYTES - 4
"""Maximum result length. The experiment's results have 13 digits."""
HEADER_BYTES: Final = 65_536
"""Size of the header page, which holds the write counter followed by the read counter."""
DRAIN_S: Final = 0.1
"""Interval between ring drains, equal to one epoch."""
FLUSH: Final = signal.SIGUSR1
"""Signal that makes a guest process flush its ring and stop itself."""

_TRAMPOLINE: Final = """(module
  (type $report (func (param i32 i32) (result i32)))
  (table (export "table") 1 1 funcref)
  (func (export "report") (type $report)
    (call_indirect (type $report) (local.get 0) (local.get 1) (i32.const 0))))"""

# A slot holds a 4-byte length and a line. `report` returns a negated WASI error number for a line
# that is too long (-35), a line outside the guest's memory (-21) or a full ring (-6).
_RING: Final = f"""(module
  (import "guest" "memory" (memory $guest 0))
  (memory $ring (export "ring") 5 5)
  (func (export "report") (param $start i32) (param $bytes i32) (result i32)
    (local $head i32) (local $slot i32)
    (if (i32.gt_u (local.get $bytes) (i32.const {LINE_BYTES_MAX}))
      (then (return (i32.const -35))))
    (if (i64.gt_u
          (i64.add (i64.extend_i32_u (local.get $start)) (i64.extend_i32_u (local.get $bytes)))
          (i64.shl (i64.extend_i32_u (memory.size $guest)) (i64.const 16)))
      (then (return (i32.const -21))))
    (local.set $head (i32.load $ring (i32.const 0)))
    (if (i32.ge_u
          (i32.sub (local.get $head) (i32.load $ring (i32.const 4)))
          (i32.const {SLOTS}))
      (then (return (i32.const -6))))
    (local.set $slot (i32.add (i32.const {HEADER_BYTES})
      (i32.mul (i32.and (local.get $head) (i32.const {SLOTS - 1})) (i32.const {SLOT_BYTES}))))
    (i32.store $ring (local.get $slot) (local.get $bytes))
    (memory.copy $ring $guest
      (i32.add (local.get $slot) (i32.const 4)) (local.get $start) (local.get $bytes))
    (i32.store $ring (i32.const 0) (i32.add (local.get $head) (i32.const 1)))
    (i32.const 0)))"""


class ReportRing:
    """Implements the `report` import for one guest, in that guest's store."""

    def __init__(self, engine: wasmtime.Engine, store: wasmtime.Store) -> None:
        import wasmtime

        self._engine = engine
        self._store = store
        trampoline = wasmtime.Instance(store, wasmtime.Module(engine, _TRAMPOLINE), [])
        exports = trampoline.exports(store)
        report, table = exports["report"], exports["table"]
        assert isinstance(report, wasmtime.Func)
        assert isinstance(table, wasmtime.Table)
        self.function: Final = report
        """The function to link as the guest's `report` import."""
        self._table = table
        self._memory: wasmtime.Memory | None = None
        self._base = 0
        self._taken = 0  # The read counter. Like the write counter, it wraps at 2^32.

    def bind(self, memory: wasmtime.Memory) -> None:
        """Connects the ring to the guest's memory after instantiation."""
        import wasmtime

        ring = wasmtime.Instance(self._store, wasmtime.Module(self._engine, _RING), [memory])
        exports = ring.exports(self._store)
        ring_memory = exports["ring"]
        assert isinstance(ring_memory, wasmtime.Memory)
        self._memory = ring_memory
        # The memory has a fixed size, so its address is stable.
        self._base = ctypes.addressof(ring_memory.data_ptr(self._store).contents)
        self._table.set(self._store, 0, exports["report"])

    def drain(self) -> bytes:
        """Removes and returns the pending results as newline-terminated lines."""
        (write_count,) = struct.unpack("<I", ctypes.string_at(self._base, 4))
        lines: list[bytes] = []
        while self._taken != write_count:
            slot = self._base + HEADER_BYTES + self._taken % SLOTS * SLOT_BYTES
            (size,) = struct.unpack("<I", ctypes.string_at(slot, 4))
            line = ctypes.string_at(slot + 4, min(size, LINE_BYTES_MAX))
            lines.append(line.replace(b"\n", b" ") + b"\n")
            self._taken = (self._taken + 1) & 0xFFFF_FFFF
        # Release the slots only after copying their contents.
        ctypes.memmove(self._base + 4, struct.pack("<I", self._taken), 4)
        return b"".join(lines)


def start_drain_thread(ring: ReportRing | None, descriptor: int) -> None:
    """Starts a thread that drains the ring to a pipe every 100 ms and handles `FLUSH`.

    A thread is required because the call into the guest never returns. The guest runs without the
    GIL, so it does not block the thread.

    Args:
        ring: the guest's ring, or None if it does not import `report`.
        descriptor: a blocking pipe. The ring fills up if the reader falls behind.
    """

    def work() -> None:
        if ring is None:
            signal.sigwait({FLUSH})
            os.kill(os.getpid(), signal.SIGSTOP)
        while ring is not None:
            # Avoid sigtimedwait: it can report a spurious signal if the process is stopped during
            # the call and continued after the timeout.
            time.sleep(DRAIN_S)
            flush_requested = FLUSH in signal.sigpending()
            write_all(descriptor, ring.drain())
            if flush_requested:
                signal.sigwait({FLUSH})
                os.kill(os.getpid(), signal.SIGSTOP)

    threading.Thread(target=work, daemon=True).start()
