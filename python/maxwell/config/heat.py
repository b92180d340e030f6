"""Parses `[heat]`, which selects the sensor for thermal pricing and power capping."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.config.schema import SIMULATED, TRIP_C_DEFAULT, HeatConfig

if TYPE_CHECKING:
    from maxwell.config.table_reader import Table

AUTO: Final = "auto"
HEAT_KEYS: Final = ("sensor", "trip", "reference", "inlet", "peak", "log_only")
PEAK_ABOVE_TRIP_C: Final = 10
PEAK_C_MAX: Final = 150
TRIP_C_MIN, TRIP_C_MAX = 40, 120


def read_heat(table: Table, base_dir: Path) -> HeatConfig:
    """Parses the `[heat]` table, or raises `ConfigError` (MX1003 to MX1006)."""
    table.required("sensor", example='"auto"')
    trip = table.integer("trip", default=TRIP_C_DEFAULT, minimum=TRIP_C_MIN, maximum=TRIP_C_MAX)
    reference = table.integer("reference", default=trip // 2, minimum=0, maximum=trip - 10)
    inlet = table.integer("inlet", default=min(25, reference), minimum=0, maximum=reference)
    sensor = sensor_path(table.text("sensor", default=AUTO), base_dir)
    if table.has("peak") and sensor != SIMULATED:
        table.fail(
            "peak",
            "peak: requires a simulated sensor",
            code="MX1009",
            hint=f'set sensor = "{SIMULATED}", or remove peak',
        )
    peak = table.integer("peak", default=peak_default(trip), minimum=inlet + 10, maximum=PEAK_C_MAX)
    return HeatConfig(
        sensor=sensor,
        trip_c=trip,
        reference_c=reference,
        inlet_c=inlet,
        peak_c=peak,
        log_only=table.boolean("log_only", default=False),
        is_trip_omitted=not (table.has("trip") or table.has("reference")),
    )


def sensor_path(text: str, base_dir: Path) -> str:
    """Resolves a sensor path against `base_dir`; `auto` and `simulated` pass through."""
    return text if text in {AUTO, SIMULATED} else str(base_dir / Path(text))


def peak_default(trip_c: int) -> int:
    """Returns the default simulated temperature at full power, in degrees Celsius.

    It is above the temperature limit `trip_c` so that the simulation triggers throttling.
    """
    return min(trip_c + PEAK_ABOVE_TRIP_C, PEAK_C_MAX)
