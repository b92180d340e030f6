"""Replays recorded runs through the real gateway, with and without `--discount`, in real time.

Each run is a job. Its messages are random text of the recorded lengths. Each replay has its own
mock provider, and all replays run at once, because those with a flex tier mostly wait.

The mocks apply the providers' cache rules and answer at once. Every call must succeed and its
prompt must be unchanged. Where the target is 1, so must the whole request.

`python benches/discounts.py [CASE…] [--smoke] [--runs FILE] [--count N]`
"""

from __future__ import annotations

import argparse
import gzip
import json
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from harness import emit, emit_machine
from harness.discount_replay import CLAUDE, GPT, Conditions, Replay, replay_all
from rate_limits import RUNS_FILE


class Case(NamedTuple):
    """A row of the results. With a target of 1, the served requests must also be unchanged."""

    label: str
    conditions: Conditions
    target: float


CACHE: Final = ("cache",)
FLEX: Final = ("flex",)
CASES: Final = {
    "unmarked": Case("`cache`, unmarked runs", Conditions(CLAUDE, "plain", CACHE), 0.25),
    "single": Case("`cache`, single calls", Conditions(CLAUDE, "single", CACHE), 1),
    "marked": Case("`cache`, runs that have markers", Conditions(CLAUDE, "marked", CACHE), 1),
    "changing": Case(
        "`cache`, 20 steps whose prefix changes", Conditions(CLAUDE, "changing", CACHE), 1.05
    ),
    "refusals": Case("`flex`, 10 % refused", Conditions(GPT, "plain", FLEX, 10), 0.6),
    "bursts": Case(
        "`flex`, 10 % refused, and bursts of 60 s and 15 s",
        Conditions(GPT, "plain", FLEX, 10, bursts_s=(60, 15)),
        0.6,
    ),
    "unavailable": Case("`flex`, never available", Conditions(GPT, "plain", FLEX, 100), 1),
    "both_claude": Case("both, Claude", Conditions(CLAUDE, "plain", CACHE + FLEX), 0.25),
    "both_gpt": Case("both, gpt-5, 10 % refused", Conditions(GPT, "plain", CACHE + FLEX, 10), 0.6),
}
SMOKE_CASES: Final = ("unmarked", "single", "marked", "changing", "both_gpt")


def report(names: list[str], replays: dict[Conditions, Replay], what: str) -> None:
    """Prints each case's relative cost, and the errors of all cases together."""
    changed_calls = 0
    saving_error_microusd = 0
    for name in names:
        case = CASES[name]
        cheap, plain = replays[case.conditions], replays[case.conditions.undiscounted]
        changed_calls += (cheap.prompts - plain.prompts).total()
        changed_calls += len(plain.answers.items() - cheap.answers.items())
        if case.target == 1:
            changed_calls += (cheap.requests - plain.requests).total()
        saved = plain.invoice_microusd - cheap.invoice_microusd
        stated = cheap.bill.cache_saved_microusd + cheap.bill.flex_saved_microusd
        saving_error_microusd += abs(stated - saved)
        details = {
            "calls": len(cheap.answers),
            "refusals": cheap.provider.traffic.flex.refusals,
            "saved_microusd": saved,
            "stated_microusd": stated,
            "predicted_microusd": plain.bill.cache_missed_microusd,
        }
        ratio = cheap.invoice_microusd / plain.invoice_microusd
        emit(
            f"discounts.{name}",
            ratio,
            "times",
            what=what,
            row=case.label,
            target=case.target,
            more=details,
        )
    bill_error_microusd = sum(
        abs(one.bill.cost_microusd - one.invoice_microusd) for one in replays.values()
    )
    for name, value, unit, row in (
        ("changed", changed_calls, "calls", "changed prompts or answers"),
        ("bill_error", bill_error_microusd, "µUSD", "bills' difference from the invoices"),
        ("saving_error", saving_error_microusd, "µUSD", "error of the stated savings"),
    ):
        emit(f"discounts.{name}", value, unit, what=what, row=row, target=0)


def main() -> None:
    """Compares each case with the same calls without a discount."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--smoke", action="store_true", help="run briefly, as a smoke test")
    parser.add_argument("--runs", type=Path, default=RUNS_FILE, help="the recorded runs")
    parser.add_argument("--count", type=int, help="replay a seeded sample of this many runs")
    options = parser.parse_args()
    if unknown := set(options.cases) - CASES.keys():
        parser.error(f"unknown case: {', '.join(sorted(unknown))}")
    names: list[str] = options.cases or list(SMOKE_CASES if options.smoke else CASES)
    runs = [[[2_000 + 100 * step, 50] for step in range(20)]]
    if not options.smoke:
        recorded = json.loads(gzip.decompress(options.runs.read_bytes()))
        runs = [run["steps"] for run in Random(1).sample(recorded, options.count or len(recorded))]
    emit_machine()
    conditions = [CASES[name].conditions for name in names]
    conditions += dict.fromkeys(one.undiscounted for one in conditions)
    report(names, replay_all(conditions, runs), f"{len(runs)} recorded runs")


if __name__ == "__main__":
    main()
