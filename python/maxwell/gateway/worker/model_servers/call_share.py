"""Divides a server's CPU time and GPU energy among concurrent calls, across a user's gateways.

The calls to one server share a small file. It holds the last CPU reading and a running total of
the time that each call in flight owes. Every reading adds the server's new CPU time, divided by the
number of calls, to that total, so a call's share is the growth of the total while it was in flight.
The division rounds down, and the remainder is not billed.

GPU energy has a second running total. Gateways poll the cards at different moments, so only one of
them adds to it at a time. Another takes over when that one stops.

Each call locks one byte of the file. The kernel releases the lock if a gateway crashes, so the
locks always give the number of calls. The last call removes the file.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os
import struct
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from maxwell.gateway.shared.server_processes import ServerProcesses
    from maxwell.gateway.worker.model_servers.server_gpus import ServerGpus

DIRECTORY: Final = Path("/dev/shm")  # noqa: S108 - `_open` checks the file's owner
"""Independent of the environment, which differs between runs, and hidden from sandboxes."""
CALLS_MAX: Final = 1_024
"""Maximum concurrent calls to one server. A reading takes one system call for each."""
_READING_AGE_NS_MAX: Final = 25_000_000
"""Polls reuse a newer reading, so that their cost does not grow with the number of calls."""
_GPU_TAKEOVER_NS: Final = 200_000_000
_LOCK_TIMEOUT_S: Final = 5.0
"""The lock is held for about a millisecond, unless its holder has been suspended."""
_LOCK_RETRY_S: Final = 0.001
_STATE: Final = struct.Struct("8q")
_FLOCK: Final = struct.Struct("hhqqi4x")


class _State(NamedTuple):
    read_at_ns: int = 0
    server_ns: int = 0  # The server's CPU time at the last reading.
    per_call_ns: int = 0  # The running total.
    slots: int = 0
    """An upper bound on the offsets of the locked bytes."""
    gpu_reader_id: int = 0  # The gateway that adds to the GPU total at present.
    gpu_read_at_ns: int = 0
    gpu_server_uj: int = 0
    gpu_per_call_uj: int = 0


class CallShare:
    """One call's share of a server's CPU time and GPU energy, from construction until `close`.

    Raises:
        OSError: the shared file is unusable, or `CALLS_MAX` calls are in flight.
    """

    def __init__(self, server: ServerProcesses, gpus: ServerGpus | None = None) -> None:
        self._gpus = gpus
        self._server = server
        self._path = share_path(server)
        self._descriptor = _open(self._path)
        self._slot: int | None = None
        try:
            state = self._advance(self._load())
            self._slot = self._claim_slot()
            self._store(state._replace(slots=max(state.slots, self._slot + 1)))
            fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        except OSError:
            os.close(self._descriptor)
            raise
        self._start = self._latest = state

    @property
    def gpu_uj(self) -> int:
        """The call's share of the GPU energy, as of the last `poll` or `close`."""
        return self._latest.gpu_per_call_uj - self._start.gpu_per_call_uj

    @property
    def includes_gpu(self) -> bool:
        """Whether any of the server's cards has been metered during the call."""
        return self._gpus is not None and self._gpus.has_metered_since(self._start.read_at_ns)

    def gpu_labels(self) -> list[str]:
        """Returns the notes about the cards that the call's bill adds to its energy source."""
        return [] if self._gpus is None else self._gpus.labels_since(self._start.read_at_ns)

    def poll(self) -> int:
        """Returns the call's share of the CPU time so far, in nanoseconds.

        Raises:
            OSError: the shared file is unusable, or a card cannot be read.
        """
        _lock(self._descriptor)
        try:
            state = self._load()
            is_reader = self._gpus is not None and self._gpus.reader_id == state.gpu_reader_id
            read_at_ns = state.gpu_read_at_ns if is_reader else state.read_at_ns
            if abs(time.monotonic_ns() - read_at_ns) > _READING_AGE_NS_MAX:
                state = self._advance(state)
                self._store(state)
        finally:
            fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        self._latest = state
        if self._gpus is not None:
            self._gpus.check()
        return state.per_call_ns - self._start.per_call_ns

    def close(self) -> int:
        """Ends the call and returns its share; the last polled one if the file is unusable."""
        with suppress(OSError):
            _lock(self._descriptor)
            state = self._advance(self._load())
            self._latest = state
            self._store(state)
            if self._count_calls(state) == 1:
                self._path.unlink()
        # This releases the call's byte and the file lock together.
        os.close(self._descriptor)
        return self._latest.per_call_ns - self._start.per_call_ns

    def _advance(self, state: _State) -> _State:
        """Divides the server's usage since the last reading among the calls in flight."""
        server_ns = self._server.cpu_ns()
        if server_ns < state.server_ns:
            # A scan can miss an exiting child. Accepting that reading would bill the child's whole
            # lifetime when its time reappears in its parent.
            server_ns = max(server_ns, self._server.cpu_ns())
        calls = self._count_calls(state)
        share_ns = max(0, server_ns - state.server_ns) // calls if calls else 0
        return self._advance_gpus(state, calls)._replace(
            read_at_ns=time.monotonic_ns(),
            server_ns=server_ns,
            per_call_ns=state.per_call_ns + share_ns,
        )

    def _advance_gpus(self, state: _State, calls: int) -> _State:
        """Adds to the GPU total if this gateway is its reader, or can take over as that."""
        if self._gpus is None:
            return state
        server_uj, now_ns = self._gpus.total_uj(), time.monotonic_ns()
        is_alone = calls == (0 if self._slot is None else 1)
        if state.gpu_reader_id == self._gpus.reader_id:
            used_uj = server_uj - state.gpu_server_uj
        elif is_alone or abs(now_ns - state.gpu_read_at_ns) > _GPU_TAKEOVER_NS:
            # Readings from before this call may include energy that no call should pay for.
            started_ns = now_ns if self._slot is None else self._start.read_at_ns
            used_uj = self._gpus.used_since_uj(max(state.gpu_read_at_ns, started_ns))
        else:
            return state
        return state._replace(
            gpu_reader_id=self._gpus.reader_id,
            gpu_read_at_ns=now_ns,
            gpu_server_uj=server_uj,
            gpu_per_call_uj=state.gpu_per_call_uj + (used_uj // calls if calls else 0),
        )

    def _count_calls(self, state: _State) -> int:
        return sum(slot == self._slot or self._is_taken(slot) for slot in range(state.slots))

    def _claim_slot(self) -> int:
        for slot in range(CALLS_MAX):
            if not self._is_taken(slot):
                self._byte_lock(fcntl.F_OFD_SETLK, slot)
                return slot
        raise OSError(errno.EBUSY, f"more than {CALLS_MAX:,} calls are in flight")

    def _is_taken(self, slot: int) -> bool:
        return self._byte_lock(fcntl.F_OFD_GETLK, slot) != fcntl.F_UNLCK

    def _byte_lock(self, command: int, slot: int) -> int:
        request = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, slot, 1, 0)
        return _FLOCK.unpack(fcntl.fcntl(self._descriptor, command, request))[0]

    def _load(self) -> _State:
        data = os.pread(self._descriptor, _STATE.size, 0)
        # A new file is empty, and an earlier release writes only the CPU fields.
        return _State(*_STATE.unpack(data.ljust(_STATE.size, b"\0")))

    def _store(self, state: _State) -> None:
        os.pwrite(self._descriptor, _STATE.pack(*state), 0)


