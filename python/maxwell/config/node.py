"""Parses `[node]` and derives process names.

This module is separate so that a standalone command starts without importing the other parsers.
"""

from __future__ import annotations

import math
import os
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast, get_args

from maxwell.config.error_collector import ErrorCollector
from maxwell.config.sandbox import read_allow_hosts
from maxwell.config.schema import (
    QUANTUM_FUEL_DEFAULT,
    RESERVE_PPM_DEFAULT,
    SLICE_QUANTA_DEFAULT,
    TEMPERATURE_LOG2_DEFAULT,
    TENANT_MEMORY_MAX_BYTES_DEFAULT,
    NodeConfig,
    VerdictWeights,
)
from maxwell.config.table_reader import Source, Table

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

CELLS_MAX: Final = 1_024
NODE_KEYS: Final = (
    "cells",
    "power",
    "budget",
    "model_power",
    "duration",
    "seed",
    "temperature_log2",
    "deterministic",
    "reserve_ppm",
    "core_power",
    "idle_power",
    "quantum_fuel",
    "slice_quanta",
    "quality_bits_per_joule",
    "verdict_weights",
    "metering",
    "slice",
    "command_erasure_tax",
    "allow_emulated_tenants",
    "tenant_memory_max",
    "tenant_disk_max",
    "tenant_hosts",
    "tenant_ports_max",
    "scheduler",
)
SLICE_NS_MIN: Final = 50_000
SLICE_NS_MAX: Final = 100_000_000

PROCESS_NAME_LENGTH_MAX: Final = 64


def parse_node(
    data: Mapping[str, object],
    *,
    source: Source,
    overridden: Collection[str] = (),
    cpus: int | None = None,
) -> NodeConfig:
    """Parses `[node]` on its own. `check_fleet` performs the cross-table checks.

    Args:
        overridden: keys set on the command line, for error messages.
        cpus: number of CPUs available to workers; defaults to this process's CPU affinity.

    Raises:
        ConfigError: MX1001 to MX1009.
    """
    cpu_count = len(os.sched_getaffinity(0)) if cpus is None else cpus
    errors = ErrorCollector(source.name)
    node = read_node(
        Table(
            data,
            source=source,
            path="node",
            known=NODE_KEYS,
            overridden=overridden,
            errors=errors,
        ),
        cpu_count,
    )
    errors.raise_if_any()
    return node


def read_node(table: Table, cpus: int) -> NodeConfig:
    table.exclusive("power", "budget", hint="set either a power cap or an energy budget")
    deterministic = table.boolean("deterministic", default=False)
    timed, slice_ns = _metering(table, deterministic=deterministic)
    cells = table.integer(
        "cells", default=1 if deterministic else cpus, minimum=1, maximum=CELLS_MAX
    )
    # Clamp the file's value so that a fleet runs on smaller machines. `parse_fleet` rejects an
    # excessive command-line value.
    missing = 0 if deterministic or "cells" in table.overridden else max(0, cells - cpus)
    scheduler = table.choice("scheduler", ("freezer", "kernel"), default="freezer")
    return NodeConfig(
        cells=cells - missing,
        cells_missing=missing,
        power_mw=table.power_mw("power", default=None, minimum=1),
        budget_uj=table.energy_uj("budget", default=None, minimum=1),
        model_power_mw=table.power_mw("model_power", default=None, minimum=1),
        duration_ns=table.duration_ns("duration", default=None, minimum=1),
        seed=table.integer("seed", default=0, minimum=0, maximum=2**64 - 1),
        temperature_log2=table.integer(
            "temperature_log2", default=TEMPERATURE_LOG2_DEFAULT, minimum=0, maximum=4
        ),
        deterministic=deterministic,
        reserve_ppm=table.integer(
            "reserve_ppm",
            default=RESERVE_PPM_DEFAULT,
            minimum=RESERVE_PPM_DEFAULT,
            maximum=1_000 * RESERVE_PPM_DEFAULT,
        ),
        core_power_mw=table.power_mw("core_power", default=None, minimum=1),
        idle_power_mw=table.power_mw("idle_power", default=None),
        quantum_fuel=table.integer(
            "quantum_fuel", default=QUANTUM_FUEL_DEFAULT, minimum=10_000, maximum=100_000_000
        ),
        slice_quanta=table.integer(
            "slice_quanta", default=SLICE_QUANTA_DEFAULT, minimum=1, maximum=1_000
        ),
        quality_bits_per_joule=_read_quality(table),
        verdict_weights=_read_verdict_weights(table),
        metering="timed" if timed else "counted",
        slice_ns=slice_ns,
        command_erasure_tax=table.boolean("command_erasure_tax", default=False),
        allow_emulated_tenants=table.boolean("allow_emulated_tenants", default=False),
        tenant_memory_max_bytes=table.memory_bytes(
            "tenant_memory_max", default=TENANT_MEMORY_MAX_BYTES_DEFAULT, minimum=0, maximum=1 << 50
        ),
        tenant_disk_max_bytes=(
            table.memory_bytes("tenant_disk_max", default=0, minimum=0, maximum=1 << 60)
            if table.has("tenant_disk_max")
            else None
        ),
        tenant_hosts=read_allow_hosts(table, "tenant_hosts"),
        tenant_ports_max=table.integer("tenant_ports_max", default=0, minimum=0, maximum=1_024),
        scheduler="kernel" if scheduler == "kernel" else "freezer",
    )


