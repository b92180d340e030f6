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

from typing import TYPE_CHECKING, Final

from maxwell.util.lazy import lazy_names

if TYPE_CHECKING:
    from maxwell.lab.experiment_workload import Kind, Plan
    from maxwell.lab.scheduler_comparison import scientist_vs_leech
    from maxwell.lab.scheduler_comparison_result import Experiment, GuestResult, Side
    from maxwell.lab.scheduler_comparison_sweep import Sweep, leech_sweep

_LAZY_EXPORTS: Final = {
    "maxwell.lab.experiment_workload": ("Kind", "Plan"),
    "maxwell.lab.scheduler_comparison": ("scientist_vs_leech",),
    "maxwell.lab.scheduler_comparison_result": ("Experiment", "GuestResult", "Side"),
    "maxwell.lab.scheduler_comparison_sweep": ("Sweep", "leech_sweep"),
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

__getattr__, __dir__ = lazy_names(__name__, _LAZY_EXPORTS)
