"""Detects the CPU accounting backends available on this machine."""

from __future__ import annotations

from typing import Final

from maxwell.executor.cgroups import METERS, create_cgroup


def _is_available(meter: str) -> bool:
    if meter == METERS[-1]:
        return True
    group = create_cgroup(16, meter)
    if group is None:
        return False
    group.remove()
    return True


AVAILABLE_METERS: Final = tuple(filter(_is_available, METERS))
"""Usable values of `MAXWELL_METER`. The process tree backend is always available."""


def _has_memory_controller(meter: str) -> bool:
    group = create_cgroup(16, meter)
    if group is None:
        return False
    group.remove()
    return group.memory is not None


MEMORY_METERS: Final = tuple(filter(_has_memory_controller, METERS))
"""The backends on which the kernel enforces memory limits."""
