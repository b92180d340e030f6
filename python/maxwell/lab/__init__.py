"""Experiments that compare Maxwell's auction with schedulers that ignore the value of work.

The function `scientist_vs_leech`, in `scheduler_comparison`, runs productive guests (scientists)
and wasteful ones (leeches) under each scheduler and compares verified results per joule. The
function `leech_sweep`, in `scheduler_comparison_sweep`, repeats it over leech counts and seeds.
Both run real guests on the local machine.

Baseline guests report results through a Wasm ring buffer that is read ten times per second, because
a Python host function would slow them down. The quota baseline uses cgroup bandwidth control where
permitted, and signals otherwise.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from maxwell.lab.experiment_workload import Kind, Plan
    from maxwell.lab.scheduler_comparison import scientist_vs_leech
    from maxwell.lab.scheduler_comparison_result import Experiment, GuestResult, Side
    from maxwell.lab.scheduler_comparison_sweep import Sweep, leech_sweep

_LAZY_EXPORTS: Final = {
    "scientist_vs_leech": "maxwell.lab.scheduler_comparison",
    "Kind": "maxwell.lab.experiment_workload",
    "Plan": "maxwell.lab.experiment_workload",
    "Experiment": "maxwell.lab.scheduler_comparison_result",
    "GuestResult": "maxwell.lab.scheduler_comparison_result",
    "Side": "maxwell.lab.scheduler_comparison_result",
    "Sweep": "maxwell.lab.scheduler_comparison_sweep",
    "leech_sweep": "maxwell.lab.scheduler_comparison_sweep",
}

__all__ = [
    "Experiment",
    "GuestResult",
    "Kind",
    "Plan",
    "Side",
    "Sweep",
    "leech_sweep",
    "scientist_vs_leech",
]


def __getattr__(name: str) -> object:
    """Imports a public name lazily."""
    module = _LAZY_EXPORTS.get(name)
    if module is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(module), name)
