"""Measures the memory that a command's process tree returns to the kernel.

Released memory is allocated memory minus the memory that is still held. Allocations come from
cumulative page fault counters, so they include memory that is freed again between two samples.
See "Erasure by commands" in docs/design/economy.md for the limits of the method.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.executor.kernel_files import counter, read_kernel_file
from maxwell.executor.memory_usage import PAGE_BYTES, MemorySample

if TYPE_CHECKING:
    import resource

    from maxwell.executor.cgroup_memory import MemoryController

SHORT_JOB_FAULTS_MAX: Final = 1_024
"""Below this many page faults, an unsampled command is measured without reading its cgroup."""


def _huge_page_bytes() -> int:
    with suppress(OSError, ValueError):
        return int(read_kernel_file("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size"))
    return 2 << 20


HUGE_PAGE_BYTES: Final = _huge_page_bytes()


class ErasureMeter:
    """Accumulates the erasure of one process tree.

    Attributes:
        freed_bytes: memory released so far. It never decreases.
        held_bytes: memory that the tree's exit releases.
    """

    def __init__(self) -> None:
        self.freed_bytes = 0
        self.held_bytes = 0
        self._reaped_faults = 0
        self._reaped_peak_bytes = 0
        self._is_sampled = False
        self._allocations = 0
        self._allocated_bytes = 0
        self._huge_pages = HugePageEstimate()

    def exclude_setup(self, faults: int) -> None:
        """Excludes the main process's page faults from before it executed the command."""
        self._reaped_faults -= faults

    def add_reaped(self, usage: resource.struct_rusage) -> None:
        """Adds the page faults of a reaped child, including its children."""
        self._reaped_faults += usage.ru_minflt
        self._reaped_peak_bytes = max(self._reaped_peak_bytes, usage.ru_maxrss * 1_024)

    def update(self, sample: MemorySample) -> None:
        """Records a sample of the running tree."""
        self._is_sampled = True
        self._count(sample)
        self.freed_bytes = max(self.freed_bytes, self._allocated_bytes - sample.held_bytes)
        self.held_bytes = self._allocated_bytes - self.freed_bytes

    def finish(self, memory: MemoryController | None) -> None:
        """Records the exit of the whole tree. Call this before its cgroup is removed."""
        if not self._is_sampled and self._reaped_faults < SHORT_JOB_FAULTS_MAX:
            self.held_bytes = max(0, self._reaped_faults) * PAGE_BYTES
            return
        sample = MemorySample() if memory is None else memory.sample()
        self._count(sample)
        # Files that remain on tmpfs were not erased.
        rest_bytes = max(0, self._allocated_bytes - self.freed_bytes - sample.shared_bytes)
        # Whatever exceeds the peak cannot have been held at exit, so it was freed earlier.
        self.held_bytes = min(rest_bytes, max(self.held_bytes, self._reaped_peak_bytes))
        self.freed_bytes += rest_bytes - self.held_bytes

    def _count(self, sample: MemorySample) -> None:
        allocations = sample.allocations + (0 if sample.includes_exited else self._reaped_faults)
        new = max(0, allocations - self._allocations)
        self._allocations += new
        huge = sample.huge_allocations
        if huge is None:
            huge = self._huge_pages.update(new, sample.huge_bytes)
        counted_bytes = self._allocations * PAGE_BYTES + huge * (HUGE_PAGE_BYTES - PAGE_BYTES)
        self._allocated_bytes = max(self._allocated_bytes, counted_bytes, sample.held_bytes)


class ResidentErasureMeter(ErasureMeter):
    """Counts the decreases in a VM's resident memory.

    A guest reuses freed pages without the host's knowledge, and its reports of free pages repeat
    pages, so only memory that the monitor returns to the host is counted.

    Attributes:
        is_counting: False while the VM starts, is suspended or is shut down.
    """

    def __init__(self) -> None:
        super().__init__()
        self.is_counting = False

    def update(self, sample: MemorySample) -> None:
        if self.is_counting:
            self.freed_bytes += max(0, self.held_bytes - sample.held_bytes)
            self.held_bytes = sample.held_bytes

    def finish(self, memory: MemoryController | None) -> None:
        """Keeps the last sample as the memory that the exit releases."""


class HugePageEstimate:
    """Estimates a tree's transparent huge page faults, which only cgroup v2 counts separately.

    The host's huge page faults are attributed by the tree's share of the host's huge pages over all
    samples. A tree that was never seen holding a huge page is attributed none.
    """

    def __init__(self) -> None:
        self._faults = 0
        self._host_faults: int | None = None
        self._own_pages = 0
        self._host_pages = 0

    def update(self, new_faults: int, huge_bytes: int) -> int:
        """Returns the cumulative estimate, given the tree's new page faults of any size."""
        if not new_faults:
            return self._faults
        pages, before = huge_bytes // HUGE_PAGE_BYTES, self._host_faults
        self._host_faults, host_pages = host_huge_pages()
        self._own_pages += pages
        if self._own_pages:
            self._host_pages += max(pages, host_pages)
            host_faults = pages if before is None else self._host_faults - before
            self._faults += min(new_faults, host_faults * self._own_pages // self._host_pages)
        self._faults = max(self._faults, pages)
        return self._faults


def host_huge_pages() -> tuple[int, int]:
    """Returns the host's cumulative huge page faults and its current number of huge pages."""
    try:
        text = read_kernel_file("/proc/vmstat")
    except OSError:
        return 0, 0
    return counter(text, b"\nthp_fault_alloc "), counter(text, b"\nnr_anon_transparent_hugepages ")