def share_path(server: ServerProcesses) -> Path:
    """Returns the file that this user's calls to a server share. A restart changes it."""
    digest = hashlib.sha256(repr([tuple(root) for root in server.roots]).encode()).hexdigest()
    return DIRECTORY / f"maxwell-{os.geteuid()}-model-server-{digest[:16]}"


def _open(path: Path) -> int:
    """Opens and locks the shared file."""
    deadline = time.monotonic() + _LOCK_TIMEOUT_S
    while time.monotonic() < deadline:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        try:
            if os.fstat(descriptor).st_uid != os.geteuid():
                raise PermissionError(errno.EPERM, f"{path} belongs to another user")
            _lock(descriptor)
            # The previous last call may have removed the file in the meantime.
            if os.fstat(descriptor).st_nlink:
                return descriptor
        except OSError:
            os.close(descriptor)
            raise
        os.close(descriptor)
    raise TimeoutError(errno.ETIMEDOUT, "timed out opening the accounting file")


def _lock(descriptor: int) -> None:
    deadline = time.monotonic() + _LOCK_TIMEOUT_S
    while True:
        with suppress(BlockingIOError):
            return fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if time.monotonic() >= deadline:
            raise TimeoutError(errno.ETIMEDOUT, "timed out locking the accounting file")
        time.sleep(_LOCK_RETRY_S)
