"""`maxwell calibrate`: measures the host's energy costs or thermal constants."""

from __future__ import annotations

import math
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.options.quantities import WATTS
from maxwell.cli.ui.console import print_data, print_json, print_note, print_warning
from maxwell.errors import ConfigError, EnergyError

if TYPE_CHECKING:
    from maxwell.energy.calibrate import Calibration

PERIOD_S: Final = 1.0
PHASE_S: Final = 30
"""Duration of each alternating load and idle phase that varies the temperature."""

SECONDS: Final = 180
INLET_C: Final = 24.0
CORE_W: Final = 5.0


@click.command()
@click.option("--thermal", is_flag=True, help="Fit thermal resistance and capacity.")
@click.option(
    "--seconds",
    type=click.IntRange(30, 3_600),
    default=SECONDS,
    help="Duration of the thermal measurement, in seconds.",
)
@click.option(
    "--inlet",
    "inlet_c",
    type=float,
    default=INLET_C,
    help="Inlet air temperature assumed by --thermal, in °C.",
)
@click.option(
    "--core-power",
    "core_w",
    type=WATTS,
    default=CORE_W,
    help="Power of one busy core assumed by --thermal, in watts.",
)
@click.option(
    "--state",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="State directory of the node to update.  [default: $MAXWELL_NODE, else the default "
    "of `maxwell up`]",
)
@click.option("--json", is_flag=True, help="Print as JSON.")
@common_options
@click.pass_obj
def command(
    settings: Settings,
    *,
    thermal: bool,
    seconds: int,
    inlet_c: float,
    core_w: float,
    state: Path | None,
    json: bool,
) -> int:
    """Measure this machine's energy or thermal constants.

    By default, measures the energy cost of CPU time and of a context switch between guests. If the
    machine has energy counters, also measures idle power. The result is cached for later runs.

    Without energy counters, the power of a busy core is estimated from the processor's generation.
    A node keeps its estimate until this command updates it, and uses the new one after a restart.
    Idle power is then assumed to be 1 W per core, and --json reports it for one core.

    With --thermal, alternates one core between 30 s of load and 30 s of idle time, reads the CPU
    temperature every second, and fits the thermal resistance R and capacity C. Power is modelled as
    CPU utilisation times --core-power.
    """
    if not thermal:
        if (seconds, inlet_c, core_w) != (SECONDS, INLET_C, CORE_W):
            raise click.UsageError("--seconds, --inlet and --core-power require --thermal")
        from maxwell.engine.drivers.wasm.calibration import recalibrate

        note = _update_node(state)
        _show_energy(recalibrate(), json=json)
        if note is not None and not settings.quiet:
            print_note(note)
        return 0
    if state is not None:
        raise click.UsageError("--state and --thermal are mutually exclusive")

    from maxwell.heat.calibrate import fit_rc
    from maxwell.heat.host_sensors import processor_thermometer

    sensor = processor_thermometer()
    last_c = sensor()
    if not math.isfinite(last_c):
        raise EnergyError(
            "no CPU temperature sensor found",
            code="MX1402",
            hint="run this command on a physical host; most virtual machines do not expose sensors",
        )
    if not settings.quiet:
        print_note(f"reading {sensor.name} for {seconds} s")
    start = time.monotonic()
    t_s: list[float] = []
    t_c: list[float] = []
    power_w: list[float] = []
    while (elapsed := time.monotonic() - start) < seconds:
        cpu = time.process_time()
        busy = int(elapsed) // PHASE_S % 2 == 0
        until = time.monotonic() + PERIOD_S
        while time.monotonic() < until:
            if not busy:
                time.sleep(max(0.0, until - time.monotonic()))
        spent = (time.monotonic() - start) - elapsed
        t_s.append(elapsed)
        now_c = sensor()
        last_c = now_c if math.isfinite(now_c) else last_c
        t_c.append(last_c)
        power_w.append(core_w * (time.process_time() - cpu) / spent)
    fit = fit_rc(t_s, t_c, power_w, [inlet_c] * len(t_s))
    if json:
        data = {
            "schema": "maxwell.thermal/1",
            "sensor": sensor.name,
            "power": "modelled",
            "fit": fit,
        }
        print_json(data)
    else:
        print_data(
            f"{sensor.name}: R {fit.resistance_k_per_w:.3g} K/W, C {fit.capacity_j_per_k:.3g} J/K, "
            f"time constant {fit.tau_s:.3g} s (power modelled, {fit.samples} readings)"
        )
    return 0


def _update_node(state: Path | None) -> str | None:
    """Stores this processor's core power for a node. Returns a note, or None without a node."""
    from maxwell.energy.stored_core_power import store_core_power
    from maxwell.records.api.state_dir import (
        CORE_POWER_FILE,
        DATABASE_FILE,
        NODE_VARIABLE,
        default_state_dir,
    )
    from maxwell.units import format_power

    directory = state or Path(os.environ.get(NODE_VARIABLE) or default_state_dir())
    if not os.path.exists(directory / DATABASE_FILE):
        if state is not None:
            raise ConfigError(
                f"--state: no node in {state}", hint="pass the state directory of `maxwell up`"
            )
        return None
    power = store_core_power(directory / CORE_POWER_FILE)
    return (
        f"from its next start, the node in {directory} assumes {format_power(power.power_mw)} per "
        f"busy core ({power.origin}), unless the power is measured or configured"
    )


def _show_energy(result: Calibration, *, json: bool) -> None:
    if json:
        import msgspec

        data = {"schema": "maxwell.calibration/1", **msgspec.to_builtins(result)}
        data["model"] = result.model()
        print_json(data)
        return
    from maxwell.cli.doctor_checks import model_text
    from maxwell.engine.drivers.wasm.calibration import is_cached

    print_data(model_text(result))
    if result.disturbed and is_cached(result):
        print_warning(
            "other programs were using the CPU during calibration; the result expires in one "
            "hour, after which the next run recalibrates"
        )
