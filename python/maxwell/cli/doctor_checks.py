"""Host diagnostics for `maxwell doctor`."""

from __future__ import annotations

import math
import os
import platform
import resource
import shutil
import time
from collections import Counter
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from maxwell.energy import EnergyModel, HostPaths
from maxwell.units import format_bytes
from maxwell.util.address_space import limit_bytes, limit_hint, with_limit_hint
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.energy.calibrate import Calibration

Status = Literal["ok", "note", "warning", "failed", "skipped", "incomplete"]
"""The last two occur only with `--hardware`."""

OPEN_FILES_MIN: Final = 1_024
"""File descriptors needed for the pipes and files of 256 processes."""

SHARED_MEMORY_BYTES_MIN: Final = 16 << 20
"""Minimum free shared memory: a 512-byte slot per process, plus headroom."""

CACHE_BYTES_MIN: Final = 512 << 20
"""Minimum free space for the cache. A large module compiles to about 200 MiB."""

GUEST_ADDRESS_SPACE_BYTES: Final = 17 << 28
"""Address space that a cell needs per Wasm module; see `crates/kernel/src/address_space.rs`."""

CLOCK_READS: Final = 10_000
CLOCK_NS_MAX: Final = 1_000
"""Clock read latency above which a read costs more than a scheduling decision."""


