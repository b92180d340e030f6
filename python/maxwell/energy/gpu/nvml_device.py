"""Reads cards through NVIDIA's binding. Any call can hang, so only the worker imports this."""

from __future__ import annotations

import importlib
import os
import time
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from maxwell.energy.gpu.inventory import LIBRARY, Card, Inventory, Unusable
from maxwell.energy.gpu.readings import Sample

_nvml: Final[Any] = importlib.import_module("pynvml")
_LOST: Final = (
    _nvml.NVML_ERROR_GPU_IS_LOST,
    _nvml.NVML_ERROR_RESET_REQUIRED,
    _nvml.NVML_ERROR_DRIVER_NOT_LOADED,
    _nvml.NVML_ERROR_UNINITIALIZED,
)
_POWER_INSTANT: Final = 186  # NVML_FI_DEV_POWER_INSTANT
_VALUE_MEMBERS: Final = dict(enumerate(("dVal", "uiVal", "ulVal", "ullVal", "sllVal", "siVal")))
_MAX_POWER_MW: Final = 100_000_000
_ACTIVE_US: Final = 2_000_000


def initialise() -> Inventory:
    """Loads the library. Every card is listed as hung until it has been described."""
    try:
        _nvml.nvmlInit()
        count = _nvml.nvmlDeviceGetCount()
    except _nvml.NVMLError as error:
        try:
            reason = str(error)
        except _nvml.NVMLError:
            reason = "unknown error"
        if error.value == _nvml.NVML_ERROR_FUNCTION_NOT_FOUND:
            reason = f"{LIBRARY} lacks nvmlInitWithFlags or nvmlDeviceGetCount_v2"
        return Inventory(absence="driver", message=f"the NVIDIA driver is not usable: {reason}")
    if not count:
        return Inventory(absence="no_cards", message="the NVIDIA driver reports no GPU")
    try:
        version = _nvml.nvmlSystemGetDriverVersion()
    except _nvml.NVMLError:
        version = ""
    cards = tuple(Card(index=index, unusable="hung") for index in range(count))
    return Inventory(cards=cards, driver_version=version)


class NvmlDevice:
    """One card. It needs a UUID and either energy or power; other functions are optional."""

    def __init__(self, index: int) -> None:
        self.card: Card = Card(index=index)
        self._handle: object = None
        self._lost = False

    def describe(self) -> Card:
        """Reads the card's identity, power limit and modes."""
        card = self.card
        try:
            if not card.uuid:
                self._handle = _nvml.nvmlDeviceGetHandleByIndex(card.index)
                self.card = replace(card, uuid=_nvml.nvmlDeviceGetUUID(self._handle))
        except _nvml.NVMLError:
            self.card = replace(card, unusable="lost")
            return self.card
        minor = self._get("MinorNumber")
        limit_mw = self._get("EnforcedPowerLimit") or self._get("PowerManagementLimit")
        self.card = replace(
            self.card,
            name=self._get("Name") or card.name,
            minor=card.minor if minor is None else minor,
            power_limit_mw=limit_mw or card.power_limit_mw,
            unusable=self._unusable(),
        )
        return self.card

    def sample(self) -> Sample:
        self._lost = False
        at_ns = time.monotonic_ns()
        counter_mj = self._get("TotalEnergyConsumption")
        instant_mw = self._instant_power_mw()
        # Always called, because it may be the only call that fails on a lost card.
        usage_mw = self._get("PowerUsage")
        if usage_mw is not None and usage_mw > _MAX_POWER_MW:
            usage_mw = None
        rates = self._get("UtilizationRates")
        pids = self._pids("Compute") | self._pids("Graphics") or self._active_pids()
        mps_clients = self._pids("MPSCompute")
        return Sample(
            uuid=self.card.uuid,
            at_ns=at_ns,
            counter_uj=None if counter_mj is None else counter_mj * 1000,
            power_mw=instant_mw or usage_mw,  # Average power is the last resort.
            power_source="instant_power" if instant_mw else "power_usage",
            power_limit_mw=self.card.power_limit_mw,
            utilisation_percent=0 if rates is None else rates.gpu,
            pids=tuple(sorted(pids | mps_clients)),
            mps=bool(mps_clients) or any(map(_is_mps_server, pids)),
            lost=self._lost,
        )

    def _unusable(self) -> Unusable | None:
        sample = self.sample()
        if sample.lost:
            return "lost"
        if (modes := self._get("MigMode")) and modes[0]:
            return "mig"  # Multi-Instance GPU: the card is split into partitions.
        if sample.mps:
            return "mps"  # Multi-Process Service: one server runs the work of many clients.
        return "unsupported" if sample.counter_uj is None and sample.power_mw is None else None

    def _instant_power_mw(self) -> int | None:
        fields = self._get("FieldValues", [_POWER_INSTANT])
        if fields is None or fields[0].nvmlReturn or fields[0].valueType not in _VALUE_MEMBERS:
            return None
        value = getattr(fields[0].value, _VALUE_MEMBERS[fields[0].valueType])
        return int(value) if 0 <= value <= _MAX_POWER_MW else None

    def _pids(self, kind: str) -> set[int]:
        for version in ("v3", "v2"):
            if (processes := self._get(f"{kind}RunningProcesses_{version}")) is not None:
                return {process.pid for process in processes}
        return set()

    def _active_pids(self) -> set[int]:
        """Returns the live processes that used the card lately, for libraries that list none."""
        since_us = time.time_ns() // 1000 - _ACTIVE_US
        samples: list[Any] = self._get("ProcessUtilization", since_us) or []
        return {sample.pid for sample in samples if os.path.exists(f"/proc/{sample.pid}")}

    def _get(self, name: str, *arguments: object) -> Any:  # noqa: ANN401
        """Calls nvmlDeviceGet<name>. Returns None if the function is missing or fails."""
        function = getattr(_nvml, f"nvmlDeviceGet{name}", None)
        try:
            return None if function is None else function(self._handle, *arguments)
        except _nvml.NVMLError as error:
            self._lost |= error.value in _LOST
        except UnicodeDecodeError:
            pass
        return None


def _is_mps_server(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/comm").read_bytes().startswith(b"nvidia-cuda-mps")
    except OSError:
        return False
