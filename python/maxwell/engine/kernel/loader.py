"""Loads the BPF scheduler and assigns its job slots to cgroups.

The program searches for a task's slot from the root cgroup down, so nesting cannot hide a task.
A *slot* is the index of a job or a cell in the BPF maps, and a *bidder* is that of an account.
`bpf/maps.h` declares the maps that are named here.

A command passes through `register`, `release` when it is killed, and `free` once its cell has
dropped it. The cells bid too, for their Wasm guests, and have the first slots.
"""

from __future__ import annotations

import struct
from collections import Counter, deque
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from maxwell._native import BPF_JOB_SLOTS, SchedulerMaps
from maxwell.engine.cells.topology import SYSFS_CPUS, ordered_cores
from maxwell.engine.kernel.libbpf import BpfError, BpfObject, possible_cpu_count

if TYPE_CHECKING:
    from collections.abc import Sequence

OBJECT_PATH: Final = Path(__file__).with_name("bpf") / "scheduler.bpf.o"
SLICE_NS: Final = 3_000_000
"""CPU time per auction win. A slice ends at the first scheduler tick after this."""
_FIRST_WORKER_SLOT: Final = 1
_WORKER_ACCOUNT: Final = 2**64 - 1
"""The account under which cells bid. Each CPU has its own draws, so they can share one."""
_REUSE_DELAY: Final = 64
ANY_NODE: Final = -1


class _IndexPool:
    """Allocates low indexes, which keeps the scheduler's periodic sweep short.

    A freed index waits behind `_REUSE_DELAY` others, because a CPU may still refer to it.
    """

    def __init__(self, start: int) -> None:
        self._next = start
        self._freed: deque[int] = deque()

    def take(self) -> int:
        if self._next < BPF_JOB_SLOTS and len(self._freed) <= _REUSE_DELAY:
            self._next += 1
            return self._next - 1
        if not self._freed:
            raise BpfError(f"all {BPF_JOB_SLOTS:,} job slots of the kernel scheduler are in use")
        return self._freed.popleft()

    def free(self, index: int) -> None:
        self._freed.append(index)


