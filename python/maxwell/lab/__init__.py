"""Experiments that compare Maxwell's auction with schedulers that ignore the value of work.

`scheduler_comparison` runs real Wasm guests under each scheduler, and compares verified results per
joule. *Scientists* search for primes. *Leeches*, or parasites, waste energy: a `miner` hashes,
`spin` loops, and an `imitator` copies paid results and guesses. A *lane* is one core's guests.

A *side* is one of the things compared. `market` and `equal-bids` run under Maxwell, and the others
(the *baselines*) as OS processes. Under Linux's fair scheduler, `metered` counts Wasm fuel as
Maxwell does, and `unmetered` does not. `baseline_schedulers` has `quota`, `stride` and `allowance`.
`honest_inference_*` and `heat` have their own reports; the other experiments return a `Finding`.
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
