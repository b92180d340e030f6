"""Compares verified results per joule under the market and the metered fair scheduler.

With N leeches per scientist, the best possible ratio is N + 1. Each result is the shortfall, 1 -
ratio / (N + 1), which should stay below 0.1; `ratio` is also included. N = 0 measures the market's
overhead. `make lab` covers the other baselines.

`python benches/scientist_vs_leech.py [--smoke]`
"""

from __future__ import annotations

from harness import emit, note, parse_options
from maxwell.lab import Plan, scientist_vs_leech

LOST_MAX = 0.1
"""Maximum shortfall: the ratio must reach 0.9 · (N + 1)."""
PARASITES_MAX = 0.1


def main() -> None:
    options = parse_options(__doc__ or "")
    for leeches in (1,) if options.smoke else (0, 1, 3, 10):
        plan = Plan(leeches=leeches, seed=1)
        if options.smoke:
            plan = Plan(leeches=leeches, seed=1, cores=1, joules_per_core=0.6)
        note(f"scientist_vs_leech: {leeches} leeches per scientist")
        found = scientist_vs_leech(plan, sides=("market", "metered"))
        ratio = found.results_per_joule_ratio
        assert ratio is not None
        market, metered = found.sides["market"], found.sides["metered"]
        noun = "leech" if leeches == 1 else "leeches"
        emit(
            f"lab_ceiling_lost_{leeches}",
            1 - ratio / found.ceiling,
            "share",
            what=f"shortfall from the ideal {leeches + 1}: {leeches} {noun} per scientist",
            # Without leeches this measures market overhead, which has no target.
            target=LOST_MAX if leeches and not options.smoke else None,
            peer=metered.scheduler,
            peer_value=1 - 1 / found.ceiling,
            more={"ratio": round(ratio, 4), "outcomes": market.outcomes},
        )
        if leeches == 1:
            emit(
                "lab_parasites_share_1",
                market.parasite_share,
                "share",
                what="parasites' share of all joules, one leech per scientist",
                target=None if options.smoke else PARASITES_MAX,
                peer=metered.scheduler,
                peer_value=metered.parasite_share,
            )


if __name__ == "__main__":
    main()
