"""Re-exports the fleet API of `maxwell.runner` under its released import path."""

from maxwell.engine.drivers.wasm.calibration import energy_model
from maxwell.errors import MaxwellError
from maxwell.observe.report import Report
from maxwell.runner.fleet import OnCompile, OnOutput, OnTrial, OnView, priced_fleet, run_fleet
from maxwell.runner.fleet_api import (
    BUDGET_DEFAULT,
    FUNDS_UJ_DEFAULT,
    Hypervisor,
    Process,
    Quantity,
)

__all__ = [
    "BUDGET_DEFAULT",
    "FUNDS_UJ_DEFAULT",
    "Hypervisor",
    "MaxwellError",
    "OnCompile",
    "OnOutput",
    "OnTrial",
    "OnView",
    "Process",
    "Quantity",
    "Report",
    "energy_model",
    "priced_fleet",
    "run_fleet",
]
