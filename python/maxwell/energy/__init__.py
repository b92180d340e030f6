"""Estimates energy per time slice, meters each node and attributes its energy to processes.

Every value carries its provenance (`wall`, `silicon`, `host`, `modelled` or `simulated`) and an
uncertainty interval. Neither root nor a sensor is required: energy is measured if RAPL counters are
readable, and modelled otherwise.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.util.lazy import lazy_names

if TYPE_CHECKING:
    from maxwell.energy.attribution import (
        NO_ENERGY,
        EnergySplit,
        attribute,
        unattributed_warning,
    )
    from maxwell.energy.cpu_time import CpuMeter, CpuTimes, ProcessCpuClock
    from maxwell.energy.host_paths import HostPaths
    from maxwell.energy.model import EnergyBasis, EnergyModel, Provenance
    from maxwell.energy.node_meter import NodeMeter, NodeReading

_LAZY_EXPORTS: Final = {
    "maxwell.energy.attribution": (
        "NO_ENERGY",
        "EnergySplit",
        "attribute",
        "unattributed_warning",
    ),
    "maxwell.energy.cpu_time": (
        "CpuMeter",
        "CpuTimes",
        "ProcessCpuClock",
    ),
    "maxwell.energy.host_paths": ("HostPaths",),
    "maxwell.energy.node_meter": (
        "NodeMeter",
        "NodeReading",
    ),
    "maxwell.energy.model": (
        "EnergyBasis",
        "EnergyModel",
        "Provenance",
    ),
}
__getattr__, __dir__ = lazy_names(__name__, _LAZY_EXPORTS)

__all__ = [
    "NO_ENERGY",
    "CpuMeter",
    "CpuTimes",
    "EnergyBasis",
    "EnergyModel",
    "EnergySplit",
    "HostPaths",
    "NodeMeter",
    "NodeReading",
    "ProcessCpuClock",
    "Provenance",
    "attribute",
    "unattributed_warning",
]