class BpfScheduler:
    """The attached BPF scheduler. Linux detaches it when this process exits.

    Attributes:
        maps: the memory that is shared with the BPF program.
        descriptors: the map descriptors, which cells must inherit under the same numbers.
        cell_config: the value of `kernel` in each cell's configuration.
    """

    def __init__(
        self, program: BpfObject, cpus: Sequence[int], cpu_count: int, trace_capacity: int
    ) -> None:
        self._program = program
        self._cpus = cpus
        self._cpu_count = cpu_count
        descriptor = program.descriptor
        self.descriptors = (
            *(descriptor(".bss"), descriptor("jobs")),
            *(descriptor("cores"), descriptor("trace")),
        )
        core_bytes = program.value_bytes("cores")
        self.maps = SchedulerMaps(self.descriptors, cpu_count, core_bytes, trace_capacity)
        self.cell_config: dict[str, object] = {
            "maps": {
                "descriptors": list(self.descriptors),
                "cpu_count": cpu_count,
                "core_bytes": core_bytes,
                "trace_capacity": trace_capacity,
            },
            "first_worker_slot": _FIRST_WORKER_SLOT,
        }
        first_job_slot = _FIRST_WORKER_SLOT + len(cpus)
        for slot in range(_FIRST_WORKER_SLOT, first_job_slot):
            self._limit_cores(slot, 1)
            self.maps.register(slot, slot, _WORKER_ACCOUNT)
        self._slots = _IndexPool(first_job_slot)
        self._bidders = _IndexPool(first_job_slot)
        self._account_bidders: dict[int, int] = {}
        self._account_jobs: Counter[int] = Counter()
        self._slot_accounts: dict[int, int] = {}
        self._slot_cgroups: dict[int, bytes] = {}

    @classmethod
    def load(
        cls,
        *,
        cpus: Sequence[int],
        seed: bytes,
        temperature_log2: int,
        slice_ns: int = SLICE_NS,
        trace_capacity: int = 0,
    ) -> Self:
        """Replaces Linux's scheduler on all CPUs.

        Args:
            cpus: the CPU of each cell. Jobs run only on these.
            seed: the 16-byte seed of the auction's draws.
            temperature_log2: the exponent `m` of the temperature `2**-m`.
            trace_capacity: the number of decisions to record, for tests and benchmarks.

        Raises:
            BpfError: libbpf or Linux rejected the scheduler.
        """
        cpu_count = possible_cpu_count()
        program = BpfObject(OBJECT_PATH)
        try:
            for name in ("cores", "places", "domains", "cell_cpus"):
                program.resize(name, cpu_count)
            program.resize("timers", cpu_count + 1)
            program.resize("trace", max(trace_capacity, 1))
            program.load()
            scheduler = cls(program, cpus, cpu_count, trace_capacity)
            scheduler.maps.configure(seed, temperature_log2, slice_ns)
            scheduler.attach()
        except BaseException:
            program.close()
            raise
        return scheduler

    def attach(self) -> None:
        """Attaches the scheduler to the CPUs that are online now. Jobs survive an ejection.

        Raises:
            BpfError: Linux rejected the scheduler, for example because another one is attached.
        """
        self._program.detach()
        # `cell_cpus` lists the usable CPUs by shared cache, and `domains` has each cache's range.
        places = read_places(self._cpu_count)
        usable = sorted((places[cpu].domain, cpu) for cpu in self._cpus if places[cpu].is_online)
        if not usable:
            raise BpfError("none of the cells' CPUs is online")
        for cpu, (domain, node, _) in enumerate(places):
            self._set("places", cpu, struct.pack("=IiI", domain, node, (domain, cpu) in usable))
        for position, (_, cpu) in enumerate(usable):
            self._set("cell_cpus", position, struct.pack("=I", cpu))
        sizes, first = Counter(domain for domain, _ in usable), 0
        for domain in range(max(place.domain for place in places) + 1):
            self._set("domains", domain, struct.pack("=II", first, sizes[domain]))
            first += sizes[domain]
        self._program.attach("maxwell")

    def _set(self, array: str, index: int, value: bytes) -> None:
        self._program.update(array, struct.pack("=I", index), value)

    def _limit_cores(self, slot: int, cores: int) -> None:
        self._set("demands", slot, struct.pack("=q", cores))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def exit_reason(self) -> str | None:
        """Linux's reason for detaching the scheduler; None while it is attached."""
        return self.maps.exit_reason

    @property
    def exit_dump(self) -> str:
        """Linux's description of the run queues if it detached the scheduler for an error."""
        if not self._program.handle:
            return ""
        text = self._program.lookup("dump", struct.pack("=I", 0))
        return text.partition(b"\0")[0].decode(errors="replace")

    def register(self, cgroup: Path, account: int, cores: int) -> int:
        """Makes a cgroup and its descendants a job on at most `cores` CPUs, and returns its slot.

        Jobs of one account share a bidder. The tasks are system tasks until the job has a bid.

        Raises:
            BpfError: all slots are in use.
            OSError: the cgroup does not exist.
        """
        # The inode number of a cgroup v2 directory is the cgroup's ID.
        key = struct.pack("=Q", cgroup.stat().st_ino)
        slot = self._slots.take()
        if account not in self._account_bidders:
            self._account_bidders[account] = self._bidders.take()
        self._account_jobs[account] += 1
        self._slot_accounts[slot] = account
        try:
            self._limit_cores(slot, cores)
            self._program.update("cgroup_slots", key, struct.pack("=I", slot))
        except BpfError:
            self.free(slot)
            raise
        self._slot_cgroups[slot] = key
        self.maps.register(slot, self._account_bidders[account], account)
        return slot

    def release(self, slot: int) -> None:
        """Turns a job's tasks into system tasks, so that they can exit. Idempotent."""
        if (key := self._slot_cgroups.pop(slot, None)) is not None:
            if self._program.handle:
                self._program.delete("cgroup_slots", key)
            self.maps.release(slot)

    def free(self, slot: int) -> None:
        """Releases a job and makes its slot reusable. Its cell must no longer use the slot."""
        self.release(slot)
        if (account := self._slot_accounts.pop(slot, None)) is None:
            return
        self._slots.free(slot)
        self._account_jobs[account] -= 1
        if not self._account_jobs[account]:
            del self._account_jobs[account]
            self._bidders.free(self._account_bidders.pop(account))

    def close(self) -> None:
        """Restores Linux's default scheduler. Idempotent."""
        self._program.close()


class Place(NamedTuple):
    """A CPU's cache domain and NUMA node. Domains are numbered in the order of their first CPUs."""

    domain: int
    node: int
    is_online: bool


def read_places(cpu_count: int, root: Path = SYSFS_CPUS) -> list[Place]:
    """Describes each possible CPU. Those with unknown caches form one domain per NUMA node."""
    domains: dict[tuple[int, int], int] = {}
    places = [Place(0, ANY_NODE, is_online=False)] * cpu_count
    online = (cpu for cpu in range(cpu_count) if _is_online(root / f"cpu{cpu}"))
    for cpu, _, cache in sorted(ordered_cores(online, root)):
        links = root.glob(f"cpu{cpu}/node[0-9]*")
        node = next((int(link.name.removeprefix("node")) for link in links), ANY_NODE)
        places[cpu] = Place(domains.setdefault((node, cache), len(domains)), node, is_online=True)
    return places


def _is_online(cpu: Path) -> bool:
    try:
        return (cpu / "online").read_text().strip() == "1"
    except OSError:
        return cpu.exists()  # A CPU that cannot be taken offline has no such file.
