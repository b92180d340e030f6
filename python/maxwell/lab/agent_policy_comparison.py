"""Compares scheduling policies for the agents in `examples/research.toml`.

Five agents write programs against hidden tests on one real worker process (cell) in virtual time.
Each policy gets the same energy:

- *equal shares*: a fifth of the budget each, equivalent to fair or stride scheduling when all
  agents are runnable.
- *lottery*: equal bids at auction temperature 1, which is lottery scheduling.
- *market*: the default auction.
- *market, weighed*: bids weighted by verified bits per joule.
"""

from __future__ import annotations

import tomllib
from importlib.resources import files
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

from maxwell.lab.market_experiment_report import Column, Finding, Row

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

type FundingSource = Literal["results", "elsewhere"]
SIDES: Final = ("equal shares", "lottery", "market", "market, weighed")
PAYS: Final = {"results": "40 mJ", "elsewhere": "1 uJ"}  # With 1 µJ, results earn almost nothing.
BITS_PER_JOULE: Final = 100
_ONE: Final = 1 << 32  # One bit in the fixed-point format of `bits_q32`.


class RunMetrics(msgspec.Struct, frozen=True, kw_only=True):
    """Efficiency and fairness metrics of one run."""

    bits_per_joule: float
    """Verified bits per joule of the whole node, including idle power."""
    least_share: float
    """Energy of the least-served agent, relative to an equal share."""
    best_share: float
    """Energy of the `methodical` agent, relative to an equal share."""
    earned: dict[str, float]
    """Each agent's rewards divided by its energy cost."""


def information(
    seeds: Sequence[int],
    *,
    money: FundingSource = "results",
    temperature_log2: int = 2,
    on_run: Callable[[str, int], None] | None = None,
) -> Finding:
    """Runs every scheduling policy with every seed.

    Args:
        seeds: seeds for the auctions and the agents' task order.
        money: whether agents earn their funds from results.
        temperature_log2: the market runs use auction temperature 2^-temperature_log2.
        on_run: called with the policy name and seed before each run.
    """
    runs: dict[str, list[RunMetrics]] = {}
    for side in SIDES:
        for seed in seeds:
            if on_run is not None:
                on_run(side, seed)
            runs.setdefault(side, []).append(_run(side, seed, money, temperature_log2))
    rows = tuple(
        Row(
            side,
            (
                fmean([run.bits_per_joule for run in of]),
                min(run.bits_per_joule for run in of),
                max(run.bits_per_joule for run in of),
                min(run.least_share for run in of),
                fmean([run.best_share for run in of]),
            ),
        )
        for side, of in runs.items()
    )
    pairs = list(zip(runs["market"], runs["market, weighed"], strict=True))
    gains = [on.bits_per_joule / max(off.bits_per_joule, 1e-9) - 1 for off, on in pairs]
    least = min(on.least_share for _, on in pairs)
    earned = ", ".join(
        f"{name} {fmean([off.earned[name] for off, _ in pairs]):.2f}" for name in pairs[0][0].earned
    )
    return Finding(
        experiment="information",
        columns=(
            Column("mean bits/J", ".0f", drawn=True),
            Column("min bits/J", ".0f"),
            Column("max bits/J", ".0f"),
            Column("smallest agent share", drawn=True),
            Column("best agent's share"),
        ),
        rows=rows,
        says=(
            f"quality weighting changes verified bits per joule by {min(gains):+.0%} to "
            f"{max(gains):+.0%}; the least-served agent gets {least:.2f} of an equal share",
            f"credits earned per credit of energy used in the market: {earned}",
        ),
        limits=(
            f"five agents ran one kind of task on one core for one second, with {len(seeds)} seeds",
            "energy is modelled as fuel times a constant and does not represent a specific machine",
            f"funding comes from {money}; {BITS_PER_JOULE} bits/J earns a quality weight of 1",
        ),
    )


def _run(side: str, seed: int, money: FundingSource, temperature_log2: int) -> RunMetrics:
    from maxwell.config import parse_fleet
    from maxwell.engine.runner.fleet import run_fleet

    base = Path(str(files("maxwell"))).joinpath("examples").resolve()
    data: dict[str, Any] = tomllib.loads((base / "research.toml").read_text(encoding="utf-8"))
    data["node"] |= {"seed": seed, "duration": "1 s", "temperature_log2": temperature_log2}
    data["sponsor"][0]["escrow"] = "40 J"
    data["reward"][0]["pays"] = PAYS[money]
    keys: dict[str, object] = {}
    if side == "market, weighed":
        data["node"]["quality_bits_per_joule"] = BITS_PER_JOULE
    elif side != "market":  # Fixed bids. Funds of 1 J limit an agent to its share, and 9 J do not.
        data["node"]["temperature_log2"] = 0
        data["reward"][0]["pays"] = PAYS["elsewhere"]
        keys = {"bid_ppm": 1_000_000, "funds": "1 J" if side == "equal shares" else "9 J"}
    for number, process in enumerate(data["process"]):
        process |= {"funds": "2 J", **keys}
        process["args"][1] = str(10 * seed + number)
    record = run_fleet(parse_fleet(data, base)).record
    joules = {process.name: process.energy_uj for process in record.processes}
    equal = sum(joules.values()) / len(joules)
    bits = sum(process.bits_q32 for process in record.processes) / _ONE
    return RunMetrics(
        bits_per_joule=bits * 1e6 / record.energy.metered,
        least_share=min(joules.values()) / equal,
        best_share=joules["methodical"] / equal,
        earned={p.name: p.earned_credits / max(p.energy_uj, 1) for p in record.processes},
    )
