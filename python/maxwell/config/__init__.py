"""Parses and validates fleet files. Exported names are imported lazily."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.util.lazy import lazy_names

if TYPE_CHECKING:
    from maxwell.config.heat import sensor_path
    from maxwell.config.node import parse_node, process_name
    from maxwell.config.parse import load_fleet, parse_fleet
    from maxwell.config.schema import (
        AccountConfig,
        AssignedJob,
        DirConfig,
        FleetConfig,
        HeatConfig,
        JobRequest,
        ModelConfig,
        NodeConfig,
        ProcessConfig,
        RequestConfig,
        RewardConfig,
        SponsorConfig,
    )
    from maxwell.config.single_process import single_module
    from maxwell.config.validation import check_fleet, fleet_warnings

_EXPORTS: Final = {
    "maxwell.config.validation": (
        "check_fleet",
        "fleet_warnings",
    ),
    "maxwell.config.heat": ("sensor_path",),
    "maxwell.config.node": (
        "parse_node",
        "process_name",
    ),
    "maxwell.config.parse": (
        "load_fleet",
        "parse_fleet",
    ),
    "maxwell.config.schema": (
        "AccountConfig",
        "AssignedJob",
        "DirConfig",
        "FleetConfig",
        "HeatConfig",
        "JobRequest",
        "ModelConfig",
        "NodeConfig",
        "ProcessConfig",
        "RequestConfig",
        "RewardConfig",
        "SponsorConfig",
    ),
    "maxwell.config.single_process": ("single_module",),
}
__getattr__, __dir__ = lazy_names(__name__, _EXPORTS)

__all__ = [
    "AccountConfig",
    "AssignedJob",
    "DirConfig",
    "FleetConfig",
    "HeatConfig",
    "JobRequest",
    "ModelConfig",
    "NodeConfig",
    "ProcessConfig",
    "RequestConfig",
    "RewardConfig",
    "SponsorConfig",
    "check_fleet",
    "fleet_warnings",
    "load_fleet",
    "parse_fleet",
    "parse_node",
    "process_name",
    "sensor_path",
    "single_module",
]