CAN_TIME: Final = os.uname().machine == "x86_64"
"""Whether a timer can interrupt modules on this processor."""


def _metering(table: Table, *, deterministic: bool) -> tuple[bool, int | None]:
    """Returns whether a module's metering is *timed*, not *counted* in fuel, and the slice length.

    The length of a time slice is in nanoseconds, or None if it is not set.
    """
    counted_only = [key for key in ("quantum_fuel", "slice_quanta") if table.has(key)]
    default_mode = "counted" if deterministic or counted_only or not CAN_TIME else "timed"
    timed = table.choice("metering", ("counted", "timed"), default=default_mode) == "timed"
    if deterministic and "deterministic" in table.overridden:
        return False, None  # The command line overrides the file's metering mode.
    if timed and not CAN_TIME:
        table.reject(
            "metering",
            "timed metering needs an x86-64 host",
            code="MX1009",
            hint='remove metering, or set metering = "counted"',
        )
    elif timed and deterministic:
        table.reject(
            "metering",
            "a deterministic run requires counted metering",
            code="MX1009",
            hint='remove metering, or set metering = "counted"',
        )
    elif timed and counted_only:
        table.reject(
            counted_only[0],
            "requires counted metering",
            code="MX1009",
            hint='use `slice` instead, or set metering = "counted"',
        )
    slice_ns = table.duration_ns("slice", default=None, minimum=SLICE_NS_MIN)
    if slice_ns is not None and not timed:
        table.reject(
            "slice",
            "requires timed metering",
            code="MX1009",
            hint='set metering = "timed" on an x86-64 host, or set `slice_quanta`',
        )
    elif slice_ns is not None and slice_ns > SLICE_NS_MAX:
        table.reject(
            "slice",
            f"out of range: {table.raw('slice')!r}",
            hint="use at most 100 ms; longer slices would starve other processes",
        )
    return timed, slice_ns


def image_process_name(image: str) -> str:
    """Returns a valid process name for the entry point of an image.

    >>> image_process_name("library/nginx:1.27")
    'nginx'
    """
    return process_name(image.rpartition("/")[2].partition(":")[0])


def process_name(module: str) -> str:
    """Returns a valid process name for a module reference.

    >>> process_name("samples:hello.wasm"), process_name("build/my agent.wasm")
    ('hello', 'my-agent')
    """
    stem = Path(module.rpartition(":")[2]).stem
    name = "".join(c if c.isascii() and (c.isalnum() or c in "._-") else "-" for c in stem)
    return name.strip("._-")[:PROCESS_NAME_LENGTH_MAX] or "guest"


def _read_verdict_weights(table: Table) -> VerdictWeights:
    scope = table.choice("verdict_weights", get_args(VerdictWeights), default="account")
    return cast("VerdictWeights", scope)


def _read_quality(table: Table) -> int | float | None:
    key = "quality_bits_per_joule"
    if not table.has(key):
        return None
    value = table.raw(key)
    if isinstance(value, bool) or not isinstance(value, (int, float, Decimal)):
        value = math.nan
    number = value if isinstance(value, int) else float(value)
    if not 1e-6 <= number <= 10**12:
        hint = "use a value from 1e-6 to 1e12"
        table.reject(key, "expected a positive number", hint=hint)
        return None
    return number
