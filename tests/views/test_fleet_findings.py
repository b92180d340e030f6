"""The plain sentences that end a fleet's report say only what the run's records show."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from msgspec.structs import replace

from maxwell.records.reply_record import ReplyRecord
from maxwell.views.event_log_replay import History, ProcessHistory, Sample
from maxwell.views.fleet_findings import NAMED_MAX, findings

if TYPE_CHECKING:
    from maxwell.records.run_metrics import ProcessRecord
    from maxwell.views.report import Report

PLAIN: dict[str, Any] = {
    "outcome": "finished",
    "paid_credits": 1_000_000,
    "cpu_ns": 1_000,
    **dict.fromkeys(("earned_credits", "premium_credits", "rent_credits", "tax_credits"), 0),
}


def process(report: Report, name: str, **fields: object) -> ProcessRecord:
    return replace(report.record.processes[0], name=name, **PLAIN | fields)


def test_a_run_without_competition_memory_costs_or_claims_has_no_findings(report: Report) -> None:
    alone = process(report, "a", earned_credits=5, rent_credits=500_000)
    assert findings([alone], History()) == []
    assert findings([], History()) == []


def test_bids_are_followed_from_the_first_sample(report: Report) -> None:
    history = History()
    for name in ("earner", "leech"):
        sample = Sample(1, "ready", 2_000_000, 1_000_000, 1, 1)
        history.processes[name] = ProcessHistory(name=name, samples=[sample])
    processes = [
        process(report, "leech", outcome="bankrupt", last_bid_ppm=1_000_000, premium_credits=1),
        process(report, "earner", earned_credits=3_000_000, last_bid_ppm=5_000_000, cpu_ns=3_000),
    ]
    ((_, earner, leech),) = findings(processes, history)
    assert earner == (
        "earner earned 3.00 J, raised its bid from 2.000 to 5.000, and used 75 % of the CPU time."
    )
    assert leech == (
        "leech earned nothing, lowered its bid from 2.000 to 1.000, and used 25 % of the CPU time "
        "before it went bankrupt."
    )
    assert "3.00 J, bid 5.000, and" in findings(processes, History())[0][1]


def test_memory_costs_name_the_dearest_processes_of_a_large_fleet(report: Report) -> None:
    usage = {
        "born_ns": 0,
        "died_ns": 10**10,
        "memory_byte_ns": 10**10 << 21,
        "erased_bits": 8 << 10,
    }
    processes = [
        process(report, f"p{number}", rent_credits=600_000, tax_credits=number, **usage)
        for number in range(1_000)
    ]
    ((heading, first, *rest),) = findings(processes, History())
    assert heading == "Holding and erasing memory cost 60 % of the bill:"
    assert first == (
        "p999 paid 600 mJ of rent for a mean of 2 MiB over 10 s, and 999 µJ of tax to erase 1 KiB."
    )
    assert rest[NAMED_MAX - 1 :] == ["… and 995 more."]


@pytest.mark.parametrize(
    ("tiers", "expected"),
    [
        ({"T3", "T4"}, "2 claims paid, verified by proof without running the model again"),
        ({"T1"}, "2 claims paid, verified with Freivalds' check"),
        ({"T0"}, "2 claims paid"),
        ({"T0", "T3"}, "2 claims paid"),
        (set[str](), "2 claims paid"),
    ],
)
def test_claims_count_as_verified_only_if_all_were(
    report: Report, tiers: set[str], expected: str
) -> None:
    own = ProcessHistory(name="a", claim_tiers=tiers, refused_claim_why="late")
    claimant = process(report, "a", claims_paid=2, claims_refused=3)
    ((_, line),) = findings([claimant], History(processes={"a": own}))
    assert line == f"a: {expected}; 3 rejected (last reason: late)."


def test_audited_replies_are_not_called_verified(report: Report) -> None:
    claimant = process(report, "a", claims_paid=9, replies=ReplyRecord(proved=2, audited=7))
    ((_, line),) = findings([claimant], History())
    assert line == "a: 9 claims paid, with 2 verified by proof; none rejected."
