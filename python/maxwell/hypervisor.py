"""Re-exports `maxwell.runner.hypervisor` under its released import path."""

from maxwell.runner.hypervisor import (
    BUDGET_DEFAULT,
    FUNDS_UJ_DEFAULT,
    Hypervisor,
    OnCompile,
    OnOutput,
    OnTrial,
    OnView,
    Process,
    Quantity,
    priced_fleet,
    run_fleet,
)

__all__ = [
    "BUDGET_DEFAULT",
    "FUNDS_UJ_DEFAULT",
    "Hypervisor",
    "OnCompile",
    "OnOutput",
    "OnTrial",
    "OnView",
    "Process",
    "Quantity",
    "priced_fleet",
    "run_fleet",
]