class Check(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one diagnostic check."""

    name: str
    status: Status
    detail: str
    hint: str | None = None


def encode_report(checks: list[Check]) -> bytes:
    """Returns the output of `maxwell doctor --json`."""
    data = msgspec.json.encode({"schema": "maxwell.doctor/1", "checks": checks})
    return msgspec.json.format(data, indent=2) + b"\n"


def run_checks(host: HostPaths | None = None) -> Iterator[Check]:
    from maxwell.cli.doctor_run_checks import check_cell, check_command
    from maxwell.cli.doctor_vm_checks import check_images, check_monitor

    paths = HostPaths() if host is None else host
    yield check_engine()
    yield check_command()
    yield check_cell()
    yield check_cores()
    yield check_rapl(paths)
    yield check_hwmon(paths)
    yield check_temperature(paths)
    yield check_gpu()
    yield check_model()
    yield check_kvm(Path("/dev/kvm"))
    yield check_clock(paths)
    yield check_open_files()
    yield check_address_space()
    yield check_shared_memory(Path("/dev/shm"))  # noqa: S108
    yield check_cgroup(paths)
    yield check_kernel_scheduler(paths)
    yield check_confine()
    yield check_monitor()
    yield check_images()
    yield check_samples()
    yield check_cache()


def check_engine() -> Check:
    python = f"Python {platform.python_version()}"
    try:
        native = import_module("maxwell._native")
    except ImportError as error:
        return Check(
            name="engine",
            status="failed",
            detail=f"maxwell {__version__}, {python}, no native module: {error}",
            hint=with_limit_hint("reinstall Maxwell, or run `make build` in a checkout"),
        )
    engine = getattr(native, "ENGINE_VERSION", None)
    parts = [f"maxwell {__version__}", python, *([str(engine)] if engine else [])]
    return Check(name="engine", status="ok", detail=", ".join(parts))


def check_cores() -> Check:
    """Reports how many CPU cores are available for worker processes, which use one each."""
    usable = sorted(os.sched_getaffinity(0))
    total = os.cpu_count() or len(usable)
    detail = f"{len(usable)} of {total} cores usable: at most {len(usable)} cells"
    if len(usable) == 1:
        return Check(
            name="cores",
            status="note",
            detail=detail,
            hint="the engine and its workloads will share one core",
        )
    return Check(name="cores", status="ok", detail=detail)


def check_rapl(host: HostPaths) -> Check:
    from maxwell.energy.sources.rapl import STUCK_TIMEOUT_NS, RaplSource
    from maxwell.energy.sources.rapl_zones import expected_zones
    from maxwell.errors import EnergyError

    try:
        source = RaplSource(host, time.monotonic_ns)
    except EnergyError:
        pass
    else:
        time.sleep(2 * STUCK_TIMEOUT_NS / 1e9)
        reading = source.read()
        detail = f"readable: {', '.join(zone.domain for zone in source.zones)}"
        # In many virtual machines, every counter stands still. That is normal, and not a fault.
        is_absent = (
            reading.energy_uj is None
            and len(source.faults) == len(source.zones)
            and all(gap.endswith(": still") for gap in reading.gaps)
        )
        if not is_absent:
            detail = "; ".join([detail, *source.faults])
        if reading.energy_uj is None:
            hint = f"no valid reading, so energy is modelled: {', '.join(reading.gaps)}"
            status = "warning" if source.faults and not is_absent else "note"
            return Check(name="RAPL", status=status, detail=detail, hint=hint)
        return Check(name="RAPL", status="warning" if source.faults else "ok", detail=detail)
    directory = host.powercap
    # No counter could be opened. Tell a lack of permission from a lack of counters.
    hidden = [entry for entry in _entries(directory) if entry.name.startswith("intel-rapl")]
    if hidden:
        zones = ", ".join(zone.domain for zone in expected_zones(host))
        return Check(
            name="RAPL",
            status="note",
            detail=f"present but not readable: {zones or directory}",
            hint="run as root to read the counters; otherwise energy is modelled",
        )
    return Check(
        name="RAPL",
        status="note",
        detail="not found (common in virtual machines); energy is modelled and labelled as such",
    )


def check_hwmon(host: HostPaths) -> Check:
    found = [
        _text(directory / "name") or directory.name
        for directory in _entries(host.sysfs / "class" / "hwmon")
        if any(directory.glob("power*_input")) or any(directory.glob("energy*_input"))
    ]
    if not found:
        return Check(name="hwmon", status="note", detail="no power or energy sensor")
    return Check(
        name="hwmon",
        status="note",
        detail=f"found, not used in this version: {', '.join(sorted(found))}",
    )


def check_temperature(host: HostPaths) -> Check:
    from maxwell.heat.host_sensors import processor_thermometer

    sensor = processor_thermometer(host.sysfs / "class")
    t_c = sensor()
    if math.isfinite(t_c):
        limit = f", limit {sensor.limit_c:.0f} °C" if sensor.limit_c else ""
        detail = f"{t_c:.0f} °C, {sensor.name}{limit}"
        return Check(name="temperature", status="ok", detail=detail, hint=sensor.warning())
    if sensor.ignored:
        return Check(name="temperature", status="warning", detail=sensor.warning() or "")
    detail = "no sensor (common in virtual machines); use `--heat simulated`"
    return Check(name="temperature", status="note", detail=detail)


def check_gpu() -> Check:
    """Lists the NVIDIA cards that `--gpus` can assign, and the reasons why others are unusable."""
    from maxwell.energy.gpu.monitor import read_inventory

    found = read_inventory()
    counts = Counter(card.name for card in found.usable)
    parts = [f"{count} × {name}" for name, count in counts.items()]
    if found.driver_version:
        parts.append(f"driver {found.driver_version}")
    detail = "; ".join([*parts, *found.problems])
    if found.absence in {"no_library", "no_cards", "hidden"}:
        return Check(name="GPU", status="note", detail=detail)
    hint = "test the cards' meters with `maxwell doctor --hardware`" if counts else None
    return Check(name="GPU", status="warning" if found.problems else "ok", detail=detail, hint=hint)


def check_model() -> Check:
    from maxwell.errors import EnergyError

    try:
        from maxwell.engine.drivers.wasm.calibration import calibration
    except ImportError:
        model = EnergyModel.modelled(cells=len(os.sched_getaffinity(0)))
        return Check(name="energy model", status="ok", detail=f"{model.source}; not measured")
    try:
        found = calibration()
    except ImportError as error:
        return Check(name="energy model", status="failed", detail=f"not measured: {error}")
    except EnergyError as error:
        hint = with_limit_hint(error.hint)
        return Check(name="energy model", status="failed", detail=error.message, hint=hint)
    return Check(
        name="energy model",
        status="ok",
        detail=model_text(found),
        hint="rerun `maxwell calibrate`; the CPU was busy during the last calibration"
        if found.disturbed
        else None,
    )


def model_text(found: Calibration) -> str:
    from maxwell.engine.drivers.wasm.calibration import is_cached
    from maxwell.util.local_time import format_timestamp
    from maxwell.views.number_format import uncertainty

    cache_status = (
        "and cached" if is_cached(found) else "but not cached (the cache is not writable)"
    )
    model = found.model(cells=len(os.sched_getaffinity(0)))
    # An assumed idle power scales with the core count; `calibrate --json` reports it for one core.
    per_core = "" if found.fitted else f" ({found.model().idle_power_mw} mW per core)"
    return (
        f"{model.provenance}, {uncertainty(model.relative_interval_ppm / 1e6)}: "
        f"{model.source}{per_core}; "
        f"measured {format_timestamp(found.measured_s * 1_000_000_000)} {cache_status}: "
        f"α {model.alpha_pj_per_fuel} pJ/fuel, β {model.beta_pj_per_ns} pJ/ns, "
        f"{model.picoseconds_per_fuel} ps/fuel, switch {model.switch_pj / 1e6:.2f} µJ"
    )


def check_kvm(device: Path) -> Check:
    if os.uname().machine != "x86_64":
        detail = "not used, because VMs need an x86-64 host"
    elif not device.exists():
        detail = "not found; VMs use emulation"
    elif os.access(device, os.R_OK | os.W_OK):
        # Access is not sufficient: some hosts create a vCPU, but every guest hangs.
        detail = f"{device} is accessible but untested; `maxwell doctor --hardware` tests it"
    else:
        detail = f"{device} is not accessible; VMs use emulation"
        return Check(name="KVM", status="note", detail=detail, hint="join the `kvm` group")
    return Check(name="KVM", status="note", detail=detail)


def check_clock(host: HostPaths) -> Check:
    source = _text(host.sysfs / "devices/system/clocksource/clocksource0/current_clocksource")
    started = time.perf_counter_ns()
    for _ in range(CLOCK_READS):
        time.monotonic_ns()
    cost = (time.perf_counter_ns() - started) // CLOCK_READS
    resolution = round(time.get_clock_info("monotonic").resolution * 1e9)
    detail = f"{source or 'unknown source'}, {resolution} ns steps, {cost} ns to read from Python"
    if cost > CLOCK_NS_MAX:
        return Check(
            name="clock",
            status="warning",
            detail=detail,
            hint="reading the clock requires a system call, which adds metering overhead",
        )
    return Check(name="clock", status="ok", detail=detail)


def check_open_files() -> Check:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    detail = f"{soft:,} (hard limit {hard:,})"
    if soft < OPEN_FILES_MIN:
        hint = f"raise it with `ulimit -n {OPEN_FILES_MIN}`"
        return Check(name="open files", status="warning", detail=detail, hint=hint)
    return Check(name="open files", status="ok", detail=detail)


def check_address_space() -> Check:
    """Reports the address-space limit, which bounds the number of Wasm modules in a cell."""
    limit = limit_bytes()
    if limit is None:
        return Check(name="address space", status="ok", detail="no limit")
    modules = limit // GUEST_ADDRESS_SPACE_BYTES
    effect = f"at most {modules} Wasm modules per cell" if modules else "no Wasm module can start"
    detail = f"limited to {format_bytes(limit)}: {effect}"
    return Check(name="address space", status="warning", detail=detail, hint=limit_hint())


def check_shared_memory(directory: Path) -> Check:
    """Checks that shared memory has enough free space for usage counters and balances."""
    try:
        free = shutil.disk_usage(directory).free
    except OSError as error:
        detail = f"{directory}: {error.strerror}"
        return Check(name="shared memory", status="failed", detail=detail, hint="mount a tmpfs")
    detail = f"{format_bytes(free)} free in {directory}"
    if free < SHARED_MEMORY_BYTES_MIN:
        hint = "in a container: `--shm-size=64m`"
        return Check(name="shared memory", status="warning", detail=detail, hint=hint)
    return Check(name="shared memory", status="ok", detail=detail)


def check_cgroup(host: HostPaths) -> Check:
    from maxwell.energy.cgroup_limits import group_limits

    found = group_limits(host)
    limits: list[str] = []
    if found.memory_bytes is not None:
        limits.append(f"memory {format_bytes(found.memory_bytes)}")
    if found.cores is not None:
        limits.append(f"{float(found.cores):.2f} cores")
    if not limits:
        return Check(name="cgroup", status="ok", detail="no memory or CPU limit detected")
    return Check(
        name="cgroup",
        status="note",
        detail=f"limited to {' and '.join(limits)}",
        hint="use no more cells than the CPU quota allows; throttled time counts as idle",
    )


def check_kernel_scheduler(paths: HostPaths) -> Check:
    """Lists the unmet requirements of `maxwell up --scheduler kernel`, without loading it."""
    from maxwell.engine.kernel.probe import Host, unmet_requirements

    name, host = "kernel scheduler", Host.current(paths)
    if errors := list(unmet_requirements(host, host.cpus)):
        detail = "; ".join(f"{error.message} [{error.code}]" for error in errors)
        hint = "; ".join(error.hint for error in errors if error.hint)
        return Check(name=name, status="note", detail=detail, hint=hint)
    return Check(name=name, status="ok", detail="`maxwell up --scheduler kernel` is available")


def check_confine() -> Check:
    """Checks sandbox support by starting an empty sandbox."""
    from maxwell.errors import ConfigError
    from maxwell.runtimes.command.confine.probe import checked_bubblewrap

    try:
        path = checked_bubblewrap()[0]
    except ConfigError as error:
        return Check(name="--confine", status="note", detail=error.message, hint=error.hint)
    detail = f"bubblewrap at {path} can create namespaces for this user"
    return Check(name="--confine", status="ok", detail=detail)


def check_samples() -> Check:
    from importlib.resources import files

    try:
        entries = [entry.name for entry in files("maxwell").joinpath("samples").iterdir()]
    except OSError:
        entries = []
    names = sorted(name.removesuffix(".wasm") for name in entries if name.endswith(".wasm"))
    if not names:
        return Check(
            name="samples",
            status="warning",
            detail="none found: `maxwell demo` cannot run",
            hint="reinstall Maxwell, or run `make samples` in a checkout",
        )
    return Check(name="samples", status="ok", detail=", ".join(names))


def check_cache() -> Check:
    from maxwell.errors import ConfigError
    from maxwell.util.cache_dir import CACHE_VARIABLE, cache_dir, make_cache

    directory = cache_dir(os.environ)
    existing = next((path for path in (directory, *directory.parents) if path.exists()), Path("/"))
    detail = f"{directory}, {format_bytes(shutil.disk_usage(existing).free)} free"
    try:
        make_cache(existing)
    except ConfigError as error:
        detail = error.message
        # Fail only if the user configured this directory.
        status = "failed" if os.environ.get(CACHE_VARIABLE) else "warning"
        return Check(name="cache", status=status, detail=detail, hint=error.hint)
    if shutil.disk_usage(existing).free < CACHE_BYTES_MIN:
        return Check(name="cache", status="warning", detail=detail, hint="free some space")
    return Check(name="cache", status="ok", detail=detail)


def _entries(directory: Path) -> list[Path]:
    try:
        return sorted(directory.iterdir())
    except OSError:
        return []


def _text(path: Path) -> str | None:
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return None
