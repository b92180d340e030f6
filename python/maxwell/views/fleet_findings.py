"""Says in plain words what decided a fleet's run: its auction, its memory and its proofs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.units import NS_PER_S, format_bytes, format_count
from maxwell.views.column_fitting import short_name
from maxwell.views.number_format import joules, price, seconds, share

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from maxwell.records.run_metrics import ProcessRecord
    from maxwell.views.event_log_replay import History, ProcessHistory

NAMED_MAX: Final = 5
"""The most processes that one finding describes."""

_CHECKS: Final = {
    "T1": "verified with Freivalds' check",
    "T3": "verified by proof without running the model again",
    "T4": "verified by proof without running the model again",
}
"""The check of a paid claim, by its tier. The other tiers verify none, or only some."""


def findings(processes: Sequence[ProcessRecord], history: History) -> list[list[str]]:
    """Returns a heading and its sentences for each mechanism that mattered in the run."""
    found = (_auction(processes, history), _memory(processes), _claims(processes, history))
    return [lines for lines in map(list, found) if lines]


def _auction(processes: Sequence[ProcessRecord], history: History) -> Iterator[str]:
    """Follows the bids, if processes competed for CPU time and some earned rewards."""
    cpu_ns = sum(process.cpu_ns for process in processes)
    has_competition = any(process.premium_credits for process in processes)
    has_rewards = any(process.earned_credits for process in processes)
    if not (cpu_ns and has_competition and has_rewards):
        return
    yield "Processes bid for CPU time, in credits per µJ. Rewards let them afford more:"
    by_cpu_time = sorted(processes, key=lambda process: -process.cpu_ns)
    for process in by_cpu_time[:NAMED_MAX]:
        earned = joules(process.earned_credits) if process.earned_credits else "nothing"
        bids = _bids_text(process, history.process(process.name))
        used = f"used {share(process.cpu_ns / cpu_ns)} of the CPU time"
        if process.outcome == "bankrupt":
            used += " before it went bankrupt"
        yield f"{short_name(process.name)} earned {earned}, {bids}, and {used}."
    yield from _others(len(processes))


def _bids_text(process: ProcessRecord, history: ProcessHistory) -> str:
    last = price(process.last_bid_ppm)
    first_ppm = next((sample.bid_ppm for sample in history.samples if sample.bid_ppm), None)
    if first_ppm is None or price(first_ppm) == last:
        return f"bid {last}"
    verb = "raised" if process.last_bid_ppm > first_ppm else "lowered"
    return f"{verb} its bid from {price(first_ppm)} to {last}"


def _memory(processes: Sequence[ProcessRecord]) -> Iterator[str]:
    """Itemises rent and erasure tax, if they were most of the bill."""
    paid_credits = sum(process.paid_credits for process in processes)
    memory_credits = sum(map(_memory_credits, processes))
    if 2 * memory_credits <= paid_credits:
        return
    yield f"Holding and erasing memory cost {share(memory_credits / paid_credits)} of the bill:"
    for process in sorted(processes, key=_memory_credits, reverse=True)[:NAMED_MAX]:
        lived_ns = max(1, process.died_ns - process.born_ns)
        held = format_bytes(process.memory_byte_ns // lived_ns)
        yield (
            f"{short_name(process.name)} paid {joules(process.rent_credits)} of rent for a mean "
            f"of {held} over {seconds(lived_ns / NS_PER_S)}, and {joules(process.tax_credits)} "
            f"of tax to erase {format_bytes(process.erased_bits // 8)}."
        )
    yield from _others(len(processes))


def _memory_credits(process: ProcessRecord) -> int:
    return process.rent_credits + process.tax_credits


def _claims(processes: Sequence[ProcessRecord], history: History) -> Iterator[str]:
    """Says whose claims to have run a model were verified, and whose were rejected."""
    claimants = [p for p in processes if p.claims_paid or p.claims_refused]
    if not claimants:
        return
    yield "Processes claimed rewards for running a model:"
    claimants.sort(key=lambda process: -process.claims_refused)
    for process in claimants[:NAMED_MAX]:
        own = history.process(process.name)
        rejected = "none rejected"
        if process.claims_refused:
            rejected = f"{process.claims_refused:,} rejected"
            rejected += f" (last reason: {own.refused_claim_why})" if own.refused_claim_why else ""
        yield f"{short_name(process.name)}: {_paid_claims_text(process, own)}; {rejected}."
    yield from _others(len(claimants))


def _paid_claims_text(process: ProcessRecord, history: ProcessHistory) -> str:
    """Counts the paid claims, and calls them verified only if each of them was."""
    claims = format_count(process.claims_paid, "claim")
    if process.replies is not None:
        return f"{claims} paid, with {process.replies.proved:,} verified by proof"
    checks = {_CHECKS.get(tier) for tier in history.claim_tiers}
    if len(checks) == 1 and None not in checks:
        return f"{claims} paid, {checks.pop()}"
    return f"{claims} paid"


def _others(count: int) -> Iterator[str]:
    if count > NAMED_MAX:
        yield f"… and {count - NAMED_MAX:,} more."
